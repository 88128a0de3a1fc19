//! The leader keeps grants from reusing a timeline that the archive already has (protocol.md D9).
//!
//! This step precedes a failover, so it must propose only what `apply` accepts. A proposal that is refused
//! again and again would block the failover.

use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::reason;
use crate::state::version::EVIDENCE_LEVEL;

impl ReconcilePass<'_> {
    /// An old report is as good as a new one, because skipping a number is always safe.
    pub(super) fn skip_timeline(&self) -> Option<ReconcileAction> {
        let fact = self.view.facts.latest_report(self.name, self.role.holder.as_ref()?)?;
        let timeline = fact.observation.restore_windows.as_ref()?.highest_timeline?;
        if self.view.state.feature_level() < EVIDENCE_LEVEL
            || !self.role.can_skip_timeline(timeline)
        {
            return None;
        }
        let command = StateCommand::Role(self.name.clone(), RoleCommand::SkipTimeline { timeline });
        Some(ReconcileAction::Do(command, reason!(timeline_in_archive, timeline).to_string()))
    }
}
