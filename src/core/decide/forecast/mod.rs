//! What would happen if: `regent simulate`, and the check before each step of a drill.
//!
//! It has no rules of its own for failovers. The leader's decider and `apply` run on a copy of the state, and
//! played instances obey at once, or after their replay. A forecast knows nothing of the time of a promotion.

mod next;
mod played;

use std::fmt;

pub use self::next::NextFailover;
use self::played::Played;
use super::health::Health;
use super::roles::{Rehearsal, View};
use super::voters::Voter;
use crate::authz::Principal;
use crate::command::{Command, Entry};
use crate::id::{InstanceName, ServiceName};
use crate::lease::skew::SkewVerdict;
use crate::reason::Reason;
use crate::reply::Reply;
use crate::role::{Loss, Phase};
use crate::spec::{InstanceSpec, TooFewSync};
use crate::state::State;
use crate::state::moves::Area;
use crate::state::role::row::Approval;
use crate::time::{Micros, WallMs};

/// Beside leases and holds, the leader waits for nothing longer than this.
const PATIENCE_MS: u64 = 60_000;
/// The shortest time between two looks. It grows with the time that has passed.
const TICK_MS: u64 = 100;
/// The lines of a plan that are kept.
const MAX_LINES: usize = 24;

/// What is supposed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The host of this instance dies.
    Kill(InstanceName),
    /// Its postmaster dies, and its agent lives.
    Crash(InstanceName),
    /// All hosts there die, those of nodes too.
    Down(Area),
    /// This standby lacks the WAL of so many milliseconds.
    Lag(InstanceName, u64),
    /// Its agent reaches no node for so many milliseconds.
    Cut(InstanceName, u64),
    /// A switchover to it begins.
    Switchover(InstanceName),
}

impl Event {
    /// Whether it happens to this instance.
    pub fn hits(&self, one: &InstanceSpec) -> bool {
        match self {
            Self::Down(area) => area.holds(&one.locality),
            Self::Kill(name)
            | Self::Crash(name)
            | Self::Lag(name, _)
            | Self::Cut(name, _)
            | Self::Switchover(name) => *name == one.name,
        }
    }
}

/// What becomes of the role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// The primary keeps it.
    Stays,
    /// Another instance gets it, without people.
    Changes,
    /// People are asked.
    Asks,
    /// No instance can get it.
    #[default]
    Stuck,
}

worded!(Fate { Stays = "stays", Changes = "changes", Asks = "asks", Stuck = "stuck" });

/// What would become of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Forecast {
    /// What becomes of the role.
    pub fate: Fate,
    /// The primary afterwards, or the instance that people are asked about.
    pub candidate: Option<InstanceName>,
    /// Standbys that are as current. One of them goes first if it has received more in that moment.
    pub equals: Vec<InstanceName>,
    /// The bound of the loss.
    pub loss: Loss,
    /// Whether commits return afterwards, with no person's help.
    pub takes_writes: bool,
    /// What people are asked.
    pub question: Option<Approval>,
    /// How a role change would miss its goal.
    pub miss: Option<Reason>,
    /// The standby whose replay the role change waits for, and for how many milliseconds.
    pub replay: Option<(InstanceName, u64)>,
    /// Why a standby may spoil this outcome.
    pub doubt: Option<Reason>,
    /// What the leader does and waits for, with the milliseconds since the failure was noticed.
    pub plan: Vec<(u64, String)>,
}

impl fmt::Display for Forecast {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> =
            self.candidate.iter().chain(&self.equals).map(InstanceName::as_str).collect();
        let (names, last) = (names.join(" or "), self.plan.last().map_or("", |(_, text)| text));
        let but = match (self.takes_writes, self.equals.is_empty()) {
            (true, _) => "",
            (false, true) => ", but its commits wait for a standby",
            (false, false) => ", but its commits may wait for a standby",
        };
        let replay = self.replay.as_ref().map(|(instance, ms)| {
            format!(
                "{but}; writes wait {}, for the replay of {instance}",
                super::summary::about(*ms)
            )
        });
        let but = replay.as_deref().unwrap_or(but);
        let doubt = self.doubt.as_ref().map(|why| format!("{but}; {why}"));
        let but = doubt.as_deref().unwrap_or(but);
        match self.fate {
            Fate::Stays => write!(f, "{names} stays primary{but}"),
            Fate::Changes if self.loss == Loss::NOTHING => {
                write!(f, "{names} becomes primary, and nothing is lost{but}")
            }
            Fate::Changes if self.loss == Loss::default() => {
                write!(f, "{names} becomes primary, and the loss has no known bound{but}")
            }
            Fate::Changes => {
                write!(f, "{names} becomes primary, and at most {} are lost{but}", self.loss)
            }
            Fate::Asks => write!(
                f,
                "a failover needs approval: {}",
                self.question.as_ref().map_or(&Reason::NONE, |it| &it.question)
            ),
            Fate::Stuck => write!(f, "no instance becomes primary: {last}"),
        }
    }
}

/// Forecasts for the services of one cluster.
pub struct Forecaster<'f> {
    live: &'f View<'f>,
    events: &'f [Event],
    has_majority: bool,
    hook_ms: Option<u64>,
    copy: State,
    /// A role change that somebody asks for at the start.
    request: Option<(Principal, Command)>,
}

impl<'f> Forecaster<'f> {
    /// Without `voters`, the nodes are taken to live. `hook_ms`: a fence hook is there, and works.
    pub fn new(
        live: &'f View<'f>,
        events: &'f [Event],
        voters: &[Voter],
        hook_ms: Option<u64>,
    ) -> Self {
        let copy = live.state.clone();
        let mut this = Self { live, events, has_majority: true, hook_ms, copy, request: None };
        this.suppose(events, voters);
        this
    }

    /// Replaces the events for the services that were not asked for yet. That saves a copy of the state.
    pub(super) fn suppose(&mut self, events: &'f [Event], voters: &[Voter]) {
        let is_hit = |voter: &Voter| {
            events.iter().any(|it| matches!(it, Event::Down(area) if area.holds(&voter.place)))
        };
        let left = voters
            .iter()
            .filter(|voter| (voter.is_current || voter.leads) && !is_hit(voter))
            .count();
        self.has_majority = !voters.iter().any(is_hit) || left * 2 > voters.len();
        self.events = events;
    }

    /// The forecast for a role change that `by` asks for now.
    pub fn of_request(
        mut self,
        service: &ServiceName,
        by: Principal,
        command: Command,
    ) -> Forecast {
        self.request = Some((by, command));
        self.of(service)
    }

    /// Whether enough nodes are left to decide.
    pub fn has_majority(&self) -> bool {
        self.has_majority
    }

    /// The forecast for one service. Each service can be asked for once.
    pub fn of(&mut self, service: &ServiceName) -> Forecast {
        let health = match Health::of(self.live, service) {
            Ok(health) => health,
            Err(why) => {
                return Forecast { plan: vec![(0, why.to_string())], ..Forecast::default() };
            }
        };
        let mut played = Played::new(health, self.events);
        let mut forecast = Forecast::default();
        if self.has_majority {
            self.play(&mut played, &mut forecast);
        } else {
            forecast.plan.push((
                0,
                "the nodes have no majority, so they cannot fail over or renew leases".to_owned(),
            ));
            if played.is_up(health.primary) && played.outlasts(u64::MAX) {
                (forecast.fate, forecast.candidate, forecast.loss) =
                    (Fate::Stays, Some(health.primary.clone()), Loss::NOTHING);
            }
        }
        let degrades =
            self.has_majority && health.spec.policy.on_too_few_sync == TooFewSync::Degrade;
        let blocks = health.spec.policy.placement.hard_rpo_ms().is_some()
            && self.copy.annexes().get(service).is_none_or(|it| it.rpo_lifted.is_none());
        forecast.takes_writes = matches!(forecast.fate, Fate::Stays | Fate::Changes)
            && forecast.candidate.is_some()
            && forecast.candidate.iter().chain(&forecast.equals).all(|primary| {
                (degrades || health.has_standbys(primary, |name| played.is_up(name)))
                    && (!blocks || health.spec.remote_heirs(primary).any(|it| played.is_up(it)))
            });
        if forecast.fate == Fate::Changes {
            forecast.doubt =
                played.doubt(&Vec::from_iter(forecast.candidate.iter().chain(&forecast.equals)));
        }
        forecast
    }

    fn play(&mut self, played: &mut Played<'_>, forecast: &mut Forecast) {
        let Health { spec, role, primary, .. } = played.health;
        let (name, policy) = (&spec.name, &spec.policy);
        let end_ms = PATIENCE_MS
            + policy.restart_grace_ms
            + 3 * policy.ttl_ms
            + 2 * policy.placement.hold_limit_ms
            + played.slowest_replay(u64::MAX).map_or(0, |(_, ms)| ms);
        let (mut leader, mut ms) = (Rehearsal::new(self.hook_ms), 0);
        while ms < end_ms {
            let (now, wall) =
                (self.live.now.plus(Micros::from_ms(ms)), WallMs(self.live.wall.0 + ms));
            let request = self.request.take();
            for (by, command) in request.into_iter().chain(played.obey(&self.copy, ms)) {
                if let Reply::Rejected(why) = self.apply(wall, by, &command)
                    && ms == 0
                {
                    return forecast.plan.push((ms, why.to_string()));
                }
            }
            let newest = self.copy.operations_of(name).last().map(|(_, row)| row);
            if let Some(row) = newest.filter(|row| row.epoch > Some(role.epoch)) {
                (forecast.candidate, forecast.miss) = (row.to.clone(), row.miss());
                // The played leader has no report of a dead primary, and the real one has.
                let named = |proof| self.live.facts.loss_to_name(name, primary, proof, row.loss);
                forecast.loss = row.complete.map_or(row.loss, named);
                forecast.replay = played.slowest_replay(ms);
                forecast.fate =
                    if row.to.as_ref() == Some(primary) { Fate::Stays } else { Fate::Changes };
                if forecast.fate == Fate::Changes
                    && !row.kind.is_planned()
                    && (row.is_automatic() || row.kind.wanted().is_none())
                {
                    forecast.equals = played.equals(row.to.as_ref());
                }
                return;
            }
            let is_open = |phase| {
                matches!(phase, Phase::Prepare | Phase::Drain | Phase::Fence | Phase::Approval)
            };
            let open = newest.filter(|row| is_open(row.phase));
            forecast.question =
                open.and_then(|row| row.approval.clone()).filter(|it| it.answer.is_none());
            if open.is_none() && played.serves() {
                (forecast.fate, forecast.candidate, forecast.loss) =
                    (Fate::Stays, Some(primary.clone()), Loss::NOTHING);
                return;
            }
            if let Some(until_ms) = played.awaited_replay(&self.copy, ms) {
                ms = until_ms;
                continue;
            }
            let facts = played.report(&self.copy, now);
            let view = View {
                state: &self.copy,
                facts: &facts,
                term: Some(0),
                skew: SkewVerdict::Agrees,
                now,
                wall,
            };
            let decision = leader.look(&view, name);
            for line in decision.report {
                forecast.plan.truncate(MAX_LINES - 1);
                forecast
                    .plan
                    .push((ms, line.text.split_once(": ").map_or("", |(_, text)| text).to_owned()));
            }
            for command in &decision.commands {
                self.apply(wall, Principal::cluster(), command);
            }
            ms += if decision.commands.is_empty() { TICK_MS.max(ms / 16) } else { TICK_MS };
        }
        if let Some(asked) = &forecast.question {
            (forecast.fate, forecast.candidate, forecast.loss) =
                (Fate::Asks, Some(asked.candidate.clone()), asked.loss);
            forecast.equals = played.equals(Some(&asked.candidate));
        }
    }

    fn apply(&mut self, wall: WallMs, by: Principal, command: &Command) -> Reply {
        self.copy
            .apply(
                self.copy.revision().next(),
                &Entry::at_level(self.copy.level(), wall, by, None, command).encode(),
            )
            .reply
    }
}
