//! Keeps a promotion from reusing a timeline number that already exists in the WAL archive, under
//! the unique timeline rule (D9).
//!
//! A restored copy can start a timeline in the service's archive, and a primary with the same
//! number could not archive its WAL. The Raft leader runs this check before it considers a
//! failover, so it must propose only what the state machine accepts. A proposal that was refused
//! again and again would block the failover.

use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::reason;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

impl ReconcilePass<'_> {
    /// Proposes to skip the timeline numbers up to the highest that the primary has found in the
    /// archive, if a promotion could otherwise reuse one. The report need not be recent, because
    /// skipping a number is always safe.
    pub(super) fn skip_timeline(&self) -> Option<ReconcileAction> {
        let fact = self.view.facts.latest_report(self.name, self.role.holder.as_ref()?)?;
        let timeline = fact.observation.restore_windows.as_ref()?.highest_timeline?;
        if self.view.state.feature_level() < STRICT_EVIDENCE_LEVEL
            || !self.role.can_skip_timeline(timeline)
        {
            return None;
        }
        let command = StateCommand::Role(self.name.clone(), RoleCommand::SkipTimeline { timeline });
        Some(ReconcileAction::Do(command, reason!(timeline_in_archive, timeline).to_string()))
    }
}
