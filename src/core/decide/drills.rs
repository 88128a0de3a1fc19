//! The Raft leader's decisions about drills: whether a step may begin, when it has finished, and
//! when to switch back to the original primary (the drill's `home`).
//!
//! All progress is read from the replicated state, so a new leader continues where the previous one
//! stopped. A real incident ends the drill, so that a drill never delays a failover.

use std::collections::BTreeMap;

use super::LeaderDecision;
use super::forecast::{ForecastEvent, Forecaster, PrimaryRoleOutcome};
use super::health::{LeaderTenure, ServiceHealth};
use super::roles::{LeaderView, flap_control_reason};
use crate::calendar::TimeSpan;
use crate::command::{DrillCommand, RoleCommand, StateCommand};
use crate::drill::{DrillFault, DrillStep, SimulatedOutageScope};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::{DataLoss, RoleChangePhase};
use crate::spec::{FailoverApproval, OnTooFewSyncStandbys};
use crate::state::drills::{DrillOutcome, DrillRow, DrillStage, DrillTransition, StartedStep};
use crate::state::permits::StopCheckResult;
use crate::state::role::announcement;
use crate::state::version::DISASTER_RECOVERY_LEVEL;
use crate::time::{ClockReading, Micros, WallMs};

/// A drill is interrupted if its probe sends no report for this long, because its limits can no
/// longer be checked. A probe normally reports twice a second.
const PROBE_TIMEOUT: Micros = Micros::from_ms(10_000);
/// How long an obstacle must last before it stops a drill, so that one late report does not.
const OBSTACLE_GRACE: Micros = Micros::from_ms(3_000);
/// Time after the end of an injected fault within which the agent must confirm it.
const FAULT_CONFIRM_TIMEOUT_MS: u64 = 15_000;
/// Time within which the service must recover from a step, or switch back to its original primary.
const RECOVERY_TIMEOUT_MS: u64 = 900_000;
/// Time within which the probe must count its lost rows at the end of a drill.
const ROW_COUNT_TIMEOUT_MS: u64 = 60_000;
/// Interval between attempts to switch back to the original primary.
const SWITCHBACK_RETRY_MS: u64 = 30_000;
/// How long a stopped drill waits for the standbys to recover, once the original primary is primary
/// again.
const STANDBY_WAIT_MS: u64 = 15_000;
/// A drill does not start if a freeze window opens within this time after the minimum duration of
/// its steps.
const FREEZE_MARGIN_MS: u64 = 120_000;

/// Decides the next transition of each drill, and keeps the Raft leader's in-memory state between
/// passes.
#[derive(Clone, Debug, Default)]
pub struct DrillDecider {
    tenure: LeaderTenure,
    open: BTreeMap<Revision, DrillTimers>,
}

#[derive(Clone, Copy, Debug, Default)]
struct DrillTimers {
    /// The number of reports from the probe, and when that number last increased.
    last_report: Option<(u64, ClockReading)>,
    /// When the current obstacle was first seen; `None` if nothing blocks the drill.
    blocked_since: Option<ClockReading>,
}

impl DrillDecider {
    /// Returns the commands to propose now. The caller must wait for these proposals before it
    /// calls again.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> LeaderDecision {
        let (mut decision, before) = (LeaderDecision::default(), std::mem::take(&mut self.open));
        if !self.tenure.is_warmed_up(view) {
            return decision;
        }
        for (&id, row) in
            view.state.drills().iter().filter(|(_, row)| row.stage != DrillStage::Over)
        {
            let memory =
                self.open.entry(id).or_insert(before.get(&id).copied().unwrap_or_default());
            if memory.last_report.is_none_or(|(count, _)| count != row.report_count) {
                memory.last_report = Some((row.report_count, view.now));
            }
            if let Some(command) = cancel_pending_switchover(view, row) {
                decision.propose(
                    command,
                    format!("drill {id} is stopping; aborting its announced switchover"),
                );
            } else if let Some(turn) = (DrillPass { view, row, memory }).next_transition() {
                let text = format!("drill {id} of {}: {}", row.plan.service, describe(&turn));
                decision.propose(
                    StateCommand::Drill(DrillCommand::Advance { id, seen: row.changed, turn }),
                    text,
                );
            }
        }
        decision
    }
}

/// Returns what prevents a drill from continuing, or `None` if the drill has ended or is proceeding
/// as planned.
pub fn drill_wait_reason(view: &LeaderView<'_>, id: Revision) -> Option<Reason> {
    let row = view.state.drills().get(&id).filter(|row| !row.plan.is_restore())?;
    let health = ServiceHealth::of(view, &row.plan.service).ok()?;
    DrillPass { view, row, memory: &mut DrillTimers::default() }.can_continue(&health).err()
}

fn describe(turn: &DrillTransition) -> String {
    match turn {
        DrillTransition::Start => "starting the drill".to_owned(),
        DrillTransition::Begin { forecast, .. } => {
            format!("starting the next step; forecast: {forecast}")
        }
        DrillTransition::End => "the step has finished".to_owned(),
        DrillTransition::Lag(ms) => format!("a standby lags by {ms} ms"),
        DrillTransition::Stop(_, why) => format!("{why}; stopping the drill"),
        DrillTransition::Arrive(None) => {
            "the original primary is the primary again; finishing the drill".to_owned()
        }
        DrillTransition::Arrive(Some(why)) => {
            format!("cannot switch back to the original primary: {why}")
        }
    }
}

/// Returns the command that cancels a stopped drill's switchover, if fencing has not begun yet. A
/// switchover back to the original primary is not cancelled.
fn cancel_pending_switchover(view: &LeaderView<'_>, row: &DrillRow) -> Option<StateCommand> {
    let (service, last) = (&row.plan.service, row.taken.last()?);
    let (fence, _) = announcement::announced_switchover(
        view.state,
        service,
        ServiceHealth::of(view, service).ok()?.role,
    )?;
    let is_required = row.stage == DrillStage::Steps
        || row.stage == DrillStage::Homing && last.step == DrillStep::Home;
    (fence == last.begun.revision && !is_required).then(|| {
        StateCommand::Role(
            service.clone(),
            RoleCommand::CloseFence { fence, reason: reason!(drill_stopped) },
        )
    })
}

/// The inputs for evaluating one drill once.
struct DrillPass<'l> {
    view: &'l LeaderView<'l>,
    row: &'l DrillRow,
    memory: &'l mut DrillTimers,
}

impl DrillPass<'_> {
    fn next_transition(mut self) -> Option<DrillTransition> {
        let is_silent =
            self.memory.last_report.is_some_and(|(_, at)| self.view.now.since(at) >= PROBE_TIMEOUT);
        let interrupted = |why| Some(DrillTransition::Stop(DrillOutcome::Interrupted, why));
        match (self.row.stage, ServiceHealth::of(self.view, &self.row.plan.service)) {
            (DrillStage::Homing, Ok(health)) => self.switch_back(&health),
            (DrillStage::Homing, Err(why)) => Some(DrillTransition::Arrive(Some(why))),
            _ if is_silent => interrupted(reason!(probe_silent)),
            _ if self.row.plan.is_restore() => None,
            (DrillStage::Counting, _) if self.age_ms(self.row.since.at) > ROW_COUNT_TIMEOUT_MS => {
                interrupted(reason!(probe_cannot_count))
            }
            (DrillStage::Counting | DrillStage::Over, _) => None,
            (_, Err(why)) => interrupted(why),
            (DrillStage::Waiting, Ok(health)) => self.start(&health),
            (DrillStage::Steps, Ok(health)) => match (self.incident(), self.row.running_step()) {
                (Some(why), _) => interrupted(why),
                (None, Some(taken)) => self.monitor_step(&health, taken),
                (None, None) => self.next_step(&health),
            },
        }
    }

    /// Checks the conditions that [`Self::turn`] waits for in the current stage.
    fn can_continue(&self, health: &ServiceHealth<'_>) -> Result<(), Reason> {
        let can_begin = || self.check_ready(health).and_then(|()| self.can_finish(health));
        match (self.row.stage, self.row.running_step()) {
            (DrillStage::Counting | DrillStage::Over, _) => Ok(()),
            (DrillStage::Waiting, _) => self.start_blocker(health).map_or_else(can_begin, Err),
            (DrillStage::Steps, None) => can_begin(),
            (DrillStage::Steps, Some(taken)) => {
                let instance = &taken.instance;
                match taken.step {
                    DrillStep::Stay { .. } => self.check_ready(health),
                    // The planned fault is not an obstacle while it is meant to last.
                    _ if self.age_ms(taken.begun.at) < taken.step.min_duration_ms() => Ok(()),
                    DrillStep::Strike { .. }
                        if health
                            .fresh_report(instance)
                            .is_some_and(|it| it.last_injected_fault != taken.begun.revision) =>
                    {
                        Err(reason!(fault_unconfirmed, instance))
                    }
                    _ => self.has_recovered(health),
                }
            }
            (DrillStage::Homing, _) => match &self.row.home {
                Some((home, _)) if home != health.primary => {
                    health.check_primary_can_step_down()?;
                    health.check_not_frozen()?;
                    health.check_switchover_possible(home)
                }
                _ => health.check_fully_healthy(),
            },
        }
    }

    /// Returns the other drill or the failover cooldown that must end before this drill starts.
    fn start_blocker(&self, health: &ServiceHealth<'_>) -> Option<Reason> {
        let other = self.view.state.drills().iter().find(|(_, row)| row.is_active());
        let other = other.map(|(id, _)| reason!(drill_runs, id));
        other.or_else(|| flap_control_reason(self.view, &health.spec.name))
    }

    /// Checks that the service has recovered from a step. This includes replay lag, because a
    /// standby lags after a role change until it has caught up.
    fn has_recovered(&self, health: &ServiceHealth<'_>) -> Result<(), Reason> {
        health.check_fully_healthy()?;
        let lag_ms = health.max_replay_lag_ms();
        if lag_ms > self.row.plan.guards.lag_ms {
            Err(reason!(standby_lags, lag_ms))
        } else {
            Ok(())
        }
    }

    fn age_ms(&self, at: WallMs) -> u64 {
        self.view.wall.0.saturating_sub(at.0)
    }

    /// Returns the given transition, or a stop once the error that blocks it has lasted for the
    /// grace period.
    fn stop_if_blocked(
        &mut self,
        turn: Result<Option<DrillTransition>, Reason>,
    ) -> Option<DrillTransition> {
        let since = self.memory.blocked_since.take().unwrap_or(self.view.now);
        turn.unwrap_or_else(|why| {
            self.memory.blocked_since = Some(since);
            (self.view.now.since(since) >= OBSTACLE_GRACE)
                .then_some(DrillTransition::Stop(DrillOutcome::Interrupted, why))
        })
    }

    fn is_in_window(&self) -> bool {
        self.row.plan.window.is_none()
            || self.row.opening.is_some_and(|it| self.view.wall < it.until)
    }

    fn start(&mut self, health: &ServiceHealth<'_>) -> Option<DrillTransition> {
        let refuse = |why| Some(DrillTransition::Stop(DrillOutcome::NotStarted, why));
        if !self.is_in_window() {
            return refuse(reason!(window_closed));
        }
        if let Some(why) = self.start_blocker(health) {
            self.memory.blocked_since = None;
            return if self.row.waits { None } else { refuse(why) };
        }
        let ready =
            self.check_ready(health).and_then(|()| self.can_finish(health)).and_then(|()| {
                let measured = &self.row.measured;
                match measured.error.as_str() {
                    "" => Ok((measured.acked_count > 0).then_some(DrillTransition::Start)),
                    error => Err(reason!(probe_cannot_write, error)),
                }
            });
        self.stop_if_blocked(ready)
    }

    /// Checks that the service is fully healthy, and that no freeze, pause or other operation is in
    /// progress.
    fn check_ready(&self, health: &ServiceHealth<'_>) -> Result<(), Reason> {
        let state = self.view.state;
        health.check_primary_stable()?;
        health.check_not_frozen()?;
        if health.role.paused.is_some() {
            return Err(reason!(service_paused));
        }
        if let Some((id, _)) = state.moves().iter().find(|(_, row)| row.end.is_none()) {
            return Err(reason!(move_runs, id));
        }
        let maintenance = state.maintenance().get(&health.spec.name);
        if maintenance.is_some_and(|row| row.running_task().is_some() || row.permit.is_some()) {
            return Err(reason!(work_in_progress));
        }
        if state.cutovers().get(&health.spec.name).is_some_and(|row| row.is_in_progress()) {
            return Err(reason!(cutover_in_progress));
        }
        health.check_fully_healthy()
    }

    /// Checks that the lag is within its limit, that no service is failing over, and that neither
    /// an evacuation nor a freeze window would prevent the switchback.
    fn can_finish(&self, health: &ServiceHealth<'_>) -> Result<(), Reason> {
        let (state, plan) = (self.view.state, &self.row.plan);
        if health.max_replay_lag_ms() > plan.guards.lag_ms {
            return Err(reason!(lag_above_guard, lag_ms = health.max_replay_lag_ms()));
        }
        let is_failing = |name, role| {
            announcement::announced_failover(state, name, role).is_some()
                || role.fence.as_ref().is_some_and(|it| !it.kind.is_switchover())
        };
        if let Some((name, _)) = state.roles().iter().find(|(name, role)| is_failing(name, role)) {
            return Err(reason!(failover_open, name));
        }
        let name = self.row.home.as_ref().map_or(health.primary, |(home, _)| home);
        let home = health.spec.instance(name);
        if !home.is_some_and(|one| {
            health.spec.can_be_primary(one) && !state.is_in_evacuated_area(&one.locality)
        }) {
            return Err(reason!(no_way_home, name));
        }
        // An injected fault can make any instance the primary, so check the freeze windows of all
        // instances.
        let left_ms: u64 =
            plan.steps.iter().skip(self.row.taken.len()).map(DrillStep::min_duration_ms).sum();
        let span = TimeSpan::starting_at(self.view.wall, left_ms + FREEZE_MARGIN_MS);
        let freeze = health
            .spec
            .instances
            .iter()
            .find_map(|one| state.freeze_within(&plan.service, &one.name, span));
        freeze.map_or(Ok(()), |freeze| Err(reason!(freeze_ahead, freeze)))
    }

    fn incident(&self) -> Option<Reason> {
        let (_, started) = self.row.home.as_ref()?;
        let mut all = self.view.state.role_operations_of(&self.row.plan.service);
        let (id, row) =
            all.find(|(id, row)| id > started && !self.row.caused_operation(*id, row))?;
        Some(reason!(foreign_operation, kind = row.kind.name(), id, why = row.reason))
    }

    fn next_step(&mut self, health: &ServiceHealth<'_>) -> Option<DrillTransition> {
        let (step, (home, _)) =
            (self.row.plan.steps.get(self.row.taken.len())?, self.row.home.as_ref()?);
        if !self.is_in_window() && !matches!(step, DrillStep::Home | DrillStep::Stay { .. }) {
            return Some(DrillTransition::Stop(DrillOutcome::Aborted, reason!(window_has_closed)));
        }
        let begin = || match step
            .target_instance(health.spec, health.primary, home)
            .and_then(|at| begin_step(health, step, at))
        {
            Ok(turn) => turn,
            Err(why) => {
                DrillTransition::Stop(DrillOutcome::Aborted, reason!(step_unsafe, step, why))
            }
        };
        let can_finish =
            |()| if *step == DrillStep::Home { Ok(()) } else { self.can_finish(health) };
        let turn = self.check_ready(health).and_then(can_finish).map(|()| Some(begin()));
        // After a simulated zone or region outage, give its instances time to start and catch up.
        let ended = self.row.taken.last().and_then(|last| last.ended.as_ref());
        let returns = self.row.follows_zone_or_region_outage()
            && ended.is_some_and(|(it, _)| self.age_ms(it.at) < RECOVERY_TIMEOUT_MS);
        if turn.is_err() && returns && !matches!(step, DrillStep::Stay { .. }) {
            return None;
        }
        // Do not stop the drill yet, because some reports may predate the end of the previous step.
        let is_early = ended.is_some_and(|(it, _)| self.age_ms(it.at) < OBSTACLE_GRACE.as_ms());
        if is_early && matches!(turn, Ok(Some(DrillTransition::Stop(..)))) {
            return None;
        }
        self.stop_if_blocked(turn)
    }

    fn monitor_step(
        &mut self,
        health: &ServiceHealth<'_>,
        taken: &StartedStep,
    ) -> Option<DrillTransition> {
        let (age_ms, least_ms, at) =
            (self.age_ms(taken.begun.at), taken.step.min_duration_ms(), &taken.instance);
        let failed = |why| Some(DrillTransition::Stop(DrillOutcome::Aborted, why));
        let lag_ms = health.max_replay_lag_ms();
        let lag = (lag_ms > self.row.worst.lag_ms).then_some(DrillTransition::Lag(lag_ms));
        let operation =
            self.view.state.operations().get(&(health.spec.name.clone(), taken.begun.revision));
        match taken.step {
            DrillStep::Stay { .. } => {
                let turn = self
                    .check_ready(health)
                    .map(|()| (age_ms >= least_ms).then_some(DrillTransition::End));
                return lag.or_else(|| self.stop_if_blocked(turn));
            }
            DrillStep::Strike { .. }
                if health
                    .fresh_report(at)
                    .is_none_or(|seen| seen.last_injected_fault != taken.begun.revision) =>
            {
                let why = reason!(fault_unconfirmed, instance = at);
                return failed(why).filter(|_| age_ms > least_ms + FAULT_CONFIRM_TIMEOUT_MS);
            }
            DrillStep::Lose { answer_seconds, .. }
                if operation.is_some_and(|it| it.to.is_none() && it.approval.is_some()) =>
            {
                let (row, now) = (operation?, self.view.wall);
                let waited_ms: u64 = row.approval_spans(now).map(TimeSpan::length_ms).sum();
                return match &row.approval.as_ref()?.answer {
                    Some(answer) if !answer.granted => {
                        failed(reason!(drill_denied, by = answer.by))
                    }
                    _ if row.phase == RoleChangePhase::GivenUp || age_ms > RECOVERY_TIMEOUT_MS => {
                        failed(reason!(switchover_failed, id = taken.begun.revision, instance = at))
                    }
                    Some(_) => None,
                    None => failed(reason!(drill_unanswered, seconds = answer_seconds))
                        .filter(|_| waited_ms >= u64::from(answer_seconds) * 1_000),
                };
            }
            _ if operation.is_some_and(|it| {
                it.phase == RoleChangePhase::GivenUp || it.to.as_ref().is_some_and(|to| to != at)
            }) =>
            {
                return failed(reason!(
                    switchover_failed,
                    id = taken.begun.revision,
                    instance = at
                ));
            }
            _ => {}
        }
        match self.has_recovered(health) {
            Ok(()) => lag.or(Some(DrillTransition::End)),
            Err(why) => {
                failed(reason!(not_recovered, why)).filter(|_| age_ms > RECOVERY_TIMEOUT_MS)
            }
        }
    }

    /// True if the newest role change has been in its current phase for at least the grace period
    /// for obstacles, or if there is no role change.
    fn is_operation_old(&self, health: &ServiceHealth<'_>) -> bool {
        let newest = self.view.state.role_operations_of(&health.spec.name).next_back();
        let entered = newest.and_then(|(_, row)| row.history.last());
        entered.is_none_or(|(.., at)| self.age_ms(*at) >= OBSTACLE_GRACE.as_ms())
    }

    fn switch_back(&self, health: &ServiceHealth<'_>) -> Option<DrillTransition> {
        let ((home, _), last) = (self.row.home.as_ref()?, self.row.taken.last()?);
        let (waited_ms, since_last_ms) =
            (self.age_ms(self.row.since.at), self.age_ms(last.begun.at));
        // A fault that was requested just before the drill stopped may still be injected.
        let may_strike = matches!(last.step, DrillStep::Strike { .. })
            && since_last_ms < last.step.min_duration_ms() + FAULT_CONFIRM_TIMEOUT_MS
            && health
                .fresh_report(&last.instance)
                .is_none_or(|seen| seen.last_injected_fault != last.begun.revision);
        // Every new primary briefly rejects clients. One that keeps rejecting them must not prevent
        // the switchback.
        let is_stuck_away = health.primary != home && self.is_operation_old(health);
        let is_ready = if is_stuck_away {
            health.check_primary_can_step_down()
        } else {
            health.check_primary_stable()
        };
        let next = is_ready.and_then(|()| {
            if health.primary == home {
                return Ok(match health.check_fully_healthy() {
                    Ok(()) => Some(DrillTransition::Arrive(None)),
                    Err(why) if self.row.outcome.is_none() => (waited_ms > RECOVERY_TIMEOUT_MS)
                        .then_some(DrillTransition::Stop(DrillOutcome::Aborted, why)),
                    Err(_) => (waited_ms.min(since_last_ms) > STANDBY_WAIT_MS)
                        .then_some(DrillTransition::Arrive(None)),
                });
            }
            health.check_not_frozen()?;
            health.check_switchover_possible(home)?;
            if waited_ms > RECOVERY_TIMEOUT_MS
                || self.row.running_step().is_some() && since_last_ms < SWITCHBACK_RETRY_MS
            {
                return Err(reason!(no_switchover_home, home));
            }
            // Lag is not checked here, because the switchover itself waits for a lagging standby.
            Ok(Some(DrillTransition::Begin {
                instance: home.clone(),
                seen: health.role.epoch,
                forecast: reason!(becomes_primary, home),
            }))
        });
        next.unwrap_or_else(|why| {
            (waited_ms > RECOVERY_TIMEOUT_MS).then_some(DrillTransition::Arrive(Some(why)))
        })
        .filter(|_| !may_strike)
    }
}

/// Checks that a drill may simulate the loss of the primary's zone or region, and returns the
/// forecast. The candidate must be ready, and able to commit without that area; see the lossless
/// drill rule (V4).
fn check_area_outage(
    health: &ServiceHealth<'_>,
    extent: SimulatedOutageScope,
    to: &InstanceName,
    unprotected: bool,
) -> Result<String, Reason> {
    let ServiceHealth { view, spec, primary, .. } = *health;
    let area = extent.zone_or_region_of(spec, primary)?;
    let is_lost =
        |name: &InstanceName| spec.instance(name).is_some_and(|it| area.contains(&it.locality));
    if let StopCheckResult::Waits(why) = health.may_stop_now(primary) {
        return Err(why);
    }
    health.check_switchover_possible(to)?;
    let degrades = unprotected && spec.policy.on_too_few_sync == OnTooFewSyncStandbys::Degrade;
    // The drill stops only the instances of the area, and none of its coordinators.
    let events = [ForecastEvent::Down(area.clone()), ForecastEvent::Promoted(to.clone())];
    let forecast = Forecaster::new(view, &events, &[], None).predict(&spec.name);
    match forecast.blocker {
        Some(why) if why != reason!(blocked_by_sync_set) => return Err(why),
        None if degrades || !forecast.degrades_to_async => {}
        _ => return Err(reason!(lacks_standbys_outside, to, area)),
    }
    let extras = view.state.extras().get(&spec.name).cloned().unwrap_or_default();
    let mut lost = spec.instances.iter().map(|one| &one.name).filter(|name| is_lost(name));
    if let Some(instance) =
        lost.find(|name| !extras.agent_supports_level(name, DISASTER_RECOVERY_LEVEL))
    {
        return Err(reason!(agent_cannot_stay_down, instance));
    }
    let asks = if spec.failover_needs_approval(primary, to) { " after an approval" } else { "" };
    Ok(format!("{to} becomes primary{asks}, nothing is lost, and {area} stays down"))
}

/// Builds the transition that begins a step. Fails unless the forecast shows that the step needs no
/// operator, loses no data, and leaves a primary that accepts writes.
fn begin_step(
    health: &ServiceHealth<'_>,
    step: &DrillStep,
    instance: InstanceName,
) -> Result<DrillTransition, Reason> {
    let (at, primary) = (instance.clone(), health.primary);
    if let (DrillStep::Strike { .. }, StopCheckResult::Waits(why)) =
        (step, health.may_stop_now(&at))
    {
        return Err(why);
    }
    // The forecast does not rely on a fence hook, because a drill must not power off a host.
    let foresee = |events: &[ForecastEvent], fates: &[PrimaryRoleOutcome]| {
        let it = Forecaster::new(health.view, events, &[], None).predict(&health.spec.name);
        if fates.contains(&it.role_outcome)
            && it.loss == DataLoss::ZERO
            && it.accepts_writes_unattended()
        {
            return Ok(it.to_string());
        }
        Err(it
            .plan
            .last()
            .filter(|_| it.role_outcome == PrimaryRoleOutcome::Stays)
            .map_or_else(|| it.to_string(), |(_, why)| why.clone()))
    };
    let forecast = match (step, at == *primary) {
        (DrillStep::Lose { extent, unprotected, .. }, _) => {
            check_area_outage(health, *extent, &at, *unprotected)?
        }
        // If every failover needs approval, the agent restarts the server in place instead.
        (DrillStep::Strike { fault: DrillFault::Kill, .. }, true) => {
            let asks = health
                .spec
                .promotion_candidates(primary)
                .all(|to| health.spec.policy_requires_approval(primary, to));
            let restarts =
                asks && health.spec.policy.failover_approval() != FailoverApproval::Never;
            foresee(
                &[ForecastEvent::Crash(at)],
                &[if restarts { PrimaryRoleOutcome::Stays } else { PrimaryRoleOutcome::Changes }],
            )?
        }
        (
            DrillStep::Strike {
                fault: DrillFault::Kill | DrillFault::CutReplication { .. }, ..
            },
            false,
        ) => foresee(&[ForecastEvent::Kill(at)], &[PrimaryRoleOutcome::Stays])?,
        (DrillStep::Strike { .. }, true) => foresee(
            &[ForecastEvent::Cut(at, step.min_duration_ms())],
            &[PrimaryRoleOutcome::Stays, PrimaryRoleOutcome::Changes],
        )?,
        (DrillStep::Strike { .. }, false) => {
            // While the standby's agent is cut off it cannot acknowledge a fence, and no command
            // can reach it to end the fault.
            let failure = foresee(
                &[ForecastEvent::Kill(at), ForecastEvent::Crash(primary.clone())],
                &[PrimaryRoleOutcome::Changes],
            );
            failure.map_err(|why| {
                format!(
                    "the step would be unsafe if the primary failed \
                meanwhile: {why}"
                )
            })?;
            format!("{primary} stays primary")
        }
        (_, true) => format!("{primary} stays primary"),
        (_, false) => {
            health.check_switchover_possible(&at)?;
            foresee(&[ForecastEvent::Switchover(at)], &[PrimaryRoleOutcome::Changes])?
        }
    };
    Ok(DrillTransition::Begin { instance, seen: health.role.epoch, forecast: forecast.into() })
}
