//! During a freeze the leader asks people where it would fail over (docs/adr/0024).

use std::cmp::Reverse;

use super::abroad::CANDIDATE_AWAY;
use super::fence::BACK_AFTER;
use super::verdict::{Finding, Verdict};
use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::id::Revision;
use crate::reason;
use crate::role::FenceKind;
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
        let (freeze, holder) =
            (self.freeze().filter(|_| self.role.promoted.is_some())?, self.role.holder.as_ref()?);
        let others = self
            .spec
            .instances
            .iter()
            .filter(|one| one.name != *holder && self.could_take_over(one));
        let best =
            others.max_by_key(|one| (self.replayed(&one.name), one.priority, Reverse(&one.name)));
        let Some(to) = best.filter(|_| !self.needs_only_a_grant()).map(|one| one.name.clone())
        else {
            return Some(self.grant_again(finding));
        };
        let text = format!(
            "{}: {}; would have failed over to {to}, but {freeze} is in force",
            finding.verdict, finding.why
        );
        let (verdict, reason) = (finding.verdict.as_str().to_owned(), finding.why.clone());
        let (service, seen) = (self.name.clone(), self.role.epoch);
        Some(Action::Do(
            Command::Role(
                service,
                RoleCommand::HoldBack { freeze: freeze.0, to, verdict, seen, reason },
            ),
            text,
        ))
    }

    /// Whether the primary is there, and lacks only its lease: a lapse is final (E2).
    fn needs_only_a_grant(&self) -> bool {
        self.has_lapsed() && self.role.paused.is_none() && self.could_come_back(Micros(0))
    }

    /// This changes no primary, so a freeze allows it.
    fn grant_again(&self, finding: &Finding) -> Action {
        let (kind, reason) = (
            FenceKind::Failover { verdict: GRANT_AGAIN.to_owned(), to: None },
            finding.why.clone(),
        );
        let text = format!(
            "{}: {reason}; a freeze is in force, so restarting the same primary in a new epoch",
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
                "waiting for the primary to stop before it starts in a new epoch".to_owned(),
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
        self.memory.well = is_well.then(|| self.memory.well.unwrap_or(self.view.now));
        let is_back = self
            .memory
            .well
            .take_if(|since| !asked.is_denied() || self.view.now.since(*since) >= WELL_FOR)
            .is_some();
        let why = match (&asked.answer, self.freeze()) {
            _ if is_back => reason!(primary_is_back),
            (Some(denied), _) => {
                let way = format!("`regent failover {name} --override-freeze` fails over anyway");
                return Action::Wait(format!(
                    "{what}; {} has denied the failover; {way}",
                    denied.by
                ));
            }
            (None, None) => reason!(freeze_over),
            _ if self.role.paused.is_some() => reason!(service_paused),
            _ if self.view.now.since(away) >= CANDIDATE_AWAY => {
                reason!(failover_not_due)
            }
            (None, Some(freeze)) => match self.why_void(asked, &asked.candidate) {
                Some(why) => why,
                None => {
                    self.memory.candidate_away =
                        (!is_gone || !self.is_reachable(&asked.candidate)).then_some(away);
                    return Action::Wait(format!(
                        "{what}; {freeze} is in force; waiting for approval: `regent approvals \
                         show {name}`"
                    ));
                }
            },
        };
        self.close(id, why)
    }
}
