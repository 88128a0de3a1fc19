//! The calls of `regent.v1.OperationService` that approvers make.

use regent_core::authz::Verb;
use regent_core::command::{Command, RoleCommand, SpecCommand};
use regent_core::id::{Revision, ServiceName};
use regent_core::reply::{Rejection, Reply};
use regent_core::state::pair::PairChange;
use regent_core::state::role::question::Say;
use regent_core::state::version::REGIONS_LEVEL;
use regent_rpc::convert::common::{positive, service_name};
use regent_rpc::convert::operation::approval_out;
use regent_rpc::convert::status;
use regent_rpc::convert::topology::applied_spec;
use regent_rpc::pb::v1;
use tokio::time::Instant;
use tonic::{Request, Status};

use super::operation::{OperationHandler, reason};
use super::pairs;
use crate::context::NodeContext;

impl NodeContext {
    /// Refuses a call while the cluster is below [`REGIONS_LEVEL`].
    pub(crate) fn knows_regions(&self) -> Result<(), Status> {
        match self.state.read().cluster().feature_level {
            REGIONS_LEVEL.. => Ok(()),
            have => Err(status::rejected(&Rejection::FeatureLevel { need: REGIONS_LEVEL, have })),
        }
    }
}

impl OperationHandler {
    pub(super) async fn answer(
        &self,
        request: Request<v1::AnswerApprovalRequest>,
    ) -> Result<v1::AnswerApprovalResponse, Status> {
        let caller = self.0.admit(&request, Verb::ApprovalsAnswer, &request.get_ref().service)?;
        let (request, until) = (request.into_inner(), caller.until);
        let (name, reason) = (service_name("service", &request.service)?, reason(&request.reason)?);
        let (service, approval) = (name.clone(), Revision(positive("approval", request.approval)?));
        self.0.reads.linearizable(until).await?;
        // Below that level each yes stands in for the proof, if the question lacks it.
        let command = match request.granted {
            granted if self.is_pair(&name) => {
                let yes = if request.unproven_fence { Say::YesUnproven } else { Say::Yes };
                let say = if granted { yes } else { Say::No };
                pairs::command(&name, PairChange::Vote { question: approval, say, reason })
            }
            true if request.unproven_fence && self.0.knows_regions().is_ok() => Command::Role(
                service,
                RoleCommand::CastVote { approval, say: Say::YesUnproven, reason },
            ),
            granted => {
                Command::Role(service, RoleCommand::AnswerApproval { approval, granted, reason })
            }
        };
        let reply = self.0.write(caller, request.request, &command).await?;
        self.answered(&name, approval, &reply, until).await
    }

    pub(super) async fn withdraw(
        &self,
        request: Request<v1::WithdrawApprovalRequest>,
    ) -> Result<v1::AnswerApprovalResponse, Status> {
        let caller = self.0.admit(&request, Verb::ApprovalsAnswer, &request.get_ref().service)?;
        let (request, until) = (request.into_inner(), caller.until);
        let (name, reason) = (service_name("service", &request.service)?, reason(&request.reason)?);
        let (service, approval) = (name.clone(), Revision(positive("approval", request.approval)?));
        self.0.reads.linearizable(until).await?;
        let say = Say::Withdraw;
        let command = match self.is_pair(&name) {
            true => pairs::command(&name, PairChange::Vote { question: approval, say, reason }),
            false => Command::Role(service, RoleCommand::CastVote { approval, say, reason }),
        };
        let reply = self.0.write(caller, request.request, &command).await?;
        self.answered(&name, approval, &reply, until).await
    }

    fn is_pair(&self, name: &ServiceName) -> bool {
        self.0.state.read().pairs().contains_key(name)
    }

    async fn answered(
        &self,
        service: &ServiceName,
        id: Revision,
        reply: &Reply,
        until: Instant,
    ) -> Result<v1::AnswerApprovalResponse, Status> {
        self.0.reads.applied(reply.revision().unwrap_or_default(), until).await?;
        let stamp = Some(self.0.stamp_at(reply.revision()));
        let state = self.0.state.read();
        let asked = state.operations_of(service).filter_map(|(_, row)| row.approval.as_ref());
        let of_pair =
            state.pairs().get(service).and_then(|pair| Some(&pair.takeover.as_ref()?.asked));
        let approval = asked.chain(of_pair).find(|asked| asked.id == id).map(approval_out);
        Ok(v1::AnswerApprovalResponse { stamp, approval })
    }

    pub(super) async fn allow(
        &self,
        request: Request<v1::AllowPolicyRequest>,
    ) -> Result<v1::AllowPolicyResponse, Status> {
        let resource = request.get_ref().spec.as_ref().map_or("", |spec| spec.name.as_str());
        let caller = self.0.admit(&request, Verb::ApprovalsAnswer, resource)?;
        let request = request.into_inner();
        let (spec, reason) = (Box::new(applied_spec(request.spec)?), reason(&request.reason)?);
        self.0.reads.linearizable(caller.until).await?;
        let old = self.0.state.read().services().get(&spec.name).cloned();
        let weaker = old.map(|old| old.spec.policy.weakened_by(&spec.policy)).unwrap_or_default();
        let reply = self
            .0
            .write(
                caller,
                request.request,
                &Command::Spec(SpecCommand::AllowPolicy { spec, reason }),
            )
            .await?;
        let weaker = weaker.into_iter().map(str::to_owned).collect();
        Ok(v1::AllowPolicyResponse { stamp: Some(self.0.stamp_at(reply.revision())), weaker })
    }
}
