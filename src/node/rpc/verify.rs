//! Implements `regent.v1.VerifyService`, which compares the copies of the data of a service or of
//! an active-active pair.

use std::sync::Arc;

use regent_core::authz::Permission;
use regent_core::command::{DataVerificationCommand, StateCommand};
use regent_core::id::ServiceName;
use regent_rpc::convert::common::parse_service_name;
use regent_rpc::convert::status;
use regent_rpc::convert::verify::{
    DifferingRowKeys, depth_and_rate_from_proto, verification_to_proto,
};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::verify_service_server::VerifyService;
use tonic::{Request, Response, Status};

use super::arguments::parse_reason;
use crate::context::NodeContext;

type VerificationResult = Result<Response<v1::VerificationResponse>, Status>;

/// The gRPC handler for `VerifyService`.
pub struct VerifyHandler(pub Arc<NodeContext>);

impl VerifyHandler {
    async fn build_response(&self, subject: &ServiceName, with_keys: bool) -> VerificationResult {
        let (stamp, row) = {
            let state = self.0.state.read();
            if !state.services().contains_key(subject) && !state.pairs().contains_key(subject) {
                return Err(status::not_found("service", subject.as_str()));
            }
            (Some(self.0.response_stamp(&state, 0)), state.verifications().get(subject).cloned())
        };
        let keys = match row.as_ref().filter(|row| with_keys && !row.known.is_empty()) {
            Some(row) => {
                self.0.verification_keys(&(row.site.clone(), row.runner.clone()), row.id).await
            }
            None => DifferingRowKeys::new(),
        };
        let verification = row.map(|row| verification_to_proto(subject, &row, keys));
        Ok(Response::new(v1::VerificationResponse { stamp, verification }))
    }

    async fn show(
        &self,
        request: Request<v1::ShowVerificationRequest>,
        verb: Permission,
    ) -> VerificationResult {
        let caller = self.0.admit_request(&request, verb, &request.get_ref().service)?;
        self.0.reads.wait_linearizable(caller.until).await?;
        let subject = parse_service_name("service", &request.get_ref().service)?;
        self.build_response(&subject, verb == Permission::OperationsRun).await
    }
}

#[regent_boxed::boxed]
impl VerifyService for VerifyHandler {
    async fn begin_verification(
        &self,
        request: Request<v1::BeginVerificationRequest>,
    ) -> VerificationResult {
        let caller = self.0.admit_request(
            &request,
            Permission::OperationsRun,
            &request.get_ref().service,
        )?;
        let (request, until) = (request.into_inner(), caller.until);
        let subject = parse_service_name("service", &request.service)?;
        let (effort, reason) =
            (depth_and_rate_from_proto(request.effort), parse_reason(&request.reason)?);
        let command = StateCommand::Verify(
            subject.clone(),
            DataVerificationCommand::Begin { effort, reason },
        );
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        self.0.reads.wait_applied(reply.revision().unwrap_or_default(), until).await?;
        self.build_response(&subject, false).await
    }

    async fn show_verification(
        &self,
        request: Request<v1::ShowVerificationRequest>,
    ) -> VerificationResult {
        self.show(request, Permission::OperationsRead).await
    }

    async fn show_verification_keys(
        &self,
        request: Request<v1::ShowVerificationRequest>,
    ) -> VerificationResult {
        self.show(request, Permission::OperationsRun).await
    }
}
