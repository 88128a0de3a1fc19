//! Reads the hash-chained audit log from a coordinator.

use regent_rpc::method;
use regent_rpc::pb::v1;

use crate::connect::{ClusterClient, error_from_status};
use crate::error::CliResult;

/// Streams the requested audit records, and calls `each` for every record in order.
pub async fn stream(
    cluster: &ClusterClient,
    request: v1::ListAuditRequest,
    mut each: impl FnMut(v1::AuditRecord) -> CliResult,
) -> CliResult {
    let what = "read the audit log";
    let mut records = cluster.stream(what, method::LIST_AUDIT, &request).await?;
    loop {
        match records.message().await {
            Ok(Some(record)) => each(record)?,
            Ok(None) => return Ok(()),
            Err(status) => return Err(error_from_status(what, "the coordinator", &status)),
        }
    }
}

pub async fn fetch_audit_head(cluster: &ClusterClient) -> CliResult<v1::AuditHeadResponse> {
    cluster
        .call("read the head of the audit log", method::AUDIT_HEAD, &v1::AuditHeadRequest {})
        .await
}
