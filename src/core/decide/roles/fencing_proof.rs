//! Proofs of the old primary's end that the leader brings about: it waits for the hold to lapse
//! (protocol.md K6), or has a hook switch the host off (D14).
//!
//! Receipts go first. Neither is proposed while OUT is proved, and no grant waits for a hook.

use super::candidates::PromotionCandidate;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{ExpiredSession, RoleCommand, StateCommand};
use crate::lease::{ClockMargins, min_elapsed};
use crate::limits::FAILSAFE_PAUSE_MARGIN_MS;
use crate::mutant::{Mutant, leaves_out};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::Fence;
use crate::time::Micros;

/// Receipts have this long before a host is switched off without an approval.
const FENCE_HOOK_DELAY: Micros = Micros::from_ms(2_000);
/// A hook that failed is run again after this long.
const HOOK_RETRY_INTERVAL: Micros = Micros::from_ms(10_000);
/// The node that runs a hook has this long beyond the timeout to record the end.
const HOOK_RESULT_GRACE_MS: u64 = 5_000;

impl ReconcilePass<'_> {
    /// The leader sees a renewal only after it was applied, so counting from here is safe (C2).
    pub(super) fn track_last_renewal(&mut self) {
        let last = self.view.state.holders().get(self.name).and_then(|row| row.renewal.as_ref());
        let last = last.map(|last| ExpiredSession { session: last.session, seen: last.number });
        if self.memory.last_renewal_seen.map(|(known, _)| known) != last {
            self.memory.last_renewal_seen = last.map(|last| (last, self.view.now));
        }
    }

    /// For how long the primary has not renewed, at least; `None`: no renewal is known.
    pub(super) fn time_since_renewal(&self) -> Option<Micros> {
        self.memory.last_renewal_seen.map(|(_, at)| min_elapsed(self.view.now, at))
    }

    /// The hold limit, if it has passed. A node with a strange clock has no facts, and abstains (C9).
    pub(super) fn elapsed_failsafe_limit_ms(&self, case: &FailoverEvidence<'_>) -> Option<u64> {
        let limit_ms = case.failsafe_limit_ms().ok().filter(|_| self.has_collected_reports)?;
        let wait = match leaves_out(Mutant::HoldWaited) {
            false => ClockMargins {
                pause_margin_ms: FAILSAFE_PAUSE_MARGIN_MS,
                ..ClockMargins::PRODUCTION
            }
            .extended_ttl(limit_ms),
            true => Micros::from_ms(limit_ms / 2),
        };
        (self.time_since_renewal()? >= wait).then_some(limit_ms)
    }

    /// Says in good times that the hold limit would prove nothing, so that people can mend it.
    pub(super) fn warn_of_unenforced_limit(&self) -> ReconcileAction {
        let is_limited = self.spec.policy.placement.hold_limit_ms > 0;
        if !is_limited
            || self.evidence(None).is_none_or(|case| case.earlier_fencer_limit_ms().is_some())
        {
            return ReconcileAction::Fine;
        }
        let why = "a failover cannot rely on hold_limit_ms, because an earlier fencer (watchdog \
            process) of this primary ran without that limit, so the primary is not certain to stop \
            in time";
        ReconcileAction::Wait(format!(
            "{why}; run `regent switchover {}` to put the limit in force",
            self.name
        ))
    }

    /// The next step towards a proof that the old primary is out, if one is due.
    pub(super) fn obtain_fencing_proof(
        &self,
        fence: &Fence,
        best: Option<&PromotionCandidate<'_>>,
        since: Micros,
    ) -> Option<ReconcileAction> {
        let approval = self.approval_request(fence).filter(|asked| {
            asked.is_granted() && self.void_request_reason(asked, &asked.candidate).is_none()
        });
        let case = self.evidence(approval.map(|asked| asked.id))?;
        case.fencing_proof_without_approval().err()?;
        let (service, holder, fence) = (self.name.clone(), self.role.holder.as_ref()?, fence.fence);
        let by_limit = self.elapsed_failsafe_limit_ms(&case).map(|limit_ms| {
            let text = format!(
                "{holder} has not renewed its lease within hold_limit_ms ({limit_ms} ms); it must \
                 have stopped by now, so recording it as fenced"
            );
            (limit_ms, text)
        });
        if let Some((limit_ms, text)) = by_limit.or_else(|| self.completed_witness_wait(&case)) {
            let (last, _) = self.memory.last_renewal_seen?;
            return Some(ReconcileAction::Do(
                StateCommand::Role(service, RoleCommand::LapseHold { fence, last, limit_ms }),
                text,
            ));
        }
        let timeout_ms = self
            .fence_hook_timeout_ms
            .filter(|_| self.supports_approval_terms() && self.has_collected_reports)?;
        // A host is switched off only if that is all that the grant lacks (S13).
        let next = &best?.spec.name;
        let is_needed = case.fencing_proof(next).is_err()
            && case.completeness_proof(next, case.max_loss(next)).is_ok()
            && !self.has_fresh_report(holder)
            && !self.will_expiry_prove_fencing(&case);
        let is_due = match self.memory.fence_hook_call {
            Some(((_, false), _)) => false,
            Some((_, ended)) if case.hook_call().is_some() => {
                self.view.now.since(ended) >= HOOK_RETRY_INTERVAL
            }
            _ => approval.is_some() || since >= FENCE_HOOK_DELAY,
        };
        let text =
            format!("{holder} may still be running; calling the fence hook to power off its host");
        (is_needed && is_due).then_some(ReconcileAction::Do(
            StateCommand::Role(service, RoleCommand::BeginHook { fence, timeout_ms }),
            text,
        ))
    }

    /// Whether time will prove the end of the primary: by its lapse, or by the end of its hold.
    pub(super) fn will_expiry_prove_fencing(&self, case: &FailoverEvidence<'_>) -> bool {
        if case.failsafe_promise().is_some() {
            return case.can_fence_by_lease_expiry() && self.has_available_witness(case);
        }
        self.role.can_expiry_prove_fencing(case.policy.mode)
            && self.role.lease.is_some()
            && case.stops_after_ms().is_some()
    }

    /// Ends a call whose node has not recorded an end: that node may be gone.
    pub(super) fn fail_overdue_hook(&mut self) -> Option<ReconcileAction> {
        let call = self.view.state.outs().get(self.name).and_then(|row| row.call.as_ref());
        let seen = call.map(|call| (call.id, call.end.is_some()));
        if self.memory.fence_hook_call.map(|(known, _)| known) != seen {
            self.memory.fence_hook_call = seen.map(|seen| (seen, self.view.now));
        }
        let (call, (_, since)) =
            (call.filter(|call| call.end.is_none())?, self.memory.fence_hook_call?);
        if self.view.now.since(since).as_ms() < call.timeout_ms.saturating_add(HOOK_RESULT_GRACE_MS)
        {
            return None;
        }
        let detail = "the coordinator that ran it has recorded no result".to_owned();
        let text = format!("the fence hook has timed out: {detail}");
        Some(ReconcileAction::Do(
            StateCommand::Role(
                self.name.clone(),
                RoleCommand::EndHook { call: call.id, is_off: false, detail },
            ),
            text,
        ))
    }
}
