//! Drives a failover or switchover from the moment Regent starts to fence the old primary until a
//! primary is chosen.
//!
//! While a fence is open, each instance sends a fence acknowledgement: a durable statement that it
//! has stopped, or has detached from the old primary. In a switchover, the old primary first shuts
//! down cleanly, and only then do the standbys detach. The Raft leader proposes a grant (the log
//! entry that makes a candidate the primary) once it can prove that the old primary is fenced and
//! that the candidate has the required data. If a proof is missing, the leader tries to obtain it,
//! requests approval, or makes the old primary the primary again.
//!
//! This module only chooses what to propose and when. The state machine checks the proofs again
//! when it applies the grant, as the proven promotion rule (S6) requires.

use super::candidates::PromotionCandidate;
use super::verdict::{self, PrimaryHealthVerdict};
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::decide::logical_slots::check_slots;
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
use crate::role::logical_slots::SlotCheck;
use crate::role::{CompletenessProof, DataLoss, FenceAckKind, FencingProof};
use crate::spec::{EngineKind, InstanceSpec, OnTooFewSyncStandbys, ReplicationMode};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::{Approval, Fence};
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::Micros;

/// A switchover is aborted if the old primary has not shut down cleanly within this time. Either
/// its checkpoint is taking longer than operators would wait, or its agent is not following the
/// instruction.
const CLEAN_SHUTDOWN_TIMEOUT: Micros = Micros::from_ms(20_000);
/// How long a promotion waits for the fence acknowledgements of slower standbys, because one of
/// them may be a better candidate.
const SLOW_STANDBY_WAIT: Micros = Micros::from_ms(150);
/// How long a promotion waits for slower standbys when it has a strong reason to, above all when
/// the candidate would have too few synchronous standbys without them. The new primary's first
/// commit would otherwise wait for the old primary to return or for the set of synchronous standbys
/// to change, and both take longer than this.
const NEEDED_STANDBY_WAIT: Micros = Micros::from_ms(1_000);
/// How long a failover waits for the candidate that an operator requested before it considers
/// another one. It is short because no instance accepts writes meanwhile.
const REQUESTED_CANDIDATE_WAIT: Micros = Micros::from_ms(3_000);
/// If no standby can be promoted for this long, the old primary becomes primary again, provided
/// that it has stopped and can restart. This keeps the service from staying without a primary, as
/// the operation liveness rule (S13) requires.
pub(super) const REINSTATE_AFTER: Micros = Micros::from_ms(5_000);
/// How long a switchover waits for a standby that must restart in order to detach, before the old
/// primary is made primary again.
const STANDBY_RESTART_WAIT: Micros = Micros::from_ms(12_000);
/// The reason shown when a candidate that is safe to promote still needs approval, because it is
/// outside the scope allowed for automatic failovers.
pub(super) const OUT_OF_SCOPE: Reason = reason!(outside_failover_scope);

impl ReconcilePass<'_> {
    /// Returns the next action of the failover or switchover whose fence is open.
    pub(super) fn fence_action(&mut self) -> ReconcileAction {
        let Some(fence) = self.role.fence.as_ref() else { return ReconcileAction::Fine };
        if self.memory.fence_since.is_none_or(|(of, _)| of != fence.fence) {
            self.memory.fence_since = Some((fence.fence, self.view.now));
        }
        let since = self.memory.fence_since.map_or(Micros(0), |(_, at)| self.view.now.since(at));
        if fence.uncut {
            return self.await_clean_shutdown(fence, since);
        }
        if self.memory.detach_since.is_none_or(|(of, _)| of != fence.fence) {
            self.memory.detach_since = Some((fence.fence, self.view.now));
        }
        self.track_fetch_progress(fence);
        self.track_candidate_absence(fence);
        self.same_primary_action(fence, since)
            .or_else(|| self.drill_switchover_action(fence, since))
            .unwrap_or_else(|| self.choose_next_primary(fence, since))
    }

    /// Returns the next action of a switchover whose standbys are still attached to the old
    /// primary. Detaches them once the primary has shut down cleanly, turns the switchover into a
    /// failover if it never will, and aborts on timeout.
    fn await_clean_shutdown(&self, fence: &Fence, since: Micros) -> ReconcileAction {
        let service = self.name.clone();
        let holder = self.role.holder.as_ref();
        let proof =
            holder.and_then(|holder| fence.receipts.get(holder)).map(|receipt| receipt.proof);
        if proof == Some(FenceAckKind::Resigned) || is_rule_disabled(Mutant::CutAfterResign) {
            let text = "the old primary has shut down cleanly; detaching its standbys".to_owned();
            return ReconcileAction::Do(
                StateCommand::Role(service, RoleCommand::CutStandbys { fence: fence.fence }),
                text,
            );
        }
        if let Some((verdict, reason)) = self.clean_shutdown_failure(proof)
            && self.role.paused.is_none()
        {
            let text = format!("{reason}; turning the switchover into a failover");
            let verdict = verdict.as_str().to_owned();
            let command = StateCommand::Role(
                service,
                RoleCommand::TakeOverFence { fence: fence.fence, verdict, reason },
            );
            return ReconcileAction::Do(command, text);
        }
        if since >= CLEAN_SHUTDOWN_TIMEOUT {
            let reason = reason!(resignation_late, waited_ms = since.as_ms());
            let text = format!("{reason}; aborting the switchover");
            return ReconcileAction::Do(
                StateCommand::Role(service, RoleCommand::CloseFence { fence: fence.fence, reason }),
                text,
            );
        }
        ReconcileAction::Wait("waiting for the old primary to shut down cleanly".to_owned())
    }

    /// Returns the reason why the old primary of a switchover will never complete a clean shutdown,
    /// or `None` if it still may.
    ///
    /// If the primary has crashed or its lease has expired, the switchover cannot simply be aborted
    /// either, because the state machine refuses `CloseFence`.
    fn clean_shutdown_failure(
        &self,
        proof: Option<FenceAckKind>,
    ) -> Option<(PrimaryHealthVerdict, Reason)> {
        let ended = proof.map(|proof| reason!(ended_without_resigning, proof));
        let lapsed =
            self.role.can_expiry_prove_fencing(self.spec.policy.mode) && self.role.lapsed.is_some();
        if let Some(why) = ended.or_else(|| lapsed.then(|| reason!(its_lease_lapsed))) {
            return Some((PrimaryHealthVerdict::PrimaryProcessDead, why));
        }
        let holder = self.role.holder.as_ref().filter(|_| self.has_collected_reports)?;
        let found =
            verdict::diagnose_primary(self.spec, self.name, holder, self.view.facts, self.view.now);
        let gone =
            found.verdict.is_host_silent() || found.verdict == PrimaryHealthVerdict::PrimaryStalled;
        gone.then_some((found.verdict, found.reason))
    }

    /// Returns the next action once the standbys have been instructed to detach, in a failover or a
    /// switchover.
    ///
    /// Tries, in order: to promote a candidate (after it has fetched any missing WAL), to obtain
    /// proof that the old primary is fenced, to request approval, to make the old primary the
    /// primary again, and to recover from quarantined data.
    fn choose_next_primary(&self, fence: &Fence, since: Micros) -> ReconcileAction {
        let remote_candidate = self.remaining_remote_candidate(fence);
        let requested = remote_candidate
            .or_else(|| self.substitute_target(fence))
            .or(fence.kind.requested_candidate());
        let mut candidates = self.ranked_candidates(requested);
        // When an operator's failover accepts quarantined data, ignore candidates that have stopped
        // reporting. Otherwise a lost standby would block recovery from the last remaining copy.
        if self.role.admits_quarantined() {
            candidates.retain(|candidate| self.has_fresh_report(&candidate.spec.name));
        }
        let mut why_not = Vec::new();
        for (at, candidate) in candidates.iter().enumerate() {
            if self.should_await_other_standbys(fence, requested, candidate) {
                return ReconcileAction::Wait(
                    "waiting for the positions of the other standbys".to_owned(),
                );
            }
            // Only the preferred candidate fetches missing WAL. The others are fallbacks, and are
            // considered with the WAL that they already have.
            let may_fetch = at == 0 && self.engine() == EngineKind::Postgres;
            if let Some(fetch) = self.fetch_missing_wal(fence, candidate).filter(|_| may_fetch) {
                return fetch;
            }
            match self.try_grant(fence, candidate) {
                Ok(_) if remote_candidate.is_some() => {
                    why_not.push(format!("{}: {OUT_OF_SCOPE}", candidate.spec.name))
                }
                Ok(action) => return action,
                Err(why) => why_not.push(format!("{}: {why}", candidate.spec.name)),
            }
        }
        let subject = self.candidate_for_approval(fence, &candidates, since);
        let may_promote = remote_candidate.is_none()
            || self.approval_request(fence).is_some_and(Approval::is_granted);
        let best = subject.filter(|_| may_promote).map(|at| &candidates[at]);
        if let Some(step) = self.obtain_fencing_proof(fence, best, since) {
            return step;
        }
        // Approval is requested only when no candidate can be promoted without it.
        if let Some(subject) = subject {
            match self.seek_approval(fence, &candidates[subject].spec.name) {
                Ok(action) => return action,
                Err(Some(why)) => {
                    why_not[subject] = format!("{}: {why}", candidates[subject].spec.name);
                }
                Err(None) => {}
            }
        }
        let may_reinstate = since >= STANDBY_RESTART_WAIT || !self.awaits_standby_restart(fence);
        if let Some(action) = self
            .reinstate_old_primary(fence, since, candidates.is_empty())
            .filter(|_| may_reinstate)
        {
            return action;
        }
        if candidates.is_empty() {
            if let Some(step) = self.last_copy_action(fence, since) {
                return step;
            }
            why_not.push(self.no_candidate_reason(fence).to_string());
        }
        ReconcileAction::Wait(format!("no standby can be promoted yet: {}", why_not.join("; ")))
    }

    /// Returns true if the promotion of `candidate` should wait briefly for standbys that are still
    /// detaching or replaying WAL.
    ///
    /// Such a standby may be a better candidate. It may also be needed as a synchronous standby,
    /// without which the new primary's first commit could block until the old primary returns.
    fn should_await_other_standbys(
        &self,
        fence: &Fence,
        requested: Option<&InstanceName>,
        candidate: &PromotionCandidate<'_>,
    ) -> bool {
        let since = self.memory.detach_since.map_or(Micros(0), |(_, at)| self.view.now.since(at));
        let name = &candidate.spec.name;
        let is_preferred = requested.is_none_or(|requested| requested == name);
        let has_final_position = |name: &InstanceName| {
            fence.receipts.get(name).is_some_and(|receipt| receipt.proof >= FenceAckKind::Recruited)
        };
        let needs_no_wait = |name: &InstanceName| {
            Some(name) == self.role.holder.as_ref()
                || has_final_position(name)
                || !self.has_fresh_report(name)
        };
        let awaited = self.instances_to_await(fence, requested, candidate);
        let are_all_ready = awaited.iter().all(|instance| needs_no_wait(&instance.name));
        let max_wait = match (is_preferred, fence.kind.is_switchover()) {
            (true, _) if self.awaits_sync_standbys(fence, name) => NEEDED_STANDBY_WAIT,
            // This candidate is impaired or unfit, so a healthy alternative is worth the longer
            // wait too.
            (true, _) if self.would_reject_clients(name) || self.is_unfit_host(name) => {
                NEEDED_STANDBY_WAIT
            }
            // A driver-managed candidate may have lost data in a restart, and cannot fetch it from
            // another standby.
            (true, _) if self.engine() == EngineKind::Driver => NEEDED_STANDBY_WAIT,
            (true, _) => SLOW_STANDBY_WAIT,
            (false, true) => CLEAN_SHUTDOWN_TIMEOUT,
            (false, false) => REQUESTED_CANDIDATE_WAIT,
        };
        !are_all_ready && since < max_wait
    }

    /// Returns true if, in quorum mode, fewer standbys have acknowledged the fence than the commits
    /// of `candidate` would need, and a missing standby still reports and so may yet acknowledge
    /// it.
    pub(super) fn awaits_sync_standbys(&self, fence: &Fence, candidate: &InstanceName) -> bool {
        let policy = &self.spec.policy;
        let (_, min_acks) = self.spec.required_acks(policy, candidate, &Default::default());
        let standbys = self
            .spec
            .sync_candidates(candidate)
            .filter(|instance| Some(&instance.name) != self.role.holder.as_ref());
        let (acknowledged, missing): (Vec<_>, Vec<_>) =
            standbys.partition(|instance| fence.receipts.contains_key(&instance.name));
        policy.mode == ReplicationMode::Quorum
            && acknowledged.len() < min_acks as usize
            && missing.iter().any(|instance| self.has_fresh_report(&instance.name))
    }

    /// Returns the instances whose fence acknowledgements could still affect the promotion.
    ///
    /// No standby can have WAL beyond the end of the old primary's clean shutdown. A switchover
    /// candidate that has reached that LSN therefore waits only for its own future standbys and, if
    /// no target was requested, for the other possible candidates.
    fn instances_to_await(
        &self,
        fence: &Fence,
        requested: Option<&InstanceName>,
        candidate: &PromotionCandidate<'_>,
    ) -> Vec<&InstanceSpec> {
        let name = &candidate.spec.name;
        let complete = || self.evidence(None)?.completeness_proof(name, DataLoss::ZERO).ok();
        let is_settled = fence.kind.is_switchover()
            && requested.is_none_or(|requested| requested == name)
            && !self.would_reject_clients(name)
            && complete() == Some(CompletenessProof::HoldsResign);
        let matters = |instance: &&InstanceSpec| {
            !is_settled
                || self.spec.sync_candidates(name).any(|peer| peer.name == instance.name)
                || (requested.is_none() && self.could_take_over(instance))
        };
        // A delayed standby does not replay all its WAL, so it never becomes ready for promotion.
        let replays = |instance: &&InstanceSpec| {
            self.view
                .facts
                .latest_report(self.name, &instance.name)
                .is_none_or(|fact| !fact.observation.is_delayed_standby())
        };
        self.spec.instances.iter().filter(matters).filter(replays).collect()
    }

    /// Returns true if the instance's agent has reported recently.
    pub(super) fn has_fresh_report(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.latest_report(self.name, name);
        fact.is_some_and(|fact| verdict::is_report_fresh(fact, self.view.now))
    }

    /// Returns the proposal that makes `candidate` the primary without using an approval in place
    /// of a proof, or the reason why that is not allowed.
    pub(super) fn try_grant(
        &self,
        fence: &Fence,
        candidate: &PromotionCandidate<'_>,
    ) -> Result<ReconcileAction, Reason> {
        let name = &candidate.spec.name;
        let case = self.evidence(None).ok_or("the service no longer exists")?;
        case.check_candidate_eligible(name)?;
        let loss = case.max_data_loss(name);
        let (out, complete) = promotion_proofs(&case, name, loss)?;
        if let Some(why) = self.required_approval_reason(&case, name) {
            return Err(why);
        }
        let data_proof = match self.engine() {
            EngineKind::Postgres => format!(", and {name} has the required WAL ({complete})"),
            EngineKind::Driver => format!(", and {name} has the required data ({complete})"),
            EngineKind::Exec => String::new(),
        };
        let text = format!("the old primary is fenced ({out}){data_proof}; promoting {name}");
        Ok(self.propose_grant(fence, name, loss, None, text))
    }

    /// Returns the approval request of the fence's operation, whether it is pending, granted or
    /// denied.
    pub(super) fn approval_request(&self, fence: &Fence) -> Option<&Approval> {
        let operation = self.view.state.operations().get(&(self.name.clone(), fence.operation));
        operation.and_then(|operation| operation.approval.as_ref())
    }

    /// Builds the proposal that makes `candidate` the primary. The loss is recorded as unknown if
    /// the proof relies on the synchronous standbys although the old primary reported commits that
    /// did not wait for them.
    pub(super) fn propose_grant(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
        loss: DataLoss,
        approval: Option<Revision>,
        text: String,
    ) -> ReconcileAction {
        let proven =
            self.evidence(None).and_then(|case| promotion_proofs(&case, candidate, loss).ok());
        let loss = match (proven, &self.role.holder) {
            (Some((_, proof)), Some(old)) => {
                self.view.facts.data_loss_to_declare(self.name, old, proof, loss)
            }
            _ => loss,
        };
        // An old primary that becomes the primary again keeps its own slots.
        let slots = check_slots(self.view, self.name, candidate, proven.map(|(_, proof)| proof))
            .filter(|_| self.role.holder.as_ref() != Some(candidate))
            .filter(|check| !check.slots.is_empty() || !check.is_complete);
        let text = match slots.as_ref().and_then(SlotCheck::warning) {
            Some(warning) => format!("{text}; {warning}"),
            None => text,
        };
        let command = StateCommand::Role(
            self.name.clone(),
            RoleCommand::GrantRole {
                fence: fence.fence,
                candidate: candidate.clone(),
                loss,
                approval,
                slots: slots.filter(|_| self.view.state.feature_level() >= STRICT_EVIDENCE_LEVEL),
            },
        );
        ReconcileAction::Do(command, text)
    }

    /// Returns true if this is a switchover and a standby must restart in order to detach, because
    /// it cannot reload its invalid configuration.
    fn awaits_standby_restart(&self, fence: &Fence) -> bool {
        let cannot_reload = |name: &InstanceName| {
            let fact = self
                .view
                .facts
                .latest_report(self.name, name)
                .filter(|_| self.has_fresh_report(name));
            fact.is_some_and(|fact| {
                fact.observation.condition(ConditionKind::ConfigInvalid).is_some()
            })
        };
        let mut standbys =
            self.role.instances.keys().filter(|name| Some(*name) != self.role.holder.as_ref());
        fence.kind.is_switchover() && standbys.any(cannot_reload)
    }

    /// Returns the action that makes the old primary the primary again, or `None` if that is not
    /// possible yet. The old primary must have stopped and must still have every commit.
    ///
    /// `alone` means that there is no other candidate. Only then is approval requested if the proof
    /// of fencing is missing.
    pub(super) fn reinstate_old_primary(
        &self,
        fence: &Fence,
        since: Micros,
        alone: bool,
    ) -> Option<ReconcileAction> {
        let holder = self.role.holder.as_ref().filter(|_| self.engine() != EngineKind::Driver)?;
        let has_successor = self.spec.promotion_candidates(holder).next().is_some();
        let awaits_successor = since < REINSTATE_AFTER && has_successor;
        if awaits_successor || !self.has_fresh_report(holder) {
            return None;
        }
        let receipt = fence.receipts.get(holder)?;
        if receipt.proof < FenceAckKind::Stopped || self.yields_to_request(fence, holder) {
            return None;
        }
        let case = self.evidence(None)?;
        case.check_candidate_eligible(holder).ok()?;
        let loss = case.max_data_loss(holder);
        case.completeness_proof(holder, loss).ok()?;
        if case.fencing_proof(holder).is_err() {
            return alone.then(|| self.seek_approval(fence, holder).ok()).flatten();
        }
        let text = format!("{holder} has stopped, and has every commit; making it primary again");
        Some(self.propose_grant(fence, holder, loss, None, text))
    }

    /// Returns true if the old primary should stay stopped while an operator's failover has an
    /// approval request that was not denied.
    ///
    /// This is the exception to the returning primary precedence rule (H4). It applies if the old
    /// primary would have too few synchronous standbys to accept clients, while the requested
    /// candidate would have enough. The candidate must also have all of the old primary's WAL, so
    /// that restarting the old primary would save no commit.
    fn yields_to_request(&self, fence: &Fence, holder: &InstanceName) -> bool {
        let policy = &self.spec.policy;
        let Some(request) = self.approval_request(fence).filter(|request| !request.is_denied())
        else {
            return false;
        };
        let end = |name: &InstanceName| fence.receipts.get(name)?.position;
        let has_standbys = |primary: &InstanceName| {
            let peers = self.spec.sync_candidates(primary).map(|instance| &instance.name);
            let ready = peers.filter(|name| end(name).is_some() && self.is_reachable(name));
            self.spec.has_enough_sync_standbys(policy, primary, &ready.cloned().collect())
        };
        !fence.kind.is_switchover()
            && !self.is_automatic(fence)
            && policy.mode == ReplicationMode::Quorum
            && policy.on_too_few_sync == OnTooFewSyncStandbys::Block
            && !has_standbys(holder)
            && has_standbys(&request.candidate)
            && self.is_reachable(&request.candidate)
            && end(&request.candidate)
                .zip(end(holder))
                .is_some_and(|(own, old)| own.is_at_or_beyond(&old))
    }

    /// Returns the evidence in the Raft log from which the proofs for a promotion are computed, or
    /// `None` if the service no longer exists. `approval` identifies an approval that may replace a
    /// missing proof.
    pub(super) fn evidence(&self, approval: Option<Revision>) -> Option<FailoverEvidence<'_>> {
        FailoverEvidence::of(self.view.state, self.name, approval)
    }

    /// Explains why there is no candidate: some instances have not acknowledged the fence, or no
    /// promotable standby has replayed its WAL.
    fn no_candidate_reason(&self, fence: &Fence) -> Reason {
        let missing: Vec<_> = self
            .spec
            .instances
            .iter()
            .filter(|instance| !fence.receipts.contains_key(&instance.name))
            .map(|instance| instance.name.as_str())
            .collect();
        match missing.is_empty() {
            true => reason!(no_candidate_replayed),
            false => reason!(receipts_missing, instances = missing),
        }
    }
}

/// Returns the two proofs that a promotion needs: that the old primary is fenced, and that
/// `candidate` has the required data. The error explains each missing proof.
pub(super) fn promotion_proofs(
    case: &FailoverEvidence<'_>,
    candidate: &InstanceName,
    loss: DataLoss,
) -> Result<(FencingProof, CompletenessProof), Reason> {
    let complete = case.completeness_proof(candidate, loss).map_err(|missing| missing.why);
    match (case.fencing_proof(candidate), complete) {
        (Ok(out), Ok(complete)) => Ok((out, complete)),
        (out, complete) => {
            let missing: Vec<_> = [out.err(), complete.err()].into_iter().flatten().collect();
            Err(reason!(several, reasons = missing))
        }
    }
}
