//! The schedule of a drill: a window with a plan. A probe asks for the drill when it is due, so that no drill
//! runs unmeasured. The log makes it run once in an opening.

use minicbor::{Decode, Encode};

use crate::calendar::{DAY_MS, Span, When};
use crate::drill::Plan;
use crate::id::{Revision, ServiceName};
use crate::reason;
use crate::reply::Rejection;
use crate::state::describe::{invalid, not_found};
use crate::state::journal::Draft;
use crate::state::windows::{self, Selector, Window, WindowKind, WindowSpec};
use crate::time::WallMs;

/// A weekly window opens within this time.
const OPENS_WITHIN_MS: u64 = 15 * DAY_MS;

/// A declared drill.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DrillSchedule {
    /// Its plan, with the window.
    #[n(0)]
    pub plan: Plan,
    /// An opening is due if it ends at least so many days after the last run; 0: each one is.
    #[n(1)]
    pub every_days: u32,
    /// Openings from then on can be missed. `apply` sets this.
    #[n(2)]
    pub since: WallMs,
    /// When a drill of its name last took a first step. `apply` sets this too.
    #[n(3)]
    pub ran_at: Option<WallMs>,
}

impl DrillSchedule {
    fn earliest(&self) -> Option<WallMs> {
        self.ran_at.map(|at| WallMs(at.0.saturating_add(u64::from(self.every_days) * DAY_MS)))
    }

    fn is_due_in(&self, opening: Span) -> bool {
        self.ran_at < Some(opening.from) && self.earliest() < Some(opening.until)
    }

    /// The first opening that is due, and ends after `at`.
    pub fn next(&self, when: &When, at: WallMs) -> Option<Span> {
        let from = self.earliest().map_or(at, |earliest| earliest.max(at));
        when.openings(Span::of(from, OPENS_WITHIN_MS)).into_iter().find(|it| self.is_due_in(*it))
    }

    fn is_of(&self, plan: &Plan) -> bool {
        (&self.plan.name, &self.plan.service) == (&plan.name, &plan.service)
    }
}

impl Window {
    /// The schedule of a drill that is in force.
    pub fn schedule(&self) -> Option<&DrillSchedule> {
        match &self.spec.kind {
            WindowKind::Drill(schedule) if self.end.is_none() => Some(schedule),
            _ => None,
        }
    }

    /// The first opening since the last run that was due, and has closed without a drill.
    pub fn missed(&self, now: WallMs) -> Option<Span> {
        let (schedule, when) = (self.schedule()?, &self.spec.when);
        let first = schedule.next(when, schedule.since)?;
        // A window that was open when the schedule was added may have had no time left.
        let first =
            if first.from < schedule.since { schedule.next(when, first.until)? } else { first };
        (first.until <= now).then_some(first)
    }
}

fn find(draft: &Draft<'_>, plan: &Plan) -> Option<(Revision, Window)> {
    let mut rows = draft.rows().windows().iter();
    let (id, row) = rows.find(|(_, row)| row.schedule().is_some_and(|it| it.is_of(plan)))?;
    Some((*id, Window::clone(row)))
}

/// Checks and completes a window that is a schedule. Returns the schedule of the same name, which it
/// replaces.
pub(in crate::state) fn admit(
    draft: &Draft<'_>,
    spec: &mut WindowSpec,
) -> Result<Option<Revision>, Rejection> {
    let WindowKind::Drill(schedule) = &mut spec.kind else { return Ok(None) };
    let plan = &schedule.plan;
    // Bindings judge a window by its selector.
    let own = Selector { services: vec![plan.service.clone()], ..Selector::default() };
    if spec.selector != own || plan.window.as_ref() != Some(&spec.when) {
        return Err(invalid("window", reason!(schedule_differs_from_plan), reason!(fix_drill_add)));
    }
    let service = draft.rows().services().get(&plan.service);
    let service = service.ok_or_else(|| not_found("service", &plan.service))?;
    plan.check(draft.at)
        .and_then(|()| plan.fits(&service.spec))
        .map_err(|(field, problem, fix)| invalid(&field, problem, &fix))?;
    let old = find(draft, plan);
    let was = old.as_ref().and_then(|(_, row)| row.schedule());
    (schedule.since, schedule.ran_at) = (draft.at, was.and_then(|was| was.ran_at));
    Ok(old.map(|(id, _)| id))
}

/// A drill of this plan takes its first step.
pub(super) fn ran(draft: &mut Draft<'_>, plan: &Plan) {
    if let Some((id, mut row)) = find(draft, plan)
        && let WindowKind::Drill(schedule) = &mut row.spec.kind
    {
        schedule.ran_at = Some(draft.at);
        draft.set_window(&id, Some(row));
    }
}

/// The schedules of a service end with it.
pub(in crate::state) fn forget(draft: &mut Draft<'_>, service: &ServiceName) {
    for (id, row) in draft.rows().windows().clone() {
        if row.schedule().is_some_and(|it| it.plan.service == *service) {
            windows::end(draft, id, reason!(service_undeclared)).expect("the row was just read");
        }
    }
}
