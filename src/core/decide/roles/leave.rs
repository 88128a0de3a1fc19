//! The switchover of a primary whose host shuts down.

use super::verdict::is_fresh;
use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::reason;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Observation, Run};

impl Look<'_> {
    /// A primary whose host shuts down hands its role over. Where that is not possible, its agent stops it.
    pub(super) fn hand_over(&mut self) -> Action {
        let Some(holder) = &self.role.holder else { return Action::Fine };
        let fact = self.view.facts.of(self.name, holder).filter(|it| is_fresh(it, self.view.now));
        let stops = |seen: &&Observation| seen.condition(ConditionKind::HostStops).is_some();
        let Some(seen) = fact.map(|fact| &fact.observation).filter(stops) else {
            return Action::Fine;
        };
        let why_not = if self.role.paused.is_some() {
            reason!(service_paused)
        } else if let Some(freeze) = self.freeze() {
            reason!(freeze_holds, freeze)
        } else if self.is_full() || seen.run != Run::Primary {
            reason!(cannot_checkpoint)
        } else if self.cannot_prove_stop() {
            reason!(switchover_unprovable)
        } else if !self.has_heir(seen, None) {
            reason!(no_heir)
        } else {
            let (service, seen) = (self.name.clone(), self.role.epoch);
            let reason = reason!(host_shuts_down, holder);
            let text = format!("{reason}; starting a switchover");
            return Action::Do(
                Command::Role(service, RoleCommand::PlanSwitchover { to: None, seen, reason }),
                text,
            );
        };
        Action::Wait(format!("the host of {holder} is shutting down; no switchover: {why_not}"))
    }
}
