//! Reports the problems that a failover leaves behind, such as a waived fencing proof or lost
//! commits, and any long WAL replay that a failover is waiting for.

use super::evidence::HealthEvidence;
use super::value::HealthProblem;
use crate::calendar::format_utc;
use crate::decide::catalog::Code;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::{DataLoss, RoleChangePhase};
use crate::state::role::aftermath::UnresolvedFailover;

/// How long the health summary mentions the last failover.
pub(super) const FAILOVER_NOTICE_MS: u64 = 3_600_000;
/// Shortest WAL replay that is reported as a problem. Shorter replays are part of every failover or
/// switchover.
const LONG_REPLAY_MS: u64 = 3_000;

/// Formats an estimated duration in seconds or minutes, rounded up.
pub(in crate::decide) fn approximate_duration(ms: u64) -> Reason {
    match ms {
        ..100_000 => reason!(about_seconds, count = ms.div_ceil(1_000)),
        _ => reason!(about_minutes, count = ms.div_ceil(60_000)),
    }
}

impl HealthEvidence<'_> {
    fn describe_loss(&self, loss: DataLoss) -> Reason {
        match (loss.ms, self.is_postgres()) {
            (Some(0), true) => reason!(lost_nothing),
            (Some(0), false) => reason!(lost_no_write),
            (Some(ms), true) => reason!(lost_at_most, ms),
            (Some(ms), false) => reason!(lost_writes_at_most, ms),
            (None, _) => reason!(lost_unknown),
        }
    }

    /// Whether nothing proves that this former primary has stopped.
    pub fn may_still_be_primary(&self, instance: &InstanceName) -> bool {
        let open = self.view.state.unresolved_failovers(&self.spec.name);
        open.iter().any(|it| it.from.name() == Some(instance) && it.waived_by.is_some())
    }

    pub fn post_failover_problems(&self) -> Vec<HealthProblem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        for UnresolvedFailover { operation: id, from, at, waived_by, loss, .. } in
            self.view.state.unresolved_failovers(service)
        {
            let (instance, from) = (from.name(), &from.to_string());
            let mut add = |code, what, next| {
                let problem = HealthProblem {
                    instance: instance.cloned(),
                    ..HealthProblem::new(code, what, next)
                };
                found.push(HealthProblem { since: Some(*at), operation: Some(*id), ..problem });
            };
            if let Some(by) = waived_by {
                let declared = instance.and_then(|name| self.spec.instance(name));
                let address = declared.map_or("no longer declared", |it| &it.address);
                let what = reason!(health_fence_waived, from, address, by, at = format_utc(*at));
                let from = instance.map_or("the old primary", |name| name.as_str());
                add(Code::FenceWaived, what, reason!(next_confirm_gone, from, service, id));
            }
            if let Some(loss) = loss {
                let measured = self.view.state.measured_losses(service).iter();
                let measured =
                    measured.filter(|it| it.operation == Some(*id)).map(|it| it.describe());
                let facts = Vec::from_iter([self.describe_loss(*loss)].into_iter().chain(measured));
                let what = match self.is_postgres() {
                    true => reason!(health_commits_lost, id, from, facts),
                    false => reason!(health_writes_lost, id, from, facts),
                };
                add(Code::CommitsLost, what, reason!(next_acknowledge_loss, service, id));
            }
        }
        found
    }

    pub fn last_failover(&self) -> Option<HealthProblem> {
        let mut all = self.view.state.role_operations_of(&self.spec.name).rev();
        let (id, row) =
            all.find(|(_, it)| !it.kind.is_switchover() && it.from.is_some() && it.to.is_some())?;
        let (.., at) = row.history.iter().find(|(phase, ..)| *phase == RoleChangePhase::Promote)?;
        let (from, to) = (row.from.as_ref()?, row.to.as_ref()?);
        let is_reported = self
            .view
            .state
            .unresolved_failovers(&self.spec.name)
            .iter()
            .any(|it| it.operation == id);
        if is_reported || from == to || self.view.wall.0.saturating_sub(at.0) > FAILOVER_NOTICE_MS {
            return None;
        }
        let what = reason!(
            health_failed_over,
            id,
            from,
            to,
            at = format_utc(*at),
            lost = self.describe_loss(row.loss)
        );
        let problem = HealthProblem::new(Code::FailedOver, what, Reason::NONE);
        Some(HealthProblem { since: Some(*at), operation: Some(id), ..problem })
    }

    /// Returns a problem if a standby has a long WAL replay left. Under the complete replay rule
    /// (D15), a standby reports its final LSN and follows a new primary only after replaying all
    /// its WAL.
    pub fn long_replay_problem(&self) -> Option<HealthProblem> {
        let left = |name| {
            let bytes = self.recent_report(name)?.replay_lag_bytes;
            Some((self.view.facts.estimated_replay_ms(&self.spec.name, name)?, bytes, name))
        };
        let (ms, bytes, instance) =
            self.spec.instances.iter().filter_map(|it| left(&it.name)).max()?;
        let what = reason!(
            health_awaits_replay,
            instance,
            mib = bytes.div_ceil(1 << 20),
            time = approximate_duration(ms)
        );
        let problem =
            HealthProblem::new(Code::RoleChangeWaits, what, reason!(next_let_replay, instance));
        (ms >= LONG_REPLAY_MS).then(|| problem.for_instance(instance))
    }
}
