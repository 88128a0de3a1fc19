//! Services at rest. A leader of a thousand services looks closely only where something happens.
//!
//! A service rests if its last look found nothing to do and nothing that lasts. Its rest ends with each
//! change of its rows, with each word of an agent that says something new, and in time to notice an agent
//! that falls silent. So a rest delays none of these, and all else by at most [`LONGEST`], or by a second
//! while its agents rest too.

use super::sync_set::SYNC_MEMBER_TIMEOUT;
use super::verdict::{PrimaryVerdict, is_fresh};
use super::{LeaderView, ReconcileAction, ReconcilePass, ServiceMemory};
use crate::id::{Revision, ServiceName};
use crate::role::observe::{LoginProbeResult, Observation};
use crate::state::role::row::ServiceRole;
use crate::state::service::DeclaredService;
use crate::time::{ClockReading, Micros};

/// The longest rest.
const MAX_IDLE_PERIOD: Micros = Micros::from_ms(200);
/// The same while all agents rest.
pub(super) const MAX_IDLE_PERIOD_WITH_IDLE_AGENTS: Micros = Micros::from_ms(1_000);

/// What a look saw: all that changes without time.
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

/// Whether an agent reports trouble that grows into a verdict by lasting.
fn has_trouble(seen: &Observation) -> bool {
    seen.idle_interval_ms == 0
        && (matches!(seen.probe, LoginProbeResult::Failed { .. }) || !seen.conditions.is_empty())
}

/// A rest.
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
    /// Whether the service rests, if `seen` is how it is now.
    pub(super) fn can_skip_pass(&self, seen: ReconcileInputVersions, now: ClockReading) -> bool {
        self.idle_period
            .is_some_and(|rest| rest.input_versions == seen && now.since(rest.since) < rest.length)
    }

    /// Whether nothing lasts that time alone would change.
    fn is_steady(&self, now: ClockReading) -> bool {
        let lasts = [
            self.stopped_since,
            self.in_transition_since,
            self.isolated_since,
            self.failover_blocked_since,
        ];
        self.last_verdict == Some(PrimaryVerdict::Healthy)
            && lasts.iter().all(Option::is_none)
            && self
                .absent_sync_standbys
                .values()
                .all(|since| now.since(*since) >= SYNC_MEMBER_TIMEOUT)
            && self.not_streaming_since.is_empty()
    }
}

impl ReconcilePass<'_> {
    /// How long the service may rest after this look; `None`: not at all.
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
            || self.view.facts.service_reports(self.name).filter(|fact| is_fresh(fact, now));
        if heard().any(|fact| has_trouble(&fact.observation)) {
            return None;
        }
        // One microsecond after it is silent, it is noticed.
        let first = heard().map(|it| it.silence_timeout().0 + 1 - it.age(now).0).min();
        let all_rest = heard().all(|fact| fact.observation.idle_interval_ms > 0);
        let length = Micros(first?).min(if all_rest {
            MAX_IDLE_PERIOD_WITH_IDLE_AGENTS
        } else {
            MAX_IDLE_PERIOD
        });
        Some(IdlePeriod { input_versions, since: now, length })
    }
}
