//! Drills as the log keeps them: the way home, each step, the probe's figures, the outcome (docs/adr/0024).
//!
//! ```text
//! Waiting ──> Steps ──> Homing ──> Counting ──> Over
//!    │          └─ a stop ─┘                     ▲
//!    └── a stop: not started ────────────────────┘
//! ```
//! The row holds all that a new leader needs. Each role change is an ordinary operation with its own proofs.

mod row;
pub mod schedule;

pub use self::row::{Drill, Moment, Outcome, Stage, Taken, Turn};
use super::annex::{self, Staged};
use super::describe::{check_reason, clip, clipped, invalid, not_found};
use super::journal::Draft;
use super::recovery;
use super::role::{by_cluster, plan};
use crate::calendar::Span;
use crate::drill::{Extent, Guards, Measured, Plan, Step};
use crate::id::{Epoch, InstanceName, Nonce, Revision};
use crate::limits::{MAX_DRILLS, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Field as _;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply};
use crate::role::FenceKind;

/// A second caller gets the drill that runs under this name, or that ran in this opening of the window.
pub(super) fn begin(
    draft: &mut Draft<'_>,
    mut plan: Plan,
    probe: Nonce,
    waits: bool,
) -> Result<Reply, Rejection> {
    let (rows, now) = (draft.rows(), moment(draft));
    let missing = || {
        invalid("service", reason!(not_declared, name = plan.service), reason!(fix_see_services))
    };
    let spec = &rows.services().get(&plan.service).ok_or_else(missing)?.spec;
    plan.check(now.at)
        .and_then(|()| plan.fits(spec))
        .map_err(|(field, problem, fix)| invalid(&field, problem, &fix))?;
    let opening = plan.window.as_ref().and_then(|window| window.open_at(now.at));
    let is_same = |row: &Drill| {
        (&row.plan.name, &row.plan.service) == (&plan.name, &plan.service)
            && (row.stage != Stage::Over
                || opening.is_some() && row.opening == opening && !row.taken.is_empty())
    };
    if let Some((id, _)) = rows.drills().iter().find(|(_, row)| is_same(row)) {
        return Ok(Reply::Unchanged { revision: *id });
    }
    let tier =
        rows.tiers().get(&spec.policy.placement.tier).map(|row| row.recovery).unwrap_or_default();
    // The targets of a tier are those of a failover. No restore meets them.
    if !plan.is_restore() {
        plan.targets.rto_ms = plan.targets.rto_ms.or(tier.rto_ms);
        plan.targets.rpo_ms = plan.targets.rpo_ms.or(tier.rpo_ms).or(Some(0));
    }
    let first = spec.instances.first().map(|one| one.name.clone());
    make_room(draft)?;
    let steps: Vec<_> = plan.steps.iter().map(Step::reason).collect();
    let row = Drill {
        plan,
        by: draft.by.to_string(),
        at: now.at,
        probe,
        waits,
        opening,
        home: None,
        stage: Stage::Waiting,
        since: now,
        taken: Vec::new(),
        measured: Measured::default(),
        report_count: 0,
        worst: Guards::default(),
        outcome: None,
        stranded: None,
        changed: now.revision,
        approval_ms: None,
    };
    let mut run = Run { draft, id: now.revision, row };
    run.note("drill.asked", reason!(several, reasons = steps));
    if let Some(instance) = first.filter(|_| run.row.plan.is_restore()) {
        run.begin_restore(instance);
    }
    run.save()
}

/// Drills that never started go first, so that a job that tries each minute pushes no report out.
fn make_room(draft: &mut Draft<'_>) -> Result<(), Rejection> {
    /// So many of the newest rows stay in any case: their callers may still read them.
    const NEWEST: usize = 32;
    let rows = draft.rows().drills();
    if rows.len() >= MAX_DRILLS {
        let over =
            rows.iter().take(MAX_DRILLS - NEWEST).filter(|(_, row)| row.stage == Stage::Over);
        let id = over.min_by_key(|(_, row)| !row.taken.is_empty()).map(|(id, _)| *id);
        let full = || Rejection::Quota { what: reason!(limit_drills), limit: MAX_DRILLS as u64 };
        draft.set_drill(&id.ok_or_else(full)?, None);
    }
    Ok(())
}

pub(super) fn advance(
    draft: &mut Draft<'_>,
    id: Revision,
    seen: Revision,
    turn: Turn,
) -> Result<Reply, Rejection> {
    by_cluster(draft)?;
    let is_free = !draft.rows().drills().values().any(|row| row.is_active());
    let mut run = Run::of(draft, id)?;
    match (run.row.stage, turn) {
        _ if run.row.changed != seen => return Ok(Reply::Unchanged { revision: id }),
        (Stage::Waiting, Turn::Start) if is_free => {
            let home = run.primary().ok_or_else(|| not_found("primary", &run.row.plan.service))?;
            run.note("drill.started", reason!(drill_home, home));
            run.row.home = Some((home, run.draft.revision));
            run.enter(Stage::Steps);
        }
        (Stage::Steps | Stage::Homing, Turn::Begin { instance, seen, forecast }) => {
            run.begin(instance, seen, &forecast)?
        }
        (Stage::Steps, Turn::End) if run.row.taken.len() >= run.row.plan.steps.len() => {
            run.enter(Stage::Homing)
        }
        (Stage::Steps, Turn::End) => run.end_step(),
        (Stage::Steps, Turn::Lag(ms)) => run.guard(Guards { lag_ms: ms, ..Guards::default() }),
        (Stage::Counting, Turn::Stop(outcome, why)) => {
            run.stop(outcome, &why);
            run.finish();
        }
        (Stage::Waiting | Stage::Steps | Stage::Homing, Turn::Stop(outcome, why)) => {
            run.stop(outcome, &why)
        }
        (Stage::Homing, Turn::Arrive(stranded)) => run.arrive(stranded.as_ref()),
        _ => return Ok(Reply::Unchanged { revision: id }),
    }
    run.save()
}

/// Takes the figures of the drill's own probe. Its count of lost rows ends the drill.
pub(super) fn measure(
    draft: &mut Draft<'_>,
    id: Revision,
    probe: Nonce,
    mut measured: Measured,
) -> Result<Reply, Rejection> {
    let mut run = Run::of(draft, id)?;
    if run.row.stage == Stage::Over
        || (run.row.probe, &run.row.by) != (probe, &run.draft.by.to_string())
    {
        return Ok(Reply::Unchanged { revision: id });
    }
    measured.error = clip(&measured.error, MAX_TEXT_BYTES / 2).to_owned();
    measured.lost = measured.lost.filter(|_| run.row.stage == Stage::Counting);
    let seen = Guards {
        lag_ms: 0,
        probe_errors_percent: measured.errors_percent,
        probe_gap_ms: measured.gap_ms,
    };
    (run.row.measured, run.row.report_count) = (measured, run.row.report_count + 1);
    if run.row.is_active() {
        run.count_approvals();
        run.guard(seen);
    }
    if run.row.plan.is_restore() {
        run.row.worst.probe_gap_ms = seen.probe_gap_ms;
        if let Some(why) = Some(run.row.measured.error.clone()).filter(|why| !why.is_empty()) {
            run.stop(Outcome::Aborted, &why);
            run.finish();
            return run.save();
        }
    }
    if run.row.measured.lost.is_some() {
        run.finish();
    }
    run.save()
}

pub(super) fn abort(
    draft: &mut Draft<'_>,
    id: Revision,
    stays: bool,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason("reason", reason, MAX_TEXT_BYTES)?;
    let mut run = Run::of(draft, id)?;
    let is_restore = run.row.stage == Stage::Counting && run.row.plan.is_restore();
    if run.row.stage > Stage::Homing && !is_restore {
        return Ok(Reply::Unchanged { revision: id });
    }
    let why = reason!(aborted_with_reason, by = run.draft.by, why = reason);
    run.stop(Outcome::Aborted, &why);
    if stays && run.row.stage == Stage::Homing {
        run.arrive(Some(&why));
    }
    if is_restore {
        run.finish();
    }
    run.save()
}

/// A drill in a backup says nothing about today, and must not go on after a restore.
pub(super) fn begin_anew(draft: &mut Draft<'_>) {
    for (id, row) in draft.rows().drills().clone() {
        if row.stage != Stage::Over {
            let mut run = Run { draft, id, row: Drill::clone(&row) };
            run.row.outcome.get_or_insert((Outcome::Interrupted, reason!(cluster_restored)));
            run.finish();
            run.draft.set_drill(&id, Some(run.row));
        }
    }
}

fn moment(draft: &Draft<'_>) -> Moment {
    Moment { revision: draft.revision, at: draft.at }
}

/// One drill in one entry.
struct Run<'d, 'a> {
    draft: &'d mut Draft<'a>,
    id: Revision,
    row: Drill,
}

impl<'d, 'a> Run<'d, 'a> {
    fn of(draft: &'d mut Draft<'a>, id: Revision) -> Result<Self, Rejection> {
        let row =
            Drill::clone(draft.rows().drills().get(&id).ok_or_else(|| not_found("drill", id))?);
        Ok(Self { draft, id, row })
    }

    fn save(self) -> Result<Reply, Rejection> {
        self.draft.set_drill(&self.id, Some(self.row));
        Ok(Reply::Done { revision: self.draft.revision })
    }

    fn note(&mut self, what: &'static str, outcome: impl Into<Reason>) {
        let title = self.title();
        self.draft.note(what, self.row.plan.service.as_str(), &title, outcome);
    }

    fn title(&self) -> Reason {
        reason!(of_drill, drill = self.id, name = self.row.plan.name)
    }

    fn primary(&self) -> Option<InstanceName> {
        self.draft.rows().roles().get(&self.row.plan.service)?.holder.clone()
    }

    fn end_step(&mut self) {
        let end = (moment(self.draft), self.primary());
        if let Some(last) = self.row.taken.last_mut() {
            last.ended.get_or_insert(end);
        }
        self.row.changed = self.draft.revision;
        if !matches!(self.row.plan.steps.get(self.row.taken.len()), Some(Step::Stay { .. })) {
            self.release_area();
        }
    }

    fn release_area(&mut self) {
        if self.row.follows_loss() {
            annex::change(self.draft, &self.row.plan.service, |row| {
                row.staged.iter_mut().for_each(|it| it.down = None);
            });
        }
    }

    /// The switchover of this entry stands for the loss of the primary's area.
    fn lose_area(&mut self, extent: Extent, to: &InstanceName) {
        let (service, operation) = (&self.row.plan.service, self.draft.revision);
        let staged = self.primary().and_then(|from| {
            let spec = &self.draft.rows().services().get(service)?.spec;
            let down = Some(extent.around(spec, &from).ok()?);
            Some(Staged { operation, asks: spec.needs_approvers(&from, to), down })
        });
        annex::change(self.draft, service, |row| row.staged = staged);
    }

    fn count_approvals(&mut self) {
        let (rows, now) = (self.draft.rows(), self.draft.at);
        let losses = self.row.taken.iter().filter(|it| matches!(it.step, Step::Lose { .. }));
        let key = |it: &Taken| (self.row.plan.service.clone(), it.begun.revision);
        let spans = losses.filter_map(|it| rows.operations().get(&key(it)));
        let spans = spans.flat_map(|row| row.approval_spans(now));
        self.row.approval_ms = spans.map(Span::length_ms).reduce(u64::saturating_add);
    }

    fn enter(&mut self, stage: Stage) {
        self.end_step();
        self.release_area();
        (self.row.stage, self.row.since) = (stage, moment(self.draft));
    }

    /// What the leader has judged may be over by now: a step begins only in the role that it saw, at rest.
    fn begin(
        &mut self,
        instance: InstanceName,
        epoch: Epoch,
        forecast: &Reason,
    ) -> Result<(), Rejection> {
        let (next, service) =
            (self.row.plan.steps.get(self.row.taken.len()), &self.row.plan.service);
        let step = next.filter(|_| self.row.stage == Stage::Steps).cloned().unwrap_or(Step::Home);
        let role = self.draft.rows().roles().get(service);
        if !role.is_some_and(|role| {
            role.epoch == epoch && role.fence.is_none() && role.paused.is_none()
        }) {
            return Err(invalid(
                "step",
                reason!(role_changed_meanwhile),
                reason!(fix_leader_retries),
            ));
        }
        if matches!(step, Step::Switchover { .. } | Step::Home | Step::Lose { .. })
            && self.primary().as_ref() != Some(&instance)
        {
            let (kind, title) =
                (FenceKind::Switchover { to: Some(instance.clone()) }, self.title());
            plan::open_for(self.draft, &self.row.by, service, kind, epoch, title)?;
        }
        if matches!(step, Step::Strike { .. }) {
            super::permits::for_drill(self.draft, service, (&instance, self.id), epoch)?;
        }
        self.end_step();
        if let Step::Lose { extent, .. } = step {
            self.lose_area(extent, &instance);
        }
        if self.row.taken.is_empty() {
            schedule::ran(self.draft, &self.row.plan);
        }
        let forecast = clipped(forecast.clone(), MAX_TEXT_BYTES / 4);
        self.note("drill.step", reason!(about, subject = step, why = forecast));
        self.row.taken.push(Taken {
            step,
            instance,
            epoch,
            forecast,
            begun: moment(self.draft),
            ended: None,
        });
        Ok(())
    }

    /// A restore is the caller's work alone: the row only waits for its figures. The step acts on no
    /// instance.
    fn begin_restore(&mut self, instance: InstanceName) {
        if self.row.plan.window.is_some() && self.row.opening.is_none() {
            return self.stop(Outcome::NotStarted, reason!(window_closed));
        }
        self.enter(Stage::Counting);
        schedule::ran(self.draft, &self.row.plan);
        let taken = self.row.plan.steps.iter().map(|step| Taken {
            step: step.clone(),
            instance: instance.clone(),
            epoch: Epoch::NONE,
            forecast: reason!(service_untouched),
            begun: moment(self.draft),
            ended: None,
        });
        self.row.taken = taken.collect();
    }

    fn guard(&mut self, seen: Guards) {
        let worst = &mut self.row.worst;
        worst.lag_ms = worst.lag_ms.max(seen.lag_ms);
        worst.probe_errors_percent = worst.probe_errors_percent.max(seen.probe_errors_percent);
        worst.probe_gap_ms = worst.probe_gap_ms.max(seen.probe_gap_ms);
        if let Some(why) = self.row.limits().red(self.row.worst) {
            self.stop(Outcome::Aborted, &why);
        }
    }

    fn stop(&mut self, outcome: Outcome, why: impl Into<Reason>) {
        if self.row.outcome.is_some() {
            return;
        }
        let why = clipped(why.into(), MAX_TEXT_BYTES);
        if self.row.taken.is_empty() {
            self.row.outcome = Some((Outcome::NotStarted, why));
            return self.finish();
        }
        self.note("drill.stopped", &why);
        self.row.outcome = Some((outcome, why));
        if self.row.stage == Stage::Steps {
            self.enter(Stage::Homing);
        }
    }

    fn arrive(&mut self, stranded: Option<&Reason>) {
        if let Some(why) = stranded {
            self.stop(Outcome::Aborted, reason!(primary_not_home));
            self.note("drill.stranded", why);
            self.row.stranded = Some(clipped(why.clone(), MAX_TEXT_BYTES));
        }
        self.enter(Stage::Counting);
    }

    fn finish(&mut self) {
        self.enter(Stage::Over);
        let (gap_ms, lost) = (self.row.worst.probe_gap_ms, self.row.measured.lost);
        let missed = self.row.plan.targets.missed_by(gap_ms, lost.map(|lost| lost.span_ms));
        let judged = if missed.is_empty() { Outcome::Passed } else { Outcome::MissedTarget };
        let (outcome, why) =
            self.row.outcome.get_or_insert((judged, reason!(several, reasons = missed))).clone();
        let lost = lost.map_or(reason!(not_counted).value(), |lost| lost.row_count.value());
        let figures = reason!(
            drill_figures,
            outcome = outcome.as_str(),
            gap_ms,
            lost_rows = lost,
            report = self.row.hash()
        );
        self.note(
            "drill.ended",
            &if why.is_empty() { figures } else { reason!(both, first = figures, second = why) },
        );
        if outcome == Outcome::Passed && !self.row.plan.is_restore() {
            recovery::drilled(self.draft, &self.row.plan.service);
        }
    }
}
