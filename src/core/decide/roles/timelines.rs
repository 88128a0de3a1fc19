//! The leader keeps grants from reusing a timeline that the archive already has (protocol.md D9).
//!
//! This step precedes a failover, so it must propose only what `apply` accepts. A proposal that is refused
//! again and again would block the failover.

use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::reason;
use crate::state::version::EVIDENCE_LEVEL;

impl Look<'_> {
    /// An old report is as good as a new one, because skipping a number is always safe.
    pub(super) fn skip_timeline(&self) -> Option<Action> {
        let fact = self.view.facts.of(self.name, self.role.holder.as_ref()?)?;
        let timeline = fact.observation.restorable.as_ref()?.highest_timeline?;
        if self.view.state.level() < EVIDENCE_LEVEL || !self.role.can_skip_timeline(timeline) {
            return None;
        }
        let command = Command::Role(self.name.clone(), RoleCommand::SkipTimeline { timeline });
        Some(Action::Do(command, reason!(timeline_in_archive, timeline).to_string()))
    }
}
