//! The calls of `regent.v1.OperationService` that approvers make.

use regent_core::authz::Verb;
use regent_core::command::ApprovalCommand;
use regent_core::command::{Command, RoleCommand, SpecCommand};
use regent_core::id::{Revision, ServiceName};
use regent_core::reason::Reason;
use regent_core::reply::{Rejection, Reply};
use regent_core::state::approvals::Subject;
use regent_core::state::cutover::CutoverChange;
use regent_core::state::pair::PairChange;
use regent_core::state::role::question::Say;
use regent_core::state::version::{APPROVALS_LEVEL, REGIONS_LEVEL, RIGHTS_LEVEL};
use regent_rpc::convert::common::{positive, service_name};
use regent_rpc::convert::records::request_out;
use regent_rpc::convert::status;
use regent_rpc::convert::topology::applied_spec;
use regent_rpc::convert::upkeep::settings_in;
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
        let yes = if request.unproven_fence { Say::YesUnproven } else { Say::Yes };
        let say = if request.granted { yes } else { Say::No };
        let command = match (self.vote(&name, approval, say, &reason)?, request.granted) {
            (Some(vote), _) => vote,
            _ if self.is_pair(&name) => {
                pairs::command(&name, PairChange::Vote { question: approval, say, reason })
            }
            (_, true) if request.unproven_fence && self.0.knows_regions().is_ok() => Command::Role(
                service,
                RoleCommand::CastVote { approval, say: Say::YesUnproven, reason },
            ),
            (_, granted) => {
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
        let command = match self.vote(&name, approval, say, &reason)? {
            Some(vote) => vote,
            None if self.is_pair(&name) => {
                pairs::command(&name, PairChange::Vote { question: approval, say, reason })
            }
            None => Command::Role(service, RoleCommand::CastVote { approval, say, reason }),
        };
        let reply = self.0.write(caller, request.request, &command).await?;
        self.answered(&name, approval, &reply, until).await
    }

    /// The command for a vote of any kind. `None`: the cluster is below that level, and the request belongs
    /// to a role change or a takeover.
    fn vote(
        &self,
        name: &ServiceName,
        approval: Revision,
        say: Say,
        reason: &Reason,
    ) -> Result<Option<Command>, Status> {
        let (state, reason) = (self.0.state.read(), reason.clone());
        if state.level() >= APPROVALS_LEVEL {
            return Ok(Some(Command::Approval(
                name.clone(),
                ApprovalCommand::Vote { approval, say, reason },
            )));
        }
        match (state.cutovers().get(name).filter(|row| row.id == approval), say) {
            (None, _) => Ok(None),
            (Some(_), Say::Yes | Say::YesUnproven) => Ok(Some(Command::Cutover(
                name.clone(),
                Box::new(CutoverChange::Approve { id: approval, reason }),
            ))),
            (Some(_), Say::No | Say::Withdraw) => {
                let why = format!(
                    "until all coordinators are upgraded to feature level {APPROVALS_LEVEL}, a \
                     cutover (restore, major upgrade or rollback) can be approved, but not \
                     denied, and an approval cannot be withdrawn"
                );
                Err(status::refused(
                    "feature_level",
                    why,
                    "to cancel the cutover, run `regent operations abort`",
                ))
            }
        }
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
        let found =
            state.approval_requests().find(|it| it.service == service && it.approval.id == id);
        let approval = found.and_then(|it| request_out(&state, &it).approval);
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
        let (name, until) = (spec.name.clone(), caller.until);
        let guards_settings = self.0.state.read().level() >= RIGHTS_LEVEL;
        let settings = match request.settings.filter(|_| guards_settings) {
            Some(settings) => {
                Some(self.0.with_secrets(&spec, settings_in(settings)?, until).await?)
            }
            None => None,
        };
        let weaker = self.0.state.read().guarded_keys(&spec, settings.as_ref());
        let command = match settings {
            Some(settings) => SpecCommand::Allow { spec, settings: Box::new(settings), reason },
            None => SpecCommand::AllowPolicy { spec, reason },
        };
        let reply = self.0.write(caller, request.request, &Command::Spec(command)).await?;
        self.0.reads.applied(reply.revision().unwrap_or_default(), until).await?;
        let (stamp, state) = (Some(self.0.stamp_at(reply.revision())), self.0.state.read());
        let found = state
            .approval_requests()
            .find(|it| *it.service == name && it.subject == Subject::Policy);
        let approval = found.and_then(|it| request_out(&state, &it).approval);
        Ok(v1::AllowPolicyResponse { stamp, weaker, approval })
    }
}
