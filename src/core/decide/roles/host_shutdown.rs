//! Starts a switchover when the primary's agent reports that its host is shutting down.
//!
//! This moves the primary role to a standby before the host is gone. If a switchover is not
//! possible, for example during a change freeze or without a streaming standby, the Raft leader
//! only reports why.

use super::verdict::is_report_fresh;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::reason;
use crate::role::condition::ConditionKind;
use crate::role::observe::{InstanceStatusReport, ServerRunState};

impl ReconcilePass<'_> {
    /// Proposes a switchover if the primary's host is shutting down. If no switchover is possible,
    /// reports the reason and leaves it to the agent to stop the primary.
    pub(super) fn switch_over_on_host_shutdown(&mut self) -> ReconcileAction {
        let Some(holder) = &self.role.holder else { return ReconcileAction::Fine };
        let fact = self
            .view
            .facts
            .latest_report(self.name, holder)
            .filter(|fact| is_report_fresh(fact, self.view.now));
        let stops =
            |seen: &&InstanceStatusReport| seen.condition(ConditionKind::HostStops).is_some();
        let Some(seen) = fact.map(|fact| &fact.observation).filter(stops) else {
            return ReconcileAction::Fine;
        };
        let why_not = if self.role.paused.is_some() {
            reason!(service_paused)
        } else if let Some(freeze) = self.active_freeze() {
            reason!(freeze_holds, freeze)
        } else if self.is_primary_disk_full() || seen.run_state != ServerRunState::Primary {
            reason!(cannot_checkpoint)
        } else if self.cannot_prove_stop() {
            reason!(switchover_unprovable)
        } else if !self.has_streaming_successor(seen, None) {
            reason!(no_heir)
        } else {
            let (service, seen) = (self.name.clone(), self.role.epoch);
            let reason = reason!(host_shuts_down, holder);
            let text = format!("{reason}; starting a switchover");
            return ReconcileAction::Do(
                StateCommand::Role(service, RoleCommand::PlanSwitchover { to: None, seen, reason }),
                text,
            );
        };
        ReconcileAction::Wait(format!(
            "the host of {holder} is shutting down; no switchover: {why_not}"
        ))
    }
}
