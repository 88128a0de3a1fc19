//! Whether a restore would have a recent backup and all WAL after it, and whether drills have shown that.

use super::Finding;
use super::finding::Readiness;
use crate::calendar::{DAY_MS, Span};
use crate::decide::roles::View;
use crate::decide::summary::ServiceSummary;
use crate::spec::ServiceSpec;
use crate::state::drills::Outcome;
use crate::time::WallMs;

/// The packaged timer takes a backup each day, so this allows for a slow one.
const BACKUP_OLD_MS: u64 = 2 * DAY_MS;
/// A primary archives a segment each minute, but its agent lists a large archive seldom.
const ARCHIVE_BEHIND_MS: u64 = 3_600_000;
/// For a tier without a target, and for restore drills.
const DRILL_OLD_MS: u64 = 90 * DAY_MS;

fn age_ms(view: &View<'_>, at: WallMs) -> u64 {
    view.wall.0.saturating_sub(at.0)
}

pub(super) fn backups(view: &View<'_>, summary: &ServiceSummary) -> Vec<Finding> {
    let Some(restorable) = &summary.restorable else {
        return vec![Finding::Recovery(Readiness::BackupsUnchecked)];
    };
    let (Some(backup), Some((_, until))) = (restorable.newest_backup, restorable.windows.last())
    else {
        return vec![Finding::Recovery(Readiness::BackupMissing)];
    };
    let (backup_ms, archive_ms) = (age_ms(view, backup), age_ms(view, *until));
    let gap_count = restorable.windows.len() - 1;
    let all = [
        (backup_ms > BACKUP_OLD_MS).then_some(Readiness::BackupOld { age_ms: backup_ms }),
        (archive_ms > ARCHIVE_BEHIND_MS).then_some(Readiness::ArchiveBehind { age_ms: archive_ms }),
        (gap_count > 0).then_some(Readiness::PastGaps),
    ];
    all.into_iter().flatten().map(Finding::Recovery).collect()
}

pub(super) fn drills(
    view: &View<'_>,
    spec: &ServiceSpec,
    summary: &ServiceSummary,
) -> Vec<Finding> {
    let mut found = Vec::new();
    let record = view.state.recovery_of(spec, Span { from: view.wall, until: view.wall });
    let target_ms = record.targets.max_drill_age_ms;
    let is_old = record.drill_age_ms.is_none_or(|ms| ms > DRILL_OLD_MS);
    if record.is_drill_due || target_ms.is_none() && is_old {
        found.push(Readiness::DrillOld { age_ms: record.drill_age_ms, target_ms });
    }
    for is_restore in [false, true] {
        // A drill that was interrupted, or never began, says nothing about the service.
        let newest = view.state.drills().iter().rev().find_map(|(id, row)| {
            let (outcome, why) = row.outcome.as_ref()?;
            let counts = row.plan.service == spec.name
                && row.plan.is_restore() == is_restore
                && !matches!(outcome, Outcome::Interrupted | Outcome::NotStarted);
            counts.then_some((*id, *outcome, why, row.at))
        });
        match newest {
            Some((id, outcome, why, _)) if outcome != Outcome::Passed => {
                found.push(Readiness::DrillFailed { id, why: why.clone() });
            }
            Some((.., at)) if age_ms(view, at) <= DRILL_OLD_MS => {}
            _ if is_restore && summary.restorable.is_some() => {
                found.push(Readiness::RestoreUntested { within_ms: DRILL_OLD_MS });
            }
            _ => {}
        }
    }
    found.into_iter().map(Finding::Recovery).collect()
}
