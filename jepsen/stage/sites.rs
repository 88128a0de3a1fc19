//! Sets up the `sites` layout, in which the test cluster's two services form an active-active pair.
//! Each service is the home of one partition.

use std::time::Duration;

use regent_rpc::client::Client;
use regent_rpc::pb::v1::partition_service_client::PartitionServiceClient;
use regent_rpc::pb::v1::{ListPairsRequest, Pair};

use super::{Stage, retry};
use crate::error::{Doing as _, Result};

/// The name of the pair.
pub const PAIR: &str = "shop";
/// Its partitions, with their values.
pub const PARTITIONS: [(&str, u32); 2] = [("emea", 1), ("amer", 2)];
const DECLARATION: &str = r#"name = "shop"
topology = "active-active"
sites = ["orders-eu", "orders-us"]
database = "app"
drain_ms = 500
partitions = [
  { name = "emea", value = 1, home = "orders-eu" },
  { name = "amer", value = 2, home = "orders-us" },
]
"#;
const PATIENCE: Duration = Duration::from_secs(1);

impl Stage {
    /// Makes the pair. Both sites have the tables already.
    pub(super) fn make_pair(&self) -> Result {
        let file = self.base.join("pair.toml");
        std::fs::write(&file, DECLARATION)?;
        self.verb(&["services", "apply", "-f", &file.display().to_string()])?;
        self.verb(&["partitions", "add", PAIR, "--dsn", "user=admin"])?;
        let home = ["partitions", "move", PAIR, "--home", "--reason", "jepsen"];
        retry(30 * PATIENCE, || self.verb(&home)).map(drop)
    }

    /// The pair, as the first node that answers shows it.
    pub async fn pair(client: &Client) -> Result<Pair> {
        for (_, channel) in client.channels() {
            let mut service = PartitionServiceClient::new(channel);
            let ask = service.list_pairs(ListPairsRequest { name: PAIR.to_owned(), read: None });
            if let Ok(Ok(answer)) = tokio::time::timeout(PATIENCE, ask).await {
                return answer.into_inner().pairs.pop().doing("find the pair");
            }
        }
        None.doing("ask any node for the pair")
    }
}
