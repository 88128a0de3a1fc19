//! Proofs of the old primary's end that the leader brings about: it waits for the hold to lapse
//! (protocol.md K6), or has a hook switch the host off (D14).
//!
//! Receipts go first. Neither is proposed while OUT is proved, and no grant waits for a hook.

use super::candidates::Candidate;
use super::{Action, Look};
use crate::command::{Command, Lapsed, RoleCommand};
use crate::lease::{Rules, since_shorter};
use crate::limits::HOLD_PAUSES_MS;
use crate::mutant::{Mutant, leaves_out};
use crate::state::role::judge::Case;
use crate::state::role::row::Fence;
use crate::time::Micros;

/// Receipts have this long before a host is switched off without an approval.
const RECEIPTS_WITHIN: Micros = Micros::from_ms(2_000);
/// A hook that failed is run again after this long.
const HOOK_AGAIN: Micros = Micros::from_ms(10_000);
/// The node that runs a hook has this long beyond the timeout to record the end.
const RECORDED_WITHIN_MS: u64 = 5_000;

impl Look<'_> {
    /// The leader sees a renewal only after it was applied, so counting from here is safe (C2).
    pub(super) fn note_renewal(&mut self) {
        let last = self.view.state.holders().get(self.name).and_then(|row| row.renewal.as_ref());
        let last = last.map(|last| Lapsed { session: last.session, seen: last.number });
        if self.memory.renewal.map(|(known, _)| known) != last {
            self.memory.renewal = last.map(|last| (last, self.view.now));
        }
    }

    /// For how long the primary has not renewed, at least; `None`: no renewal is known.
    pub(super) fn unrenewed_for(&self) -> Option<Micros> {
        self.memory.renewal.map(|(_, at)| since_shorter(self.view.now, at))
    }

    /// The hold limit, if it has passed. A node with a strange clock has no facts, and abstains (C9).
    pub(super) fn passed_limit_ms(&self, case: &Case<'_>) -> Option<u64> {
        let limit_ms = case.hold_limit_ms().ok().filter(|_| self.has_facts)?;
        let wait = match leaves_out(Mutant::HoldWaited) {
            false => Rules { pause_margin_ms: HOLD_PAUSES_MS, ..Rules::LAW }.long(limit_ms),
            true => Micros::from_ms(limit_ms / 2),
        };
        (self.unrenewed_for()? >= wait).then_some(limit_ms)
    }

    /// Says in good times that the hold limit would prove nothing, so that people can mend it.
    pub(super) fn unprovable_hold(&self) -> Action {
        let is_limited = self.spec.policy.placement.hold_limit_ms > 0;
        if !is_limited || self.case(None).is_none_or(|case| case.earlier_limit_ms().is_some()) {
            return Action::Fine;
        }
        let why = "a failover cannot rely on hold_limit_ms, because an earlier fencer (watchdog \
            process) of this primary ran without that limit, so the primary is not certain to stop \
            in time";
        Action::Wait(format!(
            "{why}; run `regent switchover {}` to put the limit in force",
            self.name
        ))
    }

    /// The next step towards a proof that the old primary is out, if one is due.
    pub(super) fn prove_out(
        &self,
        fence: &Fence,
        best: Option<&Candidate<'_>>,
        since: Micros,
    ) -> Option<Action> {
        let approval = self
            .approval(fence)
            .filter(|asked| asked.is_granted() && self.why_void(asked, &asked.candidate).is_none());
        let case = self.case(approval.map(|asked| asked.id))?;
        case.proven_out().err()?;
        let (service, holder, fence) = (self.name.clone(), self.role.holder.as_ref()?, fence.fence);
        let by_limit = self.passed_limit_ms(&case).map(|limit_ms| {
            let text = format!(
                "{holder} has not renewed its lease within hold_limit_ms ({limit_ms} ms); it must \
                 have stopped by now, so recording it as fenced"
            );
            (limit_ms, text)
        });
        if let Some((limit_ms, text)) = by_limit.or_else(|| self.awaited_witness(&case)) {
            let (last, _) = self.memory.renewal?;
            return Some(Action::Do(
                Command::Role(service, RoleCommand::LapseHold { fence, last, limit_ms }),
                text,
            ));
        }
        let timeout_ms = self.hook_ms.filter(|_| self.asks_with_terms() && self.has_facts)?;
        // A host is switched off only if that is all that the grant lacks (S13).
        let next = &best?.spec.name;
        let is_needed = case.out(next).is_err()
            && case.complete(next, case.loss(next)).is_ok()
            && !self.is_fresh(holder)
            && !self.lapse_will_prove(&case);
        let is_due = match self.memory.call {
            Some(((_, false), _)) => false,
            Some((_, ended)) if case.hook_call().is_some() => {
                self.view.now.since(ended) >= HOOK_AGAIN
            }
            _ => approval.is_some() || since >= RECEIPTS_WITHIN,
        };
        let text =
            format!("{holder} may still be running; calling the fence hook to power off its host");
        (is_needed && is_due).then_some(Action::Do(
            Command::Role(service, RoleCommand::BeginHook { fence, timeout_ms }),
            text,
        ))
    }

    /// Whether time will prove the end of the primary: by its lapse, or by the end of its hold.
    pub(super) fn lapse_will_prove(&self, case: &Case<'_>) -> bool {
        if case.hold().is_some() {
            return case.is_lease_armed() && self.has_witness(case);
        }
        self.role.lapse_counts(case.policy.mode)
            && self.role.lease.is_some()
            && case.ends_after_ms().is_some()
    }

    /// Ends a call whose node has not recorded an end: that node may be gone.
    pub(super) fn hook_is_overdue(&mut self) -> Option<Action> {
        let call = self.view.state.outs().get(self.name).and_then(|row| row.call.as_ref());
        let seen = call.map(|call| (call.id, call.end.is_some()));
        if self.memory.call.map(|(known, _)| known) != seen {
            self.memory.call = seen.map(|seen| (seen, self.view.now));
        }
        let (call, (_, since)) = (call.filter(|call| call.end.is_none())?, self.memory.call?);
        if self.view.now.since(since).as_ms() < call.timeout_ms.saturating_add(RECORDED_WITHIN_MS) {
            return None;
        }
        let detail = "the coordinator that ran it has recorded no result".to_owned();
        let text = format!("the fence hook has timed out: {detail}");
        Some(Action::Do(
            Command::Role(
                self.name.clone(),
                RoleCommand::EndHook { call: call.id, is_off: false, detail },
            ),
            text,
        ))
    }
}
