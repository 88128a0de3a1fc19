//! Checks that a backup repository is reported and its WAL archive has no gaps, and that recent
//! drills have shown that recovery works.

use super::DoctorFinding;
use super::finding::BackupOrDrillFinding;
use crate::calendar::{DAY_MS, TimeSpan};
use crate::decide::roles::LeaderView;
use crate::decide::summary::{ServiceSummary, last_drills};
use crate::spec::ServiceSpec;
use crate::state::drills::{DrillOutcome, DrillRow};
use crate::time::WallMs;

/// Age at which a passed drill is too old. Applies to restore drills, and to failover drills if the
/// service's tier sets no limit.
const MAX_DRILL_AGE_MS: u64 = 90 * DAY_MS;

fn age_ms(view: &LeaderView<'_>, at: WallMs) -> u64 {
    view.wall.0.saturating_sub(at.0)
}

pub(super) fn examine_backups(summary: &ServiceSummary) -> Vec<DoctorFinding> {
    let found = match &summary.restorable {
        None => Some(BackupOrDrillFinding::BackupsUnchecked),
        Some(restorable) => {
            (restorable.windows.len() > 1).then_some(BackupOrDrillFinding::PastGaps)
        }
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
    // The health summary already reports a failed drill, and a drill that is older than the tier
    // allows.
    if record.targets.max_drill_age_ms.is_none()
        && record.drill_age_ms.is_none_or(|ms| ms > MAX_DRILL_AGE_MS)
    {
        found.push(BackupOrDrillFinding::DrillOld { age_ms: record.drill_age_ms });
    }
    let is_stale = |row: &DrillRow| {
        age_ms(view, row.at) > MAX_DRILL_AGE_MS
            && row.outcome.as_ref().is_some_and(|(it, _)| *it == DrillOutcome::Passed)
    };
    let restore = last_drills(view.state).remove(&(&spec.name, true));
    if summary.restorable.is_some() && restore.is_none_or(|it| is_stale(it.row)) {
        found.push(BackupOrDrillFinding::RestoreUntested { within_ms: MAX_DRILL_AGE_MS });
    }
    found.into_iter().map(DoctorFinding::Recovery).collect()
}
