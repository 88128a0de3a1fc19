//! Checks forecasts against simulated outcomes: each case picks a random policy, persistent fault
//! and event, requests the forecast and the stop check, triggers the event, and observes the real
//! agent and leader logic. A forecast is *optimistic* if the outcome is worse, which fails the
//! test. It is *pessimistic* if writes resume although it predicted otherwise, which the test only
//! counts and limits.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::mpsc::{Sender, channel};

use regent_core::agent::machine::AgentEvent;
use regent_core::command::{Expect, ServiceSpecCommand, StateCommand};
use regent_core::decide::forecast::{
    Forecast, ForecastEvent, Forecaster, HostSelector, PrimaryRoleOutcome, may_shut_down,
};
use regent_core::decide::roles::LeaderView;
use regent_core::decide::voters::Voter;
use regent_core::id::{Epoch, InstanceName, Locality, NodeId};
use regent_core::lease::skew::SkewVerdict;
use regent_core::mutant::{self, Mutant};
use regent_core::spec::{
    FailoverApproval, FailoverScope, OnCoordinatorLoss, OnLossBoundViolation, ReplicationMode,
    SyncStandbyScope,
};
use regent_core::state::moves::ZoneOrRegion;
use regent_core::state::permits::StopCheckResult;
use regent_core::time::WallMs;
use regent_test_support::for_each_seed;

use super::foresight::newest_world;
use super::net::End;
use super::plan::{index_of, instance_name, service_name};
use super::world::{Place, World};
use super::{Options, Profile};
use crate::agents::machine::{MS, SECOND, Time};

/// `REGENT_FORECASTS` sets another number.
const CASES: u64 = 500;
/// Each step of a simulated agent can take a second, and the forecast assumes quick ones.
const PAUSE_DIFFERS: Time = 4 * SECOND;
/// A forecast's bound is that of an instant before the event. Two renewals and a slow stop may lie between.
const LOSS_DIFFERS_MS: u64 = 1_000;
/// A hold limit or a hard RPO can stop the writes this long after the event.
const WATCHED: Time = 14 * SECOND;
/// The leader waits 30 s before some approval requests.
const WATCHED_WITHOUT_WRITES: Time = 42 * SECOND;
/// The longest pause of a shutdown that the stop check calls safe.
const SAFE_PAUSE: Time = 8 * SECOND;
const FOREVER: Time = 1_000 * SECOND;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Judgement {
    Right(PrimaryRoleOutcome, bool),
    Pessimistic(String),
    Optimistic(String),
}

/// One case under way.
struct Trial {
    /// The state and the event, for a message.
    story: String,
    forecast: Forecast,
    /// The stop check has allowed the event without any cost.
    is_called_safe: bool,
    is_shutdown: bool,
    before: (Epoch, InstanceName),
    had_copy: bool,
    caused_at: Time,
    longest_pause: Time,
    result: Sender<Judgement>,
}

impl World {
    fn vary_policy(&mut self) {
        let mut spec = Box::new(self.plan.spec());
        let policy = &mut spec.policy;
        match self.beside.below(16) {
            0 => policy.loss_bound.on_violation = OnLossBoundViolation::Refuse,
            1 => policy.max_failover_scope = FailoverScope::Any,
            2 => policy.ask_before_failover = Some(FailoverApproval::Always),
            3 => policy.on_coordinator_loss = OnCoordinatorLoss::Stop,
            4 | 5 => policy.placement.hold_limit_ms = 0,
            6 => self.freeze_until(FOREVER),
            7 => self.set_pause(true),
            8 => policy.detection.silent_host_ms = policy.ttl_ms,
            _ => {}
        }
        self.person(&StateCommand::Spec(ServiceSpecCommand::Put {
            spec,
            expect: Expect::Any,
            settings: None,
        }));
    }

    /// Begins a lasting fault of a standby, and describes it.
    fn begin_fault(&mut self) -> String {
        let (primary, last) =
            (self.holder().expect("the service has begun"), self.plan.instances - 1);
        let standby = self.other_than(primary);
        match self.beside.below(10) {
            0 => {
                self.power_off(standby);
                format!("{standby} is off")
            }
            1 => {
                self.net.cut(End::Instance(primary), End::Instance(standby));
                self.net.cut(End::Instance(standby), End::Instance(primary));
                format!("{standby} is cut off from the primary")
            }
            2 | 3 => {
                self.stall_replay(standby, FOREVER);
                format!("the replay of {standby} stalls")
            }
            4 => {
                self.die_for(standby, FOREVER);
                format!("the agent of {standby} is down")
            }
            5 | 6 if self.plan.spare && self.plan.mode == ReplicationMode::Lease => {
                self.routine_maintenance.delayed = Some(last);
                self.stall_replay(last, FOREVER);
                self.crash_server(last);
                format!("the delayed standby {last} has restarted")
            }
            // If each commit waited for that link, the service would be all but down before the event.
            7 if self.plan.scope != SyncStandbyScope::Regions
                && !self.is_always_awaited(standby) =>
            {
                self.routine_maintenance.slow_link =
                    Some((standby, self.hosts[standby].dir.wal.flushed, self.now));
                format!("the link to {standby} is slow")
            }
            _ => "all instances run".to_owned(),
        }
    }

    fn is_always_awaited(&self, standby: usize) -> bool {
        let set = self.coord.role().and_then(|role| role.set.as_ref());
        set.is_some_and(|it| {
            it.members.contains(&instance_name(standby)) && it.members.len() == it.k as usize
        })
    }

    fn maybe_stop_coordinator(&mut self) {
        if self.beside.chance(350) {
            let node = self.beside.index(self.coord.nodes.len());
            self.node_dies(node, FOREVER);
        }
    }

    fn other_than(&mut self, primary: usize) -> usize {
        (primary + 1 + self.beside.index(self.plan.instances - 1)) % self.plan.instances
    }

    /// The coordinators share the hosts of the first instances, as in the installation guide, or are alone.
    fn place_voters(&mut self) -> Vec<Voter> {
        let (spec, is_shared) = (self.plan.spec(), self.beside.chance(700));
        let voter = |n: usize| {
            let alone = || Locality {
                region: "other".into(),
                zone: format!("n{n}"),
                host: format!("n{n}"),
            };
            let shared =
                spec.instances.get(n).filter(|_| is_shared).map(|one| one.locality.clone());
            let (is_leader, is_current) = (self.coord.leader == n, self.coord.nodes[n].up);
            Voter {
                node: NodeId(n as u64),
                locality: shared.unwrap_or_else(alone),
                is_leader,
                is_current,
            }
        };
        (0..self.coord.nodes.len()).map(voter).collect()
    }

    fn draw_event(&mut self, primary: usize) -> ForecastEvent {
        let (spec, standby) = (self.plan.spec(), self.other_than(primary));
        let any = if self.beside.chance(500) { primary } else { standby };
        let (one, host) = (&spec.instances[any], HostSelector::of_instance(&spec.instances[any]));
        let region = one.locality.region.clone();
        match self.beside.below(16) {
            0 | 1 => ForecastEvent::Kill(one.name.clone()),
            2 => ForecastEvent::Crash(one.name.clone()),
            3..6 if spec.instances[standby].priority > 0 => {
                ForecastEvent::Switchover(instance_name(standby))
            }
            6 => ForecastEvent::Down(ZoneOrRegion { region, zone: one.locality.zone.clone() }),
            7 | 8 if self.plan.far > 0 => {
                ForecastEvent::Down(ZoneOrRegion { region, zone: String::new() })
            }
            9..13 => ForecastEvent::Shutdown(host),
            _ => ForecastEvent::HostDown(host),
        }
    }

    fn predict(&mut self, faults: &str, omitted: Option<Mutant>, result: Sender<Judgement>) {
        let primary = self.holder().expect("the service has begun");
        let (voters, events) = (self.place_voters(), [self.draw_event(primary)]);
        let coord = &self.coord;
        let (now, wall) = (coord.nodes[coord.leader].machine.read(self.now), WallMs(self.now / MS));
        let (state, facts, skew) = (&coord.state, &coord.facts, SkewVerdict::Agrees);
        let view = LeaderView { state, facts, term: None, skew, now, wall };
        let ask = || {
            let forecast = Forecaster::new(&view, &events, &voters, None).predict(&service_name());
            let ForecastEvent::Shutdown(host) = &events[0] else { return (forecast, false) };
            let verdicts =
                may_shut_down(&view, host, &voters, state.services().values().map(|it| &it.spec));
            (forecast, verdicts.iter().all(|it| it.answer == StopCheckResult::Safe))
        };
        let (forecast, is_safe) = mutant::with_rule_disabled(omitted, ask);
        let policy = &state.services()[&service_name()].spec.policy;
        let absent = voters.iter().filter(|it| !it.is_current).count();
        let story = format!(
            "{:?}, {} instances, {} far, hard RPO {}, {:?}; {faults}; \
             coordinators down: {absent}; primary {primary}; {events:?}",
            self.plan.mode,
            self.plan.instances,
            self.plan.far,
            self.plan.hard_rpo_ms,
            policy.on_coordinator_loss
        );
        let trial = Trial {
            story,
            forecast,
            // A service that is down already cannot be harmed.
            is_called_safe: is_safe && self.now < coord.summary.committed_at + SECOND,
            before: (coord.role().expect("it has a holder").epoch, instance_name(primary)),
            is_shutdown: matches!(events[0], ForecastEvent::Shutdown(_)),
            had_copy: self.has_copy(true),
            caused_at: self.now,
            longest_pause: 0,
            result,
        };
        self.make_happen(&events[0], &voters);
        self.watch(trial);
    }

    fn make_happen(&mut self, event: &ForecastEvent, voters: &[Voter]) {
        for voter in voters.iter().filter(|it| event.stops_coordinator(&it.locality)) {
            self.node_dies(voter.node.0 as usize, FOREVER);
            // A coordinator that stops cleanly hands its leadership over.
            if voter.is_leader && matches!(event, ForecastEvent::Shutdown(_)) {
                self.elect();
            }
        }
        for (i, one) in self
            .plan
            .spec()
            .instances
            .iter()
            .enumerate()
            .filter(|(_, one)| event.affects_instance(one))
        {
            match event {
                ForecastEvent::Crash(_) => self.crash_server(i),
                ForecastEvent::Switchover(_) => self.switch_over(Some(one.name.clone())),
                ForecastEvent::Shutdown(_) if self.hosts[i].agent.is_some() => {
                    self.drive(i, AgentEvent::HostStops)
                }
                _ => self.power_off(i),
            }
        }
    }

    /// Whether a running standby has nearly all WAL of the primary.
    fn has_copy(&self, needs_agent: bool) -> bool {
        let Some(primary) = self.holder() else { return false };
        let wal = &self.hosts[primary].dir.wal;
        (0..self.plan.instances).filter(|i| *i != primary).any(|i| {
            let host = &self.hosts[i];
            let streams = host.server.as_ref().is_some_and(|it| it.receiver.is_some());
            streams
                && (host.agent.is_some() || !needs_agent)
                && host.dir.wal.flushed + 30 >= wal.flushed
        })
    }

    fn watch(&mut self, mut trial: Trial) {
        let pause = self.now - self.coord.summary.committed_at.max(trial.caused_at);
        trial.longest_pause = trial.longest_pause.max(pause);
        let expected = trial.forecast.pause_ms.map_or(0, |ms| ms * MS);
        let watched =
            if pause < SECOND { expected + WATCHED } else { expected + WATCHED_WITHOUT_WRITES };
        if self.now < trial.caused_at + watched {
            return self.later(100 * MS, Place::World, |world| world.watch(trial));
        }
        let real = self.happened(&trial.before, pause < SECOND);
        let tell = |what: &str| {
            format!("{}: {what}. Forecast: {}. Reality: {real}", trial.story, trial.forecast)
        };
        let judgement = match self.how_worse(&trial, &real) {
            Some(how) => Judgement::Optimistic(tell(&how)),
            None if real.accepts_writes_unattended()
                && !trial.forecast.accepts_writes_unattended() =>
            {
                Judgement::Pessimistic(tell("writes have returned"))
            }
            None => Judgement::Right(real.role_outcome, real.accepts_writes_unattended()),
        };
        trial.result.send(judgement).expect("the test listens");
        self.finish();
    }

    /// How reality is worse than what the operator was told.
    fn how_worse(&self, trial: &Trial, real: &Forecast) -> Option<String> {
        let (said, pause_ms) = (&trial.forecast, trial.longest_pause / MS);
        let is_expected = real
            .candidate
            .as_ref()
            .is_some_and(|it| said.possible_primaries().any(|one| one == it));
        // A switchover without a named candidate may choose any standby, which then fetches all WAL.
        let is_expected = is_expected || trial.is_shutdown && said.is_switchover;
        let loses_more = match (real.loss.ms, said.loss.ms) {
            (_, None) => false,
            (None, Some(_)) => true,
            (Some(real), Some(0)) => real > 0,
            (Some(real), Some(said)) => real > said + LOSS_DIFFERS_MS,
        };
        // The ceiling of a request is that of its candidate before it has fetched the WAL that it lacks.
        let old = End::Instance(index_of(&trial.before.1));
        let asks_before_fetch = real.role_outcome == PrimaryRoleOutcome::Asks
            && real
                .possible_primaries()
                .any(|it| !self.net.joins(old, End::Instance(index_of(it))));
        Some(match said.pause_ms {
            _ if trial.is_called_safe && trial.longest_pause > SAFE_PAUSE => {
                format!("the stop was called safe, and writes paused for {pause_ms} ms")
            }
            _ if trial.is_called_safe && trial.had_copy && !self.has_copy(false) => {
                "the stop was called safe, and no standby has a copy".to_owned()
            }
            Some(ms) if trial.longest_pause > ms * MS + PAUSE_DIFFERS => {
                format!("writes paused for {pause_ms} ms instead of {ms}")
            }
            Some(_) if real.role_outcome != said.role_outcome || !is_expected => {
                "another instance is the primary".to_owned()
            }
            Some(_) if said.has_copy && trial.had_copy && !self.has_copy(false) => {
                "no standby has a copy".to_owned()
            }
            None if said.role_outcome == PrimaryRoleOutcome::Asks
                && real.role_outcome == PrimaryRoleOutcome::Stuck =>
            {
                "no approval was requested".to_owned()
            }
            _ if said.role_outcome == real.role_outcome && loses_more && !asks_before_fetch => {
                format!("the loss bound is {:?} ms", real.loss.ms)
            }
            _ => return None,
        })
    }
}

fn trial(seed: u64, omitted: Option<Mutant>) -> Judgement {
    let profile = if seed.is_multiple_of(3) { Profile::Regions } else { Profile::Quiet };
    let trace = std::env::var("REGENT_TRACE_CASE").is_ok_and(|it| it == seed.to_string());
    let options = Options { profile, liveness: false, pages: false, trace, ..Options::default() };
    // Some seeds draw an older feature level, so each case has several.
    let mut worlds = (seed * 100..).filter_map(|seed| newest_world(seed, &options));
    let mut world = worlds.next().expect("most seeds have the newest level");
    (world.plan.between, world.plan.answers) = (0, 0);
    // A shutdown that hangs is a second fault, which no forecast can know.
    (world.plan.after_stop, world.plan.has_hiccups) = (10 * MS, false);
    world.plan.weights = Profile::Quiet.weights(&mut world.beside);
    let (result, heard) = channel();
    world.later(3 * SECOND, Place::World, World::maybe_stop_coordinator);
    world.later(6 * SECOND, Place::World, World::vary_policy);
    world.later(7 * SECOND, Place::World, move |world| {
        let faults = world.begin_fault();
        world.later(9 * SECOND, Place::World, move |world| world.predict(&faults, omitted, result));
    });
    assert_eq!(world.run().violations, [""; 0], "case {seed}");
    heard.try_recv().unwrap_or_else(|_| panic!("case {seed} has not ended"))
}

#[test]
fn no_forecast_is_optimistic_and_few_are_pessimistic() {
    let number =
        |name: &str| std::env::var(name).ok().map(|it| it.parse::<u64>().expect("a number"));
    let (first, count) = match number("REGENT_TRACE_CASE") {
        Some(case) => (case, 1),
        None => (1, number("REGENT_FORECASTS").unwrap_or(CASES)),
    };
    let all = Mutex::new(BTreeMap::new());
    for_each_seed(first, count, 2, |seed| {
        let judgement = trial(seed, None);
        all.lock().expect("no case has panicked").insert(seed, judgement);
    });
    let (mut right, mut pessimistic, mut optimistic) = (BTreeMap::<_, u64>::new(), 0, Vec::new());
    for (seed, judgement) in all.into_inner().expect("no case has panicked") {
        match judgement {
            Judgement::Right(fate, takes_writes) => {
                *right.entry((fate, takes_writes)).or_default() += 1
            }
            Judgement::Pessimistic(story) => {
                println!("pessimistic in case {seed}: {story}");
                pessimistic += 1;
            }
            Judgement::Optimistic(story) => optimistic.push(format!("case {seed}: {story}")),
        }
    }
    println!(
        "{count} cases: {} optimistic, {pessimistic} pessimistic; right: {right:?}",
        optimistic.len()
    );
    assert!(optimistic.is_empty(), "REGENT_TRACE_CASE=N prints a case\n{}", optimistic.join("\n"));
    assert!(pessimistic <= count / 20, "a model that always denies writes would pass otherwise");
    assert_eq!(
        right.len(),
        6,
        "each fate occurs, and the two with a primary both with and without writes"
    );
}

#[test]
fn a_forecast_that_lacks_any_one_fact_is_caught() {
    for fact in Mutant::FORECAST_MUTANTS {
        let is_optimistic =
            |seed: &u64| matches!(trial(*seed, Some(fact)), Judgement::Optimistic(_));
        let found = (1..=10 * CASES).find(is_optimistic);
        println!("{fact:?}: case {found:?}");
        assert!(found.is_some(), "{fact:?}");
    }
}
