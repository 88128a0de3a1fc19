//! `regent.v1.AuditService`: serves the audit log from this coordinator's local copy.

use std::sync::Arc;

use futures::stream::BoxStream;
use regent_core::authz::Permission;
use regent_rpc::pb::v1::audit_service_server::AuditService;
use regent_rpc::pb::v1::{AuditHeadRequest, AuditHeadResponse, AuditRecord, ListAuditRequest};
use tonic::{Request, Response, Status};

use crate::context::NodeContext;

pub struct AuditHandler(pub Arc<NodeContext>);

#[regent_boxed::boxed]
impl AuditService for AuditHandler {
    type ListAuditStream = BoxStream<'static, Result<AuditRecord, Status>>;

    async fn list_audit(
        &self,
        request: Request<ListAuditRequest>,
    ) -> Result<Response<Self::ListAuditStream>, Status> {
        let caller = self.0.admit_request(&request, Permission::AuditRead, "audit")?;
        self.0.reads.wait_linearizable(caller.until).await?;
        self.0.list_audit(request.into_inner()).map(Response::new)
    }

    async fn audit_head(
        &self,
        request: Request<AuditHeadRequest>,
    ) -> Result<Response<AuditHeadResponse>, Status> {
        let caller = self.0.admit_request(&request, Permission::AuditRead, "audit")?;
        self.0.reads.wait_linearizable(caller.until).await?;
        self.0.audit_head().map(Response::new)
    }
}
