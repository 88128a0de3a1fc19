//! Tests scheduled drills, and drills that simulate losing a zone or region under the lossless
//! drill rule (V4).

use regent_formats::Format;

use super::bench::*;
use super::cross_region::refusal;
use super::drills::{KILL, Site, plan};
use super::regions::over_regions;
use crate::authz::Principal;
use crate::calendar::{DAY_MS, TimeZone, WeeklySchedule, WindowSchedule};
use crate::command::CommandEntry;
use crate::command::{DrillCommand, RoleCommand, StateCommand, WindowCommand};
use crate::drill::{DrillFault, DrillPlan, DrillStep, SimulatedOutageScope};
use crate::id::Nonce;
use crate::role::observe::ServerRunState;
use crate::role::{DataLoss, RoleChangePhase};
use crate::spec::{FailoverApproval, ReplicationMode, SyncStandbyScope};
use crate::state::ReplicatedState;
use crate::state::drills::DrillOutcome;
use crate::state::drills::schedule::DrillSchedule;
use crate::state::role::approval_request::{OverridableRule, VoteChoice};
use crate::state::version::DISASTER_RECOVERY_LEVEL;
use crate::state::windows::{Window, WindowKind, WindowSelector, WindowSpec};
use crate::time::WallMs;

const STAY: DrillStep = DrillStep::Stay { seconds: 20 };

fn lose(extent: SimulatedOutageScope) -> DrillStep {
    DrillStep::Lose { extent, answer_seconds: 60, unprotected: true }
}

impl Site {
    /// A site whose agents have stated their feature level.
    fn current(spec: crate::spec::ServiceSpec) -> Self {
        let mut site = Self::new(spec);
        site.bench.level = Some(crate::state::version::FEATURE_LEVEL);
        ["a", "b", "c"].into_iter().for_each(|who| site.bench.reopen(who));
        site.run(2_000);
        site
    }

    fn runs(&self) -> Vec<&str> {
        let up = self.bench.agents.iter().filter(|(_, sim)| sim.world.run != ServerRunState::Down);
        up.map(|(name, _)| *name).collect()
    }

    /// The drill has stopped `eu`, and approvers are asked.
    fn without_eu() -> Self {
        let mut site = Self::current(over_regions(SyncStandbyScope::Region));
        site.ask(plan(&[lose(SimulatedOutageScope::Region), STAY, DrillStep::Home]), false);
        site.run(10_000);
        assert_eq!(
            (site.bench.operation().phase, site.runs()),
            (RoleChangePhase::Approval, vec!["c"]),
            "{:#?}",
            site.newest()
        );
        site
    }
}

#[test]
fn a_lost_region_asks_stays_down_and_counts_the_time_of_approvers_against_no_guard() {
    let mut site = Site::without_eu();
    assert_eq!(
        (site.bench.asked().loss, &site.bench.terms().overrides[..]),
        (DataLoss::ZERO, &[OverridableRule::Scope][..])
    );
    site.run(30_000);
    site.probe.as_mut().unwrap().gap_ms = 40_000;
    assert_eq!(site.bench.vote("bob", VoteChoice::Yes), "");
    site.run(15_000);
    assert_eq!((site.bench.open(), site.runs()), (vec!["c"], vec!["c"]));
    site.ends(DrillOutcome::MissedTarget, "rto_ms", "a");
    assert!(
        site.newest().approval_ms.is_some_and(|ms| (35_000..41_000).contains(&ms))
            && site.runs().len() == 3
    );
    assert_eq!(site.newest().hash().len(), 64);
}

#[test]
fn however_a_lost_region_ends_the_old_primary_and_its_region_return() {
    type Ending = (fn(&mut Site), DrillOutcome, &'static str);
    let all: [Ending; 5] = [
        (|_| {}, DrillOutcome::Aborted, "no approver has answered within 60 s"),
        (|site| drop(site.bench.vote("bob", VoteChoice::No)), DrillOutcome::Aborted, "has denied"),
        (|site| site.abort(false), DrillOutcome::Aborted, "enough"),
        (|site| (site.probe, site.term) = (None, 2), DrillOutcome::Interrupted, "probe"),
        (
            |site| {
                site.bench.vote("bob", VoteChoice::Yes);
                site.run(5_000);
                (site.probe, site.term) = (None, 2);
            },
            DrillOutcome::Interrupted,
            "probe",
        ),
    ];
    for (happens, outcome, said) in all {
        let mut site = Site::without_eu();
        happens(&mut site);
        site.ends(outcome, said, "a");
        assert_eq!((site.bench.open(), site.runs().len()), (vec!["a"], 3), "{said}");
    }
}

#[test]
fn a_lost_zone_asks_only_where_a_failover_would_and_needs_standbys_and_agents_that_know_it() {
    let mut site = Site::current(spec(ReplicationMode::Quorum));
    site.ask(plan(&[lose(SimulatedOutageScope::Zone), STAY]), false);
    site.run(15_000);
    assert_eq!((site.bench.open(), site.runs()), (vec!["b"], vec!["b", "c"]));
    site.ends(DrillOutcome::Passed, "", "a");
    let mut two_in_a_zone = spec(ReplicationMode::Quorum);
    two_in_a_zone.instances[1].locality.zone = "z0".into();
    for (mut site, said) in [
        (Site::current(two_in_a_zone), "would hang, waiting for a synchronous standby"),
        (Site::new(spec(ReplicationMode::Quorum)), "older release"),
    ] {
        site.ask(plan(&[lose(SimulatedOutageScope::Zone)]), false);
        site.ends(DrillOutcome::NotStarted, said, "a");
    }
}

#[test]
pub fn a_drill_promotes_no_standby_that_lacks_a_commit() {
    let mut spec = spec(ReplicationMode::Lease);
    spec.instances[2].priority = 0;
    let mut site = Site::current(spec);
    site.ask(plan(&[lose(SimulatedOutageScope::Zone)]), false);
    while site.bench.role().fence.is_none() {
        site.run(TICK);
    }
    for (who, sim) in &mut site.bench.agents {
        sim.starves = true;
        sim.wal.end.0 += if *who == "a" { 5 } else { 0 };
    }
    site.run(2_000);
    let (fence, loss) = (site.bench.fence(), DataLoss { ms: Some(3_000), bytes: None });
    let grant =
        RoleCommand::GrantRole { fence, candidate: name("b"), loss, approval: None, slots: None };
    let refused = refusal(
        site.bench.apply_as(&Principal::cluster_identity(), StateCommand::Role(service(), grant)),
    );
    assert!(refused.contains("has every commit"), "{refused}");
    site.bench.agents.values_mut().for_each(|sim| sim.starves = false);
    site.ends(DrillOutcome::Aborted, "", "a");
}

#[test]
fn where_each_failover_asks_a_killed_primary_starts_again_in_its_place() {
    let mut spec = spec(ReplicationMode::Quorum);
    spec.policy.ask_before_failover = Some(FailoverApproval::Always);
    let mut site = Site::new(spec);
    site.ask(plan(&[KILL]), false);
    site.ends(DrillOutcome::Passed, "", "a");
}

/// The bench's clock begins on a Thursday at midnight.
fn schedule(site: &mut Site, every_days: u32) -> DrillPlan {
    let when = WindowSchedule::Weekly(WeeklySchedule {
        days: 1 << 3,
        from_minute: 1,
        to_minute: 5,
        zone: TimeZone::default(),
    });
    let plan = DrillPlan { window: Some(when.clone()), ..plan(&[KILL]) };
    let schedule = DrillSchedule { plan: plan.clone(), every_days, since: WallMs(0), ran_at: None };
    let selector = WindowSelector { services: vec![service()], ..WindowSelector::default() };
    let spec = WindowSpec {
        kind: WindowKind::Drill(Box::new(schedule)),
        selector,
        when,
        reason: "so".into(),
    };
    assert_eq!(
        refusal(
            site.bench.apply(StateCommand::Window(WindowCommand::Add { spec: Box::new(spec) }))
        ),
        ""
    );
    plan
}

fn only_window(site: &Site) -> &Window {
    assert_eq!(site.bench.state.windows().len(), 1);
    site.bench.state.windows().values().next().unwrap()
}

#[test]
fn a_declared_drill_is_due_once_in_its_window_and_a_window_without_it_is_missed() {
    let mut site = Site::new(spec(ReplicationMode::Quorum));
    let plan = schedule(&mut site, 0);
    let weeks = |count: u64| WallMs(count * 7 * DAY_MS + 60_000);
    assert_eq!(only_window(&site).missed_drill_opening(WallMs(299_999)), None);
    assert_eq!(
        only_window(&site).missed_drill_opening(WallMs(300_000)).map(|it| it.from),
        Some(weeks(0))
    );
    site.run(60_000);
    site.ask(plan.clone(), true);
    site.ends(DrillOutcome::Passed, "", "a");
    site.ask(plan, true);
    assert_eq!(site.bench.state.drills().len(), 1, "a second probe gets the first drill");
    for (every_days, next) in [(0, 1), (28, 4)] {
        schedule(&mut site, every_days);
        let window = only_window(&site);
        assert_eq!(
            window.current_or_next_open_period(WallMs(site.bench.now)).map(|it| it.from),
            Some(weeks(next))
        );
        assert_eq!(window.missed_drill_opening(weeks(next)), None);
        assert_eq!(
            window.missed_drill_opening(weeks(next + 1)).map(|it| it.from),
            Some(weeks(next))
        );
    }
}

#[test]
fn formats_of_recovery_are_read_and_written_as_each_release_did() {
    let mut site = Site::without_eu();
    let plan = schedule(&mut site, 28);
    let states =
        [("lost-region", site.bench.state.clone())].into_iter().chain(super::witnesses::states());
    let states = Vec::from_iter(states.chain([("asked-first", super::asking::approved().state)]));
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-recovery",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(states);

    let cut = DrillStep::Strike {
        fault: DrillFault::CutReplication { seconds: 3 },
        instance: Some(name("b")),
    };
    let plan = Box::new(DrillPlan { steps: vec![lose(SimulatedOutageScope::Zone), cut], ..plan });
    let (to, holds) = (name("b"), Some(site.bench.agents["b"].wal));
    let (proofs, verdict, reason) = ("proofs".into(), "verdict".into(), "reason".into());
    let seen = site.bench.role().epoch;
    let ask = RoleCommand::AskFirst { to, holds, proofs, verdict, seen, reason, excess: None };
    let spec = Box::new(only_window(&site).spec.clone());
    let encode = |command: &StateCommand| {
        CommandEntry::encode_for_feature_level(
            DISASTER_RECOVERY_LEVEL,
            WallMs(1),
            Principal::cluster_identity(),
            None,
            command,
        )
        .encode()
    };
    let decode = |bytes: &[u8]| {
        CommandEntry::decode(bytes)
            .and_then(|entry| entry.decode_command())
            .map_err(|why| why.to_string())
    };
    Format::new(env!("CARGO_MANIFEST_DIR"), "recovery-command", &encode, &decode).check_cases(
        vec![
            ("ask-first", StateCommand::Role(service(), ask)),
            ("schedule", StateCommand::Window(WindowCommand::Add { spec })),
            (
                "new-steps",
                StateCommand::Drill(DrillCommand::Begin { plan, probe: Nonce(5), waits: true }),
            ),
        ],
    );
}
