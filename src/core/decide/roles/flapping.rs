//! Flap control: limits how often Regent fails over automatically before it leaves the decision to
//! an operator.
//!
//! There are three limits:
//!
//! - An instance is failed over automatically at most once per cooldown period. Otherwise the
//!   primary role could circulate among instances that all keep failing.
//! - A zone may have only `INCIDENTS_PER_ZONE` incidents per hour that move primaries out of it.
//!   Failovers that begin within a minute count as one incident, because a zone outage affects many
//!   primaries at once.
//! - After a failover caused by a stall, a primary that is merely overloaded is not replaced during
//!   the cooldown, because the load would follow the role.
//!
//! The first two limits leave a failed primary to be restarted in place. Within a region, they do
//! not apply to a primary that cannot be restarted, because waiting would only prolong the outage.
//!
//! The limits use wall-clock time, because they must survive a change of Raft leader. None of the
//! safety invariants, from single writer (S1) to bounded data loss (S7), depends on them.

use super::ReconcilePass;
use super::candidates::primary_spec;
use super::verdict::{
    PrimaryDiagnosis, PrimaryHealthVerdict, all_peer_probes_match, is_overloaded, is_report_fresh,
};
use crate::id::{InstanceName, Locality};
use crate::reason;
use crate::reason::Reason;
use crate::role::FenceKind;
use crate::role::condition::ConditionKind;
use crate::spec::EngineKind;
use crate::time::WallMs;

/// Maximum number of incidents in one zone, within `ZONE_BUDGET_WINDOW_MS`, that Regent handles by
/// automatic failover.
const INCIDENTS_PER_ZONE: usize = 5;
/// Length of the sliding window in which a zone's incidents are counted, in milliseconds.
const ZONE_BUDGET_WINDOW_MS: u64 = 3_600_000;
/// Failovers that begin within this many milliseconds of an incident's first failover belong to the
/// same incident.
const INCIDENT_DURATION_MS: u64 = 60_000;

impl ReconcilePass<'_> {
    /// Returns the reason why flap control forbids an automatic failover now, or `None` if it
    /// allows one.
    pub(super) fn flap_control_blocker(&self) -> Option<Reason> {
        self.exceeded_flap_limit()
            .filter(|_| self.may_restart_in_place() || self.must_leave_region())
    }

    /// Returns true if only instances in another region could take over.
    fn must_leave_region(&self) -> bool {
        let Some(primary) = primary_spec(self.spec, self.role) else { return false };
        let others = self.spec.instances.iter().filter(|it| it.name != primary.name);
        let mut successors = others.filter(|it| self.could_take_over(it)).peekable();
        successors.peek().is_some()
            && successors.all(|it| it.locality.region != primary.locality.region)
    }

    /// Returns false if the primary is known to be unable to serve again without a failover.
    ///
    /// An agent that has merely stopped reporting has until its lease expires to come back, so
    /// that brief network interruptions do not move the role again and again. There is no such wait
    /// if its host refuses connections, because both the agent and the server are then gone, as
    /// when a container waits for the kubelet to restart it.
    fn may_restart_in_place(&self) -> bool {
        let (Some(holder), view) = (&self.role.holder, self.view) else { return true };
        if self.is_lease_expiry_final() {
            return false;
        }
        let report = view.facts.latest_report(self.name, holder);
        match report.filter(|it| is_report_fresh(it, view.now) && it.disconnected_at.is_none()) {
            Some(report) => report.observation.condition(ConditionKind::StartsFail).is_none(),
            None => {
                self.role.lease.is_some()
                    && !all_peer_probes_match(
                        self.spec,
                        self.name,
                        holder,
                        view.facts,
                        view.now,
                        |probe| probe.refused,
                    )
            }
        }
    }

    /// Returns the limit that another automatic failover would exceed, if any. A
    /// `failover_cooldown_ms` of 0 disables the limits, and also excludes this service's failovers
    /// from the zone limit.
    pub(super) fn exceeded_flap_limit(&self) -> Option<Reason> {
        if self.spec.policy.failover_cooldown_ms == 0 {
            return None;
        }
        // The cooldown never applies to a driver-managed server, which is not restarted in place
        // under the single-use grant rule (N2), or to a program whose agent is unreachable.
        let holder = self.role.holder.as_ref().filter(|holder| match self.engine() {
            EngineKind::Postgres => true,
            EngineKind::Exec => self.is_reachable(holder),
            EngineKind::Driver => false,
        });
        holder
            .and_then(|holder| self.cooldown_blocker(holder))
            .or_else(|| self.zone_budget_blocker())
    }

    /// Returns the reason to delay a failover if `holder` was already failed over automatically
    /// within the cooldown period.
    ///
    /// A second failure so soon suggests that the cause persists, and that the primary role would
    /// circulate among the instances. Earlier failures of other instances do not count.
    pub(super) fn cooldown_blocker(&self, holder: &InstanceName) -> Option<Reason> {
        let operations = self.view.state.role_operations_of(self.name);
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

    /// Returns the reason to delay a failover if the primary is merely overloaded and a stall
    /// already caused an automatic failover within the cooldown period.
    ///
    /// The load would move to the new primary, and each further failover would force another
    /// instance to be rewound or cloned.
    pub(super) fn overload_blocker(&self, finding: &PrimaryDiagnosis) -> Option<Reason> {
        let (holder, view) = (self.role.holder.as_ref()?, self.view);
        if finding.verdict != PrimaryHealthVerdict::PrimaryStalled
            || self.is_lease_expiry_final()
            || self.is_primary_disk_full()
            || !is_overloaded(self.spec, self.name, holder, view.facts, view.now)
        {
            return None;
        }
        let stalled = PrimaryHealthVerdict::PrimaryStalled.as_str();
        let same = view.state.role_operations_of(self.name).filter(|(id, row)| {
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

    /// Returns the reason to delay a failover if the primary's zone has used up its hourly limit of
    /// incidents.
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

    /// Returns the start times of all automatic failovers, of any service, whose old primary was in
    /// the zone of `home`. Drills and services without flap control are excluded.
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

/// Returns the milliseconds until a zone with these past `failovers` may have another one, or
/// `None` if it may have one now.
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
