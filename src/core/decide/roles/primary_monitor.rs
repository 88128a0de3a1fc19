//! The Raft leader's decisions for a service that has a primary and no failover or switchover in
//! its fencing phase.
//!
//! The leader diagnoses the primary, and starts a failover if the verdict calls for one and nothing
//! prevents it, such as a pause or too many recent failovers. If the primary is healthy, the leader
//! advances a planned switchover, or finishes the last operation once the standbys stream again.

use super::verdict::{self, PrimaryDiagnosis, PrimaryHealthVerdict};
use super::{NO_FAILOVER, ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::reason;
use crate::role::observe::ServerRunState;
use crate::role::{FenceKind, RoleChangePhase};
use crate::spec::{EngineKind, ReplicationMode};
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::Micros;

/// Longest time for which an operation waits for the standbys to stream from the new primary. The
/// operation then finishes without them, and `explain` lists the missing standbys.
const REPAIR_WITHIN: Micros = Micros::from_ms(120_000);

impl ReconcilePass<'_> {
    /// Diagnoses the primary and returns the next action: start a failover, wait, or continue a
    /// planned switchover or the last operation.
    pub(super) fn monitor_primary(&mut self) -> ReconcileAction {
        let Some(holder) = &self.role.holder else { return ReconcileAction::Fine };
        if !self.has_collected_reports {
            return ReconcileAction::Wait("waiting for the agents' reports".to_owned());
        }
        let now = self.view.now;
        self.memory.failover_outlook = Default::default();
        let found = verdict::diagnose_primary(self.spec, self.name, holder, self.view.facts, now);
        let mut finding = self.check_zone_outage(self.check_unobserved_program(found));
        if self.role.promoted.is_none() {
            finding = self.assess_pending_promotion(finding);
            if finding.verdict == PrimaryHealthVerdict::Healthy {
                finding = self.check_lease_expiry(finding);
            }
        } else if finding.verdict == PrimaryHealthVerdict::PrimaryStopped {
            finding = self.check_clean_shutdown(finding);
        } else if finding.verdict == PrimaryHealthVerdict::Healthy {
            finding = self.check_restart_grace(self.check_lease_expiry(finding));
            finding = self.escalate_isolation(finding);
            finding = self.escalate_full_disk(finding);
        }
        self.memory.last_verdict = Some(finding.verdict);
        if let Some(action) = self.advance_announced_failover(&finding) {
            return action;
        }
        if finding.verdict.calls_for_failover() {
            return self.start_failover(finding);
        }
        if matches!(
            finding.verdict,
            PrimaryHealthVerdict::PrimaryUnreachableButReplicating
                | PrimaryHealthVerdict::AgentDead
        ) {
            self.memory.failover_blocked_since = None;
        }
        if finding.verdict != PrimaryHealthVerdict::Healthy {
            return ReconcileAction::Wait(format!("{}: {}", finding.verdict, finding.reason));
        }
        self.memory.failover_blocked_since = None;
        match self.prepare_switchover() {
            // The primary keeps serving during the switchover's checkpoint, so its set of
            // synchronous standbys must still be adjusted to the standbys that stream. Otherwise a
            // lost synchronous standby would block writes until the checkpoint ends. A primary that
            // cannot serve never begins the checkpoint, so that wait could last forever.
            Some(ReconcileAction::Wait(text)) => match self.reconcile_sync_set() {
                ReconcileAction::Fine => ReconcileAction::Wait(text),
                verdict => verdict,
            },
            Some(verdict) => verdict,
            None => self.finish_repaired_operation(),
        }
    }

    /// Treats the primary of an `Exec` service (an arbitrary program) as silent once its lease has
    /// expired, even though too few observers confirm the failure.
    ///
    /// Such a program may have no port that the standbys could probe. Waiting for the lease expiry
    /// costs nothing, because no other copy of the program could start earlier.
    fn check_unobserved_program(&self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        let is_unheard = finding.verdict == PrimaryHealthVerdict::NotEnoughObservers;
        match is_unheard && self.is_lease_expiry_final() && self.engine() == EngineKind::Exec {
            true => PrimaryDiagnosis::new(
                PrimaryHealthVerdict::PrimaryHostSilent,
                reason!(lease_ended_in_silence),
            ),
            false => finding,
        }
    }

    /// Changes the verdict to `PrimaryStalled` if the primary's lease has expired and that expiry
    /// counts as proof of fencing.
    ///
    /// Such an expiry is final, under the agent takeover rule (E2). The agent may be reporting
    /// again in a new session, but its instance must not serve clients until the Raft log makes it
    /// the primary again.
    fn check_lease_expiry(&self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        if !self.is_lease_expiry_final() {
            return finding;
        }
        let why = reason!(lease_lapsed_while_reporting);
        PrimaryDiagnosis { verdict: PrimaryHealthVerdict::PrimaryStalled, reason: why }
    }

    /// Changes a healthy verdict while the primary is starting or stopping, because it serves no
    /// clients then (the in-place restart rule, E4). The verdict is `PrimaryRestarting` for the
    /// policy's `restart_grace_ms`, and `PrimaryStalled` afterwards.
    fn check_restart_grace(&self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        let (Some(since), PrimaryHealthVerdict::Healthy) =
            (self.memory.in_transition_since, finding.verdict)
        else {
            return finding;
        };
        let holder = self.role.holder.as_ref();
        let fact = holder.and_then(|holder| self.view.facts.latest_report(self.name, holder));
        let run = fact.map_or("away", |fact| fact.observation.run_state.as_str());
        let (waited, grace) =
            (self.view.now.since(since).as_ms(), self.spec.policy.restart_grace_ms);
        let why = reason!(restarting, run, waited, grace);
        let verdict = if waited < grace {
            PrimaryHealthVerdict::PrimaryRestarting
        } else {
            PrimaryHealthVerdict::PrimaryStalled
        };
        PrimaryDiagnosis { verdict, reason: why }
    }

    /// Returns the action that records in the Raft log whether all of the primary's commits wait
    /// for its synchronous standbys. Returns `None` if the log is up to date, or does not track
    /// this for the service.
    pub(super) fn record_commit_protection(&self) -> Option<ReconcileAction> {
        let primary = self.role.holder.as_ref().filter(|_| self.role.fence.is_none())?;
        let are_protected = self.view.facts.were_commits_synchronous(self.name, primary)?;
        let is_recorded = self.spec.policy.mode == ReplicationMode::Quorum
            && self.view.state.feature_level() >= STRICT_EVIDENCE_LEVEL;
        if !is_recorded || self.evidence(None)?.has_unprotected_commits() != are_protected {
            return None;
        }
        let text = match are_protected {
            true => reason!(commits_protected_again, primary),
            false => reason!(commits_skip_standbys, primary),
        };
        let command = RoleCommand::RecordProtection { epoch: self.role.epoch, are_protected };
        Some(ReconcileAction::Do(StateCommand::Role(self.name.clone(), command), text.to_string()))
    }

    /// Warns operators, with the verdict `SyncSetTampered`, while a setting lets commits return
    /// without waiting for the synchronous standbys. The commit durability guarantee (S2) does not
    /// cover such commits, so a failover may lose them.
    pub(super) fn check_sync_tampering(&mut self) -> ReconcileAction {
        let holder = self.role.holder.as_ref();
        let fact = holder.and_then(|holder| self.view.facts.latest_report(self.name, holder));
        let found = fact.filter(|fact| verdict::is_report_fresh(fact, self.view.now));
        let found = found.map_or("", |fact| fact.observation.sync_commit_tampering.as_str());
        if found.is_empty() || self.spec.policy.mode != ReplicationMode::Quorum {
            return ReconcileAction::Fine;
        }
        let what = PrimaryHealthVerdict::SyncSetTampered;
        self.memory.last_verdict = Some(what);
        ReconcileAction::Wait(format!("{what}: {found}; a failover may lose such commits"))
    }

    /// Gives a primary that was shut down cleanly `restart_grace_ms` to come back. After that, the
    /// verdict becomes `PrimaryProcessDead`, which calls for a failover. For longer maintenance,
    /// operators pause the service (the maintenance pause rule, E5).
    fn check_clean_shutdown(&self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        let Some(holder) = &self.role.holder else { return finding };
        let Some(fact) = self.view.facts.latest_report(self.name, holder) else { return finding };
        let grace = Micros::from_ms(self.spec.policy.restart_grace_ms);
        let since = self.memory.stopped_since.unwrap_or(fact.received_at);
        if self.view.now.since(since) < grace {
            return finding;
        }
        let why = reason!(longer_ago, why = finding.reason, grace_ms = grace.as_ms());
        PrimaryDiagnosis { verdict: PrimaryHealthVerdict::PrimaryProcessDead, reason: why }
    }

    /// Starts a failover by proposing to fence the primary. Waits, or requests an approval, instead
    /// if the service is paused, the policy forbids an automatic failover now, or the failover
    /// could not succeed.
    fn start_failover(&mut self, finding: PrimaryDiagnosis) -> ReconcileAction {
        let what = format!("{}: {}", finding.verdict, finding.reason);
        if self.role.paused.is_some() {
            return ReconcileAction::Wait(format!("{what}; {NO_FAILOVER}the service is paused"));
        }
        if let Some(action) = self.announce_cross_region_failover(&finding) {
            return action;
        }
        // If the primary never completed its promotion, this failover only continues the previous
        // one, and does not count as flapping.
        let flaps = self.flap_control_blocker().filter(|_| self.role.promoted.is_some());
        // Flap control leaves the decision to an operator. A policy that requires approval does the
        // same, so it needs no additional wait here.
        let held = flaps.or_else(|| self.overload_blocker(&finding));
        if let Some(why) = held.filter(|_| !self.policy_requires_approval()) {
            return ReconcileAction::Wait(format!("{what}; {why}"));
        }
        let since = *self.memory.failover_blocked_since.get_or_insert(self.view.now);
        if let Err(why) = self.check_failover_feasible(self.view.now.since(since)) {
            return ReconcileAction::Wait(format!("{what}; {NO_FAILOVER}{why}"));
        }
        if self.view.now.since(since) <= verdict::AGENT_UNRESPONSIVE_AFTER
            && self.may_primary_region_be_down(&finding)
        {
            return ReconcileAction::Wait(format!(
                "{what}; the primary's whole region may be down, so waiting to see whether the \
                 standbys there still report"
            ));
        }
        if let Some(question) =
            self.protect_running_primary(&finding).or_else(|| self.hold_back_failover(&finding))
        {
            return question;
        }
        if let Some(count) = self.wait_for_more_important_tiers(finding.verdict, since) {
            return ReconcileAction::Wait(format!(
                "{what}; waiting briefly, because {count} services of more important tiers are \
                 failing over"
            ));
        }
        let verdict = finding.verdict.as_str().to_owned();
        let command = StateCommand::Role(
            self.name.clone(),
            RoleCommand::OpenFence {
                kind: FenceKind::Failover { verdict, to: None },
                seen: self.role.epoch,
                reason: self.mention_tier_wait(finding.reason, since),
            },
        );
        ReconcileAction::Do(command, format!("{what}; starting a failover"))
    }

    /// Finishes the service's newest operation if it is in the repair phase, and all standbys
    /// stream from the primary again or `REPAIR_WITHIN` has passed.
    fn finish_repaired_operation(&self) -> ReconcileAction {
        let Some(id) = self.role.operation else { return ReconcileAction::Fine };
        let key = (self.name.clone(), id);
        let Some(operation) = self.view.state.operations().get(&key) else {
            return ReconcileAction::Fine;
        };
        if operation.phase != RoleChangePhase::Repair {
            return ReconcileAction::Fine;
        }
        let away = self.missing_standbys();
        let since = self.role.promoted.map_or(self.role.changed, |promoted| promoted.revision);
        let waited = self.memory.repair_since.filter(|(of, _)| *of == since);
        let over = waited.is_some_and(|(_, at)| self.view.now.since(at) >= REPAIR_WITHIN);
        if !away.is_empty() && !over {
            return ReconcileAction::Fine;
        }
        // The reconcile pass reports the wait for routers last, so that the wait does not delay
        // work on the standbys and on the set of synchronous standbys.
        if self.pending_route_adoption().is_some() {
            return ReconcileAction::Fine;
        }
        let text = if away.is_empty() {
            "all standbys are streaming again; finishing the operation".to_owned()
        } else {
            format!(
                "not all standbys came back in time; finishing the operation without {}",
                away.join(", ")
            )
        };
        let (service, phase) = (self.name.clone(), RoleChangePhase::Done);
        ReconcileAction::Do(
            StateCommand::Role(service, RoleCommand::AdvanceOperation { operation: id, phase }),
            text,
        )
    }

    /// Returns the names of the standbys that do not report that they replicate from the primary.
    pub(super) fn missing_standbys(&self) -> Vec<&str> {
        let all = self.spec.instances.iter().map(|one| &one.name);
        all.filter(|name| {
            Some(*name) != self.role.holder.as_ref() && !self.is_standby_replicating(name)
        })
        .map(|name| name.as_str())
        .collect()
    }

    /// True if the instance has recently reported that it is a standby, and either replays with a
    /// delay or streams from the primary, directly or through a cascading standby.
    fn is_standby_replicating(&self, name: &crate::id::InstanceName) -> bool {
        let fact = self.view.facts.latest_report(self.name, name);
        fact.is_some_and(|fact| {
            let seen = &fact.observation;
            verdict::is_report_fresh(fact, self.view.now)
                && seen.run_state == ServerRunState::Standby
                && (seen.is_delayed_standby()
                    || self.role.holder.as_ref().is_some_and(|holder| {
                        self.view.facts.receives_wal_from(self.name, seen, holder)
                    }))
        })
    }
}
