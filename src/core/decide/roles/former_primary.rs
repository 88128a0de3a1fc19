//! Replaces a former primary that does not report and that the Raft log does not have as the
//! current primary, for example after a restore of the coordinators.
//!
//! That server may still be accepting writes. Under the missing former primary rule (G1) and the
//! possible later primary rule (G4), the Raft leader therefore detaches all standbys before it
//! promotes one. It then waits until the former primary's permission to accept writes must have
//! ended, under the post-restore fencing wait rule (G2).
//!
//! The state machine cannot measure time, so the leader times that wait here and records its end in
//! the Raft log. A new leader starts the wait again.

use std::collections::BTreeSet;

use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{Epoch, InstanceName, Revision};
use crate::lease::{ClockMargins, min_elapsed};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::role::DesiredRole;
use crate::role::condition::ConditionKind;
use crate::state::version::STRICT_EVIDENCE_LEVEL;
use crate::time::ClockReading;

/// Timer for the wait that follows the detachment of the standbys from a missing former primary. It
/// restarts whenever the fence or the set of detached standbys changes.
#[derive(Clone, Debug)]
pub(super) struct DetachTimer {
    /// Identifies the fence under which the standbys detached.
    fence: Revision,
    /// The standbys that have acknowledged the fence.
    standbys: BTreeSet<InstanceName>,
    /// When this Raft leader first saw the acknowledgements of all these standbys.
    since: ClockReading,
}

impl ReconcilePass<'_> {
    /// Returns the instances that stream from an unknown server, or from an instance that is
    /// quarantined or whose agent does not report.
    pub(super) fn streaming_from_unreported(&self) -> Vec<&str> {
        let streams = |name: &&InstanceName| {
            let fact = self
                .view
                .facts
                .latest_report(self.name, name)
                .filter(|_| self.has_fresh_report(name));
            fact.and_then(|fact| fact.observation.receiver.as_ref()).is_some_and(|receiver| {
                receiver.is_streaming
                    && receiver
                        .upstream
                        .as_ref()
                        .is_none_or(|upstream| !self.is_reachable(upstream))
            })
        };
        self.role.instances.keys().filter(streams).map(InstanceName::as_str).collect()
    }

    /// Remembers which instance, if any, has been seen accepting writes since the coordinators were
    /// restored.
    ///
    /// Under the possible later primary rule (G4), this shows that no other primary has succeeded
    /// that instance, unless an approver waived its fencing. The Raft leader must remember the
    /// observation, because the fencer stops that server about one lease TTL after its agent
    /// connects.
    pub(super) fn remember_writer(&mut self) {
        let accepts_writes = |name: &&InstanceName| {
            let fact = self
                .view
                .facts
                .latest_report(self.name, name)
                .filter(|_| self.has_fresh_report(name));
            fact.map(|fact| &fact.observation).is_some_and(|seen| {
                let is_blocked = seen.condition(ConditionKind::CommitsWait).is_some()
                    && !seen.senders.iter().any(|sender| sender.is_streaming);
                seen.serving_epoch != Epoch::NONE && !is_blocked
            })
        };
        if let Some(writer) = self.role.instances.keys().find(accepts_writes) {
            self.memory.observed_writer =
                Some((self.view.state.incarnation().counter, writer.clone()));
        }
    }

    /// Returns true if this Raft leader has seen the instance accept writes in the current cluster
    /// incarnation.
    fn has_accepted_writes(&self, name: &InstanceName) -> bool {
        let incarnation = self.view.state.incarnation().counter;
        self.memory
            .observed_writer
            .as_ref()
            .is_some_and(|(of, writer)| *of == incarnation && writer == name)
    }

    /// Returns the action that starts fencing a missing former primary, or waits until that is
    /// possible. Returns `None` if a first primary can be chosen directly, because the latest
    /// primary reports or none ever existed.
    pub(super) fn fence_former_primary(&self) -> Option<ReconcileAction> {
        let case = self.evidence(None).filter(|case| case.must_fence_former_primary())?;
        if case.reporting_former_primary().is_some_and(|primary| self.has_accepted_writes(primary))
        {
            return None;
        }
        let wait = |why: &str| Some(ReconcileAction::Wait(format!("no first primary yet: {why}")));
        if !self.has_collected_reports
            || !self.role.instances.keys().all(|name| self.has_fresh_report(name))
        {
            return wait("waiting for a current report from every agent");
        }
        // Detaching the standbys would stop a healthy primary, and the writes that it accepted
        // until then would be lost.
        let streaming = self.streaming_from_unreported();
        if !streaming.is_empty() {
            return wait(&format!(
                "the former primary is not declared, but it is still running and streaming to {}. \
                 Declare it again and connect its agent, or stop its PostgreSQL",
                streaming.join(", ")
            ));
        }
        if self.view.state.feature_level() < STRICT_EVIDENCE_LEVEL {
            return wait(&format!(
                "the former primary is not reporting, and replacing it safely needs a newer Regent \
                 release (feature level {STRICT_EVIDENCE_LEVEL}). Upgrade all coordinators"
            ));
        }
        let reason = match case.is_former_primary_missing() {
            true => reason!(former_primary_unreported),
            false => reason!(later_primary_possible, instances = case.possible_later_primaries()),
        };
        if self.role.paused.is_some() {
            return wait(&format!("{reason}, and the service is paused"));
        }
        let text = format!("{reason}; detaching the standbys");
        Some(self.propose_role_command(RoleCommand::FenceFormer { reason }, text))
    }

    /// Returns the next action while Regent fences a missing former primary: wait, record that the
    /// wait is over, or abort. Returns `None` if the fence is to be handled as an ordinary
    /// failover, because the wait is over or the service has a known primary.
    pub(super) fn await_former_primary(&mut self) -> Option<ReconcileAction> {
        let open = self.role.fence.as_ref().filter(|_| self.role.holder.is_none())?;
        let (fence, now) = (open.fence, self.view.now);
        let standbys: BTreeSet<_> = open.receipts.keys().cloned().collect();
        let known = self.memory.detached.take();
        let known = known.filter(|known| known.fence == fence && known.standbys == standbys);
        let since = known.map_or(now, |known| known.since);
        self.memory.detached = Some(DetachTimer { fence, standbys: standbys.clone(), since });

        let case = self.evidence(None)?;
        if !case.must_fence_former_primary() {
            let returned = case.reporting_former_primary();
            let reason = returned.map_or(reason!(former_primary_data_back), |instance| {
                reason!(former_primary_returned, instance)
            });
            let text = format!("{reason}; aborting the failover");
            return Some(
                self.propose_role_command(RoleCommand::CloseFence { fence, reason }, text),
            );
        }
        // An instance that joined after fencing began was never instructed to detach, and is in
        // none of this fence's standby sets. Abort, so that the next fence includes it.
        let joined = self
            .role
            .instances
            .iter()
            .find(|(_, row)| row.data.is_some() && row.directive.order == DesiredRole::Wait);
        if let Some((instance, _)) = joined {
            let reason = reason!(former_fence_lacks_instance, instance);
            let text = format!("{reason}; aborting the failover");
            return Some(
                self.propose_role_command(RoleCommand::CloseFence { fence, reason }, text),
            );
        }
        if case
            .standbys_detached_before_wait()
            .is_some_and(|awaited| awaited.is_superset(&standbys))
        {
            return None;
        }
        if standbys.is_empty() {
            return Some(ReconcileAction::Wait("waiting for the standbys to detach".to_owned()));
        }
        let waited_ms = case.former_primary_stop_wait_ms();
        let has_waited = min_elapsed(now, since)
            >= ClockMargins::PRODUCTION.extended_ttl(waited_ms)
            || is_rule_disabled(Mutant::WaitsAfterDetach);
        // `has_collected_reports` is false on a coordinator whose clock disagrees with the others,
        // so that coordinator does not end the wait. See the clock skew rule (C9).
        if !has_waited || !self.has_collected_reports || self.view.state.lease_grant_delay_ms() > 0
        {
            return Some(ReconcileAction::Wait(format!(
                "the standbys have detached; waiting {waited_ms} ms, because the former primary may \
                 still accept writes"
            )));
        }
        let text = format!(
            "the standbys have been detached for {waited_ms} ms; recording that the wait for the \
             former primary is over"
        );
        Some(
            self.propose_role_command(
                RoleCommand::OutwaitFormer { fence, standbys, waited_ms },
                text,
            ),
        )
    }

    fn propose_role_command(&self, command: RoleCommand, text: String) -> ReconcileAction {
        ReconcileAction::Do(StateCommand::Role(self.name.clone(), command), text)
    }
}
