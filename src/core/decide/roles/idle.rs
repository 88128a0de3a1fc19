//! Lets the Raft leader skip reconcile passes for idle services, so that it can manage a thousand
//! services cheaply.
//!
//! A service is idle if its last pass found nothing to do and no timer is running. The idle period
//! ends when the service's replicated records change, when an agent reports something new, or just
//! in time to notice an agent that has stopped reporting. None of these events is delayed. Anything
//! else is delayed by at most `MAX_IDLE_PERIOD`, or by one second if all the service's agents are
//! in idle polling too.

use super::sync_set::SYNC_MEMBER_TIMEOUT;
use super::verdict::{PrimaryHealthVerdict, is_report_fresh};
use super::{LeaderView, ReconcileAction, ReconcilePass, ServiceMemory};
use crate::id::{Revision, ServiceName};
use crate::role::observe::{InstanceStatusReport, LoginProbeResult};
use crate::state::role::row::ServiceRole;
use crate::state::service::DeclaredService;
use crate::time::{ClockReading, Micros};

/// Maximum time for which the leader skips reconcile passes of an idle service.
const MAX_IDLE_PERIOD: Micros = Micros::from_ms(200);
/// Maximum time for which the leader skips reconcile passes of an idle service when all its agents
/// are in idle polling.
pub(super) const MAX_IDLE_PERIOD_WITH_IDLE_AGENTS: Micros = Micros::from_ms(1_000);

/// Version numbers of a service's replicated records and agent reports. If they are unchanged, only
/// the passage of time can change the outcome of a reconcile pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ReconcileInputVersions {
    role_revision: Revision,
    service_revision: Revision,
    maintenance_id: Option<Revision>,
    reports_version: u64,
}

impl ReconcileInputVersions {
    pub(super) fn current(
        view: &LeaderView<'_>,
        name: &ServiceName,
        service: &DeclaredService,
        role: &ServiceRole,
    ) -> Self {
        let maintenance = view.state.maintenance().get(name);
        Self {
            role_revision: role.changed,
            service_revision: service.changed,
            maintenance_id: maintenance.and_then(|row| row.work.as_ref()).map(|work| work.id),
            reports_version: view.facts.last_change_of(name),
        }
    }
}

/// Returns true if an agent reports a failed probe or a condition that could lead to a diagnosis if
/// it persists. Agents in idle polling are ignored.
fn has_trouble(seen: &InstanceStatusReport) -> bool {
    seen.idle_interval_ms == 0
        && (matches!(seen.probe, LoginProbeResult::Failed { .. }) || !seen.conditions.is_empty())
}

/// A period in which the leader skips reconcile passes for a service, as long as its inputs stay
/// unchanged.
#[derive(Clone, Copy, Debug)]
pub(super) struct IdlePeriod {
    input_versions: ReconcileInputVersions,
    since: ClockReading,
    length: Micros,
}

impl IdlePeriod {
    pub(super) fn remaining(self, now: ClockReading) -> Micros {
        self.length.saturating_sub(now.since(self.since))
    }
}

impl ServiceMemory {
    /// Returns true if the reconcile pass can be skipped, because the idle period has not ended and
    /// the current input versions, `seen`, are unchanged.
    pub(super) fn can_skip_pass(&self, seen: ReconcileInputVersions, now: ClockReading) -> bool {
        self.idle_period
            .is_some_and(|rest| rest.input_versions == seen && now.since(rest.since) < rest.length)
    }

    /// Returns true if the primary is healthy and no timer is running that could change the outcome
    /// of a later pass.
    fn is_steady(&self, now: ClockReading) -> bool {
        let lasts = [
            self.stopped_since,
            self.in_transition_since,
            self.isolated_since,
            self.failover_blocked_since,
        ];
        self.last_verdict == Some(PrimaryHealthVerdict::Healthy)
            && lasts.iter().all(Option::is_none)
            && self
                .absent_sync_standbys
                .values()
                .all(|since| now.since(*since) >= SYNC_MEMBER_TIMEOUT)
            && self.not_streaming_since.is_empty()
    }
}

impl ReconcilePass<'_> {
    /// Returns the idle period that may follow this pass, or `None` if the service is not idle.
    pub(super) fn next_idle_period(
        &self,
        found: &ReconcileAction,
        input_versions: ReconcileInputVersions,
    ) -> Option<IdlePeriod> {
        let now = self.view.now;
        if !matches!(found, ReconcileAction::Fine) || !self.memory.is_steady(now) {
            return None;
        }
        let heard =
            || self.view.facts.service_reports(self.name).filter(|fact| is_report_fresh(fact, now));
        if heard().any(|fact| has_trouble(&fact.observation)) {
            return None;
        }
        // End the idle period one microsecond after the first agent would count as unresponsive.
        let first = heard().map(|fact| fact.silence_timeout().0 + 1 - fact.age(now).0).min();
        let all_rest = heard().all(|fact| fact.observation.idle_interval_ms > 0);
        let length = Micros(first?).min(if all_rest {
            MAX_IDLE_PERIOD_WITH_IDLE_AGENTS
        } else {
            MAX_IDLE_PERIOD
        });
        Some(IdlePeriod { input_versions, since: now, length })
    }
}
