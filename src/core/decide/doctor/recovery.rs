//! Whether the archive is known and whole, and whether drills have shown that a recovery works.

use super::Finding;
use super::finding::Readiness;
use crate::calendar::{DAY_MS, Span};
use crate::decide::roles::View;
use crate::decide::summary::{ServiceSummary, last_drills};
use crate::spec::ServiceSpec;
use crate::state::drills::{Drill, Outcome};
use crate::time::WallMs;

/// For a tier without a target, and for restore drills.
const DRILL_OLD_MS: u64 = 90 * DAY_MS;

fn age_ms(view: &View<'_>, at: WallMs) -> u64 {
    view.wall.0.saturating_sub(at.0)
}

pub(super) fn backups(summary: &ServiceSummary) -> Vec<Finding> {
    let found = match &summary.restorable {
        None => Some(Readiness::BackupsUnchecked),
        Some(restorable) => (restorable.windows.len() > 1).then_some(Readiness::PastGaps),
    };
    Vec::from_iter(found.map(Finding::Recovery))
}

pub(super) fn drills(
    view: &View<'_>,
    spec: &ServiceSpec,
    summary: &ServiceSummary,
) -> Vec<Finding> {
    let mut found = Vec::new();
    let record = view.state.recovery_of(spec, Span { from: view.wall, until: view.wall });
    // The list of problems has a tier's target that is missed, and a drill that has failed.
    if record.targets.max_drill_age_ms.is_none()
        && record.drill_age_ms.is_none_or(|ms| ms > DRILL_OLD_MS)
    {
        found.push(Readiness::DrillOld { age_ms: record.drill_age_ms });
    }
    let is_stale = |row: &Drill| {
        age_ms(view, row.at) > DRILL_OLD_MS
            && row.outcome.as_ref().is_some_and(|(it, _)| *it == Outcome::Passed)
    };
    let restore = last_drills(view.state).remove(&(&spec.name, true));
    if summary.restorable.is_some() && restore.is_none_or(|it| is_stale(it.row)) {
        found.push(Readiness::RestoreUntested { within_ms: DRILL_OLD_MS });
    }
    found.into_iter().map(Finding::Recovery).collect()
}
