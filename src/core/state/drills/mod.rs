//! State machine for drills, which are planned tests of failover or restore (docs/adr/0024). It
//! records each step, the measurements of the probe (the client that measures the drill), the
//! return to the original primary (`Homing`) and the outcome.
//!
//! ```text
//! Waiting ──> Steps ──> Homing ──> Counting ──> Over
//!    │          └─ a stop ─┘                     ▲
//!    └── a stop: not started ────────────────────┘
//! ```
//!
//! The row contains everything that a new Raft leader needs to continue. Each role change in a
//! drill is an ordinary operation with the usual safety proofs.

mod row;
pub mod schedule;

pub use self::row::{
    DrillOutcome, DrillRow, DrillStage, DrillTransition, LogEntryTimestamp, StartedStep,
};
use super::describe::{check_reason_length, invalid, not_found, truncate_reason, truncate_text};
use super::extras::{self, SimulatedOutage};
use super::journal::Transaction;
use super::recovery;
use super::role::{announcement, require_coordinator};
use crate::calendar::TimeSpan;
use crate::drill::{
    DrillAbortMetrics, DrillMeasurements, DrillPlan, DrillStep, SimulatedOutageScope,
};
use crate::id::{Epoch, InstanceName, Nonce, Revision};
use crate::limits::{MAX_DRILLS, MAX_TEXT_BYTES};
use crate::reason;
use crate::reason::Reason;
use crate::reason::ReasonField as _;
use crate::reply::{Rejection, Reply};
use crate::role::FenceKind;

/// Creates a drill. If a drill with the same name and service is running, or already ran in this
/// opening of its window, returns that drill's id instead.
pub(super) fn begin(
    tx: &mut Transaction<'_>,
    mut plan: DrillPlan,
    probe: Nonce,
    waits: bool,
) -> Result<Reply, Rejection> {
    let (rows, now) = (tx.tables(), current_log_time(tx));
    let missing = || {
        invalid("service", reason!(not_declared, name = plan.service), reason!(fix_see_services))
    };
    let spec = &rows.services().get(&plan.service).ok_or_else(missing)?.spec;
    plan.check(now.at)
        .and_then(|()| plan.check_against_spec(spec))
        .map_err(|(field, problem, fix)| invalid(&field, problem, &fix))?;
    let opening = plan.window.as_ref().and_then(|window| window.opening_containing(now.at));
    let is_same = |row: &DrillRow| {
        (&row.plan.name, &row.plan.service) == (&plan.name, &plan.service)
            && (row.stage != DrillStage::Over
                || opening.is_some() && row.opening == opening && !row.taken.is_empty())
    };
    if let Some((id, _)) = rows.drills().iter().find(|(_, row)| is_same(row)) {
        return Ok(Reply::Unchanged { revision: *id });
    }
    let tier =
        rows.tiers().get(&spec.policy.placement.tier).map(|row| row.recovery).unwrap_or_default();
    // A tier's RTO and RPO targets apply to failovers. A restore could never meet them.
    if !plan.is_restore() {
        plan.targets.rto_ms = plan.targets.rto_ms.or(tier.rto_ms);
        plan.targets.rpo_ms = plan.targets.rpo_ms.or(tier.rpo_ms).or(Some(0));
    }
    let first = spec.instances.first().map(|one| one.name.clone());
    evict_if_full(tx)?;
    let steps: Vec<_> = plan.steps.iter().map(DrillStep::reason).collect();
    let row = DrillRow {
        plan,
        by: tx.principal.to_string(),
        at: now.at,
        probe,
        waits,
        opening,
        home: None,
        stage: DrillStage::Waiting,
        since: now,
        taken: Vec::new(),
        measured: DrillMeasurements::default(),
        report_count: 0,
        worst: DrillAbortMetrics::default(),
        outcome: None,
        stranded: None,
        changed: now.revision,
        approval_ms: None,
    };
    let mut run = DrillUpdate { tx, id: now.revision, row };
    run.record_audit("drill.asked", reason!(several, reasons = steps));
    if let Some(instance) = first.filter(|_| run.row.plan.is_restore()) {
        run.begin_restore(instance);
    }
    run.save()
}

/// Deletes one finished drill if the table is full. Drills that never started are deleted first, so
/// that a job that retries every minute does not evict real reports.
fn evict_if_full(tx: &mut Transaction<'_>) -> Result<(), Rejection> {
    /// Number of most recent drills that are never evicted, because their callers may still read
    /// them.
    const PROTECTED_DRILL_COUNT: usize = 32;
    let rows = tx.tables().drills();
    if rows.len() >= MAX_DRILLS {
        let over = rows
            .iter()
            .take(MAX_DRILLS - PROTECTED_DRILL_COUNT)
            .filter(|(_, row)| row.stage == DrillStage::Over);
        let id = over.min_by_key(|(_, row)| !row.taken.is_empty()).map(|(id, _)| *id);
        let full = || Rejection::Quota { what: reason!(limit_drills), limit: MAX_DRILLS as u64 };
        tx.set_drill(&id.ok_or_else(full)?, None);
    }
    Ok(())
}

pub(super) fn advance(
    tx: &mut Transaction<'_>,
    id: Revision,
    seen: Revision,
    turn: DrillTransition,
) -> Result<Reply, Rejection> {
    require_coordinator(tx)?;
    let is_free = !tx.tables().drills().values().any(|row| row.is_active());
    let mut run = DrillUpdate::load(tx, id)?;
    match (run.row.stage, turn) {
        _ if run.row.changed != seen => return Ok(Reply::Unchanged { revision: id }),
        (DrillStage::Waiting, DrillTransition::Start) if is_free => {
            let home = run.primary().ok_or_else(|| not_found("primary", &run.row.plan.service))?;
            run.record_audit("drill.started", reason!(drill_home, home));
            run.row.home = Some((home, run.tx.revision));
            run.enter_stage(DrillStage::Steps);
        }
        (
            DrillStage::Steps | DrillStage::Homing,
            DrillTransition::Begin { instance, seen, forecast },
        ) => run.begin_step(instance, seen, &forecast)?,
        (DrillStage::Steps, DrillTransition::End)
            if run.row.taken.len() >= run.row.plan.steps.len() =>
        {
            run.enter_stage(DrillStage::Homing)
        }
        (DrillStage::Steps, DrillTransition::End) => run.end_step(),
        (DrillStage::Steps, DrillTransition::Lag(ms)) => {
            run.check_guards(DrillAbortMetrics { lag_ms: ms, ..DrillAbortMetrics::default() })
        }
        (DrillStage::Counting, DrillTransition::Stop(outcome, why)) => {
            run.stop(outcome, &why);
            run.finish();
        }
        (
            DrillStage::Waiting | DrillStage::Steps | DrillStage::Homing,
            DrillTransition::Stop(outcome, why),
        ) => run.stop(outcome, &why),
        (DrillStage::Homing, DrillTransition::Arrive(stranded)) => {
            run.finish_switchback(stranded.as_ref())
        }
        _ => return Ok(Reply::Unchanged { revision: id }),
    }
    run.save()
}

/// Records the measurements of the drill's own probe, and ignores any other sender. A report that
/// includes the count of lost rows ends the drill.
pub(super) fn record_measurements(
    tx: &mut Transaction<'_>,
    id: Revision,
    probe: Nonce,
    mut measured: DrillMeasurements,
) -> Result<Reply, Rejection> {
    let mut run = DrillUpdate::load(tx, id)?;
    if run.row.stage == DrillStage::Over
        || (run.row.probe, &run.row.by) != (probe, &run.tx.principal.to_string())
    {
        return Ok(Reply::Unchanged { revision: id });
    }
    measured.error = truncate_text(&measured.error, MAX_TEXT_BYTES / 2).to_owned();
    measured.lost = measured.lost.filter(|_| run.row.stage == DrillStage::Counting);
    let seen = DrillAbortMetrics {
        lag_ms: 0,
        probe_errors_percent: measured.errors_percent,
        probe_gap_ms: measured.gap_ms,
    };
    (run.row.measured, run.row.report_count) = (measured, run.row.report_count + 1);
    if run.row.is_active() {
        run.update_approval_wait();
        run.check_guards(seen);
    }
    if run.row.plan.is_restore() {
        run.row.worst.probe_gap_ms = seen.probe_gap_ms;
        if let Some(why) = Some(run.row.measured.error.clone()).filter(|why| !why.is_empty()) {
            run.stop(DrillOutcome::Aborted, &why);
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
    tx: &mut Transaction<'_>,
    id: Revision,
    stays: bool,
    reason: &Reason,
) -> Result<Reply, Rejection> {
    check_reason_length("reason", reason, MAX_TEXT_BYTES)?;
    let mut run = DrillUpdate::load(tx, id)?;
    let is_restore = run.row.stage == DrillStage::Counting && run.row.plan.is_restore();
    if run.row.stage > DrillStage::Homing && !is_restore {
        return Ok(Reply::Unchanged { revision: id });
    }
    let why = reason!(aborted_with_reason, by = run.tx.principal, why = reason);
    run.stop(DrillOutcome::Aborted, &why);
    if stays && run.row.stage == DrillStage::Homing {
        run.finish_switchback(Some(&why));
    }
    if is_restore {
        run.finish();
    }
    run.save()
}

/// Ends all unfinished drills after the coordinators are restored, because a drill from a backup is
/// out of date and must not resume.
pub(super) fn reset_after_restore(tx: &mut Transaction<'_>) {
    for (id, row) in tx.tables().drills().clone() {
        if row.stage != DrillStage::Over {
            let mut run = DrillUpdate { tx, id, row: DrillRow::clone(&row) };
            run.row.outcome.get_or_insert((DrillOutcome::Interrupted, reason!(cluster_restored)));
            run.finish();
            run.tx.set_drill(&id, Some(run.row));
        }
    }
}

fn current_log_time(tx: &Transaction<'_>) -> LogEntryTimestamp {
    LogEntryTimestamp { revision: tx.revision, at: tx.proposed_at }
}

/// A working copy of one drill row, which is modified and saved while one log entry is applied.
struct DrillUpdate<'d, 'a> {
    tx: &'d mut Transaction<'a>,
    id: Revision,
    row: DrillRow,
}

impl<'d, 'a> DrillUpdate<'d, 'a> {
    fn load(tx: &'d mut Transaction<'a>, id: Revision) -> Result<Self, Rejection> {
        let row =
            DrillRow::clone(tx.tables().drills().get(&id).ok_or_else(|| not_found("drill", id))?);
        Ok(Self { tx, id, row })
    }

    fn save(self) -> Result<Reply, Rejection> {
        self.tx.set_drill(&self.id, Some(self.row));
        Ok(Reply::Done { revision: self.tx.revision })
    }

    fn record_audit(&mut self, what: &'static str, outcome: impl Into<Reason>) {
        let title = self.title();
        self.tx.audit(what, self.row.plan.service.as_str(), &title, outcome);
    }

    fn title(&self) -> Reason {
        reason!(of_drill, drill = self.id, name = self.row.plan.name)
    }

    fn primary(&self) -> Option<InstanceName> {
        self.tx.tables().roles().get(&self.row.plan.service)?.holder.clone()
    }

    fn end_step(&mut self) {
        let end = (current_log_time(self.tx), self.primary());
        if let Some(last) = self.row.taken.last_mut() {
            last.ended.get_or_insert(end);
        }
        self.row.changed = self.tx.revision;
        if !matches!(self.row.plan.steps.get(self.row.taken.len()), Some(DrillStep::Stay { .. })) {
            self.end_area_outage();
        }
    }

    fn end_area_outage(&mut self) {
        if self.row.follows_zone_or_region_outage() {
            extras::update(self.tx, &self.row.plan.service, |row| {
                row.staged.iter_mut().for_each(|it| it.down = None);
            });
        }
    }

    /// Records that the switchover opened by this log entry simulates the loss of the primary's
    /// zone or region.
    fn simulate_area_outage(&mut self, extent: SimulatedOutageScope, to: &InstanceName) {
        let (service, operation) = (&self.row.plan.service, self.tx.revision);
        let staged = self.primary().and_then(|from| {
            let spec = &self.tx.tables().services().get(service)?.spec;
            let down = Some(extent.zone_or_region_of(spec, &from).ok()?);
            Some(SimulatedOutage { operation, asks: spec.failover_needs_approval(&from, to), down })
        });
        extras::update(self.tx, service, |row| row.staged = staged);
    }

    fn update_approval_wait(&mut self) {
        let (rows, now) = (self.tx.tables(), self.tx.proposed_at);
        let losses = self.row.taken.iter().filter(|it| matches!(it.step, DrillStep::Lose { .. }));
        let key = |it: &StartedStep| (self.row.plan.service.clone(), it.begun.revision);
        let spans = losses.filter_map(|it| rows.operations().get(&key(it)));
        let spans = spans.flat_map(|row| row.approval_spans(now));
        self.row.approval_ms = spans.map(TimeSpan::length_ms).reduce(u64::saturating_add);
    }

    fn enter_stage(&mut self, stage: DrillStage) {
        self.end_step();
        self.end_area_outage();
        (self.row.stage, self.row.since) = (stage, current_log_time(self.tx));
    }

    /// Begins the next step, or a switchover back to the original primary. The Raft leader's view
    /// may be out of date, so the step is rejected if the epoch has changed, a fence is open or the
    /// service is paused.
    fn begin_step(
        &mut self,
        instance: InstanceName,
        epoch: Epoch,
        forecast: &Reason,
    ) -> Result<(), Rejection> {
        let (next, service) =
            (self.row.plan.steps.get(self.row.taken.len()), &self.row.plan.service);
        let step = next
            .filter(|_| self.row.stage == DrillStage::Steps)
            .cloned()
            .unwrap_or(DrillStep::Home);
        let role = self.tx.tables().roles().get(service);
        if !role.is_some_and(|role| {
            role.epoch == epoch && role.fence.is_none() && role.paused.is_none()
        }) {
            return Err(invalid(
                "step",
                reason!(role_changed_meanwhile),
                reason!(fix_leader_retries),
            ));
        }
        if matches!(step, DrillStep::Switchover { .. } | DrillStep::Home | DrillStep::Lose { .. })
            && self.primary().as_ref() != Some(&instance)
        {
            let (kind, title) =
                (FenceKind::Switchover { to: Some(instance.clone()) }, self.title());
            announcement::announce_on_behalf_of(
                self.tx,
                &self.row.by,
                service,
                kind,
                epoch,
                title,
            )?;
        }
        if matches!(step, DrillStep::Strike { .. }) {
            super::permits::issue_for_drill(self.tx, service, (&instance, self.id), epoch)?;
        }
        self.end_step();
        if let DrillStep::Lose { extent, .. } = step {
            self.simulate_area_outage(extent, &instance);
        }
        if self.row.taken.is_empty() {
            schedule::record_run(self.tx, &self.row.plan);
        }
        let forecast = truncate_reason(forecast.clone(), MAX_TEXT_BYTES / 4);
        self.record_audit("drill.step", reason!(about, subject = step, why = forecast));
        self.row.taken.push(StartedStep {
            step,
            instance,
            epoch,
            forecast,
            begun: current_log_time(self.tx),
            ended: None,
        });
        Ok(())
    }

    /// Begins a restore drill. The caller performs the restore itself, so the row only waits for
    /// the measurements, and `instance` is not affected.
    fn begin_restore(&mut self, instance: InstanceName) {
        if self.row.plan.window.is_some() && self.row.opening.is_none() {
            return self.stop(DrillOutcome::NotStarted, reason!(window_closed));
        }
        self.enter_stage(DrillStage::Counting);
        schedule::record_run(self.tx, &self.row.plan);
        let taken = self.row.plan.steps.iter().map(|step| StartedStep {
            step: step.clone(),
            instance: instance.clone(),
            epoch: Epoch::NONE,
            forecast: reason!(service_untouched),
            begun: current_log_time(self.tx),
            ended: None,
        });
        self.row.taken = taken.collect();
    }

    fn check_guards(&mut self, seen: DrillAbortMetrics) {
        let worst = &mut self.row.worst;
        worst.lag_ms = worst.lag_ms.max(seen.lag_ms);
        worst.probe_errors_percent = worst.probe_errors_percent.max(seen.probe_errors_percent);
        worst.probe_gap_ms = worst.probe_gap_ms.max(seen.probe_gap_ms);
        if let Some(why) = self.row.abort_limits().first_exceeded(self.row.worst) {
            self.stop(DrillOutcome::Aborted, &why);
        }
    }

    fn stop(&mut self, outcome: DrillOutcome, why: impl Into<Reason>) {
        if self.row.outcome.is_some() {
            return;
        }
        let why = truncate_reason(why.into(), MAX_TEXT_BYTES);
        if self.row.taken.is_empty() {
            self.row.outcome = Some((DrillOutcome::NotStarted, why));
            return self.finish();
        }
        self.record_audit("drill.stopped", &why);
        self.row.outcome = Some((outcome, why));
        if self.row.stage == DrillStage::Steps {
            self.enter_stage(DrillStage::Homing);
        }
    }

    fn finish_switchback(&mut self, stranded: Option<&Reason>) {
        if let Some(why) = stranded {
            self.stop(DrillOutcome::Aborted, reason!(primary_not_home));
            self.record_audit("drill.stranded", why);
            self.row.stranded = Some(truncate_reason(why.clone(), MAX_TEXT_BYTES));
        }
        self.enter_stage(DrillStage::Counting);
    }

    fn finish(&mut self) {
        self.enter_stage(DrillStage::Over);
        let (gap_ms, lost) = (self.row.worst.probe_gap_ms, self.row.measured.lost);
        let missed =
            self.row.plan.targets.missed_target_reasons(gap_ms, lost.map(|lost| lost.span_ms));
        let judged =
            if missed.is_empty() { DrillOutcome::Passed } else { DrillOutcome::MissedTarget };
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
        self.record_audit(
            "drill.ended",
            &if why.is_empty() { figures } else { reason!(both, first = figures, second = why) },
        );
        if outcome == DrillOutcome::Passed && !self.row.plan.is_restore() {
            recovery::record_passed_drill(self.tx, &self.row.plan.service);
        }
    }
}
