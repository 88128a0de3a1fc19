//! An open fence: from receipts to the grant, or to the way back (protocol.md D).

use super::candidates::Candidate;
use super::verdict::{self, Verdict};
use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::ConditionKind;
use crate::role::{CompleteProof, Loss, OutProof, Proof};
use crate::spec::{Engine, InstanceSpec, Mode, TooFewSync};
use crate::state::role::judge::Case;
use crate::state::role::row::{Approval, Fence};
use crate::time::Micros;

/// A primary that has not resigned after this long is left as it is: its checkpoint takes longer
/// than people wait for, or it does not obey.
const RESIGN_WITHIN: Micros = Micros::from_ms(20_000);
/// Stragglers are waited for this long when the candidate that was asked for, or a better one, may
/// be among them.
const STRAGGLERS: Micros = Micros::from_ms(150);
/// The same when the candidate would have too few standbys without them. Its first commit would then wait
/// for the old primary's return, or for a change of the set, and each takes longer than this.
const NEEDED_STRAGGLERS: Micros = Micros::from_ms(1_000);
/// In a failover no instance takes writes while the candidate that people wish for is waited for.
const WISH: Micros = Micros::from_ms(3_000);
/// A fence under which nothing can be granted for this long goes back to the old primary, if that
/// has stopped and can come back: a service without a primary is of no use (S13).
pub(super) const BACK_AFTER: Micros = Micros::from_ms(5_000);
/// The same while a standby restarts for a switchover.
const RESTARTS_WITHIN: Micros = Micros::from_ms(12_000);
/// Why people are asked about a candidate that has both proofs.
pub(super) const OUT_OF_SCOPE: Reason = reason!(outside_failover_scope);

impl Look<'_> {
    pub(super) fn fence(&mut self) -> Action {
        let Some(fence) = self.role.fence.as_ref() else { return Action::Fine };
        if self.memory.fence.is_none_or(|(of, _)| of != fence.fence) {
            self.memory.fence = Some((fence.fence, self.view.now));
        }
        let since = self.memory.fence.map_or(Micros(0), |(_, at)| self.view.now.since(at));
        if fence.uncut {
            return self.planned(fence, since);
        }
        if self.memory.cut.is_none_or(|(of, _)| of != fence.fence) {
            self.memory.cut = Some((fence.fence, self.view.now));
        }
        self.note_fetch(fence);
        self.note_subject(fence);
        self.back_only(fence, since)
            .or_else(|| self.staged(fence, since))
            .unwrap_or_else(|| self.unplanned(fence, since))
    }

    /// A switchover before its Cut.
    fn planned(&self, fence: &Fence, since: Micros) -> Action {
        let service = self.name.clone();
        let holder = self.role.holder.as_ref();
        let proof =
            holder.and_then(|holder| fence.receipts.get(holder)).map(|receipt| receipt.proof);
        if proof == Some(Proof::Resigned) || leaves_out(Mutant::CutAfterResign) {
            let text = "the old primary has shut down cleanly; detaching its standbys".to_owned();
            return Action::Do(
                Command::Role(service, RoleCommand::CutStandbys { fence: fence.fence }),
                text,
            );
        }
        if let Some((verdict, reason)) = self.cannot_resign(proof)
            && self.role.paused.is_none()
        {
            let text = format!("{reason}; turning the switchover into a failover");
            let verdict = verdict.as_str().to_owned();
            let command = Command::Role(
                service,
                RoleCommand::TakeOverFence { fence: fence.fence, verdict, reason },
            );
            return Action::Do(command, text);
        }
        if since >= RESIGN_WITHIN {
            let reason = reason!(resignation_late, waited_ms = since.as_ms());
            let text = format!("{reason}; aborting the switchover");
            return Action::Do(
                Command::Role(service, RoleCommand::CloseFence { fence: fence.fence, reason }),
                text,
            );
        }
        Action::Wait("waiting for the old primary to shut down cleanly".to_owned())
    }

    /// Why a primary that was asked to resign never will. One that has ended, by a crash on its way
    /// or by its lease, cannot be given back what it had either (`CloseFence` is refused).
    fn cannot_resign(&self, proof: Option<Proof>) -> Option<(Verdict, Reason)> {
        let ended = proof.map(|proof| reason!(ended_without_resigning, proof));
        let lapsed = self.role.lapse_counts(self.spec.policy.mode) && self.role.lapsed.is_some();
        if let Some(why) = ended.or_else(|| lapsed.then(|| reason!(its_lease_lapsed))) {
            return Some((Verdict::PrimaryProcessDead, why));
        }
        let holder = self.role.holder.as_ref().filter(|_| self.has_facts)?;
        let found = verdict::of(self.spec, self.name, holder, self.view.facts, self.view.now);
        let gone = found.verdict.is_silence() || found.verdict == Verdict::PrimaryStalled;
        gone.then_some((found.verdict, found.why))
    }

    fn unplanned(&self, fence: &Fence, since: Micros) -> Action {
        let abroad = self.left_abroad(fence);
        let asked = abroad.or_else(|| self.substitute(fence)).or(fence.kind.wanted());
        let mut candidates = self.candidates(asked);
        // A recruit that has gone since must not stand in the way of the last copy.
        candidates.retain(|it| !self.role.admits() || self.is_fresh(&it.spec.name));
        let mut why_not = Vec::new();
        for (at, candidate) in candidates.iter().enumerate() {
            if self.waits_for_better(fence, asked, candidate) {
                return Action::Wait("waiting for the positions of the other standbys".to_owned());
            }
            // The others are behind the first, or would do without it.
            let may_fetch = at == 0 && self.engine() == Engine::Postgres;
            if let Some(fetch) = self.fetch(fence, candidate).filter(|_| may_fetch) {
                return fetch;
            }
            match self.try_grant(fence, candidate) {
                Ok(_) if abroad.is_some() => {
                    why_not.push(format!("{}: {OUT_OF_SCOPE}", candidate.spec.name))
                }
                Ok(verdict) => return verdict,
                Err(why) => why_not.push(format!("{}: {why}", candidate.spec.name)),
            }
        }
        let subject = self.subject(fence, &candidates, since);
        let may_lead = abroad.is_none() || self.approval(fence).is_some_and(Approval::is_granted);
        let best = subject.filter(|_| may_lead).map(|at| &candidates[at]);
        if let Some(step) = self.prove_out(fence, best, since) {
            return step;
        }
        // People are asked only when no grant is possible without them.
        if let Some(subject) = subject {
            match self.ask(fence, &candidates[subject].spec.name) {
                Ok(verdict) => return verdict,
                Err(Some(why)) => {
                    why_not[subject] = format!("{}: {why}", candidates[subject].spec.name);
                }
                Err(None) => {}
            }
        }
        let may_go_back = since >= RESTARTS_WITHIN || !self.awaits_restart(fence);
        if let Some(back) =
            self.way_back(fence, since, candidates.is_empty()).filter(|_| may_go_back)
        {
            return back;
        }
        if candidates.is_empty() {
            if let Some(step) = self.last_copy(fence, since) {
                return step;
            }
            why_not.push(self.missing(fence).to_string());
        }
        Action::Wait(format!("no standby can be promoted yet: {}", why_not.join("; ")))
    }

    /// Whether a recruit that is on its way may be preferred to this one, or is to be in its set:
    /// without it the first commit of the next primary could wait for the old one to come back.
    fn waits_for_better(
        &self,
        fence: &Fence,
        asked: Option<&InstanceName>,
        candidate: &Candidate<'_>,
    ) -> bool {
        let since = self.memory.cut.map_or(Micros(0), |(_, at)| self.view.now.since(at));
        let name = &candidate.spec.name;
        let is_asked = asked.is_none_or(|asked| asked == name);
        let all_here = self.worth_waiting_for(fence, asked, candidate).iter().all(|one| {
            Some(&one.name) == self.role.holder.as_ref()
                || fence.receipts.get(&one.name).is_some_and(|it| it.proof >= Proof::Recruited)
                || !self.is_fresh(&one.name)
        });
        let patience = match (is_asked, fence.kind.is_planned()) {
            (true, _) if self.lacks_standbys(fence, name) => NEEDED_STRAGGLERS,
            // A sound instance is worth the same wait.
            (true, _) if self.is_barred(name) || self.differs(name) => NEEDED_STRAGGLERS,
            // This candidate may have restarted, and cannot fetch.
            (true, _) if self.engine() == Engine::Driver => NEEDED_STRAGGLERS,
            (true, _) => STRAGGLERS,
            (false, true) => RESIGN_WITHIN,
            (false, false) => WISH,
        };
        !all_here && since < patience
    }

    /// Whether fewer standbys have given a receipt than the commits of `candidate` wait for.
    pub(super) fn lacks_standbys(&self, fence: &Fence, candidate: &InstanceName) -> bool {
        let policy = &self.spec.policy;
        let (_, least) = self.spec.acknowledgements(policy, candidate, &Default::default());
        let standbys =
            self.spec.peers(candidate).filter(|one| Some(&one.name) != self.role.holder.as_ref());
        let (here, missing): (Vec<_>, Vec<_>) =
            standbys.partition(|one| fence.receipts.contains_key(&one.name));
        policy.mode == Mode::Quorum
            && here.len() < least as usize
            && missing.iter().any(|one| self.is_fresh(&one.name))
    }

    /// The instances whose receipts can change the grant. No recruit holds more than the end of a Resign. A
    /// candidate of a switchover that holds it waits only for its own standbys and for its rivals.
    fn worth_waiting_for(
        &self,
        fence: &Fence,
        asked: Option<&InstanceName>,
        candidate: &Candidate<'_>,
    ) -> Vec<&InstanceSpec> {
        let name = &candidate.spec.name;
        let complete = || self.case(None)?.complete(name, Loss::NOTHING).ok();
        let is_settled = fence.kind.is_planned()
            && asked.is_none_or(|asked| asked == name)
            && !self.is_barred(name)
            && complete() == Some(CompleteProof::HoldsResign);
        let matters = |one: &&InstanceSpec| {
            !is_settled
                || self.spec.peers(name).any(|peer| peer.name == one.name)
                || asked.is_none() && self.could_take_over(one)
        };
        // A delayed standby does not replay, so it never becomes a recruit.
        let replays = |one: &&InstanceSpec| {
            self.view
                .facts
                .of(self.name, &one.name)
                .is_none_or(|fact| !fact.observation.is_delayed())
        };
        self.spec.instances.iter().filter(matters).filter(replays).collect()
    }

    pub(super) fn is_fresh(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.of(self.name, name);
        fact.is_some_and(|fact| verdict::is_fresh(fact, self.view.now))
    }

    /// A grant to `candidate`, or why it cannot be.
    pub(super) fn try_grant(
        &self,
        fence: &Fence,
        candidate: &Candidate<'_>,
    ) -> Result<Action, Reason> {
        let name = &candidate.spec.name;
        let case = self.case(None).ok_or("the service no longer exists")?;
        case.free(name)?;
        let loss = case.loss(name);
        let proofs = proofs(&case, name, loss);
        let proofs = proofs.and_then(|both| self.awaited_yes(&case, name).map_or(Ok(both), Err));
        proofs.map(|(out, complete)| {
            let has = match self.engine() {
                Engine::Postgres => format!(", and {name} has the required WAL ({complete})"),
                Engine::Driver => format!(", and {name} has the required data ({complete})"),
                Engine::Exec => String::new(),
            };
            let text = format!("the old primary is fenced ({out}){has}; promoting {name}");
            self.grant(fence, name, loss, None, text)
        })
    }

    pub(super) fn approval(&self, fence: &Fence) -> Option<&Approval> {
        let operation = self.view.state.operations().get(&(self.name.clone(), fence.operation));
        operation.and_then(|operation| operation.approval.as_ref())
    }

    pub(super) fn grant(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
        loss: Loss,
        approval: Option<Revision>,
        text: String,
    ) -> Action {
        let proven = self.case(None).and_then(|case| proofs(&case, candidate, loss).ok());
        let loss = match (proven, &self.role.holder) {
            (Some((_, proof)), Some(old)) => {
                self.view.facts.loss_to_name(self.name, old, proof, loss)
            }
            _ => loss,
        };
        let command = Command::Role(
            self.name.clone(),
            RoleCommand::GrantRole {
                fence: fence.fence,
                candidate: candidate.clone(),
                loss,
                approval,
            },
        );
        Action::Do(command, text)
    }

    /// Whether a switchover waits for a standby that must restart to detach, because it cannot reload its
    /// configuration.
    fn awaits_restart(&self, fence: &Fence) -> bool {
        let is_deaf = |name: &InstanceName| {
            let fact = self.view.facts.of(self.name, name).filter(|_| self.is_fresh(name));
            fact.is_some_and(|it| it.observation.condition(ConditionKind::ConfigInvalid).is_some())
        };
        let mut standbys =
            self.role.instances.keys().filter(|it| Some(*it) != self.role.holder.as_ref());
        fence.kind.is_planned() && standbys.any(is_deaf)
    }

    /// Back to the old primary: it has stopped, and holds everything. `alone`: people can be asked about
    /// no other instance.
    pub(super) fn way_back(&self, fence: &Fence, since: Micros, alone: bool) -> Option<Action> {
        let holder = self.role.holder.as_ref().filter(|_| self.engine() != Engine::Driver)?;
        let has_heir = self.spec.heirs(holder).next().is_some();
        if since < BACK_AFTER && has_heir || !self.is_fresh(holder) {
            return None;
        }
        let fresh_receipt = fence.receipts.get(holder)?;
        if fresh_receipt.proof < Proof::Stopped || self.yields_to_request(fence, holder) {
            return None;
        }
        let case = self.case(None)?;
        case.free(holder).ok()?;
        let loss = case.loss(holder);
        case.complete(holder, loss).ok()?;
        if case.out(holder).is_err() {
            return alone.then(|| self.ask(fence, holder).ok()).flatten();
        }
        let text = format!("{holder} has stopped, and has every commit; making it primary again");
        Some(self.grant(fence, holder, loss, None, text))
    }

    /// Whether the old primary stays down for the approval request of an operator's failover. It does if it
    /// could not open again for lack of standbys, while the requested candidate could. That candidate must
    /// have all WAL of the old primary, so the way back would save no commit (H4).
    fn yields_to_request(&self, fence: &Fence, holder: &InstanceName) -> bool {
        let policy = &self.spec.policy;
        let Some(asked) = self.approval(fence).filter(|asked| !asked.is_denied()) else {
            return false;
        };
        let end = |name: &InstanceName| fence.receipts.get(name)?.position;
        let has_standbys = |primary: &InstanceName| {
            let peers = self.spec.peers(primary).map(|one| &one.name);
            let ready = peers.filter(|name| end(name).is_some() && self.is_reachable(name));
            self.spec.are_enough(policy, primary, &ready.cloned().collect())
        };
        !fence.kind.is_planned()
            && !self.is_automatic(fence)
            && (policy.mode, policy.on_too_few_sync) == (Mode::Quorum, TooFewSync::Block)
            && !has_standbys(holder)
            && has_standbys(&asked.candidate)
            && self.is_reachable(&asked.candidate)
            && end(&asked.candidate).zip(end(holder)).is_some_and(|(own, old)| own.covers(&old))
    }

    pub(super) fn case(&self, approval: Option<Revision>) -> Option<Case<'_>> {
        Case::of(self.view.state, self.name, approval)
    }

    fn missing(&self, fence: &Fence) -> Reason {
        let missing: Vec<_> = self
            .spec
            .instances
            .iter()
            .filter(|one| !fence.receipts.contains_key(&one.name))
            .map(|one| one.name.as_str())
            .collect();
        match missing.is_empty() {
            true => reason!(no_candidate_replayed),
            false => reason!(receipts_missing, instances = missing),
        }
    }
}

/// Both proofs, or what they lack.
pub(super) fn proofs(
    case: &Case<'_>,
    candidate: &InstanceName,
    loss: Loss,
) -> Result<(OutProof, CompleteProof), Reason> {
    let complete = case.complete(candidate, loss).map_err(|missing| missing.why);
    match (case.out(candidate), complete) {
        (Ok(out), Ok(complete)) => Ok((out, complete)),
        (out, complete) => {
            let lacks: Vec<_> = [out.err(), complete.err()].into_iter().flatten().collect();
            Err(reason!(several, reasons = lacks))
        }
    }
}
