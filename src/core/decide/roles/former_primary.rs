//! The leader's part in replacing a former primary that does not report (protocol.md G1, G2, G4).
//!
//! `apply` cannot measure time, so the wait after the detach is counted here. A new leader starts it again.

use std::collections::BTreeSet;

use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::{Epoch, InstanceName, Revision};
use crate::lease::{ClockMargins, min_elapsed};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::role::DesiredRole;
use crate::role::condition::ConditionKind;
use crate::state::version::EVIDENCE_LEVEL;
use crate::time::ClockReading;

/// The standbys that have detached under a fence, and when this leader first saw all their receipts.
#[derive(Clone, Debug)]
pub(super) struct DetachTimer {
    fence: Revision,
    standbys: BTreeSet<InstanceName>,
    since: ClockReading,
}

impl ReconcilePass<'_> {
    /// The instances that stream from a server that is none of the instances whose agents report.
    pub(super) fn streaming_from_unreported(&self) -> Vec<&str> {
        let streams = |name: &&InstanceName| {
            let fact = self
                .view
                .facts
                .latest_report(self.name, name)
                .filter(|_| self.has_fresh_report(name));
            fact.and_then(|it| it.observation.receiver.as_ref()).is_some_and(|receiver| {
                receiver.is_streaming
                    && receiver.upstream.as_ref().is_none_or(|it| !self.is_reachable(it))
            })
        };
        self.role.instances.keys().filter(streams).map(InstanceName::as_str).collect()
    }

    /// G4: no primary can have followed one that accepted writes after the restore, unless an approver has
    /// waived its fence. Its fencer stops it about a ttl after its agent has connected, so the leader
    /// remembers what it saw.
    pub(super) fn remember_writer(&mut self) {
        let accepts_writes = |name: &&InstanceName| {
            let fact = self
                .view
                .facts
                .latest_report(self.name, name)
                .filter(|_| self.has_fresh_report(name));
            fact.map(|it| &it.observation).is_some_and(|seen| {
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

    fn has_accepted_writes(&self, name: &InstanceName) -> bool {
        let incarnation = self.view.state.incarnation().counter;
        self.memory
            .observed_writer
            .as_ref()
            .is_some_and(|(of, writer)| *of == incarnation && writer == name)
    }

    /// The step that replaces the first grant, or `None` if the latest primary reports or never existed.
    pub(super) fn fence_former_primary(&self) -> Option<ReconcileAction> {
        let case = self.evidence(None).filter(|case| case.needs_former_fence())?;
        if case.returned_primary().is_some_and(|it| self.has_accepted_writes(it)) {
            return None;
        }
        let wait = |why: &str| Some(ReconcileAction::Wait(format!("no first primary yet: {why}")));
        if !self.has_collected_reports
            || !self.role.instances.keys().all(|name| self.has_fresh_report(name))
        {
            return wait("waiting for a current report from every agent");
        }
        // A detach would stop a healthy primary, and lose the writes that it accepts until it has stopped.
        let streaming = self.streaming_from_unreported();
        if !streaming.is_empty() {
            return wait(&format!(
                "the former primary is not declared, but it is still running and streaming to {}. \
                 Declare it again and connect its agent, or stop its PostgreSQL",
                streaming.join(", ")
            ));
        }
        if self.view.state.feature_level() < EVIDENCE_LEVEL {
            return wait(&format!(
                "the former primary is not reporting, and replacing it safely needs a newer Regent \
                 release (feature level {EVIDENCE_LEVEL}). Upgrade all coordinators"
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

    /// The next step under a fence without a holder, or `None` once it is an ordinary failover.
    pub(super) fn await_former_primary(&mut self) -> Option<ReconcileAction> {
        let open = self.role.fence.as_ref().filter(|_| self.role.holder.is_none())?;
        let (fence, now) = (open.fence, self.view.now);
        let standbys: BTreeSet<_> = open.receipts.keys().cloned().collect();
        let known = self.memory.detached.take();
        let known = known.filter(|it| it.fence == fence && it.standbys == standbys);
        let since = known.map_or(now, |it| it.since);
        self.memory.detached = Some(DetachTimer { fence, standbys: standbys.clone(), since });

        let case = self.evidence(None)?;
        if !case.needs_former_fence() {
            let returned = case.returned_primary();
            let reason = returned.map_or(reason!(former_primary_data_back), |instance| {
                reason!(former_primary_returned, instance)
            });
            let text = format!("{reason}; aborting the failover");
            return Some(
                self.propose_role_command(RoleCommand::CloseFence { fence, reason }, text),
            );
        }
        // An instance that joined after the fence has no order to detach, and is in no set of this fence.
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
        let waited_ms = case.former_wait_ms();
        let has_waited = min_elapsed(now, since)
            >= ClockMargins::PRODUCTION.extended_ttl(waited_ms)
            || leaves_out(Mutant::WaitsAfterDetach);
        // A coordinator whose clock disagrees with the others has no facts, and abstains (C9).
        if !has_waited || !self.has_collected_reports || self.view.state.grant_delay_ms() > 0 {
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
