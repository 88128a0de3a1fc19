//! Monitors replication between a running primary and its standbys.
//!
//! In quorum mode, a primary that is cut off from its standbys cannot complete commits, so the Raft
//! leader treats it as failed. Standbys that have stopped streaming or that lag are only reported
//! to operators.

use super::verdict::{self, PrimaryDiagnosis, PrimaryHealthVerdict};
use super::{ReconcileAction, ReconcilePass};
use crate::decide::replay::LAGGING_BYTES;
use crate::decide::streams::is_lagging;
use crate::reason;
use crate::reason::Reason;
use crate::role::observe::ServerRunState;
use crate::spec::ReplicationMode;
use crate::time::Micros;

/// Minimum time for which a primary must be cut off from its standbys before it counts as isolated.
/// A WAL receiver reconnects in tens of milliseconds, so commits that have waited this long are
/// unlikely to complete without a failover.
const ISOLATED_AFTER: Micros = Micros::from_ms(2_000);
/// A running standby that has not streamed for this long is reported to operators. An instance that
/// is being rewound or cloned does not count as a running standby.
const REPLICATION_BROKEN_AFTER: Micros = Micros::from_ms(10_000);

impl ReconcilePass<'_> {
    /// Changes a healthy `finding` to `PrimaryIsolated` if the standbys have been unable to reach
    /// the primary for long enough and a failover could help. In quorum mode such a primary
    /// completes no commits, although it still responds to its agent.
    pub(super) fn escalate_isolation(&mut self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        let why = match (finding.verdict, self.spec.policy.mode) {
            (PrimaryHealthVerdict::Healthy, ReplicationMode::Quorum) => self.isolation_evidence(),
            _ => None,
        };
        let Some(why) = why else {
            self.memory.isolated_since = None;
            return finding;
        };
        let since = *self.memory.isolated_since.get_or_insert(self.view.now);
        let silent = Micros::from_ms(self.spec.policy.detection.silent_host_ms);
        if self.view.now.since(since) < ISOLATED_AFTER.max(silent) || self.is_failover_futile() {
            return finding;
        }
        PrimaryDiagnosis::new(PrimaryHealthVerdict::PrimaryIsolated, why)
    }

    /// Returns the evidence that the primary is isolated, or `None` if it is not. Too few
    /// synchronous standbys must be streaming from it, no other instance may report reaching it,
    /// and at least one must report failing to reach it.
    fn isolation_evidence(&self) -> Option<Reason> {
        let holder = self.role.holder.as_ref()?;
        let set = self.role.set.as_ref().filter(|set| !set.is_degraded())?;
        let own = &self.view.facts.latest_report(self.name, holder)?.observation;
        let streaming =
            own.senders.iter().filter(|one| one.is_streaming && set.members.contains(&one.standby));
        let (have, need) = (streaming.count(), set.k);
        let others = verdict::collect_peer_votes(
            self.spec,
            self.name,
            holder,
            self.view.facts,
            self.view.now,
        );
        let alone =
            have < need as usize && others.reached_by.is_empty() && !others.missed_by.is_empty();
        alone.then(|| {
            let missed = &others.missed_by;
            reason!(isolated, missed, have, need)
        })
    }

    /// Reports to operators the most serious problem that causes no failover: an impaired primary,
    /// then broken replication, then a lagging standby, then a region that exceeds its RPO.
    pub(super) fn report_service_problems(&mut self) -> ReconcileAction {
        let futile = self
            .memory
            .failover_outlook
            .futility_reason
            .clone()
            .map(|why| (PrimaryHealthVerdict::WritesBlocked, why));
        if let Some((what, why)) = futile.or_else(|| self.primary_impairment()) {
            self.memory.last_verdict = Some(what);
            return ReconcileAction::Wait(format!("{what}: {why}"));
        }
        let Some(holder) = self.role.holder.clone() else { return ReconcileAction::Fine };
        let now = self.view.now;
        let Some(fact) = self.view.facts.latest_report(self.name, &holder) else {
            return ReconcileAction::Fine;
        };
        let (own, fresh) = (&fact.observation, verdict::is_report_fresh(fact, now));
        if !fresh || own.run_state != ServerRunState::Primary {
            return ReconcileAction::Fine;
        }
        let (mut broken, mut lagging) = (Vec::new(), Vec::new());
        for one in self.spec.instances.iter().filter(|one| one.name != holder) {
            let fact = self.view.facts.latest_report(self.name, &one.name);
            let seen = fact
                .filter(|fact| verdict::is_report_fresh(fact, now))
                .map(|fact| &fact.observation);
            let seen = seen.filter(|seen| {
                seen.run_state == ServerRunState::Standby && !seen.is_delayed_standby()
            });
            let cut_off = seen.is_some_and(|seen| {
                self.view.facts.cascading_upstream_of(self.name, seen, &holder).is_none()
            }) && !own.is_streaming_to(&one.name);
            if !cut_off {
                self.memory.not_streaming_since.remove(&one.name);
            } else if now
                .since(*self.memory.not_streaming_since.entry(one.name.clone()).or_insert(now))
                >= REPLICATION_BROKEN_AFTER
            {
                broken.push(one.name.as_str());
            }
            if is_lagging(own, seen) {
                lagging.push(one.name.as_str());
            }
        }
        if !broken.is_empty() {
            let (what, who) = (PrimaryHealthVerdict::ReplicationBroken, broken.join(", "));
            self.memory.last_verdict = Some(what);
            return ReconcileAction::Wait(format!(
                "{what}: these standbys are running, but not streaming from {holder}: {who}"
            ));
        }
        if !lagging.is_empty() {
            let (what, who) = (PrimaryHealthVerdict::StandbyLagging, lagging.join(", "));
            self.memory.last_verdict = Some(what);
            let most = LAGGING_BYTES >> 20;
            return ReconcileAction::Wait(format!(
                "{what}: {who} is more than {most} MiB behind {holder}"
            ));
        }
        if let [(region, age), ..] = &self.regions_beyond_rpo(own)[..] {
            let (what, limit) =
                (PrimaryHealthVerdict::RegionBehind, self.spec.policy.placement.rpo_ms);
            self.memory.last_verdict = Some(what);
            return ReconcileAction::Wait(format!(
                "{what}: region {region} lags by {age} ms; rpo_ms is {limit}"
            ));
        }
        ReconcileAction::Fine
    }
}
