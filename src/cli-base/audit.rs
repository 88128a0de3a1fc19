//! Reads the audit chain from a node.

use regent_rpc::pb::v1;
use regent_rpc::pb::v1::audit_service_client::AuditServiceClient;

use crate::connect::{Cluster, from_status};
use crate::error::Outcome;

/// Hands every record to `each`, in order.
pub async fn stream(
    cluster: &Cluster,
    request: v1::ListAuditRequest,
    mut each: impl FnMut(v1::AuditRecord) -> Outcome,
) -> Outcome {
    let what = "read the audit chain";
    let mut records = cluster
        .ask(
            what,
            |channel| async move { AuditServiceClient::new(channel).list_audit(request).await },
        )
        .await?;
    loop {
        match records.message().await {
            Ok(Some(record)) => each(record)?,
            Ok(None) => return Ok(()),
            Err(status) => return Err(from_status(what, "the node", &status)),
        }
    }
}

pub async fn head(cluster: &Cluster) -> Outcome<v1::AuditHeadResponse> {
    cluster
        .ask("read the head of the audit chain", |channel| async move {
            AuditServiceClient::new(channel).audit_head(v1::AuditHeadRequest {}).await
        })
        .await
}
