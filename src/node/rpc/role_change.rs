//! Turns an operator's switchover or failover request into a command for the Raft log. A dry run
//! uses the same command.

use std::time::Duration;

use regent_core::command::{RoleCommand, StateCommand};
use regent_core::decide::futile_failover;
use regent_core::decide::roles::{LeaderView, choose_candidate_in_region};
use regent_core::id::{Epoch, InstanceName, Revision, ServiceName};
use regent_core::role::FenceKind;
use regent_core::state::role::announcement;
use regent_core::state::role::row::ServiceRole;
use regent_core::state::version::{
    PREPARED_SWITCHOVER_LEVEL, SERVICE_EXTRAS_LEVEL, STRICT_EVIDENCE_LEVEL,
};
use regent_rpc::convert::common::{epoch_from_proto, parse_instance_name, parse_service_name};
use regent_rpc::convert::status;
use regent_rpc::pb::raft::CheckFailoverRequest;
use regent_rpc::pb::v1;
use tokio::time::Instant;
use tonic::Status;

use super::arguments::{check_freeze, parse_reason};
use super::operation::OperationHandler;
use crate::context::NodeContext;

/// The verdict that is recorded for a manual failover.
const MANUAL_VERDICT: &str = "operator";
/// How long a manual failover waits for the Raft leader's check before it starts without the check.
const LEADER_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

impl NodeContext {
    /// Returns the reason why a manual failover would only kill a healthy primary, if it would.
    /// Only the Raft leader has the necessary agent reports, so other coordinators return `None`.
    pub(super) fn pointless_failover_reason(
        &self,
        service: &ServiceName,
        to: Option<&InstanceName>,
    ) -> Option<String> {
        let (skew, wall, state) =
            (self.comparison.clock_skew_verdict(), self.clock.wall(), self.state.read());
        let facts = self.observations.lock_observations();
        let view = LeaderView {
            state: &state,
            facts: &facts,
            term: None,
            skew,
            now: self.clock.now(),
            wall,
        };
        futile_failover::failover_refusal(&view, service, to).map(|why| why.to_string())
    }
}

impl OperationHandler {
    /// Asks the Raft leader whether the failover that `command` starts must be refused, and returns
    /// the reason.
    ///
    /// Returns `None` if the leader does not answer, because an emergency command must not depend
    /// on this check. A leader of release 0.3.0 never answers.
    pub(super) async fn failover_refusal(&self, command: &StateCommand) -> Option<String> {
        let (service, to) = match command {
            StateCommand::Role(_, RoleCommand::OpenFence { kind, .. }) if kind.is_switchover() => {
                return None;
            }
            StateCommand::Role(service, RoleCommand::OpenFence { kind, .. }) => {
                (service, kind.requested_candidate())
            }
            StateCommand::Role(service, RoleCommand::PlanFailover { to, .. }) => {
                (service, Some(to))
            }
            StateCommand::Role(service, RoleCommand::PlanToRegion { kind, .. })
                if !kind.is_switchover() =>
            {
                (service, kind.requested_candidate())
            }
            _ => return None,
        };
        if self.0.leadership.is_leader() {
            return self.0.pointless_failover_reason(service, to);
        }
        let leader = self.0.leadership.current_leader()?;
        let mut client = self.0.peers.peer_client(leader.node, &leader.address).ok()?;
        let (service, to) = (service.to_string(), to.map(ToString::to_string).unwrap_or_default());
        let request =
            self.0.peers.request(CheckFailoverRequest { service, to }, LEADER_CHECK_TIMEOUT);
        let answer =
            tokio::time::timeout(LEADER_CHECK_TIMEOUT, client.check_failover(request)).await;
        Some(answer.ok()?.ok()?.into_inner().refusal).filter(|why| !why.is_empty())
    }

    pub(super) async fn switchover_command(
        &self,
        request: &v1::SwitchoverRequest,
        until: Instant,
    ) -> Result<StateCommand, Status> {
        let (service, reason) =
            (parse_service_name("service", &request.service)?, parse_reason(&request.reason)?);
        let role = self.read_role(&service, until).await?;
        let reason =
            self.check_freeze_window(&service, request.override_freeze, &reason.to_string())?;
        let to = self.resolve_target(&service, &role, &request.to, &request.to_region)?;
        let seen = Self::expected_epoch(&role, request.seen);
        let command = if self.0.state.read().cluster_row().feature_level < PREPARED_SWITCHOVER_LEVEL
        {
            StateCommand::Role(
                service,
                RoleCommand::OpenFence {
                    kind: FenceKind::Switchover { to },
                    seen,
                    reason: reason.into(),
                },
            )
        } else {
            StateCommand::Role(
                service,
                RoleCommand::PlanSwitchover { to, seen, reason: reason.into() },
            )
        };
        Ok(self.with_target_region(command, &request.to, &request.to_region))
    }

    /// Builds the command for a manual failover. Also returns the id of the running operation that
    /// the failover takes over, if any.
    pub(super) async fn failover_command(
        &self,
        request: &v1::FailoverRequest,
        until: Instant,
    ) -> Result<(StateCommand, Option<Revision>), Status> {
        let (service, reason) =
            (parse_service_name("service", &request.service)?, parse_reason(&request.reason)?);
        let role = self.read_role(&service, until).await?;
        let reason =
            self.check_freeze_window(&service, request.override_freeze, &reason.to_string())?;
        let to = self.resolve_target(&service, &role, &request.to, &request.to_region)?;
        let verdict = MANUAL_VERDICT.to_owned();
        // Under the last copy recovery rule (B3b), the candidate's agent cannot report yet, and the
        // request may join a failover that is in progress.
        if self.0.state.read().is_down_to_last_copy(&service) {
            let (kind, seen) =
                (FenceKind::Failover { verdict, to }, Self::expected_epoch(&role, request.seen));
            let open = RoleCommand::OpenFence { kind, seen, reason: reason.into() };
            return Ok((
                StateCommand::Role(service, open),
                role.fence.as_ref().map(|it| it.operation),
            ));
        }
        let redirects = self.0.state.read().may_redirect_open_failover(&service, to.as_ref());
        if !redirects {
            self.check_running_role_change(&service, &role, to.as_ref())?;
        }
        if let Some(to) = &to {
            self.check_target_connected(&role, to)?;
        }
        if redirects {
            let (kind, seen) =
                (FenceKind::Failover { verdict, to }, Self::expected_epoch(&role, request.seen));
            let open = RoleCommand::OpenFence { kind, seen, reason: reason.into() };
            return Ok((
                StateCommand::Role(service, open),
                role.fence.as_ref().map(|it| it.operation),
            ));
        }
        if let Some(open) = role.fence.as_ref().filter(|fence| fence.kind.is_switchover()) {
            let command = StateCommand::Role(
                service,
                RoleCommand::TakeOverFence { fence: open.fence, verdict, reason: reason.into() },
            );
            return Ok((command, Some(open.operation)));
        }
        let seen = Self::expected_epoch(&role, request.seen);
        let command = announcement::failover_command(
            &self.0.state.read(),
            service,
            (verdict, to),
            seen,
            reason.into(),
        );
        Ok((self.with_target_region(command, &request.to, &request.to_region), None))
    }

    fn check_freeze_window(
        &self,
        service: &ServiceName,
        overrides: bool,
        reason: &str,
    ) -> Result<String, Status> {
        check_freeze(
            self.0.state.read().active_freeze(service, self.0.clock.wall()),
            overrides,
            reason,
        )
    }

    /// Rewrites `command` to record that the target is a region, and not the instance that was
    /// chosen in that region.
    fn with_target_region(&self, command: StateCommand, to: &str, region: &str) -> StateCommand {
        let level = self.0.state.read().cluster_row().feature_level;
        let (is_for_region, region) = (to.is_empty() && !region.is_empty(), region.to_owned());
        match command {
            _ if !is_for_region || level < SERVICE_EXTRAS_LEVEL => command,
            StateCommand::Role(service, RoleCommand::PlanSwitchover { to, seen, reason }) => {
                StateCommand::Role(
                    service,
                    RoleCommand::PlanToRegion {
                        kind: FenceKind::Switchover { to },
                        region,
                        seen,
                        reason,
                    },
                )
            }
            StateCommand::Role(
                service,
                RoleCommand::PlanFailover { to, verdict, seen, reason },
            ) => {
                let kind = FenceKind::Failover { verdict, to: Some(to) };
                StateCommand::Role(
                    service,
                    RoleCommand::PlanToRegion { kind, region, seen, reason },
                )
            }
            other => other,
        }
    }

    /// Refuses a failover request that cannot alter the role change in progress. The hint must
    /// suggest a command that works: a failover cannot be aborted once its primary has stopped.
    fn check_running_role_change(
        &self,
        service: &ServiceName,
        role: &ServiceRole,
        to: Option<&InstanceName>,
    ) -> Result<(), Status> {
        let Some(open) = &role.fence else { return Ok(()) };
        let (id, state) = (open.operation, self.0.state.read());
        let asked =
            state.operations().get(&(service.clone(), id)).and_then(|it| it.approval.as_ref());
        let other = to.filter(|to| open.kind.requested_candidate() != Some(*to));
        let (why, hint) = match (open.kind.is_switchover(), asked, other) {
            (true, _, Some(to)) => (
                format!("operation {id} is in progress, and its target is not {to}"),
                "omit --to to turn the running switchover into a failover".to_owned(),
            ),
            (false, Some(asked), _) => {
                let (request, candidate) = (asked.id, &asked.candidate);
                let mut why = format!(
                    "failover {id} is in progress; its approval request {request} is for \
                     promoting {candidate}"
                );
                let would_replace = asked.is_denied() || to.is_some_and(|to| to != candidate);
                if would_replace && state.feature_level() < STRICT_EVIDENCE_LEVEL {
                    why +=
                        ", and that request cannot be replaced until all coordinators are upgraded";
                } else if would_replace {
                    why += ", and its denial is final";
                }
                (why, format!("`regent status {service}` shows the next step"))
            }
            (false, None, Some(to)) => (
                format!("failover {id} is in progress, and has no approval request yet"),
                format!(
                    "see `regent status {service}`: repeat this command if the failover requests \
                     approval, or switch over to {to} after it"
                ),
            ),
            (_, _, None) => return Ok(()),
        };
        Err(status::refused("fence_open", why, hint))
    }

    /// Refuses a failover target whose agent is not connected. The state machine validates the
    /// candidate in all other respects, but it cannot see connections.
    fn check_target_connected(&self, role: &ServiceRole, to: &InstanceName) -> Result<(), Status> {
        // The state machine itself refuses a quarantined instance, and gives the reason.
        let row = role.instances.get(to).filter(|row| row.quarantined.is_none());
        if row.is_some_and(|row| !self.0.clocks.is_agent_present(role, row.session)) {
            let why = format!(
                "the agent of {to} does not report, so that instance cannot become primary"
            );
            let hint = match role.fence.as_ref().filter(|it| !it.kind.is_switchover()) {
                Some(_) => "start its agent, or choose another instance",
                None => {
                    "start its agent, or omit --to so that Regent promotes the best of the other \
                     standbys"
                }
            };
            return Err(status::refused("not_free", why.to_string(), hint));
        }
        Ok(())
    }

    /// Returns the instance that a request specifies by name or by region, or `None` if it
    /// specifies neither.
    fn resolve_target(
        &self,
        service: &ServiceName,
        role: &ServiceRole,
        to: &str,
        region: &str,
    ) -> Result<Option<InstanceName>, Status> {
        if !to.is_empty() {
            return Ok(Some(parse_instance_name("to", to)?));
        }
        if region.is_empty() {
            return Ok(None);
        }
        let state = self.0.state.read();
        let Some(row) = state.services().get(service) else {
            return Err(status::not_found("service", service.as_str()));
        };
        let live = |name: &InstanceName| {
            let row = role.instances.get(name).filter(|row| row.quarantined.is_none());
            row.is_some_and(|row| self.0.clocks.is_agent_present(role, row.session))
        };
        match choose_candidate_in_region(&row.spec, region, role.holder.as_ref(), live) {
            Ok(found) => Ok(Some(found)),
            Err(why) => {
                let hint = "see `regent explain` and policy.primary_regions";
                Err(status::refused("not_free", why.to_string(), hint))
            }
        }
    }

    /// Returns the epoch that must still be current for the role change to start: the request's
    /// epoch, or else the service's present one.
    fn expected_epoch(role: &ServiceRole, given: Option<v1::Epoch>) -> Epoch {
        given.map_or(role.epoch, epoch_from_proto)
    }
}
