//! During a freeze, or where the policy says so, the leader requests approval where it would fail over
//! (protocol.md H6, H9).

use std::cmp::Reverse;

use super::abroad::CANDIDATE_AWAY;
use super::fence::BACK_AFTER;
use super::verdict::{Finding, Verdict};
use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::FenceKind;
use crate::spec::InstanceSpec;
use crate::state::role::plan;
use crate::state::role::row::{Approval, Fence};
use crate::state::windows::Freeze;
use crate::time::Micros;

/// The verdict of a fence that is to give the role to the old primary again.
const GRANT_AGAIN: &str = "GrantAgain";
/// A primary that has not stopped by then cannot get it, and the fence goes on as any failover.
const STOPS_WITHIN: Micros = Micros::from_ms(30_000);
/// A denial ends when the primary has been well for this long. A crash loop is shorter.
const WELL_FOR: Micros = Micros::from_ms(3_000);

impl<'l> Look<'l> {
    pub(super) fn freeze(&self) -> Option<Freeze<'l>> {
        self.view.state.freeze_of(self.name, self.view.wall)
    }

    /// The question that takes the place of a fence. A role change that has begun goes on without one.
    pub(super) fn hold_back(&self, finding: &Finding) -> Option<Action> {
        if plan::failover_of(self.view.state, self.name, self.role)
            .is_some_and(|(_, row)| !row.is_automatic())
        {
            return None;
        }
        let (asks, freeze) = (self.policy_asks(), self.freeze());
        if self.role.promoted.is_none() || !asks && freeze.is_none() {
            return None;
        }
        let best = self
            .heirs()
            .max_by_key(|one| (self.replayed(&one.name), one.priority, Reverse(&one.name)));
        let Some(to) = best.filter(|_| !self.needs_only_a_grant()).map(|one| one.name.clone())
        else {
            return Some(self.grant_again(finding));
        };
        let (verdict, reason) = (finding.verdict.as_str().to_owned(), finding.why.clone());
        let text =
            format!("{verdict}: {reason}; would have failed over to {to}, but {}", self.why_held());
        let seen = self.role.epoch;
        let command = match freeze.filter(|_| !asks) {
            Some(freeze) => RoleCommand::HoldBack { freeze: freeze.0, to, verdict, seen, reason },
            None => {
                let (holds, proofs) = (self.replayed(&to), self.coming_proofs());
                RoleCommand::AskFirst { to, holds, proofs, verdict, seen, reason, excess: None }
            }
        };
        Some(Action::Do(Command::Role(self.name.clone(), command), text))
    }

    /// The instances that a failover could choose now.
    pub(super) fn heirs(&self) -> impl Iterator<Item = &'l InstanceSpec> {
        let others =
            self.spec.instances.iter().filter(|it| Some(&it.name) != self.role.holder.as_ref());
        others.filter(|one| self.could_take_over(one))
    }

    /// Whether there are such instances, and the policy wants a yes for each of them.
    pub(super) fn policy_asks(&self) -> bool {
        let asks = |one: &InstanceSpec| {
            self.role.holder.as_ref().is_some_and(|it| self.spec.asks_between(it, &one.name))
        };
        self.heirs().map(asks).min() == Some(true)
    }

    /// Whether the primary's recovery ends the request. A denial ends only after the recovery has lasted.
    pub(super) fn is_well_again(&mut self, asked: &Approval, is_well: bool) -> bool {
        let now = self.view.now;
        self.memory.well = is_well.then(|| self.memory.well.unwrap_or(now));
        self.memory
            .well
            .take_if(|since| !asked.is_denied() || now.since(*since) >= WELL_FOR)
            .is_some()
    }

    fn why_held(&self) -> String {
        match self.freeze().filter(|_| !self.policy_asks()) {
            Some(freeze) => format!("{freeze} is in force"),
            None => reason!(policy_asks, when = self.spec.policy.asks_before()).to_string(),
        }
    }

    /// The proofs that the failover will rest on, as far as the leader sees them coming.
    pub(super) fn coming_proofs(&self) -> Reason {
        let (Some(holder), Some(case)) = (&self.role.holder, self.case(None)) else {
            return Reason::NONE;
        };
        let heard = |name: &&InstanceName| self.is_reachable(name);
        let witnesses = Vec::from_iter(case.hold_witnesses().filter(heard));
        let members = self.role.set.iter().flat_map(|set| &set.members);
        match self.proofs_in_reach() {
            Err(why) => reason!(proof_missing, why),
            Ok(()) if !self.role.lapse_counts(self.spec.policy.mode) => {
                reason!(proof_by_receipts, holder, standbys = Vec::from_iter(members.filter(heard)))
            }
            Ok(()) if self.is_reachable(holder) => reason!(proof_by_agent, holder),
            Ok(()) if !case.is_lease_armed() => {
                reason!(proof_missing, why = reason!(lapse_proves_nothing, holder))
            }
            Ok(()) if witnesses.is_empty() => reason!(proof_by_lapse, holder),
            Ok(()) => reason!(proof_by_witnesses, holder, witnesses),
        }
    }

    /// Whether the primary is there, and lacks only its lease: a lapse is final (E2).
    fn needs_only_a_grant(&self) -> bool {
        self.engine() != crate::spec::Engine::Driver
            && self.has_lapsed()
            && self.role.paused.is_none()
            && self.could_come_back(Micros(0))
    }

    /// This changes no primary, so it needs no approval.
    fn grant_again(&self, finding: &Finding) -> Action {
        let (kind, reason) = (
            FenceKind::Failover { verdict: GRANT_AGAIN.to_owned(), to: None },
            finding.why.clone(),
        );
        let held = match self.freeze() {
            Some(_) => "a change freeze is in force",
            None => "a failover would need approval",
        };
        let text = format!(
            "{}: {reason}; {held}, so restarting the same primary in a new epoch",
            finding.verdict
        );
        Action::Do(
            Command::Role(
                self.name.clone(),
                RoleCommand::OpenFence { kind, seen: self.role.epoch, reason },
            ),
            text,
        )
    }

    /// The next step under such a fence. `None`: it is another fence, or its time is over.
    pub(super) fn back_only(&self, fence: &Fence, since: Micros) -> Option<Action> {
        let is_such =
            matches!(&fence.kind, FenceKind::Failover { verdict, .. } if verdict == GRANT_AGAIN);
        let waits = || {
            Action::Wait(
                "waiting for the primary to stop before it restarts as primary (in a new \
                 epoch)"
                    .to_owned(),
            )
        };
        (is_such && since < STOPS_WITHIN)
            .then(|| self.way_back(fence, BACK_AFTER, false).unwrap_or_else(waits))
    }

    /// The question ends with its reason. A denial outlasts the freeze, and ends when the primary is back.
    pub(super) fn held_back(
        &mut self,
        id: Revision,
        asked: &Approval,
        finding: &Finding,
    ) -> Action {
        let (what, name) = (format!("{}: {}", finding.verdict, finding.why), self.name);
        let away = self.memory.candidate_away.take().unwrap_or(self.view.now);
        let is_gone = finding.verdict.calls_for_failover();
        if self.needs_only_a_grant() {
            return self.grant_again(finding);
        }
        // A new leader calls an isolated primary healthy, until that has lasted.
        let is_well = finding.verdict == Verdict::Healthy && self.memory.isolated.is_none();
        let is_back = self.is_well_again(asked, is_well);
        let is_held = match (asked.is_by_policy(), &self.role.holder) {
            (true, Some(holder)) => {
                self.spec.asks_between(holder, &asked.candidate)
                    && (self.policy_asks() || self.heirs().next().is_none())
            }
            _ => self.freeze().is_some(),
        };
        let why = match (&asked.answer, is_held) {
            _ if is_back => reason!(primary_is_back),
            (Some(denied), _) => {
                let flag = if asked.is_about_freeze() { " --override-freeze" } else { "" };
                let way = format!("`regent failover {name}{flag}` fails over anyway");
                return Action::Wait(format!(
                    "{what}; {} has denied the failover; {way}",
                    denied.by
                ));
            }
            (None, false) if asked.is_by_policy() => reason!(policy_asks_no_more),
            (None, false) => reason!(freeze_over),
            _ if self.role.paused.is_some() => reason!(service_paused),
            _ if self.view.now.since(away) >= CANDIDATE_AWAY => {
                reason!(failover_not_due)
            }
            (None, true) => match self.why_void(asked, &asked.candidate) {
                Some(why) => why,
                None => {
                    self.memory.candidate_away =
                        (!is_gone || !self.is_reachable(&asked.candidate)).then_some(away);
                    return Action::Wait(format!(
                        "{what}; {}; waiting for approval: `regent approvals show {name}`",
                        self.why_held()
                    ));
                }
            },
        };
        self.close(id, why)
    }
}
