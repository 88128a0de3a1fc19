//! What the leader does about drills: whether a step may begin, when it is over, and the way home.
//!
//! It reads all progress from the rows, so a new leader goes on where the last one was. It must never hold up
//! a failover: an incident ends the drill.

use std::collections::BTreeMap;

use super::Decision;
use super::forecast::{Event, Fate, Forecaster};
use super::health::{Health, Tenure};
use super::roles::{View, flap_control};
use crate::calendar::Span;
use crate::command::{Command, DrillCommand, RoleCommand};
use crate::drill::{Extent, Fault, Step};
use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::role::{Loss, Phase};
use crate::spec::{AskBefore, TooFewSync};
use crate::state::drills::{Drill, Outcome, Stage, Taken, Turn};
use crate::state::permits::Answer;
use crate::state::role::plan;
use crate::state::version::RECOVERY_LEVEL;
use crate::time::{Micros, Reading, WallMs};

/// A probe reports twice a second. After this long without a report, nothing guards the drill.
const PROBE_SILENT: Micros = Micros::from_ms(10_000);
/// An obstacle counts when it has lasted this long: one late report ends no drill.
const OBSTACLES_PASS: Micros = Micros::from_ms(3_000);
/// An agent confirms a fault within this time of its end.
const CONFIRMED_WITHIN_MS: u64 = 15_000;
/// A step makes the service whole again within this time, and so does the way home.
const WITHIN_MS: u64 = 900_000;
/// The probe has this long to count its rows.
const COUNTED_WITHIN_MS: u64 = 60_000;
/// Between two tries of the way home.
const HOME_AGAIN_MS: u64 = 30_000;
/// After a stop, a primary that is at home waits this long for its standbys.
const SETTLES_WITHIN_MS: u64 = 15_000;
/// No drill begins if a freeze opens within this time after its stays.
const FREEZE_MARGIN_MS: u64 = 120_000;

/// The leader's memory between looks.
#[derive(Clone, Debug, Default)]
pub struct Drills {
    tenure: Tenure,
    open: BTreeMap<Revision, Memory>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Memory {
    /// The count of the probe's reports, and when it last rose.
    reported: Option<(u64, Reading)>,
    /// Since when something is in the way.
    hindered: Option<Reading>,
}

impl Drills {
    /// What to propose now. The caller waits for these proposals before it looks again.
    pub fn decide(&mut self, view: &View<'_>) -> Decision {
        let (mut decision, before) = (Decision::default(), std::mem::take(&mut self.open));
        if !self.tenure.has_heard_all(view) {
            return decision;
        }
        for (&id, row) in view.state.drills().iter().filter(|(_, row)| row.stage != Stage::Over) {
            let memory =
                self.open.entry(id).or_insert(before.get(&id).copied().unwrap_or_default());
            if memory.reported.is_none_or(|(count, _)| count != row.report_count) {
                memory.reported = Some((row.report_count, view.now));
            }
            if let Some(command) = unfinished_switchover(view, row) {
                decision.propose(
                    command,
                    format!("drill {id} is stopping; aborting its announced switchover"),
                );
            } else if let Some(turn) = (Look { view, row, memory }).turn() {
                let text = format!("drill {id} of {}: {}", row.plan.service, describe(&turn));
                decision.propose(
                    Command::Drill(DrillCommand::Advance { id, seen: row.changed, turn }),
                    text,
                );
            }
        }
        decision
    }
}

/// What keeps a drill from continuing. `None`: it is over, or it only follows its plan.
pub fn waiting_for(view: &View<'_>, id: Revision) -> Option<Reason> {
    let row = view.state.drills().get(&id).filter(|row| !row.plan.is_restore())?;
    let health = Health::of(view, &row.plan.service).ok()?;
    Look { view, row, memory: &mut Memory::default() }.can_continue(&health).err()
}

fn describe(turn: &Turn) -> String {
    match turn {
        Turn::Start => "starting the drill".to_owned(),
        Turn::Begin { forecast, .. } => format!("starting the next step; forecast: {forecast}"),
        Turn::End => "the step has finished".to_owned(),
        Turn::Lag(ms) => format!("a standby lags by {ms} ms"),
        Turn::Stop(_, why) => format!("{why}; stopping the drill"),
        Turn::Arrive(None) => {
            "the original primary is the primary again; finishing the drill".to_owned()
        }
        Turn::Arrive(Some(why)) => format!("cannot switch back to the original primary: {why}"),
    }
}

/// A drill that has stopped takes back a switchover that has no fence yet, unless that leads home.
fn unfinished_switchover(view: &View<'_>, row: &Drill) -> Option<Command> {
    let (service, last) = (&row.plan.service, row.taken.last()?);
    let (fence, _) = plan::of(view.state, service, Health::of(view, service).ok()?.role)?;
    let is_wanted =
        row.stage == Stage::Steps || row.stage == Stage::Homing && last.step == Step::Home;
    (fence == last.begun.revision && !is_wanted).then(|| {
        Command::Role(
            service.clone(),
            RoleCommand::CloseFence { fence, reason: reason!(drill_stopped) },
        )
    })
}

/// One drill at one look.
struct Look<'l> {
    view: &'l View<'l>,
    row: &'l Drill,
    memory: &'l mut Memory,
}

impl Look<'_> {
    fn turn(mut self) -> Option<Turn> {
        let is_silent =
            self.memory.reported.is_some_and(|(_, at)| self.view.now.since(at) >= PROBE_SILENT);
        let interrupted = |why| Some(Turn::Stop(Outcome::Interrupted, why));
        match (self.row.stage, Health::of(self.view, &self.row.plan.service)) {
            (Stage::Homing, Ok(health)) => self.go_home(&health),
            (Stage::Homing, Err(why)) => Some(Turn::Arrive(Some(why))),
            _ if is_silent => interrupted(reason!(probe_silent)),
            _ if self.row.plan.is_restore() => None,
            (Stage::Counting, _) if self.age_ms(self.row.since.at) > COUNTED_WITHIN_MS => {
                interrupted(reason!(probe_cannot_count))
            }
            (Stage::Counting | Stage::Over, _) => None,
            (_, Err(why)) => interrupted(why),
            (Stage::Waiting, Ok(health)) => self.start(&health),
            (Stage::Steps, Ok(health)) => match (self.incident(), self.row.running()) {
                (Some(why), _) => interrupted(why),
                (None, Some(taken)) => self.follow(&health, taken),
                (None, None) => self.next_step(&health),
            },
        }
    }

    /// Whether the conditions hold that [`Self::turn`] waits for in this stage.
    fn can_continue(&self, health: &Health<'_>) -> Result<(), Reason> {
        let can_begin = || self.is_clear(health).and_then(|()| self.can_finish(health));
        match (self.row.stage, self.row.running()) {
            (Stage::Counting | Stage::Over, _) => Ok(()),
            (Stage::Waiting, _) => self.awaited_turn(health).map_or_else(can_begin, Err),
            (Stage::Steps, None) => can_begin(),
            (Stage::Steps, Some(taken)) => {
                let instance = &taken.instance;
                match taken.step {
                    Step::Stay { .. } => self.is_clear(health),
                    // The fault that the plan has ordered is no obstacle.
                    _ if self.age_ms(taken.begun.at) < taken.step.least_ms() => Ok(()),
                    Step::Strike { .. }
                        if health
                            .seen(instance)
                            .is_some_and(|it| it.struck != taken.begun.revision) =>
                    {
                        Err(reason!(fault_unconfirmed, instance))
                    }
                    _ => self.has_recovered(health),
                }
            }
            (Stage::Homing, _) => match &self.row.home {
                Some((home, _)) if home != health.primary => {
                    health.can_resign()?;
                    health.is_unfrozen()?;
                    health.can_switch(home)
                }
                _ => health.is_whole(),
            },
        }
    }

    /// The other drill or the cooldown that must end before this drill starts.
    fn awaited_turn(&self, health: &Health<'_>) -> Option<Reason> {
        let other = self.view.state.drills().iter().find(|(_, row)| row.is_active());
        let other = other.map(|(id, _)| reason!(drill_runs, id));
        other.or_else(|| flap_control(self.view, &health.spec.name))
    }

    /// Whether a step is over. A standby that returns from a role change lags until it has caught up.
    fn has_recovered(&self, health: &Health<'_>) -> Result<(), Reason> {
        health.is_whole()?;
        let lag_ms = health.lag_ms();
        if lag_ms > self.row.plan.guards.lag_ms {
            Err(reason!(standby_lags, lag_ms))
        } else {
            Ok(())
        }
    }

    fn age_ms(&self, at: WallMs) -> u64 {
        self.view.wall.0.saturating_sub(at.0)
    }

    /// `turn`, or a stop once its obstacle has lasted.
    fn unless_hindered(&mut self, turn: Result<Option<Turn>, Reason>) -> Option<Turn> {
        let since = self.memory.hindered.take().unwrap_or(self.view.now);
        turn.unwrap_or_else(|why| {
            self.memory.hindered = Some(since);
            (self.view.now.since(since) >= OBSTACLES_PASS)
                .then_some(Turn::Stop(Outcome::Interrupted, why))
        })
    }

    fn is_in_window(&self) -> bool {
        self.row.plan.window.is_none()
            || self.row.opening.is_some_and(|it| self.view.wall < it.until)
    }

    fn start(&mut self, health: &Health<'_>) -> Option<Turn> {
        let refuse = |why| Some(Turn::Stop(Outcome::NotStarted, why));
        if !self.is_in_window() {
            return refuse(reason!(window_closed));
        }
        if let Some(why) = self.awaited_turn(health) {
            self.memory.hindered = None;
            return if self.row.waits { None } else { refuse(why) };
        }
        let ready = self.is_clear(health).and_then(|()| self.can_finish(health)).and_then(|()| {
            let measured = &self.row.measured;
            match measured.error.as_str() {
                "" => Ok((measured.acked_count > 0).then_some(Turn::Start)),
                error => Err(reason!(probe_cannot_write, error)),
            }
        });
        self.unless_hindered(ready)
    }

    /// Whether the service is whole, and people have asked for nothing else.
    fn is_clear(&self, health: &Health<'_>) -> Result<(), Reason> {
        let state = self.view.state;
        health.is_at_rest()?;
        health.is_unfrozen()?;
        if health.role.paused.is_some() {
            return Err(reason!(service_paused));
        }
        if let Some((id, _)) = state.moves().iter().find(|(_, row)| row.end.is_none()) {
            return Err(reason!(move_runs, id));
        }
        let upkeep = state.upkeep().get(&health.spec.name);
        if upkeep.is_some_and(|row| row.open_work().is_some() || row.permit.is_some()) {
            return Err(reason!(work_in_progress));
        }
        if state.cutovers().get(&health.spec.name).is_some_and(|row| row.is_open()) {
            return Err(reason!(cutover_in_progress));
        }
        health.is_whole()
    }

    /// Whether the lag is within its guard, no other service has an incident, and the way home is free.
    fn can_finish(&self, health: &Health<'_>) -> Result<(), Reason> {
        let (state, plan) = (self.view.state, &self.row.plan);
        if health.lag_ms() > plan.guards.lag_ms {
            return Err(reason!(lag_above_guard, lag_ms = health.lag_ms()));
        }
        let is_failing = |name, role| {
            plan::failover_of(state, name, role).is_some()
                || role.fence.as_ref().is_some_and(|it| !it.kind.is_planned())
        };
        if let Some((name, _)) = state.roles().iter().find(|(name, role)| is_failing(name, role)) {
            return Err(reason!(failover_open, name));
        }
        let name = self.row.home.as_ref().map_or(health.primary, |(home, _)| home);
        let home = health.spec.instance(name);
        if !home.is_some_and(|one| health.spec.may_lead(one) && !state.is_closed(&one.locality)) {
            return Err(reason!(no_way_home, name));
        }
        // A fault can take the role to any instance.
        let left_ms: u64 = plan.steps.iter().skip(self.row.taken.len()).map(Step::least_ms).sum();
        let span = Span::of(self.view.wall, left_ms + FREEZE_MARGIN_MS);
        let freeze = health
            .spec
            .instances
            .iter()
            .find_map(|one| state.freeze_within(&plan.service, &one.name, span));
        freeze.map_or(Ok(()), |freeze| Err(reason!(freeze_ahead, freeze)))
    }

    fn incident(&self) -> Option<Reason> {
        let (_, started) = self.row.home.as_ref()?;
        let mut all = self.view.state.operations_of(&self.row.plan.service);
        let (id, row) = all.find(|(id, row)| id > started && !self.row.caused(*id, row))?;
        Some(reason!(foreign_operation, kind = row.kind.name(), id, why = row.reason))
    }

    fn next_step(&mut self, health: &Health<'_>) -> Option<Turn> {
        let (step, (home, _)) =
            (self.row.plan.steps.get(self.row.taken.len())?, self.row.home.as_ref()?);
        if !self.is_in_window() && !matches!(step, Step::Home | Step::Stay { .. }) {
            return Some(Turn::Stop(Outcome::Aborted, reason!(window_has_closed)));
        }
        let begin = || match step
            .aim(health.spec, health.primary, home)
            .and_then(|at| begin(health, step, at))
        {
            Ok(turn) => turn,
            Err(why) => Turn::Stop(Outcome::Aborted, reason!(step_unsafe, step, why)),
        };
        let can_finish = |()| if *step == Step::Home { Ok(()) } else { self.can_finish(health) };
        let turn = self.is_clear(health).and_then(can_finish).map(|()| Some(begin()));
        // The instances of a lost area start and catch up first.
        let ended = self.row.taken.last().and_then(|last| last.ended.as_ref());
        let returns =
            self.row.follows_loss() && ended.is_some_and(|(it, _)| self.age_ms(it.at) < WITHIN_MS);
        if turn.is_err() && returns && !matches!(step, Step::Stay { .. }) {
            return None;
        }
        // Some reports may still be from before the end of the last step.
        let is_early = ended.is_some_and(|(it, _)| self.age_ms(it.at) < OBSTACLES_PASS.as_ms());
        if is_early && matches!(turn, Ok(Some(Turn::Stop(..)))) {
            return None;
        }
        self.unless_hindered(turn)
    }

    fn follow(&mut self, health: &Health<'_>, taken: &Taken) -> Option<Turn> {
        let (age_ms, least_ms, at) =
            (self.age_ms(taken.begun.at), taken.step.least_ms(), &taken.instance);
        let failed = |why| Some(Turn::Stop(Outcome::Aborted, why));
        let lag_ms = health.lag_ms();
        let lag = (lag_ms > self.row.worst.lag_ms).then_some(Turn::Lag(lag_ms));
        let operation =
            self.view.state.operations().get(&(health.spec.name.clone(), taken.begun.revision));
        match taken.step {
            Step::Stay { .. } => {
                let turn =
                    self.is_clear(health).map(|()| (age_ms >= least_ms).then_some(Turn::End));
                return lag.or_else(|| self.unless_hindered(turn));
            }
            Step::Strike { .. }
                if health.seen(at).is_none_or(|seen| seen.struck != taken.begun.revision) =>
            {
                let why = reason!(fault_unconfirmed, instance = at);
                return failed(why).filter(|_| age_ms > least_ms + CONFIRMED_WITHIN_MS);
            }
            Step::Lose { answer_seconds, .. }
                if operation.is_some_and(|it| it.to.is_none() && it.approval.is_some()) =>
            {
                let (row, now) = (operation?, self.view.wall);
                let waited_ms: u64 = row.approval_spans(now).map(Span::length_ms).sum();
                return match &row.approval.as_ref()?.answer {
                    Some(answer) if !answer.granted => {
                        failed(reason!(drill_denied, by = answer.by))
                    }
                    _ if row.phase == Phase::GivenUp || age_ms > WITHIN_MS => {
                        failed(reason!(switchover_failed, id = taken.begun.revision, instance = at))
                    }
                    Some(_) => None,
                    None => failed(reason!(drill_unanswered, seconds = answer_seconds))
                        .filter(|_| waited_ms >= u64::from(answer_seconds) * 1_000),
                };
            }
            _ if operation.is_some_and(|it| {
                it.phase == Phase::GivenUp || it.to.as_ref().is_some_and(|to| to != at)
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
            Ok(()) => lag.or(Some(Turn::End)),
            Err(why) => failed(reason!(not_recovered, why)).filter(|_| age_ms > WITHIN_MS),
        }
    }

    /// Whether the newest role change has been in its present phase for longer than a passing obstacle.
    fn is_operation_old(&self, health: &Health<'_>) -> bool {
        let newest = self.view.state.operations_of(&health.spec.name).next_back();
        let entered = newest.and_then(|(_, row)| row.history.last());
        entered.is_none_or(|(.., at)| self.age_ms(*at) >= OBSTACLES_PASS.as_ms())
    }

    fn go_home(&self, health: &Health<'_>) -> Option<Turn> {
        let ((home, _), last) = (self.row.home.as_ref()?, self.row.taken.last()?);
        let (waited_ms, since_last_ms) =
            (self.age_ms(self.row.since.at), self.age_ms(last.begun.at));
        // A fault that was ordered just before the stop may still come.
        let may_strike = matches!(last.step, Step::Strike { .. })
            && since_last_ms < last.step.least_ms() + CONFIRMED_WITHIN_MS
            && health.seen(&last.instance).is_none_or(|seen| seen.struck != last.begun.revision);
        // Each new primary is closed for a moment. One that stays closed must not keep the service away.
        let is_stuck_away = health.primary != home && self.is_operation_old(health);
        let is_ready = if is_stuck_away { health.can_resign() } else { health.is_at_rest() };
        let next = is_ready.and_then(|()| {
            if health.primary == home {
                return Ok(match health.is_whole() {
                    Ok(()) => Some(Turn::Arrive(None)),
                    Err(why) if self.row.outcome.is_none() => {
                        (waited_ms > WITHIN_MS).then_some(Turn::Stop(Outcome::Aborted, why))
                    }
                    Err(_) => (waited_ms.min(since_last_ms) > SETTLES_WITHIN_MS)
                        .then_some(Turn::Arrive(None)),
                });
            }
            health.is_unfrozen()?;
            health.can_switch(home)?;
            if waited_ms > WITHIN_MS
                || self.row.running().is_some() && since_last_ms < HOME_AGAIN_MS
            {
                return Err(reason!(no_switchover_home, home));
            }
            // The switchover itself waits for a standby that lags.
            Ok(Some(Turn::Begin {
                instance: home.clone(),
                seen: health.role.epoch,
                forecast: reason!(becomes_primary, home),
            }))
        });
        next.unwrap_or_else(|why| (waited_ms > WITHIN_MS).then_some(Turn::Arrive(Some(why))))
            .filter(|_| !may_strike)
    }
}

/// V4: an area may go if the candidate is ready, and its commits return without that area.
fn may_lose(
    health: &Health<'_>,
    extent: Extent,
    to: &InstanceName,
    unprotected: bool,
) -> Result<String, Reason> {
    let Health { view, spec, primary, .. } = *health;
    let area = extent.around(spec, primary)?;
    let is_lost =
        |name: &InstanceName| spec.instance(name).is_some_and(|it| area.holds(&it.locality));
    if let Answer::Waits(why) = health.may_stop_now(primary) {
        return Err(why);
    }
    health.can_switch(to)?;
    let degrades = unprotected && spec.policy.on_too_few_sync == TooFewSync::Degrade;
    // The drill stops only the instances of the area, and none of its coordinators.
    let events = [Event::Down(area.clone()), Event::Promoted(to.clone())];
    let forecast = Forecaster::new(view, &events, &[], None).of(&spec.name);
    match forecast.blocker {
        Some(why) if why != reason!(blocked_by_sync_set) => return Err(why),
        None if degrades || !forecast.degrades => {}
        _ => return Err(reason!(lacks_standbys_outside, to, area)),
    }
    let annex = view.state.annexes().get(&spec.name).cloned().unwrap_or_default();
    let mut lost = spec.instances.iter().map(|one| &one.name).filter(|name| is_lost(name));
    if let Some(instance) = lost.find(|name| !annex.knows(name, RECOVERY_LEVEL)) {
        return Err(reason!(agent_cannot_stay_down, instance));
    }
    let asks = if spec.needs_approvers(primary, to) { " after an approval" } else { "" };
    Ok(format!("{to} becomes primary{asks}, nothing is lost, and {area} stays down"))
}

/// A step begins only if its forecast needs no person, loses nothing, and leaves a primary that takes writes.
fn begin(health: &Health<'_>, step: &Step, instance: InstanceName) -> Result<Turn, Reason> {
    let (at, primary) = (instance.clone(), health.primary);
    if let (Step::Strike { .. }, Answer::Waits(why)) = (step, health.may_stop_now(&at)) {
        return Err(why);
    }
    // No fence hook is counted on: a drill must not switch a host off.
    let foresee = |events: &[Event], fates: &[Fate]| {
        let it = Forecaster::new(health.view, events, &[], None).of(&health.spec.name);
        if fates.contains(&it.fate) && it.loss == Loss::NOTHING && it.takes_writes() {
            return Ok(it.to_string());
        }
        Err(it
            .plan
            .last()
            .filter(|_| it.fate == Fate::Stays)
            .map_or_else(|| it.to_string(), |(_, why)| why.clone()))
    };
    let forecast = match (step, at == *primary) {
        (Step::Lose { extent, unprotected, .. }, _) => {
            may_lose(health, *extent, &at, *unprotected)?
        }
        // Where each failover asks, the agent starts the server again in its place.
        (Step::Strike { fault: Fault::Kill, .. }, true) => {
            let asks = health.spec.heirs(primary).all(|to| health.spec.asks_between(primary, to));
            let restarts = asks && health.spec.policy.asks_before() != AskBefore::Never;
            foresee(&[Event::Crash(at)], &[if restarts { Fate::Stays } else { Fate::Changes }])?
        }
        (Step::Strike { fault: Fault::Kill | Fault::CutReplication { .. }, .. }, false) => {
            foresee(&[Event::Kill(at)], &[Fate::Stays])?
        }
        (Step::Strike { .. }, true) => {
            foresee(&[Event::Cut(at, step.least_ms())], &[Fate::Stays, Fate::Changes])?
        }
        (Step::Strike { .. }, false) => {
            // Its agent gives no receipt while it is cut off, and no order can end that.
            let failure =
                foresee(&[Event::Kill(at), Event::Crash(primary.clone())], &[Fate::Changes]);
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
            health.can_switch(&at)?;
            foresee(&[Event::Switchover(at)], &[Fate::Changes])?
        }
    };
    Ok(Turn::Begin { instance, seen: health.role.epoch, forecast: forecast.into() })
}
