//! Tests how the Raft leader starts, runs and ends failover drills.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::bench::*;
use super::cross_region::refusal;
use super::regions::over_regions;
use crate::authz::Principal;
use crate::calendar::{TimeSpan, WindowSchedule};
use crate::command::{DrillCommand, MaintenanceCommand, RoleCommand, StateCommand};
use crate::decide::drills::{DrillDecider, drill_wait_reason};
use crate::decide::outages::OutageTracker;
use crate::decide::roles::LeaderView;
use crate::decide::schedule::SwitchoverScheduler;
use crate::drill::{
    DrillAbortMetrics, DrillFault, DrillMeasurements, DrillPlan, DrillStep, LostRows,
    RecoveryTargets, SwitchoverDestination,
};
use crate::id::{Nonce, Revision};
use crate::lease::skew::SkewVerdict;
use crate::reason::Reason;
use crate::reply::Reply;
use crate::role::observe::ServerRunState;
use crate::spec::{ReplicationMode, ServiceSpec, SyncStandbyScope};
use crate::state::drills::{DrillOutcome, DrillRow, DrillStage};
use crate::state::windows::WindowKind;
use crate::time::WallMs;

pub const KILL: DrillStep = DrillStep::Strike { fault: DrillFault::Kill, instance: None };
pub const AWAY: DrillStep =
    DrillStep::Switchover { to: SwitchoverDestination::Near, unprotected: false };
const STAY: DrillStep = DrillStep::Stay { seconds: 30 };

/// The bench with a probe, and with agents that checkpoint and cause faults.
pub struct Site {
    pub bench: Bench,
    pub term: u64,
    deciders: (DrillDecider, SwitchoverScheduler, OutageTracker),
    /// What the probe reports; `None`: it is dead.
    pub probe: Option<DrillMeasurements>,
    /// `None`: the agents know no faults.
    struck: Option<BTreeMap<&'static str, Revision>>,
}

pub fn plan(steps: &[DrillStep]) -> DrillPlan {
    let targets = RecoveryTargets { rto_ms: Some(1_000), rpo_ms: None };
    DrillPlan {
        name: "x".into(),
        service: service(),
        window: None,
        targets,
        guards: DrillAbortMetrics::DEFAULT,
        steps: steps.to_vec(),
    }
}

impl Site {
    pub fn new(spec: ServiceSpec) -> Self {
        let probe = Some(DrillMeasurements {
            acked_count: 1,
            gap_ms: 300,
            lost: Some(LostRows::default()),
            ..DrillMeasurements::default()
        });
        let mut site = Self {
            bench: Bench::established(spec),
            term: 1,
            deciders: Default::default(),
            probe,
            struck: Some(BTreeMap::new()),
        };
        site.run(3_000);
        site
    }

    pub fn run(&mut self, ms: u64) {
        for _ in 0..ms / TICK {
            self.bench.tick();
            ["a", "b", "c"].into_iter().for_each(|who| self.obey(who));
            let Bench { state, facts, now, .. } = &self.bench;
            let view = LeaderView {
                state,
                facts,
                term: Some(self.term),
                skew: SkewVerdict::Agrees,
                now: at(*now),
                wall: WallMs(*now),
            };
            let all = [
                self.deciders.0.decide(&view),
                self.deciders.1.decide(&view),
                self.deciders.2.decide(&view),
            ];
            for command in all.into_iter().flat_map(|decision| decision.commands) {
                assert_eq!(
                    refusal(self.bench.apply_as(&Principal::cluster_identity(), command)),
                    ""
                );
            }
            if let Some(measured) =
                self.probe.as_ref().filter(|_| self.bench.now.is_multiple_of(500))
            {
                for id in self.bench.state.drills().clone().into_keys() {
                    self.bench.apply(StateCommand::Drill(DrillCommand::Measure {
                        id,
                        probe: Nonce(1),
                        measured: Box::new(measured.clone()),
                    }));
                }
            }
        }
    }

    fn obey(&mut self, who: &'static str) {
        let (epoch, prepared) = (self.bench.role().epoch, self.bench.role().operation);
        let fault =
            self.bench.state.drills().values().find_map(|row| row.fault_for(&name(who), epoch));
        let Some(sim) = self.bench.agents.get_mut(who).filter(|sim| !sim.cut) else { return };
        // A server that was killed starts again one tick after the leader has heard of it.
        sim.world.is_start_accepted = true;
        if let (Some((id, _)), Some(struck)) = (fault, &mut self.struck)
            && struck.insert(who, id) != Some(id)
        {
            crate::agent::tests::does(
                &crate::agent::AgentStep::Kill,
                &mut sim.state_file,
                &mut sim.world,
            );
            sim.world.is_start_accepted = false;
        }
        let (run, struck): (ServerRunState, _) =
            (sim.world.run, self.struck.as_ref().and_then(|all| all.get(who).copied()));
        self.bench.says(who, |seen| {
            (seen.run_state, seen.checkpointed_switchover, seen.last_injected_fault) =
                (run, prepared, struck.unwrap_or_default())
        });
    }

    pub fn ask(&mut self, plan: DrillPlan, waits: bool) -> Reply {
        self.bench.apply(StateCommand::Drill(DrillCommand::Begin {
            plan: Box::new(plan),
            probe: Nonce(1),
            waits,
        }))
    }

    pub fn newest(&self) -> &DrillRow {
        self.bench.state.drills().values().last().unwrap()
    }

    pub fn abort(&mut self, stays: bool) {
        let id = *self.bench.state.drills().keys().last().unwrap();
        self.bench.apply(StateCommand::Drill(DrillCommand::Abort {
            id,
            stays,
            reason: "enough".into(),
        }));
    }

    pub fn finish(&mut self) -> (DrillOutcome, String) {
        for _ in 0..2_000 {
            if self.newest().stage == DrillStage::Over {
                return self
                    .newest()
                    .outcome
                    .clone()
                    .map(|(outcome, why)| (outcome, why.to_string()))
                    .unwrap();
            }
            self.run(1_000);
        }
        panic!("it never ends: {:#?}", self.newest());
    }

    #[track_caller]
    pub fn ends(&mut self, outcome: DrillOutcome, said: &str, holder: &str) {
        let ended = self.finish();
        assert!(ended.0 == outcome && ended.1.contains(said), "{ended:?} is not {said:?}");
        assert_eq!(self.bench.holder(), holder, "{ended:?}");
    }
}

type Happens = fn(&mut Site);

#[test]
fn a_drill_that_kills_the_primary_goes_home_and_begins_no_cooldown() {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.failover_cooldown_ms = 600_000;
    let mut site = Site::new(spec);
    site.ask(plan(&[KILL]), false);
    site.ends(DrillOutcome::Passed, "", "a");
    let row = site.newest();
    assert_eq!(row.taken[0].forecast, "b or c becomes primary, and nothing is lost");
    assert!(row.taken.len() == 2 && row.home.as_ref().unwrap().1 < row.taken[0].begun.revision);
    let record = &site.bench.state.records()[&service()];
    assert!(record.drilled_at.is_some());
    assert_eq!(record.outages.iter().map(|it| it.cause.as_str()).collect::<Vec<_>>(), ["drill"; 2]);
    site.bench.cut(&["a"], true, 3_000);
    assert_eq!(site.bench.holder(), "b");
}

#[test]
fn whatever_ends_a_drill_the_primary_goes_home() {
    let cases: [(Happens, DrillOutcome, &str); 9] = [
        (|it| it.term += 1, DrillOutcome::Passed, ""),
        (|it| it.probe = None, DrillOutcome::Interrupted, "has stopped reporting"),
        (|it| it.abort(false), DrillOutcome::Aborted, "enough"),
        (|it| it.probe.as_mut().unwrap().gap_ms = 1_001, DrillOutcome::MissedTarget, "rto_ms"),
        (
            |it| it.probe.as_mut().unwrap().lost = Some(LostRows { row_count: 1, span_ms: 1 }),
            DrillOutcome::MissedTarget,
            "rpo_ms",
        ),
        (|it| it.probe.as_mut().unwrap().lost = None, DrillOutcome::Interrupted, "could not count"),
        (
            |it| it.probe.as_mut().unwrap().errors_percent = 21,
            DrillOutcome::Aborted,
            "probe_errors_percent is exceeded",
        ),
        (
            |it| it.bench.agents.get_mut("c").unwrap().starves = true,
            DrillOutcome::Aborted,
            "lag_ms is exceeded",
        ),
        (|it| it.bench.cut(&["b"], true, 0), DrillOutcome::Interrupted, "is not part of the drill"),
    ];
    for (happens, outcome, said) in cases {
        let mut site = Site::new(spec(ReplicationMode::Quorum));
        site.ask(plan(&[AWAY, STAY]), false);
        site.run(5_000);
        assert_eq!(site.bench.holder(), "b");
        happens(&mut site);
        site.ends(outcome, said, "a");
    }
}

#[test]
fn a_drill_does_not_switch_back_if_the_old_primary_is_gone_or_an_operator_aborts() {
    let cases: [(Happens, DrillOutcome, &str); 2] = [
        (|it| it.bench.cut(&["a"], true, 0), DrillOutcome::Interrupted, "a is not reporting"),
        (|it| it.abort(true), DrillOutcome::Aborted, "enough"),
    ];
    for (happens, outcome, said) in cases {
        let mut site = Site::new(spec(ReplicationMode::Quorum));
        site.ask(plan(&[AWAY, STAY]), false);
        site.run(5_000);
        happens(&mut site);
        site.ends(outcome, said, "b");
        assert!(site.newest().stranded.as_ref().unwrap().to_string().contains(said));
    }
}

#[test]
fn a_drill_that_is_not_safe_changes_nothing_and_says_why() {
    let cases: [(Happens, &str); 7] = [
        (|it| it.bench.cut(&["c"], true, 1_000), "c is not reporting"),
        (|it| _ = it.bench.window(WindowKind::Freeze, 0, 60_000), "(sale) is in force"),
        (
            |it| _ = it.bench.window(WindowKind::Freeze, 60_000, 60_000),
            "before the drill has switched back to the original primary",
        ),
        (
            |it| {
                _ = it.bench.apply(StateCommand::Role(
                    service(),
                    RoleCommand::SetPause { paused: true, reason: "so".into() },
                ))
            },
            "paused",
        ),
        (
            |it| it.probe.as_mut().unwrap().error = "no such role".into(),
            "cannot write: no such role",
        ),
        (|it| *it = Site::new(spec(ReplicationMode::Lease)), "are lost"),
        (|it| it.bench = Bench::without_eu(|_| {}), "is in progress"),
    ];
    for (happens, said) in cases {
        let mut site = Site::new(spec(ReplicationMode::Quorum));
        happens(&mut site);
        site.ask(plan(&[KILL]), false);
        site.ends(DrillOutcome::NotStarted, said, "a");
        assert!(site.newest().taken.is_empty());
    }
}

#[test]
fn a_fault_that_no_agent_confirms_does_not_pass() {
    let mut site = Site { struck: None, ..Site::new(spec(ReplicationMode::Quorum)) };
    site.ask(plan(&[KILL]), false);
    site.ends(DrillOutcome::Aborted, "has not confirmed", "a");
}

#[test]
fn no_fault_is_caused_that_rehearses_no_failover_or_would_stand_in_the_way_of_one() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    site.ask(
        plan(&[DrillStep::Strike {
            fault: DrillFault::Cut { seconds: 9 },
            instance: Some(name("b")),
        }]),
        false,
    );
    site.ends(DrillOutcome::NotStarted, "if the primary failed meanwhile", "a");
    let mut site = Site::new(over_regions(SyncStandbyScope::Region));
    site.ask(
        plan(&[DrillStep::Strike { fault: DrillFault::Kill, instance: Some(name("b")) }]),
        false,
    );
    site.ends(DrillOutcome::NotStarted, "commits would hang", "a");
    site.ask(
        plan(&[
            DrillStep::Switchover {
                to: SwitchoverDestination::Instance(name("c")),
                unprotected: true,
            },
            KILL,
        ]),
        false,
    );
    site.ends(DrillOutcome::Aborted, "outside max_failover_scope", "a");
}

#[test]
fn a_target_without_a_standby_is_a_bad_plan() {
    let mut site = Site::new(over_regions(SyncStandbyScope::Region));
    let to = |region: &str, unprotected| {
        plan(&[DrillStep::Switchover {
            to: SwitchoverDestination::Region(region.into()),
            unprotected,
        }])
    };
    assert!(refusal(site.ask(to("ap", true), false)).contains("no standby in region ap"));
    assert!(refusal(site.ask(to("us", false), false)).contains("c would have no standby"));
    site.ask(to("us", true), false);
    site.ends(DrillOutcome::Passed, "", "a");
}

#[test]
fn one_drill_runs_at_a_time_and_a_name_once_in_its_window() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    let windowed = DrillPlan {
        window: Some(WindowSchedule::Once(TimeSpan::starting_at(
            WallMs(site.bench.now + 1_000),
            600_000,
        ))),
        ..plan(&[AWAY, STAY])
    };
    site.ask(windowed.clone(), true);
    site.ends(DrillOutcome::NotStarted, "window is not open", "a");
    let revision = site.ask(windowed.clone(), false).revision().unwrap();
    site.run(5_000);
    assert_eq!(site.ask(windowed.clone(), false), Reply::Unchanged { revision });
    site.ask(DrillPlan { name: "y".into(), ..plan(&[AWAY]) }, false);
    site.ends(DrillOutcome::NotStarted, "is running", "b");
    site.ask(DrillPlan { name: "y".into(), ..plan(&[AWAY]) }, true);
    site.ends(DrillOutcome::Passed, "", "a");
    assert_eq!(site.ask(windowed, false), Reply::Unchanged { revision });
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn any_drill_that_is_stopped_at_any_moment_ends_at_home(
        steps in prop::collection::vec(prop::sample::select(vec![KILL, AWAY, DrillStep::Home]), 0..4),
        after_ms in 0..4_000_u64,
        changes_leader: bool,
    ) {
        let mut site = Site::new(spec(ReplicationMode::Quorum));
        site.ask(plan(&[steps, vec![AWAY]].concat()), false);
        site.run(after_ms);
        site.term += u64::from(changes_leader);
        site.abort(false);
        site.finish();
        site.run(3_000);
        prop_assert_eq!(site.bench.open(), ["a"]);
    }
}

#[test]
fn work_that_is_over_keeps_no_drill_from_starting() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    let (kind, reason) = (crate::role::MaintenanceKind::Reload, "why".to_owned());
    let begin = StateCommand::Work(
        service(),
        MaintenanceCommand::Begin { kind, instances: [].into(), reason: reason.clone().into() },
    );
    let work = site.bench.apply(begin).revision().unwrap();
    site.bench.apply(StateCommand::Work(
        service(),
        MaintenanceCommand::End { work, reason: reason.into() },
    ));
    site.ask(plan(&[AWAY]), false);
    site.run(30_000);
    assert_eq!(site.newest().outcome, Some((DrillOutcome::Passed, Reason::NONE)));
}

#[test]
fn a_restore_may_last_long_holds_no_other_drill_up_and_ends_with_its_runner() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    let restore = [DrillStep::Restore { recipe: "nightly".into() }];
    assert!(
        refusal(site.ask(plan(&[restore[0].clone(), AWAY]), false))
            .contains("the only step of its plan")
    );
    site.probe = Some(DrillMeasurements::default());
    site.ask(plan(&restore), false);
    site.run(90_000);
    assert_eq!((site.newest().stage, site.newest().is_active()), (DrillStage::Counting, false));
    site.probe = None;
    site.run(11_000);
    assert_eq!(site.newest().outcome.as_ref().unwrap().0, DrillOutcome::Interrupted);
}

#[test]
fn a_drill_names_the_standby_that_it_waits_for() {
    let awaited = |site: &Site| {
        let Bench { state, facts, now, .. } = &site.bench;
        let (skew, wall) = (SkewVerdict::Agrees, WallMs(*now));
        let view = LeaderView { state, facts, term: Some(site.term), skew, now: at(*now), wall };
        drill_wait_reason(&view, *state.drills().keys().last().unwrap()).map(|why| why.to_string())
    };
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    site.ask(plan(&[AWAY]), false);
    while site.bench.holder() == "a" {
        site.run(TICK);
    }
    site.bench.cut(&["a"], true, 0);
    site.run(20_000);
    assert_eq!(awaited(&site).as_deref(), Some("a is not reporting"));
    site.bench.cut(&["a"], false, 0);
    site.ends(DrillOutcome::Passed, "", "a");
    assert_eq!(awaited(&site), None);
}
