//! Whether the archive is known and whole, and whether drills have shown that a recovery works.

use super::Finding;
use super::finding::Readiness;
use crate::calendar::{DAY_MS, Span};
use crate::decide::roles::View;
use crate::decide::summary::ServiceSummary;
use crate::spec::ServiceSpec;
use crate::state::drills::Outcome;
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
