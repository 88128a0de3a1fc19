//! The Raft leader's decisions during a cutover: a restore, major upgrade or rollback that replaces
//! the data of all instances.
//!
//! Before the instances swap their data directories, the leader aborts the cutover if an agent that
//! it needs stops reporting. The swap itself cannot be undone. If some instances do not finish it
//! in time, the leader makes one that has finished the primary, and the others follow later.

use super::{ReconcileAction, ReconcilePass};
use crate::command::{ApprovalCommand, StateCommand};
use crate::cutover::CutoverPhase;
use crate::id::InstanceName;
use crate::reason;
use crate::state::cutover::CutoverTransition;
use crate::state::cutover::row::CutoverRow;
use crate::time::Micros;

/// How long a cutover waits for an unresponsive agent once the primary has been stopped. It is
/// short because clients cannot write meanwhile.
const AGENT_TIMEOUT_WHILE_STOPPED: Micros = Micros::from_ms(5_000);
/// How long a cutover waits for an unresponsive agent while the primary still serves clients. It is
/// long because an abort can waste hours of copying.
const AGENT_TIMEOUT_WHILE_SERVING: Micros = Micros::from_ms(30_000);

impl ReconcilePass<'_> {
    /// Returns the next action for the service's open cutover. Returns `None` if normal failover
    /// handling applies, because no cutover is open or it has not stopped the primary yet.
    pub(super) fn cutover_action(&mut self) -> Option<ReconcileAction> {
        let row = self.view.state.cutovers().get(self.name).filter(|row| row.is_in_progress())?;
        let now = self.view.now;
        let seen = self.memory.cutover_phase_since.filter(|(of, _)| *of == (row.id, row.stage));
        let lasted = now.since(
            self.memory.cutover_phase_since.insert(seen.unwrap_or(((row.id, row.stage), now))).1,
        );
        let patience = if row.stops_writes() {
            AGENT_TIMEOUT_WHILE_STOPPED
        } else {
            AGENT_TIMEOUT_WHILE_SERVING
        };
        let due: Vec<_> = row.due.iter().map(InstanceName::as_str).collect();
        let waits = format!("cutover {} ({}) is waiting for {}", row.id, row.stage, due.join(", "));
        if row.stage == CutoverPhase::Swap {
            let heir =
                self.primary_after_swap(row).filter(|_| lasted >= patience || row.due.is_empty());
            return Some(heir.map_or(ReconcileAction::Wait(waits), |candidate| {
                let text = format!(
                    "cutover {} (a restore, upgrade or rollback): making {candidate} primary; the \
                     other instances follow later",
                    row.id
                );
                self.propose_cutover_change(
                    CutoverTransition::Grant { id: row.id, candidate },
                    text,
                )
            }));
        }
        let is_silent = |name: &&InstanceName| {
            let fact = self.view.facts.latest_report(self.name, name);
            lasted >= patience && fact.is_none_or(|fact| fact.age(now) >= patience)
        };
        let silent = row.due.iter().chain([&row.builder]).find(is_silent);
        let silent = silent.map(|name| reason!(agent_not_heard, instance = name));
        let is_deaf = |name: &&InstanceName| {
            row.stage == CutoverPhase::Check
                && lasted >= patience
                && !row.progress.contains_key(*name)
        };
        let deaf = row.due.iter().find(is_deaf).map(|name| reason!(agent_too_old, instance = name));
        if let Some(reason) = row.abort_reason(self.role).or(silent).or(deaf) {
            let text = format!("{reason}; aborting cutover {}", row.id);
            return Some(
                self.propose_cutover_change(CutoverTransition::GiveUp { id: row.id, reason }, text),
            );
        }
        if let Some(asked) = row.blocking_approval_request()
            && let Some(why) = asked.stale_reason(&self.spec.policy.approvals, self.view.wall)
            && self.role.fence.is_none()
        {
            let text = format!(
                "cutover {} (a restore, upgrade or rollback): approval request {} is no longer \
                 valid ({why}); requesting approval again",
                row.id, asked.id
            );
            let again = ApprovalCommand::AskAgain { approval: asked.id };
            return Some(ReconcileAction::Do(
                StateCommand::Approval(self.name.clone(), again),
                text,
            ));
        }
        if !row.stops_writes() {
            return None;
        }
        // The cutover stops the servers on purpose, so reset the failure timers. If the cutover is
        // aborted, the primary then gets the full `restart_grace_ms` to start again.
        (self.memory.stopped_since, self.memory.in_transition_since) = (None, None);
        self.memory.absent_sync_standbys.clear();
        Some(ReconcileAction::Wait(waits))
    }

    /// Chooses the new primary among the reporting instances that have swapped their data. Prefers
    /// the instance that built the new copy, then the highest priority.
    fn primary_after_swap(&self, row: &CutoverRow) -> Option<InstanceName> {
        let able = self.spec.instances.iter().filter(|one| {
            let fact = self.view.facts.latest_report(self.name, &one.name);
            row.can_become_primary(self.spec, self.role, &one.name)
                && fact.is_some_and(|fact| super::verdict::is_report_fresh(fact, self.view.now))
        });
        able.max_by_key(|one| (one.name == row.builder, one.priority)).map(|one| one.name.clone())
    }

    fn propose_cutover_change(&self, change: CutoverTransition, text: String) -> ReconcileAction {
        let (service, change) = (self.name.clone(), Box::new(change));
        ReconcileAction::Do(StateCommand::Cutover(service, change), text)
    }
}
