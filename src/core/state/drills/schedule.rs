//! Scheduled drills. A schedule is a time window with a drill plan. The probe that measures the
//! drill requests it when it is due, so that no drill runs unmeasured. The state machine runs a
//! drill at most once per opening of the window.

use minicbor::{Decode, Encode};

use crate::calendar::{DAY_MS, TimeSpan, WindowSchedule};
use crate::drill::DrillPlan;
use crate::id::{Revision, ServiceName};
use crate::reason;
use crate::reply::Rejection;
use crate::state::describe::{invalid, not_found};
use crate::state::journal::Transaction;
use crate::state::windows::{self, Window, WindowKind, WindowSelector, WindowSpec};
use crate::time::WallMs;

/// How far ahead to search for the next opening. A weekly window always opens within this time.
const OPENING_SEARCH_MS: u64 = 15 * DAY_MS;

/// A drill that is scheduled to run in a time window.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct DrillSchedule {
    /// The drill's plan, which includes the window.
    #[n(0)]
    pub plan: DrillPlan,
    /// An opening of the window is due if it ends at least this many days after the last run. With
    /// 0, every opening is due.
    #[n(1)]
    pub every_days: u32,
    /// When the schedule was added. Only later openings can count as missed. Set by `apply`.
    #[n(2)]
    pub since: WallMs,
    /// When a drill with this name last began its first step; `None` if it never has. Set by
    /// `apply`.
    #[n(3)]
    pub ran_at: Option<WallMs>,
}

impl DrillSchedule {
    fn earliest_next_run(&self) -> Option<WallMs> {
        self.ran_at.map(|at| WallMs(at.0.saturating_add(u64::from(self.every_days) * DAY_MS)))
    }

    fn is_due_in(&self, opening: TimeSpan) -> bool {
        self.ran_at < Some(opening.from) && self.earliest_next_run() < Some(opening.until)
    }

    /// Returns the first opening of the window that is due and ends after `at`.
    pub fn next_due_opening(&self, when: &WindowSchedule, at: WallMs) -> Option<TimeSpan> {
        let from = self.earliest_next_run().map_or(at, |earliest| earliest.max(at));
        when.openings(TimeSpan::starting_at(from, OPENING_SEARCH_MS))
            .into_iter()
            .find(|it| self.is_due_in(*it))
    }

    fn matches_plan(&self, plan: &DrillPlan) -> bool {
        (&self.plan.name, &self.plan.service) == (&plan.name, &plan.service)
    }
}

impl Window {
    /// Returns the drill schedule, or `None` if this window is of another kind or has ended.
    pub fn drill_schedule(&self) -> Option<&DrillSchedule> {
        match &self.spec.kind {
            WindowKind::Drill(schedule) if self.end.is_none() => Some(schedule),
            _ => None,
        }
    }

    /// Returns the first opening since the last run that was due but closed without a drill.
    pub fn missed_drill_opening(&self, now: WallMs) -> Option<TimeSpan> {
        let (schedule, when) = (self.drill_schedule()?, &self.spec.when);
        let first = schedule.next_due_opening(when, schedule.since)?;
        // Skip an opening that began before the schedule was added, because too little of it may
        // have remained.
        let first = if first.from < schedule.since {
            schedule.next_due_opening(when, first.until)?
        } else {
            first
        };
        (first.until <= now).then_some(first)
    }
}

fn find_schedule(tx: &Transaction<'_>, plan: &DrillPlan) -> Option<(Revision, Window)> {
    let mut rows = tx.tables().windows().iter();
    let (id, row) =
        rows.find(|(_, row)| row.drill_schedule().is_some_and(|it| it.matches_plan(plan)))?;
    Some((*id, Window::clone(row)))
}

/// Validates a window that is a drill schedule, and fills in `since` and `ran_at`. Returns the id
/// of the existing schedule that it replaces, if one has the same name and service.
pub(in crate::state) fn prepare_schedule(
    tx: &Transaction<'_>,
    spec: &mut WindowSpec,
) -> Result<Option<Revision>, Rejection> {
    let WindowKind::Drill(schedule) = &mut spec.kind else { return Ok(None) };
    let plan = &schedule.plan;
    // Access bindings authorize a window by its selector, so the selector must match exactly the
    // plan's service.
    let own = WindowSelector { services: vec![plan.service.clone()], ..WindowSelector::default() };
    if spec.selector != own || plan.window.as_ref() != Some(&spec.when) {
        return Err(invalid("window", reason!(schedule_differs_from_plan), reason!(fix_drill_add)));
    }
    let service = tx.tables().services().get(&plan.service);
    let service = service.ok_or_else(|| not_found("service", &plan.service))?;
    plan.check(tx.proposed_at)
        .and_then(|()| plan.check_against_spec(&service.spec))
        .map_err(|(field, problem, fix)| invalid(&field, problem, &fix))?;
    let old = find_schedule(tx, plan);
    let was = old.as_ref().and_then(|(_, row)| row.drill_schedule());
    (schedule.since, schedule.ran_at) = (tx.proposed_at, was.and_then(|was| was.ran_at));
    Ok(old.map(|(id, _)| id))
}

/// Records in the plan's schedule, if it has one, that a drill began its first step now.
pub(super) fn record_run(tx: &mut Transaction<'_>, plan: &DrillPlan) {
    if let Some((id, mut row)) = find_schedule(tx, plan)
        && let WindowKind::Drill(schedule) = &mut row.spec.kind
    {
        schedule.ran_at = Some(tx.proposed_at);
        tx.set_window(&id, Some(row));
    }
}

/// Ends the drill schedules of a service that is being deleted.
pub(in crate::state) fn end_for_service(tx: &mut Transaction<'_>, service: &ServiceName) {
    for (id, row) in tx.tables().windows().clone() {
        if row.drill_schedule().is_some_and(|it| it.plan.service == *service) {
            windows::end(tx, id, reason!(service_undeclared)).expect("the row was just read");
        }
    }
}
