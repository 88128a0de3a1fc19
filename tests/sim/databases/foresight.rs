//! Tests the accuracy of failover forecasts. Each case requests a forecast for a fault, injects the
//! fault, and compares the forecast with what the real agent and leader logic then does on
//! simulated PostgreSQL.

use std::collections::BTreeMap;
use std::sync::mpsc::{Sender, channel};

use regent_core::calendar::{TimeSpan, WindowSchedule};
use regent_core::command::{Expect, ServiceSpecCommand, StateCommand, WindowCommand};
use regent_core::decide::forecast::{Forecast, ForecastEvent, Forecaster, PrimaryRoleOutcome};
use regent_core::decide::roles::LeaderView;
use regent_core::id::{Epoch, InstanceName};
use regent_core::lease::skew::SkewVerdict;
use regent_core::role::DataLoss;
use regent_core::spec::{FailoverScope, OnLossBoundViolation, ReplicationMode};
use regent_core::state::moves::ZoneOrRegion;
use regent_core::state::version::FEATURE_LEVEL;
use regent_core::state::windows::{WindowKind, WindowSelector, WindowSpec};
use regent_core::time::WallMs;

use super::net::End;
use super::plan::{index_of, instance_name, service_name};
use super::world::{Place, World};
use super::{Options, Profile};
use crate::agents::machine::{MS, SECOND, Time};

const CASES: u64 = 1_000;
/// A service that takes no writes is watched for this long: the leader waits 30 s before some questions.
const WATCHED: Time = 42 * SECOND;
/// Far above the usual bound of lease mode.
const LAG_MS: u64 = 5_000;
/// A forecast's bound is that of an instant before the fault. Two renewals and a slow stop may lie between.
const LOSS_DIFFERS_MS: u64 = 1_000;

/// One case under way.
struct Trial {
    events: Vec<ForecastEvent>,
    forecast: Forecast,
    before: (Epoch, InstanceName),
    struck_at: Time,
    result: Sender<Result<PrimaryRoleOutcome, String>>,
}

impl World {
    pub(super) fn freeze_until(&mut self, end: Time) {
        let when = WindowSchedule::Once(TimeSpan::starting_at(WallMs(0), end / MS));
        let spec = WindowSpec {
            kind: WindowKind::Freeze,
            selector: WindowSelector::default(),
            when,
            reason: "sale".into(),
        };
        self.commit_now(&StateCommand::Window(WindowCommand::Add { spec: Box::new(spec) }));
    }

    /// Some services have another policy, a freeze, a pause, or a standby that is gone already.
    fn vary(&mut self) {
        let mut spec = Box::new(self.plan.spec());
        match self.beside.below(12) {
            0 => spec.policy.loss_bound.on_violation = OnLossBoundViolation::Refuse,
            1 => spec.policy.max_failover_scope = FailoverScope::Any,
            2 => self.freeze_until(1_000 * SECOND),
            3 => self.set_pause(true),
            4 | 5 if self.holder() != Some(1) => self.power_off(1),
            _ => {}
        }
        self.person(&StateCommand::Spec(ServiceSpecCommand::Put {
            spec,
            expect: Expect::Any,
            settings: None,
        }));
    }

    fn draw_events(&mut self, primary: usize) -> Vec<ForecastEvent> {
        let other =
            (primary + 1 + self.beside.index(self.plan.instances - 1)) % self.plan.instances;
        let (name, area) = (instance_name, |region: &str, zone| {
            ForecastEvent::Down(ZoneOrRegion { region: region.into(), zone })
        });
        match self.beside.below(16) {
            0 => vec![ForecastEvent::Kill(name(other))],
            1 => vec![ForecastEvent::Kill(name(primary)), ForecastEvent::Kill(name(other))],
            2 if self.plan.far > 0 => vec![area(self.plan.region(other), String::new())],
            3 | 4 => vec![area("", format!("z{primary}"))],
            5..8 => vec![ForecastEvent::Crash(name(primary))],
            // In quorum mode the model has no standby that lags and stays in its set.
            8..12 if self.plan.mode == ReplicationMode::Lease => {
                vec![ForecastEvent::Kill(name(primary)), ForecastEvent::Lag(name(other), LAG_MS)]
            }
            _ => vec![ForecastEvent::Kill(name(primary))],
        }
    }

    fn foresee(&mut self, result: Sender<Result<PrimaryRoleOutcome, String>>) {
        let primary = self.holder().expect("the service has begun");
        let (events, coord) = (self.draw_events(primary), &self.coord);
        let (now, wall) = (coord.nodes[coord.leader].machine.read(self.now), WallMs(self.now / MS));
        let view = LeaderView {
            state: &coord.state,
            facts: &coord.facts,
            term: None,
            skew: SkewVerdict::Agrees,
            now,
            wall,
        };
        let forecast = Forecaster::new(&view, &events, &[], None).predict(&service_name());
        let (before, mut wait) =
            ((coord.role().expect("it has a holder").epoch, instance_name(primary)), 0);
        if let Some(ForecastEvent::Lag(name, ms)) = events.last() {
            self.net.cut(End::Instance(primary), End::Instance(index_of(name)));
            wait = ms * MS;
        }
        let trial = Trial { events, forecast, before, struck_at: self.now + wait, result };
        self.later(wait, Place::World, |world| world.cause(trial));
    }

    fn cause(&mut self, trial: Trial) {
        for (i, one) in self.plan.spec().instances.iter().enumerate() {
            match trial.events.iter().find(|event| event.affects_instance(one)) {
                Some(ForecastEvent::Kill(_) | ForecastEvent::Down(_)) => self.power_off(i),
                Some(ForecastEvent::Crash(_)) => self.crash_server(i),
                _ => {}
            }
        }
        self.later(3 * SECOND, Place::World, |world| world.await_end(trial, u64::MAX));
    }

    fn await_end(&mut self, trial: Trial, acked_before: u64) {
        let acked = self.check.stats.acked;
        if acked <= acked_before && self.now < trial.struck_at + WATCHED {
            return self.later(SECOND, Place::World, move |world| world.await_end(trial, acked));
        }
        let (real, said) = (self.happened(&trial.before, acked > acked_before), &trial.forecast);
        let is_near = match (real.loss.ms, said.loss.ms) {
            (Some(real @ 1..), Some(said @ 1..)) => real.abs_diff(said) <= LOSS_DIFFERS_MS,
            (real, said) => real == said,
        };
        let overrides = |it: &Forecast| {
            it.approval_request.clone().and_then(|asked| asked.terms).map(|terms| terms.overrides)
        };
        // Of equal candidates, the forecast speaks of the one with the fewest standbys.
        let is_luckier = real.accepts_writes_unattended() && !said.tied_candidates.is_empty();
        let agrees = (real.role_outcome, overrides(&real)) == (said.role_outcome, overrides(said))
            && (real.accepts_writes_unattended() == said.accepts_writes_unattended() || is_luckier)
            && (real.candidate == said.candidate
                || real.candidate.as_ref().is_some_and(|it| said.tied_candidates.contains(it)))
            && is_near;
        let tell = |it: &Forecast| format!("{it} ({:?} ms, {:?})", it.loss.ms, overrides(it));
        let differs = || format!("{:?}: said {}; but {}", trial.events, tell(said), tell(&real));
        trial
            .result
            .send(agrees.then_some(real.role_outcome).ok_or_else(differs))
            .expect("the test listens");
        self.finish();
    }

    pub(super) fn happened(
        &self,
        (epoch, primary): &(Epoch, InstanceName),
        takes_writes: bool,
    ) -> Forecast {
        let (name, role) = (service_name(), self.coord.role().expect("it had one"));
        let rows = || self.coord.state.role_operations_of(&name).map(|(_, row)| row);
        let granted =
            rows().find(|row| row.epoch > Some(*epoch) && row.to.as_ref() != Some(primary));
        let approval_request = rows()
            .next_back()
            .filter(|row| !row.phase.is_finished() && granted.is_none())
            .and_then(|row| row.approval.clone());
        let runs =
            self.hosts[index_of(primary)].server.as_ref().is_some_and(|server| server.primary)
                && role.fence.is_none();
        let (role_outcome, candidate, loss) = match (granted, &approval_request) {
            (Some(row), _) => (PrimaryRoleOutcome::Changes, row.to.clone(), row.loss),
            (None, Some(asked)) => {
                (PrimaryRoleOutcome::Asks, Some(asked.candidate.clone()), asked.loss)
            }
            _ if runs => (PrimaryRoleOutcome::Stays, Some(primary.clone()), DataLoss::ZERO),
            _ => (PrimaryRoleOutcome::Stuck, None, DataLoss::default()),
        };
        let pause_ms = takes_writes.then_some(0);
        Forecast {
            role_outcome,
            candidate,
            loss,
            pause_ms,
            approval_request,
            ..Forecast::default()
        }
    }
}

pub(super) fn newest_world(seed: u64, options: &Options) -> Option<World> {
    Some(World::new(seed, options)).filter(|world| world.plan.level == FEATURE_LEVEL)
}

fn trial(seed: u64) -> Option<Result<PrimaryRoleOutcome, String>> {
    let profile = if seed.is_multiple_of(5) { Profile::Regions } else { Profile::Quiet };
    let trace = std::env::var("REGENT_TRACE_CASE").is_ok_and(|it| it == seed.to_string());
    let mut world = newest_world(
        seed,
        &Options { profile, liveness: false, pages: false, trace, ..Options::default() },
    )?;
    (world.plan.between, world.plan.answers) = (0, 0);
    // A forecast lets one standby lag alone, and a cut line of a relay delays others too.
    world.plan.relays = false;
    world.plan.weights = Profile::Quiet.weights(&mut world.beside);
    let (result, heard) = channel();
    world.later(6 * SECOND, Place::World, World::vary);
    world.later(11 * SECOND, Place::World, |world| world.foresee(result));
    assert_eq!(world.run().violations, [""; 0], "seed {seed}");
    Some(heard.try_recv().expect("the case has ended").map_err(|why| format!("seed {seed}: {why}")))
}

#[test]
fn a_forecast_agrees_with_what_then_happens_in_a_thousand_cases() {
    let (mut fates, mut wrong) = (BTreeMap::<PrimaryRoleOutcome, u64>::new(), Vec::new());
    for result in (1..).filter_map(trial).take(CASES as usize) {
        match result {
            Ok(fate) => *fates.entry(fate).or_default() += 1,
            Err(why) => wrong.push(why),
        }
    }
    println!("{fates:?}");
    assert!(wrong.is_empty(), "REGENT_TRACE_CASE=SEED prints a case\n{}", wrong.join("\n"));
    assert!(fates.len() == 4 && fates.values().all(|count| *count > CASES / 50));
    assert!(
        (CASES / 2..=CASES * 2 / 3).contains(&fates[&PrimaryRoleOutcome::Changes]),
        "a third ends without a failover"
    );
}

#[test]
fn all_rules_hold_under_faults_during_a_freeze() {
    let mut grants = 0;
    for (seed, mut world) in
        (1..=60).filter_map(|seed| Some((seed, newest_world(seed, &Options::default())?)))
    {
        world.plan.answers = 700;
        world.freeze_until(world.faults_end);
        let outcome = world.run();
        assert_eq!(outcome.violations, [""; 0], "seed {seed}");
        grants += outcome.stats.grants - 1;
    }
    assert!(grants > 30, "{grants}");
}
