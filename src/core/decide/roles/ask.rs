//! Questions to people, and what follows from their answers (protocol.md H).

use super::fence::{BACK_AFTER, OUT_OF_SCOPE, proofs};
use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::id::{InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::{Loss, OutProof, Position};
use crate::spec::{Approvals, Mode, OnViolation};
use crate::state::role::judge::Case;
use crate::state::role::question::{Override, Question};
use crate::state::role::row::{Approval, Fence, Operation};
use crate::state::version::REGIONS_LEVEL;
use crate::time::Micros;

/// An approved loss waits this long for the receipt of an instance that has come back, and may make it
/// needless.
const RETURNS_WITHIN: Micros = Micros::from_ms(3_000);

impl Look<'_> {
    /// Whether the cluster has the level for questions with terms.
    pub(super) fn asks_with_terms(&self) -> bool {
        self.view.state.cluster().feature_level >= REGIONS_LEVEL
    }

    /// People may allow what the proofs lack, where the policy lets them be asked.
    ///
    /// # Errors
    /// What keeps the candidate from being granted, where that is more than the proofs lack.
    pub(super) fn ask(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
    ) -> Result<Action, Option<Reason>> {
        let case = self.case(None).ok_or(None)?;
        case.free(candidate).map_err(|_| None)?;
        let (loss, holds) = (case.loss(candidate), case.holds(candidate));
        let far = || self.left_abroad(fence).map(|_| OUT_OF_SCOPE.to_owned());
        let (lacks, yes) =
            (proofs(&case, candidate, loss).err(), self.awaited_yes(&case, candidate));
        let lacks_only_yes = lacks.is_none() && yes.is_some();
        let mut why = lacks.or_else(far).or(yes).ok_or(None)?;
        let asks = match case.policy.loss_bound.on_violation {
            OnViolation::Ask => true,
            // G2: without a holder, no later proof can come.
            OnViolation::Accept => {
                self.role.holder.is_none() || case.needs_approval(fence, candidate).is_some()
            }
            OnViolation::Refuse => false,
        };
        if !asks && !lacks_only_yes {
            return Err(self.role.holder.is_none().then(|| reason!(former_primary_refused, why)));
        }
        if let (Some(owed), Some(holder)) = (case.owed, &self.role.holder)
            && owed.loss != Loss::NOTHING
            && holder != candidate
        {
            let loss = owed.loss;
            why = reason!(also_uncovered_loss, why, holder, loss);
        }
        let mut broken = None;
        if let Some(asked) = self.approval(fence).filter(|it| it.candidate == *candidate) {
            let id = asked.id;
            match &asked.answer {
                Some(answer) if !answer.granted => {
                    return Err(Some(reason!(approval_denied, id, by = answer.by, why)));
                }
                _ if self.why_void(asked, candidate).is_some() => {}
                None => return Err(Some(reason!(approval_pending, id, why))),
                Some(answer) if self.allows(asked, loss) => {
                    let text = format!(
                        "{} approved the failover ({why}); promoting {candidate}",
                        answer.by
                    );
                    let grant = || self.grant(fence, candidate, loss, Some(id), text);
                    return Ok(self.without_loss(fence, candidate).unwrap_or_else(grant));
                }
                Some(_) if self.waits_for_proof(&case, asked) => {
                    return Err(Some(reason!(approval_awaits_proof, id, why)));
                }
                Some(_) => {
                    broken = asked.broken_by(candidate, holds, loss);
                    why = reason!(also_approval_allowed_less, why, id);
                }
            }
        }
        // Asked too early, people would be asked about what a moment later needs no answer.
        let since = self.memory.fence.map_or(Micros(0), |(_, at)| self.view.now.since(at));
        if since < self.ask_after() && !lacks_only_yes {
            return Err(Some(why));
        }
        if let Some(wait) = self.awaits_replay(fence, candidate, holds) {
            return Err(Some(wait));
        }
        Ok(self.question(fence.operation, &case, (candidate, holds), &why, broken))
    }

    /// Why a grant needs a yes beside its proofs.
    pub(super) fn awaited_yes(&self, case: &Case<'_>, candidate: &InstanceName) -> Option<Reason> {
        case.lacks_yes(candidate).then(|| match case.staged.and_then(|it| it.down.as_ref()) {
            Some(area) => reason!(drill_asks, area),
            None if case.is_beyond_former(self.spec.policy.max_failover_scope, candidate) => {
                OUT_OF_SCOPE
            }
            None => reason!(policy_asks, when = self.spec.policy.asks_before()),
        })
    }

    /// A standby names the end of its WAL only after its replay (D15). While that advances, and the candidate
    /// has all WAL that the standby reports, an approval would be about a loss that does not exist.
    fn awaits_replay(
        &self,
        fence: &Fence,
        candidate: &InstanceName,
        holds: Option<Position>,
    ) -> Option<Reason> {
        if self.spec.policy.mode != Mode::Quorum || self.proofs_in_reach().is_err() {
            return None;
        }
        let replays = |instance: &InstanceName| {
            let seen = &self.view.facts.of(self.name, instance)?.observation;
            self.view.facts.replay_ms(self.name, instance)?;
            let is_awaited = self.role.counts(instance)
                && self.is_reachable(instance)
                && fence.receipts.get(instance).is_some_and(|it| it.position.is_none())
                && holds?.covers(&seen.position?);
            // The figure is rounded, because each new line of the leader goes to its log.
            let mib = (seen.replay_lag_bytes >> 20).max(1).next_multiple_of(16);
            is_awaited.then(|| reason!(awaits_replay, instance, mib, candidate))
        };
        self.role.instances.keys().find_map(replays)
    }

    /// Why a request has to be replaced, whatever loss it shows.
    pub(super) fn why_void(&self, asked: &Approval, candidate: &InstanceName) -> Option<Reason> {
        if asked.candidate != *candidate {
            return asked.broken_by(candidate, None, asked.loss);
        }
        let stale = asked.why_stale(&self.spec.policy.approvals, self.view.wall);
        stale.or_else(|| self.data_changed(asked))
    }

    /// The proposal of a question. `broken` is the ceiling that makes the one before it void.
    pub(super) fn question(
        &self,
        operation: Revision,
        case: &Case<'_>,
        (candidate, holds): (&InstanceName, Option<Position>),
        why: &Reason,
        broken: Option<Reason>,
    ) -> Action {
        let why = &self.with_data_doubt(why, candidate, holds);
        let (service, without_out) = (self.name.clone(), case.out(candidate).is_err());
        let likely = holds.and_then(|holds| case.likely_ms_of(&holds)).filter(|_| without_out);
        let likely = likely.map_or(Reason::NONE, |ms| reason!(likely_loss, ms));
        let proven = proofs(case, candidate, case.loss(candidate)).ok();
        let hard_rpo_ms = holds.and_then(|holds| case.hard_rpo_ms(candidate, &holds));
        let text = match (proven.filter(|_| case.lacks_yes(candidate)), hard_rpo_ms) {
            (Some((out, complete)), _) => {
                reason!(ask_proven, candidate, why, proof = reason!(proofs_at_hand, out, complete))
            }
            (None, Some(rpo_ms)) => {
                let proof = reason!(proof_by_hard_rpo, candidate, rpo_ms);
                reason!(ask_bounded_promotion, candidate, why, proof)
            }
            // G3: no later proof can bound this loss, so the approval is all that is missing.
            (None, None) => match case.out(candidate).ok().filter(|_| self.role.holder.is_none()) {
                Some(out) => {
                    let proof = reason!(former_primary_fenced, out);
                    reason!(ask_fenced_promotion, candidate, why, proof)
                }
                None => reason!(ask_promotion, candidate, why, likely),
            },
        };
        let said = format!("requesting approval: {text}");
        let (loss, candidate) = (case.loss(candidate), candidate.clone());
        if let Some(fence) = self.role.fence.as_ref().filter(|_| !self.asks_with_terms()) {
            let (fence, question) = (fence.fence, text);
            return Action::Do(
                Command::Role(
                    service,
                    RoleCommand::OpenApproval { fence, candidate, loss, without_out, question },
                ),
                said,
            );
        }
        let is_far = self.spec.instance(&candidate).is_some_and(|one| !self.in_scope(one))
            || case.is_beyond_former(self.spec.policy.max_failover_scope, &candidate);
        let overrides = [
            (Override::LossBound, case.complete(&candidate, loss).is_err()),
            (Override::Scope, is_far),
            (Override::Policy, case.lacks_yes(&candidate) && !is_far),
            (Override::UnprovenFence, without_out && self.yes_skips_proof()),
        ];
        let overrides = overrides.into_iter().filter(|(_, is)| *is).map(|(rule, _)| rule).collect();
        let replaces = self.newest().and_then(|row| row.approval.as_ref()).map(|asked| {
            let why = self.why_void(asked, &candidate).or(broken);
            (asked.id, why.unwrap_or_else(|| reason!(end_unproven_again)))
        });
        let question = Box::new(Question { candidate, holds, overrides, text, replaces });
        Action::Do(Command::Role(service, RoleCommand::AskPeople { operation, question }), said)
    }

    fn newest(&self) -> Option<&Operation> {
        self.view
            .state
            .operations()
            .get(&(self.name.clone(), self.role.operation?))
            .map(|row| &**row)
    }

    /// Whether a plain approval also waives the proof that the old primary has stopped. It does only where no
    /// such proof can be waited for, and the fence was opened before this request (docs/adr/0023). Any key in
    /// `[policy.approvals]` prevents it; `explicit_fence_waiver` exists for that purpose alone.
    fn yes_skips_proof(&self) -> bool {
        let policy = &self.spec.policy;
        let is_unbidden =
            self.newest().is_some_and(|row| row.is_automatic() && row.kind.wanted().is_some());
        let is_strict = is_unbidden
            || self.role.holder.is_none()
            || self.role.fence.as_ref().is_some_and(|fence| self.left_abroad(fence).is_some())
            || policy.placement.hold_limit_ms > 0
            || policy.holds_by_witnesses()
                && self.case(None).is_some_and(|it| self.lapse_will_prove(&it))
            || policy.approvals != Approvals::default()
            || self.hook_ms.is_some();
        !is_strict || !self.asks_with_terms()
    }

    /// Whether a granted approval lacks OUT. Its ceilings are judged when that proof has come.
    fn waits_for_proof(&self, case: &Case<'_>, asked: &Approval) -> bool {
        let is_wanted = !asked.without_out && !self.yes_skips_proof();
        case.out(&asked.candidate).is_err() && (is_wanted || self.lapse_will_prove(case))
    }

    /// H4: an old primary that is back goes before an approved loss, and so do standbys that hold its
    /// commits.
    pub(super) fn without_loss(&self, fence: &Fence, candidate: &InstanceName) -> Option<Action> {
        let holder = self
            .role
            .holder
            .as_ref()
            .filter(|it| *it != candidate && !leaves_out(Mutant::HolderFirst))?;
        // A drill has stopped that primary on purpose, and loses nothing.
        self.case(None).filter(|case| case.staged.is_none())?;
        if let Some(back) =
            self.way_back(fence, BACK_AFTER, false).filter(|_| self.can_write(holder))
        {
            return Some(back);
        }
        let is_back = |name: &&InstanceName| {
            (*name == holder || self.role.counts(name))
                && self.is_reachable(name)
                && self.role.doubt_of(name).is_none()
                && fence.receipts.get(*name).is_none_or(|receipt| receipt.position.is_none())
        };
        let back =
            self.role.instances.keys().find(is_back).filter(|_| self.lasted() < RETURNS_WITHIN)?;
        Some(Action::Wait(format!(
            "{back} is back, and may have the missing commits; waiting for its WAL position"
        )))
    }

    /// Whether `apply` would take a grant by this approval.
    fn allows(&self, approval: &Approval, loss: Loss) -> bool {
        let name = &approval.candidate;
        self.case(Some(approval.id)).is_some_and(|case| {
            let out = case.out(name);
            out.is_ok()
                && case.complete(name, loss).is_ok()
                && (out != Ok(OutProof::Approved) || case.is_loss_approved(name, loss))
        })
    }

    /// Proofs that time brings are waited for first: a lapse, a receipt.
    fn ask_after(&self) -> Micros {
        let lapse = match self.spec.policy.mode {
            Mode::Lease if self.role.holder.is_some() => {
                Micros::from_ms(self.spec.policy.ttl_ms.saturating_mul(2))
            }
            Mode::Lease | Mode::Quorum => Micros(0),
        };
        lapse.saturating_add(Micros::from_ms(2_000))
    }
}
