//! Checks the cluster's feature level before a command uses a feature that older coordinators do
//! not support.

use regent_core::state::version::DRILLS_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

/// Reads the cluster's current feature level from a coordinator.
pub async fn feature_level(cluster: &ClusterClient) -> CliResult<u32> {
    let answer =
        cluster.call("read the cluster's feature level", method::STATUS, &v1::StatusRequest {});
    Ok(answer.await?.feature_level)
}

/// Fails unless the cluster has reached the feature level `need`, because an older coordinator
/// would ignore the new field and do something else. Retries for about 3 s, since a new cluster
/// raises its level shortly after it starts.
pub async fn require_feature_level(cluster: &ClusterClient, what: &str, need: u32) -> CliResult {
    const TRIES: u32 = 30;
    let mut level = 0;
    for _ in 0..TRIES {
        level = feature_level(cluster).await?;
        if level >= need {
            return Ok(());
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    Err(CliError::refused(format!("{what} cannot be used yet"))
        .with_cause_text(format!("it needs feature level {need}, but the cluster is at {level}"))
        .hint(
            "upgrade all coordinators, and run `regent members feature-level --raise` if the \
             level is held",
        ))
}

/// Connects to the cluster, and checks that its feature level supports maintenance windows and
/// drills.
pub async fn connect_for_drills(context: &CommandContext, what: &str) -> CliResult<ClusterClient> {
    let cluster = ClusterClient::open(&context.globals)?;
    require_feature_level(&cluster, what, DRILLS_LEVEL).await?;
    Ok(cluster)
}
