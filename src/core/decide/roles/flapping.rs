//! Flap control: how often the cluster fails over by itself before it leaves that to people.
//!
//! An instance loses the role by itself once within the cooldown, so the role cannot go round among
//! instances that all fail. A zone has so many incidents within an hour that take primaries from it, and no
//! more. What begins within a minute is one incident, since a zone that dies takes many primaries at once.
//! A load that has made one primary stall takes the role from no other one.
//! Wall time, because it must outlive leaders: nothing of S1 to S7 rests on it.

use super::ReconcilePass;
use super::candidates::primary_spec;
use super::verdict::{PrimaryDiagnosis, PrimaryVerdict, is_overloaded};
use crate::id::{InstanceName, Locality};
use crate::reason;
use crate::reason::Reason;
use crate::role::FenceKind;
use crate::spec::EngineKind;
use crate::time::WallMs;

/// Incidents of a zone within [`WINDOW_MS`] that are answered without people.
const INCIDENTS_PER_ZONE: usize = 5;
/// How far the budget of a zone looks back.
const ZONE_BUDGET_WINDOW_MS: u64 = 3_600_000;
/// What begins within this long of an incident's first failover is part of it.
const INCIDENT_DURATION_MS: u64 = 60_000;

impl ReconcilePass<'_> {
    /// Why no failover may begin by itself now. No cooldown: no flap control, and this service's failovers
    /// count for no zone.
    pub(super) fn flap_control_blocker(&self) -> Option<Reason> {
        if self.spec.policy.failover_cooldown_ms == 0 {
            return None;
        }
        // A cooldown is an outage where no restart in place can follow: behind a driver (N2), and for a
        // program whose agent is gone.
        let holder = self.role.holder.as_ref().filter(|holder| match self.engine() {
            EngineKind::Postgres => true,
            EngineKind::Exec => self.is_reachable(holder),
            EngineKind::Driver => false,
        });
        holder.and_then(|it| self.cooldown_blocker(it)).or_else(|| self.zone_budget_blocker())
    }

    /// An instance that lost the role by itself and failed again soon: the cause has not gone, and the role
    /// would go round. The failure of another instance is another one, and is answered.
    pub(super) fn cooldown_blocker(&self, holder: &InstanceName) -> Option<Reason> {
        let operations = self.view.state.operations_of(self.name);
        let lost = operations.filter(|(id, row)| {
            matches!(row.kind, FenceKind::Failover { .. })
                && row.is_automatic()
                && row.epoch.is_some()
                && row.from.as_ref() == Some(holder)
                && !self.view.state.is_caused_by_drill(self.name, *id, row)
        });
        let last = lost.filter_map(|(_, row)| row.history.first().map(|(_, _, at)| *at)).max()?;
        let ready = last.0.saturating_add(self.spec.policy.failover_cooldown_ms);
        let wait = ready.checked_sub(self.view.wall.0).filter(|wait| *wait > 0)?;
        Some(reason!(cooldown, wait_ms = wait, holder))
    }

    /// The primary is only overloaded, and the last failover was for a stall too. The load follows the role,
    /// and each further failover would cost another instance its rewind or its clone.
    pub(super) fn overload_blocker(&self, finding: &PrimaryDiagnosis) -> Option<Reason> {
        let (holder, view) = (self.role.holder.as_ref()?, self.view);
        if finding.verdict != PrimaryVerdict::PrimaryStalled
            || self.is_lease_expiry_final()
            || self.is_primary_disk_full()
            || !is_overloaded(self.spec, self.name, holder, view.facts, view.now)
        {
            return None;
        }
        let stalled = PrimaryVerdict::PrimaryStalled.as_str();
        let same = view.state.operations_of(self.name).filter(|(id, row)| {
            matches!(&row.kind, FenceKind::Failover { verdict, .. } if verdict == stalled)
                && row.is_automatic()
                && row.epoch.is_some()
                && !view.state.is_caused_by_drill(self.name, *id, row)
        });
        let last = same.filter_map(|(_, row)| row.history.first().map(|(_, _, at)| *at)).max()?;
        let cooldown_ms = self.spec.policy.failover_cooldown_ms;
        let ready = last.0.saturating_add(cooldown_ms);
        let wait = ready.checked_sub(view.wall.0).filter(|wait| *wait > 0 && cooldown_ms > 0)?;
        Some(reason!(load_follows_role, wait_ms = wait))
    }

    fn zone_budget_blocker(&self) -> Option<Reason> {
        let home = primary_spec(self.spec, self.role)?;
        let Locality { region, zone, .. } = &home.locality;
        let wait = zone_budget_wait_ms(self.zone_failover_times(&home.locality), self.view.wall)?;
        Some(reason!(
            zone_budget_spent,
            wait_ms = wait,
            incident_count = INCIDENTS_PER_ZONE,
            region,
            zone
        ))
    }

    /// When failovers began that were not asked for, and that took the primary from this zone.
    fn zone_failover_times(&self, home: &Locality) -> Vec<WallMs> {
        let state = self.view.state;
        let failovers = state.operations().iter().filter(|(_, operation)| {
            matches!(operation.kind, FenceKind::Failover { .. })
                && operation.is_automatic()
                && operation.epoch.is_some()
        });
        let began = failovers.filter_map(|((service, id), operation)| {
            let spec = &state.services().get(service)?.spec;
            let from =
                spec.instances.iter().find(|one| Some(&one.name) == operation.from.as_ref())?;
            let at = (&from.locality.region, &from.locality.zone);
            let counts = spec.policy.failover_cooldown_ms > 0
                && at == (&home.region, &home.zone)
                && !state.is_caused_by_drill(service, *id, operation);
            counts.then(|| operation.history.first().map(|(_, _, at)| *at))?
        });
        began.collect()
    }
}

/// How long until one more is allowed, in milliseconds, if it is not allowed now.
fn zone_budget_wait_ms(mut failovers: Vec<WallMs>, now: WallMs) -> Option<u64> {
    failovers.sort();
    let mut incidents: Vec<u64> = Vec::new();
    for WallMs(at) in failovers {
        if incidents.last().is_none_or(|first| at.saturating_sub(*first) >= INCIDENT_DURATION_MS) {
            incidents.push(at);
        }
    }
    let ends = |first: &u64| first.saturating_add(ZONE_BUDGET_WINDOW_MS);
    incidents.retain(|first| ends(first) > now.0);
    let goes_on =
        incidents.last().is_some_and(|first| now.0.saturating_sub(*first) < INCIDENT_DURATION_MS);
    let counts = incidents.len().checked_sub(INCIDENTS_PER_ZONE).filter(|_| !goes_on)?;
    incidents.get(counts).map(|first| ends(first) - now.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn allowed(minutes: &[u64], now: u64) -> Option<u64> {
        let at = |minute: &u64| WallMs(minute * MINUTE);
        zone_budget_wait_ms(minutes.iter().map(at).collect(), WallMs(now * MINUTE))
            .map(|ms| ms / MINUTE)
    }

    #[test]
    fn a_zone_has_five_incidents_in_an_hour_and_a_storm_is_one() {
        assert_eq!(allowed(&[], 100), None);
        assert_eq!(allowed(&[10, 20, 30, 40], 50), None);
        assert_eq!(allowed(&[10, 20, 30, 40, 50], 55), Some(15), "until the first is an hour old");
        assert_eq!(
            allowed(&[50, 10, 40, 20, 30], 55),
            Some(15),
            "in whatever order they are found"
        );
        assert_eq!(allowed(&[10, 20, 30, 40, 50], 70), None);
        assert_eq!(allowed(&[10, 20, 30, 40, 50, 60], 65), Some(15), "people began one more");
        assert_eq!(allowed(&[40; 30], 55), None, "many at once are one");
        assert_eq!(allowed(&[10, 20, 30, 40, 50, 50], 50), None, "the fifth goes on");
    }

    #[test]
    fn a_clock_that_went_back_ends_no_budget() {
        assert_eq!(allowed(&[110, 120, 130, 140, 150], 100), None, "as if the last went on");
        assert_eq!(allowed(&[10, 20, 30, 40, 150], 45), None);
    }
}
