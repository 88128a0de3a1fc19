//! The `regent.v1.OperationService` calls for approvers: answering an approval request, withdrawing
//! an approval, and approving a policy change.

use regent_core::authz::Permission;
use regent_core::command::ApprovalCommand;
use regent_core::command::{RoleCommand, ServiceSpecCommand, StateCommand};
use regent_core::id::{Revision, ServiceName};
use regent_core::reason::Reason;
use regent_core::reply::{Rejection, Reply};
use regent_core::state::approvals::ApprovalSubject;
use regent_core::state::cutover::CutoverTransition;
use regent_core::state::pair::PairChange;
use regent_core::state::role::approval_request::VoteChoice;
use regent_core::state::version::{ACCESS_CONTROL_LEVEL, APPROVALS_LEVEL, REGIONS_LEVEL};
use regent_rpc::convert::common::{parse_service_name, require_positive};
use regent_rpc::convert::maintenance::settings_from_proto;
use regent_rpc::convert::records::approval_request_to_proto;
use regent_rpc::convert::status;
use regent_rpc::convert::topology::require_spec;
use regent_rpc::pb::v1;
use tokio::time::Instant;
use tonic::{Request, Status};

use super::arguments::parse_reason;
use super::operation::OperationHandler;
use super::pairs;
use crate::context::NodeContext;

impl NodeContext {
    /// Refuses a call while the cluster's feature level is below [`REGIONS_LEVEL`].
    pub(crate) fn require_regions_level(&self) -> Result<(), Status> {
        match self.state.read().cluster_row().feature_level {
            REGIONS_LEVEL.. => Ok(()),
            have => Err(status::command_rejected(&Rejection::FeatureLevel {
                need: REGIONS_LEVEL,
                have,
            })),
        }
    }
}

impl OperationHandler {
    pub(super) async fn handle_answer_approval(
        &self,
        request: Request<v1::AnswerApprovalRequest>,
    ) -> Result<v1::AnswerApprovalResponse, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::ApprovalsAnswer,
            &request.get_ref().service,
        )?;
        let (request, until) = (request.into_inner(), caller.until);
        let (name, reason) =
            (parse_service_name("service", &request.service)?, parse_reason(&request.reason)?);
        let (service, approval) =
            (name.clone(), Revision(require_positive("approval", request.approval)?));
        self.0.reads.wait_linearizable(until).await?;
        // Below the regions feature level, every approval also replaces a missing proof that the
        // old primary is fenced.
        let yes = if request.unproven_fence { VoteChoice::YesUnproven } else { VoteChoice::Yes };
        let say = if request.granted { yes } else { VoteChoice::No };
        let command = match (self.vote_command(&name, approval, say, &reason)?, request.granted) {
            (Some(vote), _) => vote,
            _ if self.is_pair(&name) => pairs::pair_change_command(
                &name,
                PairChange::Vote { question: approval, say, reason },
            ),
            (_, true) if request.unproven_fence && self.0.require_regions_level().is_ok() => {
                StateCommand::Role(
                    service,
                    RoleCommand::CastVote { approval, say: VoteChoice::YesUnproven, reason },
                )
            }
            (_, granted) => StateCommand::Role(
                service,
                RoleCommand::AnswerApproval { approval, granted, reason },
            ),
        };
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        self.approval_response(&name, approval, &reply, until).await
    }

    pub(super) async fn handle_withdraw_approval(
        &self,
        request: Request<v1::WithdrawApprovalRequest>,
    ) -> Result<v1::AnswerApprovalResponse, Status> {
        let caller = self.0.admit_request(
            &request,
            Permission::ApprovalsAnswer,
            &request.get_ref().service,
        )?;
        let (request, until) = (request.into_inner(), caller.until);
        let (name, reason) =
            (parse_service_name("service", &request.service)?, parse_reason(&request.reason)?);
        let (service, approval) =
            (name.clone(), Revision(require_positive("approval", request.approval)?));
        self.0.reads.wait_linearizable(until).await?;
        let say = VoteChoice::Withdraw;
        let command = match self.vote_command(&name, approval, say, &reason)? {
            Some(vote) => vote,
            None if self.is_pair(&name) => pairs::pair_change_command(
                &name,
                PairChange::Vote { question: approval, say, reason },
            ),
            None => StateCommand::Role(service, RoleCommand::CastVote { approval, say, reason }),
        };
        let reply = self.0.propose_for_caller(caller, request.request, &command).await?;
        self.approval_response(&name, approval, &reply, until).await
    }

    /// Builds the command for an approver's vote. Returns `None` if the cluster is below
    /// `APPROVALS_LEVEL` and the request belongs to a role change or a takeover, which then need an
    /// older command.
    fn vote_command(
        &self,
        name: &ServiceName,
        approval: Revision,
        say: VoteChoice,
        reason: &Reason,
    ) -> Result<Option<StateCommand>, Status> {
        let (state, reason) = (self.0.state.read(), reason.clone());
        if state.feature_level() >= APPROVALS_LEVEL {
            return Ok(Some(StateCommand::Approval(
                name.clone(),
                ApprovalCommand::Vote { approval, say, reason },
            )));
        }
        match (state.cutovers().get(name).filter(|row| row.id == approval), say) {
            (None, _) => Ok(None),
            (Some(_), VoteChoice::Yes | VoteChoice::YesUnproven) => {
                Ok(Some(StateCommand::Cutover(
                    name.clone(),
                    Box::new(CutoverTransition::Approve { id: approval, reason }),
                )))
            }
            (Some(_), VoteChoice::No | VoteChoice::Withdraw) => {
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

    async fn approval_response(
        &self,
        service: &ServiceName,
        id: Revision,
        reply: &Reply,
        until: Instant,
    ) -> Result<v1::AnswerApprovalResponse, Status> {
        self.0.reads.wait_applied(reply.revision().unwrap_or_default(), until).await?;
        let stamp = Some(self.0.stamp_at_revision(reply.revision()));
        let state = self.0.state.read();
        let found =
            state.approval_requests().find(|it| it.service == service && it.approval.id == id);
        let approval = found.and_then(|it| approval_request_to_proto(&state, &it).approval);
        Ok(v1::AnswerApprovalResponse { stamp, approval })
    }

    pub(super) async fn handle_allow_policy(
        &self,
        request: Request<v1::AllowPolicyRequest>,
    ) -> Result<v1::AllowPolicyResponse, Status> {
        let resource = request.get_ref().spec.as_ref().map_or("", |spec| spec.name.as_str());
        let caller = self.0.admit_request(&request, Permission::ApprovalsAnswer, resource)?;
        let request = request.into_inner();
        let (spec, reason) =
            (Box::new(require_spec(request.spec)?), parse_reason(&request.reason)?);
        self.0.reads.wait_linearizable(caller.until).await?;
        let (name, until) = (spec.name.clone(), caller.until);
        let guards_settings = self.0.state.read().feature_level() >= ACCESS_CONTROL_LEVEL;
        let settings = match request.settings.filter(|_| guards_settings) {
            Some(settings) => {
                Some(self.0.with_secrets(&spec, settings_from_proto(settings)?, until).await?)
            }
            None => None,
        };
        let weaker = self.0.state.read().changed_keys_needing_approval(&spec, settings.as_ref());
        let command = match settings {
            Some(settings) => {
                ServiceSpecCommand::Allow { spec, settings: Box::new(settings), reason }
            }
            None => ServiceSpecCommand::AllowPolicy { spec, reason },
        };
        let reply = self
            .0
            .propose_for_caller(caller, request.request, &StateCommand::Spec(command))
            .await?;
        self.0.reads.wait_applied(reply.revision().unwrap_or_default(), until).await?;
        let (stamp, state) =
            (Some(self.0.stamp_at_revision(reply.revision())), self.0.state.read());
        let found = state
            .approval_requests()
            .find(|it| *it.service == name && it.subject == ApprovalSubject::Policy);
        let approval = found.and_then(|it| approval_request_to_proto(&state, &it).approval);
        Ok(v1::AllowPolicyResponse { stamp, weaker, approval })
    }
}
