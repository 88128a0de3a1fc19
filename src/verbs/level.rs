//! The feature level of the cluster, for verbs that older nodes do not know.

use regent_core::state::version::DRILLS_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;

use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

/// The feature level of the cluster.
pub async fn feature_level(cluster: &ClusterClient) -> CliResult<u32> {
    let answer =
        cluster.call("read the cluster's feature level", method::STATUS, &v1::StatusRequest {});
    Ok(answer.await?.feature_level)
}

/// Refuses `what` below a feature level: an older node would overlook the field, and do something else. A new
/// cluster raises its level in its first seconds, so that is waited for.
pub async fn require_level(cluster: &ClusterClient, what: &str, need: u32) -> CliResult {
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
        .because(format!("it needs feature level {need}, but the cluster is at {level}"))
        .hint("upgrade all coordinators first; the feature level is then raised"))
}

/// The cluster, for a verb of windows or drills.
pub async fn connect_for_drills(context: &CommandContext, what: &str) -> CliResult<ClusterClient> {
    let cluster = ClusterClient::open(&context.globals)?;
    require_level(&cluster, what, DRILLS_LEVEL).await?;
    Ok(cluster)
}
