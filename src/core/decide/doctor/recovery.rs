//! Whether the archive is known and whole, and whether drills have shown that a recovery works.

use super::DoctorFinding;
use super::finding::RecoveryFinding;
use crate::calendar::{DAY_MS, TimeSpan};
use crate::decide::roles::LeaderView;
use crate::decide::summary::{ServiceSummary, last_drills};
use crate::spec::ServiceSpec;
use crate::state::drills::{DrillOutcome, DrillRow};
use crate::time::WallMs;

/// For a tier without a target, and for restore drills.
const MAX_DRILL_AGE_MS: u64 = 90 * DAY_MS;

fn age_ms(view: &LeaderView<'_>, at: WallMs) -> u64 {
    view.wall.0.saturating_sub(at.0)
}

pub(super) fn examine_backups(summary: &ServiceSummary) -> Vec<DoctorFinding> {
    let found = match &summary.restorable {
        None => Some(RecoveryFinding::BackupsUnchecked),
        Some(restorable) => (restorable.windows.len() > 1).then_some(RecoveryFinding::PastGaps),
    };
    Vec::from_iter(found.map(DoctorFinding::Recovery))
}

pub(super) fn examine_drills(
    view: &LeaderView<'_>,
    spec: &ServiceSpec,
    summary: &ServiceSummary,
) -> Vec<DoctorFinding> {
    let mut found = Vec::new();
    let record =
        view.state.availability_summary(spec, TimeSpan { from: view.wall, until: view.wall });
    // The list of problems has a tier's target that is missed, and a drill that has failed.
    if record.targets.max_drill_age_ms.is_none()
        && record.drill_age_ms.is_none_or(|ms| ms > MAX_DRILL_AGE_MS)
    {
        found.push(RecoveryFinding::DrillOld { age_ms: record.drill_age_ms });
    }
    let is_stale = |row: &DrillRow| {
        age_ms(view, row.at) > MAX_DRILL_AGE_MS
            && row.outcome.as_ref().is_some_and(|(it, _)| *it == DrillOutcome::Passed)
    };
    let restore = last_drills(view.state).remove(&(&spec.name, true));
    if summary.restorable.is_some() && restore.is_none_or(|it| is_stale(it.row)) {
        found.push(RecoveryFinding::RestoreUntested { within_ms: MAX_DRILL_AGE_MS });
    }
    found.into_iter().map(DoctorFinding::Recovery).collect()
}
