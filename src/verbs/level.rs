//! The feature level of the cluster, for verbs that older nodes do not know.

use regent_core::state::version::DRILLS_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;

use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};

/// The feature level of the cluster.
pub async fn feature_level(cluster: &Cluster) -> Outcome<u32> {
    let answer =
        cluster.call("read the cluster's feature level", method::STATUS, &v1::StatusRequest {});
    Ok(answer.await?.feature_level)
}

/// Refuses `what` below a feature level: an older node would overlook the field, and do something else. A new
/// cluster raises its level in its first seconds, so that is waited for.
pub async fn needs_level(cluster: &Cluster, what: &str, need: u32) -> Outcome {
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
pub async fn with_drills(context: &Context, what: &str) -> Outcome<Cluster> {
    let cluster = Cluster::open(&context.globals)?;
    needs_level(&cluster, what, DRILLS_LEVEL).await?;
    Ok(cluster)
}
