//! Reads active-active pairs from the coordinators, for the `partitions` and `services` commands. A
//! pair consists of two services, called sites.

pub mod declared;
pub mod show;

use regent_core::state::version::PAIRS_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::level::require_feature_level;

pub async fn open(context: &CommandContext) -> CliResult<ClusterClient> {
    let cluster = ClusterClient::open(&context.globals)?;
    require_feature_level(&cluster, "a pair of sites", PAIRS_LEVEL).await?;
    Ok(cluster)
}

pub fn unknown_pair_error(name: &str) -> CliError {
    CliError::refused(format!("there is no pair {name:?}"))
        .hint("`regent partitions list` lists the existing pairs")
}

pub async fn list(
    cluster: &ClusterClient,
    name: &str,
    read: Option<v1::Read>,
) -> CliResult<Vec<v1::Pair>> {
    let request = v1::ListPairsRequest { name: name.to_owned(), read };
    Ok(cluster.call("list the pairs", method::LIST_PAIRS, &request).await?.pairs)
}

pub async fn get(cluster: &ClusterClient, name: &str) -> CliResult<v1::Pair> {
    list(cluster, name, None)
        .await?
        .pop()
        .filter(|_| !name.is_empty())
        .ok_or_else(|| unknown_pair_error(name))
}

/// Returns the pair called `name`, or all pairs if `name` is empty. Errors yield an empty list,
/// because the callers mainly deal with services and an older cluster does not support pairs.
pub async fn find(cluster: &ClusterClient, name: &str, read: Option<v1::Read>) -> Vec<v1::Pair> {
    list(cluster, name, read).await.unwrap_or_default()
}
