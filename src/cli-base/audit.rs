//! Reads the audit chain from a node.

use regent_rpc::method;
use regent_rpc::pb::v1;

use crate::connect::{Cluster, from_status};
use crate::error::Outcome;

/// Hands every record to `each`, in order.
pub async fn stream(
    cluster: &Cluster,
    request: v1::ListAuditRequest,
    mut each: impl FnMut(v1::AuditRecord) -> Outcome,
) -> Outcome {
    let what = "read the audit log";
    let mut records = cluster.stream(what, method::LIST_AUDIT, &request).await?;
    loop {
        match records.message().await {
            Ok(Some(record)) => each(record)?,
            Ok(None) => return Ok(()),
            Err(status) => return Err(from_status(what, "the coordinator", &status)),
        }
    }
}

pub async fn head(cluster: &Cluster) -> Outcome<v1::AuditHeadResponse> {
    cluster
        .call("read the head of the audit log", method::AUDIT_HEAD, &v1::AuditHeadRequest {})
        .await
}
