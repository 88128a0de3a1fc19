//! Only quarantined data is left: the leader names the way back, and asks for approval (protocol.md B3b).

use std::cmp::Reverse;

use super::candidates::Candidate;
use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::Position;
use crate::spec::OnViolation;
use crate::state::role::judge::Case;
use crate::state::role::question::{Override, Question};
use crate::state::role::row::Fence;
use crate::time::Micros;

/// The instances have this long after the last news of one to name the end of their WAL. An agent in
/// quarantine repeats its start each 6 s at most.
const POSITIONS_WITHIN: Micros = Micros::from_ms(10_000);

impl<'l> Look<'l> {
    /// Adds the way back to a wait that has no other end.
    pub(super) fn with_way_back(&self, action: Action) -> Action {
        let Action::Wait(text) = &action else { return action };
        let rows = || self.role.instances.iter();
        if rows().all(|(_, row)| row.quarantined.is_none())
            || self.role.admits()
            || !self.view.state.is_down_to_last_copy(self.name)
        {
            return action;
        }
        let way = reason!(next_last_copy, service = self.name, options = "");
        let holder = rows().find(|(name, _)| Some(*name) == self.role.holder.as_ref());
        Action::Wait(match holder.and_then(|(name, row)| Some((name, row.quarantined.as_ref()?))) {
            Some((instance, why)) => {
                format!("{}; {way}", reason!(health_instance_quarantined, instance, why))
            }
            None => format!("{text}; {way}"),
        })
    }

    /// The next step under a fence that has no sound candidate. `None`: no instance is in doubt either.
    pub(super) fn last_copy(&self, fence: &Fence, since: Micros) -> Option<Action> {
        let is_any = self.role.instances.keys().any(|name| self.role.doubt_of(name).is_some());
        let refuses = self.spec.policy.loss_bound.on_violation == OnViolation::Refuse;
        if !(is_any || self.role.admits()) || refuses {
            return None;
        }
        let case = self.case(None)?;
        let all = self.spec.instances.iter().map(|one| &one.name);
        let awaited: Vec<_> = all.filter(|name| case.holds(name).is_none()).collect();
        let is_early = !awaited.is_empty()
            && self.approval(fence).is_none()
            && self.lasted() < POSITIONS_WITHIN;
        let Some(candidate) = self.best_in_doubt(fence, &case).filter(|_| !is_early) else {
            return Some(Action::Wait(reason!(last_copy_awaits, awaited).to_string()));
        };
        let asked = self.approval(fence);
        let void = asked.and_then(|asked| {
            let broken = || asked.broken_by(candidate, case.holds(candidate), case.loss(candidate));
            Some((asked.id, self.why_void(asked, candidate).or_else(broken)?))
        });
        let Some(asked) = asked.filter(|_| void.is_none()) else {
            return Some(self.ask_about_last_copy(fence, &case, candidate, void));
        };
        let (id, why) = (asked.id, reason!(last_copy_may_be_old, candidate));
        let waits = match &asked.answer {
            None => reason!(approval_pending, id, why),
            Some(answer) if !answer.granted => reason!(approval_denied, id, by = answer.by, why),
            Some(answer) => match self.case(Some(id))?.out(candidate) {
                Ok(_) => {
                    let text = format!(
                        "{} approved the promotion, though {why}; promoting the instance",
                        answer.by
                    );
                    let grant =
                        || self.grant(fence, candidate, case.loss(candidate), Some(id), text);
                    return Some(self.without_loss(fence, candidate).unwrap_or_else(grant));
                }
                Err(why) => {
                    let best = self.spec.instance(candidate).zip(case.holds(candidate));
                    let best = best.map(|(spec, position)| Candidate { spec, position });
                    if let Some(step) = self.prove_out(fence, best.as_ref(), since) {
                        return Some(step);
                    }
                    reason!(approval_awaits_proof, id, why)
                }
            },
        };
        Some(Action::Wait(waits.to_string()))
    }

    /// The one that the operator has named, or else the one with the most WAL. Timelines rise with each
    /// grant (D9), and order the positions: an agent without its state may not know the epoch of its WAL.
    fn best_in_doubt(&self, fence: &Fence, case: &Case<'_>) -> Option<&'l InstanceName> {
        let could = self.spec.instances.iter().filter(|one| {
            self.role.doubted_receipt(&one.name).is_some()
                && case.free(&one.name).is_ok()
                && fence.kind.wanted().is_none_or(|wanted| *wanted == one.name)
        });
        let best = could.max_by_key(|one| {
            let end = case.holds(&one.name).map(|Position { timeline, end, .. }| (timeline, end));
            (end, Some(&one.name) == self.role.holder.as_ref(), one.priority, Reverse(&one.name))
        });
        best.map(|one| &one.name)
    }

    /// A plain yes never stands in for the proof of the old primary's end here.
    fn ask_about_last_copy(
        &self,
        fence: &Fence,
        case: &Case<'_>,
        candidate: &InstanceName,
        replaces: Option<(Revision, Reason)>,
    ) -> Action {
        let why = reason!(last_copy_may_be_old, candidate);
        let text = match case.out(candidate).is_ok() || self.lapse_will_prove(case) {
            true => reason!(ask_last_copy, candidate, why),
            false => {
                let holder = self.role.holder.as_ref().unwrap_or(candidate);
                let reasons = vec![why, reason!(last_copy_may_run, holder)];
                reason!(ask_last_copy_unproven, candidate, why = reason!(several, reasons))
            }
        };
        let said = format!("requesting approval: {text}");
        let (holds, overrides) = (case.holds(candidate), vec![Override::LossBound]);
        let candidate = candidate.clone();
        let question = Box::new(Question { candidate, holds, overrides, text, replaces });
        let command = RoleCommand::AskPeople { operation: fence.operation, question };
        Action::Do(Command::Role(self.name.clone(), command), said)
    }
}
