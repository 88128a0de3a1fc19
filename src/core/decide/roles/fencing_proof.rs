//! Obtains proof that the old primary is fenced when the instances' fence acknowledgements are not
//! enough.
//!
//! The Raft leader has two methods. It can wait until the primary's time limit for running without
//! the coordinators (failsafe mode) has passed, under the failsafe expiry rule (K6). Or it can run
//! a fence hook that powers off the primary's host, under the verified fence hook rule (D14).
//!
//! Fence acknowledgements are preferred. Neither method is proposed once a proof exists, and a
//! promotion that has its proofs does not wait for a running hook.

use super::candidates::PromotionCandidate;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{ExpiredSession, RoleCommand, StateCommand};
use crate::lease::{ClockMargins, min_elapsed};
use crate::limits::FAILSAFE_PAUSE_MARGIN_MS;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::Fence;
use crate::time::Micros;

/// How long a failover waits for fence acknowledgements before it powers off the old primary's
/// host. An approved failover skips this wait.
const FENCE_HOOK_DELAY: Micros = Micros::from_ms(2_000);
/// Delay before a failed fence hook is run again.
const HOOK_RETRY_INTERVAL: Micros = Micros::from_ms(10_000);
/// Extra time beyond the fence hook's timeout, in milliseconds, for the coordinator that runs the
/// hook to record the result.
const HOOK_RESULT_GRACE_MS: u64 = 5_000;

impl ReconcilePass<'_> {
    /// Records when this Raft leader first saw the primary's latest lease renewal. That is always
    /// after the primary sent it, so a wait counted from this time cannot end too early. See the
    /// late coordinator expiry rule (C2).
    pub(super) fn track_last_renewal(&mut self) {
        let last = self.view.state.holders().get(self.name).and_then(|row| row.renewal.as_ref());
        let last = last.map(|last| ExpiredSession { session: last.session, seen: last.number });
        if self.memory.last_renewal_seen.map(|(known, _)| known) != last {
            self.memory.last_renewal_seen = last.map(|last| (last, self.view.now));
        }
    }

    /// Returns a lower bound on the time since the primary last renewed its lease, or `None` if no
    /// renewal is known.
    pub(super) fn time_since_renewal(&self) -> Option<Micros> {
        self.memory.last_renewal_seen.map(|(_, at)| min_elapsed(self.view.now, at))
    }

    /// Returns the primary's failsafe time limit in milliseconds, if that limit and a safety margin
    /// have passed since its last lease renewal.
    ///
    /// Returns `None` on a coordinator whose clock disagrees with the others, under the clock skew
    /// rule (C9).
    pub(super) fn elapsed_failsafe_limit_ms(&self, case: &FailoverEvidence<'_>) -> Option<u64> {
        let limit_ms = case.failsafe_stop_bound_ms().ok().filter(|_| self.has_collected_reports)?;
        let wait = match is_rule_disabled(Mutant::HoldWaited) {
            false => ClockMargins {
                pause_margin_ms: FAILSAFE_PAUSE_MARGIN_MS,
                ..ClockMargins::PRODUCTION
            }
            .extended_ttl(limit_ms),
            true => Micros::from_ms(limit_ms / 2),
        };
        (self.time_since_renewal()? >= wait).then_some(limit_ms)
    }

    /// Warns if a failover could not rely on `hold_limit_ms`, because an earlier fencer of this
    /// primary ran without that limit. The warning appears while the service is healthy, so that an
    /// operator can fix this in time.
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

    /// Returns the next action toward proving that the old primary is fenced: record that its
    /// failsafe mode has expired, or run the fence hook. Returns `None` if a proof exists or
    /// neither action is due.
    pub(super) fn obtain_fencing_proof(
        &self,
        fence: &Fence,
        best: Option<&PromotionCandidate<'_>>,
        since: Micros,
    ) -> Option<ReconcileAction> {
        let approval = self.approval_request(fence).filter(|request| {
            request.is_granted() && self.void_request_reason(request, &request.candidate).is_none()
        });
        let case = self.evidence(approval.map(|request| request.id))?;
        if case.fencing_proof_without_approval().is_ok() {
            return None;
        }
        let service = self.name.clone();
        let holder = self.role.holder.as_ref()?;
        let fence = fence.fence;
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
        // Power off the host only if the fencing proof is all that the promotion lacks. Otherwise
        // the hook could cause a needless outage, against the operation liveness rule (S13).
        let candidate = &best?.spec.name;
        let is_needed = case.fencing_proof(candidate).is_err()
            && case.completeness_proof(candidate, case.max_data_loss(candidate)).is_ok()
            && !self.has_fresh_report(holder)
            && !self.will_expiry_prove_fencing(&case);
        let is_due = match self.memory.fence_hook_call {
            Some(((_, has_ended), _)) if !has_ended => false,
            Some((_, ended_at)) if case.current_fence_hook_call().is_some() => {
                self.view.now.since(ended_at) >= HOOK_RETRY_INTERVAL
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

    /// Returns true if waiting will prove that the old primary has stopped, because its lease or
    /// its failsafe mode will expire.
    pub(super) fn will_expiry_prove_fencing(&self, case: &FailoverEvidence<'_>) -> bool {
        if case.promised_failsafe_terms().is_some() {
            return case.can_fence_by_lease_expiry() && self.has_available_witness(case);
        }
        self.role.can_expiry_prove_fencing(case.policy.mode)
            && self.role.lease.is_some()
            && case.primary_stop_bound_ms().is_some()
    }

    /// Records a fence hook call as failed if its result is overdue, because the coordinator that
    /// ran it may have died. Returns `None` if no call is overdue.
    pub(super) fn fail_overdue_hook(&mut self) -> Option<ReconcileAction> {
        let call = self.view.state.outs().get(self.name).and_then(|row| row.call.as_ref());
        let seen = call.map(|call| (call.id, call.end.is_some()));
        if self.memory.fence_hook_call.map(|(known, _)| known) != seen {
            self.memory.fence_hook_call = seen.map(|seen| (seen, self.view.now));
        }
        let call = call.filter(|call| call.end.is_none())?;
        let (_, since) = self.memory.fence_hook_call?;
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
