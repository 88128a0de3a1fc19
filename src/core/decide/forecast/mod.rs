//! The one model that answers "what would happen if?". [`Forecaster::of`] takes the present facts and
//! hypothetical events, and returns whether writes continue, the expected pause, the possible loss and the
//! reason. `status`, `simulate`, `doctor`, dry runs, drills, evacuations and the stop check all use it.
//!
//! It has no rules of its own for failovers. The leader's decider and `apply` run on a copy of the state,
//! with simulated instances that obey at once, or after their replay (`played`). Then `commits` tells whether
//! the resulting primary has the standbys that its commits wait for.
//!
//! A forecast may be too pessimistic, but never too optimistic. `tests/sim/databases/predictions.rs` checks
//! that.

mod commits;
mod event;
mod next;
mod outcome;
mod played;
mod stop;

use std::borrow::Cow;

use self::commits::{Blocker, Survivors, Wait};
pub use self::event::{Coordinators, Event, Host};
pub use self::next::NextFailover;
pub use self::outcome::{Fate, Forecast};
use self::played::{LONGEST_REPLAY_MS, Played};
pub use self::stop::{StopVerdict, may_shut_down};
use super::health::Health;
use super::roles::{FACTS_AFTER, NO_FAILOVER, Rehearsal, View};
use super::voters::Voter;
use crate::agent::calm::SILENT_AFTER;
use crate::authz::Principal;
use crate::command::{Command, Entry};
use crate::id::ServiceName;
use crate::lease::skew::SkewVerdict;
use crate::reason;
use crate::reason::Reason;
use crate::reply::Reply;
use crate::role::{Loss, Phase};
use crate::state::State;
use crate::state::role::row::Operation;
use crate::time::{Micros, WallMs};

/// Beside leases and holds, the leader waits for nothing longer than this.
const PATIENCE_MS: u64 = 60_000;
/// The shortest time between two decisions of the simulated leader. It grows with the time that has passed.
const TICK_MS: u64 = 100;
/// The lines of a plan that are kept.
const MAX_LINES: usize = 24;
/// The usual time from a grant until the first commit. The forecast has no measurement of it.
const PROMOTION_MS: u64 = 500;
/// The usual time in which coordinators on a LAN elect a leader, and that leader hears all agents.
const ELECTION_MS: u64 = 2_000;
/// A standby without power closes no connection, so the primary notices its loss this much later than that of
/// a standby that was stopped. It waits for `wal_sender_timeout`.
const SILENT_STANDBY_MS: u64 = 1_500;

/// Forecasts for the services of one cluster.
pub struct Forecaster<'f> {
    live: &'f View<'f>,
    events: &'f [Event],
    coordinators: Coordinators,
    hook_ms: Option<u64>,
    /// It is copied only when a forecast applies an entry, so a forecast without a role change is cheap.
    copy: Cow<'f, State>,
    /// A role change that somebody requests at the start.
    request: Option<(Principal, Command)>,
}

impl<'f> Forecaster<'f> {
    /// `voters` may be empty if the events stop single instances only. `hook_ms`: the coordinators have a
    /// fence hook with this timeout, and it works.
    pub fn new(
        live: &'f View<'f>,
        events: &'f [Event],
        voters: &[Voter],
        hook_ms: Option<u64>,
    ) -> Self {
        let (coordinators, copy) = (Coordinators::after(events, voters), Cow::Borrowed(live.state));
        Self { live, events, coordinators, hook_ms, copy, request: None }
    }

    /// Replaces the events for the services that have no forecast yet. That saves a copy of the state.
    pub(super) fn suppose(&mut self, events: &'f [Event], voters: &[Voter]) {
        (self.events, self.coordinators) = (events, Coordinators::after(events, voters));
    }

    /// The forecast for a role change that `by` requests now.
    pub fn of_request(
        mut self,
        service: &ServiceName,
        by: Principal,
        command: Command,
    ) -> Forecast {
        self.request = Some((by, command));
        self.of(service)
    }

    /// The coordinators after the events.
    pub const fn coordinators(&self) -> &Coordinators {
        &self.coordinators
    }

    /// The forecast for one service. It changes the copy of the state, so call it once for each service.
    pub fn of(&mut self, service: &ServiceName) -> Forecast {
        let health = match Health::of(self.live, service) {
            Ok(health) => health,
            Err(why) => {
                let plan = vec![(0, why.to_string())];
                return Forecast { plan, blocker: Some(why), ..Forecast::default() };
            }
        };
        let survivors = Survivors { health, events: self.events };
        let (mut played, mut forecast) = (Played::new(health, self.events), Forecast::default());
        let promoted = self.events.iter().find_map(|event| match event {
            Event::Promoted(name) => Some(name.clone()),
            _ => None,
        });
        // How long the service has no primary; `None`: the primary keeps running.
        let vacancy_ms = if promoted.is_some() {
            (forecast.fate, forecast.candidate) = (Fate::Changes, promoted);
            Some(0)
        } else if self.coordinators.have_majority() {
            self.play(&mut played, &mut forecast)
        } else {
            self.without_majority(&played, &survivors, &mut forecast);
            None
        };
        self.conclude(&played, &survivors, vacancy_ms, &mut forecast);
        forecast.doubt = played.doubt(&forecast).or_else(|| {
            let node = self.coordinators.unplaced.filter(|_| forecast.takes_writes())?;
            Some(reason!(doubt_coordinator_unplaced, node = node.0))
        });
        forecast
    }

    /// Adds the pause of the writes, or the reason why they do not return.
    fn conclude(
        &self,
        played: &Played<'_>,
        survivors: &Survivors<'_>,
        vacancy_ms: Option<u64>,
        forecast: &mut Forecast,
    ) {
        let (health, service) = (survivors.health, &survivors.health.spec.name);
        // A switchover that fails returns the role to a primary whose host then stops.
        if forecast.fate == Fate::Stays && survivors.is_stopped(health.primary) {
            (forecast.fate, forecast.candidate, forecast.loss) =
                (Fate::Stuck, None, Loss::default());
            forecast.blocker = Some(reason!(no_heir));
        }
        let has_fenced = self
            .copy
            .roles()
            .get(service)
            .is_some_and(|it| it.fence.is_some() || it.epoch > health.role.epoch);
        if let (Fate::Stuck, true, Some(instance)) =
            (forecast.fate, has_fenced, played.stalled().next())
        {
            forecast.blocker = Some(reason!(blocked_by_replay, instance));
        }
        if matches!(forecast.fate, Fate::Asks | Fate::Stuck) && self.coordinators.have_majority() {
            forecast.awaited = survivors.standbys_of(health.primary, true).awaited(|_| true);
        }
        match forecast.fate {
            Fate::Stays | Fate::Changes => self.add_writes(survivors, vacancy_ms, forecast),
            Fate::Asks => {
                forecast.blocker = Some(reason!(blocked_by_approval));
                // An agent that leaves ends its session, and the simulation does not know which proofs go
                // with it.
                if self.events.iter().any(|it| matches!(it, Event::Shutdown(_))) {
                    forecast.loss = Loss::default();
                }
            }
            Fate::Stuck if forecast.blocker.is_some() => {}
            Fate::Stuck
                if health.spec.instances.len() == 1 && survivors.is_stopped(health.primary) =>
            {
                forecast.blocker = Some(reason!(blocked_without_standby));
            }
            Fate::Stuck => forecast.blocker = Some(why_stuck(&forecast.plan)),
        }
    }

    /// Without coordinators the role cannot move, and the primary continues only if it can hold.
    fn without_majority(
        &self,
        played: &Played<'_>,
        survivors: &Survivors<'_>,
        forecast: &mut Forecast,
    ) {
        let primary = survivors.health.primary;
        let (left, count) = (self.coordinators.left(), self.coordinators.count);
        let why = reason!(blocked_without_majority, left, count);
        forecast.plan.push((0, why.to_string()));
        if played.serves() && !survivors.is_stopped(primary) && played.outlasts(u64::MAX) {
            (forecast.fate, forecast.candidate) = (Fate::Stays, Some(primary.clone()));
            forecast.loss = Loss::NOTHING;
        } else {
            forecast.blocker = Some(why);
        }
    }

    /// Adds whether commits return. Among equal candidates, the worst result counts.
    fn add_writes(
        &self,
        survivors: &Survivors<'_>,
        vacancy_ms: Option<u64>,
        forecast: &mut Forecast,
    ) {
        let Health { spec, primary: former, .. } = survivors.health;
        // H8: a promotion in another region lifts the block if somebody has chosen it.
        let is_rpo_lifted =
            self.copy.annexes().get(&spec.name).is_some_and(|it| it.rpo_lifted.is_some())
                || self
                    .events
                    .iter()
                    .any(|it| matches!(it, Event::Promoted(to) if !spec.is_near(former, to)));
        // The role change has waited for this replay, whose time may be unknown.
        let replayed = forecast.replay.take().map(|(instance, _)| survivors.replay_of(&instance));
        let mut waits = Vec::from_iter(replayed);
        let mut lacks_copy = None;
        for primary in forecast.primaries() {
            let standbys = survivors.standbys_of(primary, vacancy_ms.is_some());
            // The simulation has covered the replay of the one candidate of a switchover.
            let is_covered = forecast.is_switchover && forecast.equals.is_empty();
            if forecast.fate == Fate::Changes && !is_covered {
                waits.push(survivors.replay_of(primary));
            }
            waits.push(survivors.catch_up_of(primary));
            waits.push(standbys.wait(&self.coordinators, is_rpo_lifted));
            lacks_copy = lacks_copy.or((!standbys.has_copy()).then(|| standbys.awaited(|_| true)));
        }
        forecast.has_copy = lacks_copy.is_none();
        let longest = waits.into_iter().try_fold(Wait::default(), |all, one| Ok(all.and(one?)));
        let longest = match longest {
            Ok(longest) => longest,
            Err(Blocker { why, awaited }) => {
                (forecast.blocker, forecast.awaited) = (Some(why), awaited);
                return;
            }
        };
        // Standbys replay while the role changes, so the two waits overlap.
        let loses_power =
            self.events.iter().any(|it| matches!(it, Event::HostDown(_) | Event::Down(_)));
        let pause_ms = match vacancy_ms {
            Some(ms) => ms.max(longest.ms) + PROMOTION_MS,
            // Commits wait until a leader has noticed the loss of their standby, and has replaced it.
            None if loses_power && longest.ms > 0 => {
                longest.ms + SILENT_STANDBY_MS + self.election_ms()
            }
            None => longest.ms,
        };
        forecast.replay = longest.replay;
        (forecast.pause_ms, forecast.degrades) = (Some(pause_ms), longest.degrades);
        forecast.awaited = lacks_copy.unwrap_or_default();
    }

    /// How long the events leave the coordinators without a leader that can decide.
    fn election_ms(&self) -> u64 {
        let timing = self.live.state.cluster().timing;
        let longest_ms = timing.elect_ms() + timing.dial_ms + FACTS_AFTER.as_ms();
        if self.coordinators.loses_leader { longest_ms.max(ELECTION_MS) } else { 0 }
    }

    /// Runs the leader until the role is settled. Returns how long the service has no primary meanwhile.
    fn play(&mut self, played: &mut Played<'_>, forecast: &mut Forecast) -> Option<u64> {
        let Health { spec, role, primary, .. } = played.health;
        let (name, policy) = (&spec.name, &spec.policy);
        let mut end_ms = PATIENCE_MS
            + self.hook_ms.unwrap_or(0)
            + policy.restart_grace_ms
            + 3 * policy.ttl_ms
            + 2 * policy.placement.hold_limit_ms
            + played.slowest_replay(LONGEST_REPLAY_MS - 1).map_or(0, |(_, ms)| ms);
        let (mut leader, mut ms, mut stopped_ms) = (Rehearsal::new(self.hook_ms), 0, None);
        // The plan counts from the moment in which the leader notices the failure.
        let unnoticed_ms =
            if played.is_up(primary) { 0 } else { SILENT_AFTER.as_ms() } + self.election_ms();
        // A policy can give a silent host longer than that. Its lease runs out meanwhile.
        let is_silent = !played.is_up(primary) && role.fence.is_none() && self.request.is_none();
        let idle_until_ms = match is_silent {
            true => policy.detection.silent_host_ms.saturating_sub(SILENT_AFTER.as_ms()),
            false => 0,
        };
        while ms < end_ms {
            let wall = WallMs(self.live.wall.0 + ms);
            let request = self.request.take();
            for (by, command) in request.into_iter().chain(played.obey(&self.copy, ms)) {
                if let Reply::Rejected(why) = self.apply(wall, by, &command)
                    && ms == 0
                {
                    forecast.plan.push((ms, why.to_string()));
                    return None;
                }
            }
            let newest = self.copy.operations_of(name).last().map(|(_, row)| row);
            let open = newest.filter(|row| {
                matches!(row.phase, Phase::Prepare | Phase::Drain | Phase::Fence | Phase::Approval)
            });
            if !played.serves() || open.is_some_and(|row| row.phase != Phase::Prepare) {
                stopped_ms.get_or_insert(ms);
            }
            let vacancy_ms = stopped_ms.map(|since| ms - since + unnoticed_ms);
            if let Some(row) = newest.filter(|row| row.epoch > Some(role.epoch)) {
                self.note_grant(played, row, ms, forecast);
                // A switchover waits for its candidate's replay while the old primary still accepts writes.
                forecast.replay.take_if(|(_, ms)| stopped_ms >= Some(*ms));
                return vacancy_ms.or(Some(unnoticed_ms));
            }
            forecast.question =
                open.and_then(|row| row.approval.clone()).filter(|it| it.answer.is_none());
            if open.is_none() && played.serves() && !played.is_shutting_down() {
                (forecast.fate, forecast.candidate) = (Fate::Stays, Some(primary.clone()));
                forecast.loss = Loss::NOTHING;
                return vacancy_ms;
            }
            ms = match played.awaited_replay(&self.copy, ms) {
                Some(until_ms) => {
                    end_ms = end_ms.max(until_ms + PATIENCE_MS);
                    until_ms
                }
                None if ms < idle_until_ms => idle_until_ms,
                None if self.decide(&mut leader, played, ms, &mut forecast.plan) => ms + TICK_MS,
                None => ms + TICK_MS.max(ms / 16),
            };
        }
        if let Some(asked) = &forecast.question {
            (forecast.fate, forecast.candidate, forecast.loss) =
                (Fate::Asks, Some(asked.candidate.clone()), asked.loss);
            forecast.equals = played.equals(Some(&asked.candidate));
        }
        None
    }

    fn note_grant(&self, played: &Played<'_>, row: &Operation, ms: u64, forecast: &mut Forecast) {
        let Health { spec, primary, .. } = played.health;
        (forecast.candidate, forecast.miss) = (row.to.clone(), row.miss());
        // The simulated leader has no report of a dead primary, and the real one has.
        let named = |proof| self.live.facts.loss_to_name(&spec.name, primary, proof, row.loss);
        forecast.loss = row.complete.map_or(row.loss, named);
        // The outcome depends on whether the stalled replay of the requested candidate resumes.
        let stalled = played.stalled().find(|name| row.kind.wanted() == Some(*name));
        forecast.replay = stalled
            .map(|name| (name.clone(), LONGEST_REPLAY_MS))
            .or_else(|| played.slowest_replay(ms));
        forecast.is_switchover = row.kind.is_planned();
        forecast.fate = if row.to.as_ref() == Some(primary) { Fate::Stays } else { Fate::Changes };
        let is_open_choice =
            row.kind.wanted().is_none() || !row.kind.is_planned() && row.is_automatic();
        if forecast.fate == Fate::Changes && is_open_choice {
            forecast.equals = played.equals(row.to.as_ref());
        }
    }

    /// Applies one decision of the leader, and returns whether it has proposed anything.
    fn decide(
        &mut self,
        leader: &mut Rehearsal,
        played: &Played<'_>,
        ms: u64,
        plan: &mut Vec<(u64, String)>,
    ) -> bool {
        let (now, wall) = (self.live.now.plus(Micros::from_ms(ms)), WallMs(self.live.wall.0 + ms));
        let (facts, skew) = (played.report(&self.copy, now, ms), SkewVerdict::Agrees);
        let view = View { state: &self.copy, facts: &facts, term: Some(0), skew, now, wall };
        let decision = leader.look(&view, &played.health.spec.name);
        for line in decision.report {
            plan.truncate(MAX_LINES - 1);
            plan.push((ms, line.text.split_once(": ").map_or("", |(_, text)| text).to_owned()));
        }
        for command in &decision.commands {
            self.apply(wall, Principal::cluster(), command);
        }
        !decision.commands.is_empty()
    }

    fn apply(&mut self, wall: WallMs, by: Principal, command: &Command) -> Reply {
        let state = self.copy.to_mut();
        let entry = Entry::at_level(state.level(), wall, by, None, command).encode();
        state.apply(state.revision().next(), &entry).reply
    }
}

/// The leader's last line, without its verdict on the assumed failure.
fn why_stuck(plan: &[(u64, String)]) -> Reason {
    let line = plan.last().map_or("", |(_, text)| text);
    let is_verdict = |word: &str| word.starts_with(char::is_uppercase) && !word.contains(' ');
    let why = line.split_once(NO_FAILOVER).or(line.split_once(": ").filter(|it| is_verdict(it.0)));
    why.map_or(line, |(_, why)| why).into()
}
