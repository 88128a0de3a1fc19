//! Pairs of sites, as `partitions` and the verbs of services read and show them.

pub mod declared;
pub mod show;

use regent_core::state::version::PAIRS_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;

use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};
use crate::level::needs_level;

pub async fn open(context: &Context) -> Outcome<Cluster> {
    let cluster = Cluster::open(&context.globals)?;
    needs_level(&cluster, "a pair of sites", PAIRS_LEVEL).await?;
    Ok(cluster)
}

pub fn unknown(name: &str) -> CliError {
    CliError::refused(format!("there is no pair {name:?}"))
        .hint("`regent partitions list` lists the existing pairs")
}

pub async fn list(cluster: &Cluster, name: &str, read: Option<v1::Read>) -> Outcome<Vec<v1::Pair>> {
    let request = v1::ListPairsRequest { name: name.to_owned(), read };
    Ok(cluster.call("list the pairs", method::LIST_PAIRS, &request).await?.pairs)
}

pub async fn get(cluster: &Cluster, name: &str) -> Outcome<v1::Pair> {
    list(cluster, name, None).await?.pop().filter(|_| !name.is_empty()).ok_or_else(|| unknown(name))
}

/// The pair with this name, or all pairs, for verbs that are mainly about services. An older cluster has
/// none.
pub async fn find(cluster: &Cluster, name: &str, read: Option<v1::Read>) -> Vec<v1::Pair> {
    list(cluster, name, read).await.unwrap_or_default()
}
