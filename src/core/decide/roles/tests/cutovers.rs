//! Tests cutovers, such as restores. The simulated agents stop their servers through the real agent
//! logic, and send the reports that each test specifies.

use std::cmp::Ordering;

use proptest::prelude::*;
use regent_formats::Format;

use super::bench::*;
use crate::agent::HaltLevel;
use crate::agent::instruct::{InstructionSourceRows, build_instruction};
use crate::authz::{AccessRole, Principal};
use crate::command::{Expect, RoleCommand, ServiceSpecCommand, SessionCommand, StateCommand};
use crate::cutover::{
    CutoverGoal, CutoverMode, CutoverPhase, CutoverPhaseStatus, CutoverReport, StagedCopyInfo,
    UpgradeMethod,
};
use crate::decide::outages::OutageTracker;
use crate::decide::roles::LeaderView;
use crate::id::{Nonce, SessionId};
use crate::lease::skew::SkewVerdict;
use crate::reason;
use crate::reply::Reply;
use crate::role::AgentStartReport;
use crate::role::observe::ServerRunState;
use crate::spec::{ApprovalPolicy, ReplicationMode};
use crate::state::ReplicatedState;
use crate::state::cutover::CutoverTransition;
use crate::state::cutover::row::CutoverRow;
use crate::time::WallMs;

const UPGRADE: CutoverGoal = CutoverGoal::Upgrade { version: 18, way: UpgradeMethod::Physical };
const ALL: [&str; 3] = ["a", "b", "c"];

pub(super) fn restore() -> CutoverGoal {
    CutoverGoal::Restore { of: service(), to: None, delayed: None }
}

fn agent(who: &str) -> Principal {
    Principal::new(AccessRole::Agent, format!("s/{who}"))
}

impl Bench {
    pub(super) fn cutover(&self) -> &CutoverRow {
        &self.state.cutovers()[&service()]
    }

    pub(super) fn change(&mut self, by: &Principal, change: CutoverTransition) -> Reply {
        self.apply_as(by, StateCommand::Cutover(service(), Box::new(change)))
    }

    pub(super) fn begin(&mut self, goal: CutoverGoal, depth: CutoverMode) -> Reply {
        let begin = CutoverTransition::Begin { goal, depth, reason: "why".into() };
        self.change(&Principal::new(AccessRole::Operator, "ann"), begin)
    }

    fn abort(&mut self) -> Reply {
        let (id, reason) = (self.cutover().id, "no".into());
        self.change(
            &Principal::new(AccessRole::Operator, "ann"),
            CutoverTransition::GiveUp { id, reason },
        )
    }

    /// The agent takes its order, and reports its stage if its halt is in force.
    fn take_part(&mut self, who: &'static str) {
        let order = self.cutover().agent_command_for(&name(who));
        let role = self.role();
        let unrouted = role.promoted.is_some() && !role.routes_open && role.fence.is_none();
        let sim = self.agents.get_mut(who).unwrap();
        sim.world.are_routes_closed = unrouted;
        sim.world.halt = if order.halts { HaltLevel::Server } else { HaltLevel::No };
        if order.is_due && !sim.cut && (!order.halts || sim.world.run == ServerRunState::Down) {
            // R1: the builder's copy ends where its server stopped, and each sealed copy has that end.
            let staged = (order.stage == CutoverPhase::Stop)
                .then(|| StagedCopyInfo { end: sim.wal.end, ..order.staged.clone() });
            if order.stage == CutoverPhase::Swap && order.goal != CutoverGoal::Back {
                sim.wal.end = order.staged.end;
            }
            let (nonce, said) = (
                Nonce(sim.state_file.disk),
                CutoverPhaseStatus::Done { notes: Vec::new(), staged },
            );
            let report = CutoverReport { id: order.id, stage: order.stage, nonce, said };
            self.change(&agent(who), CutoverTransition::Report(report));
        }
    }

    pub(super) fn go(&mut self, ms: u64, until: impl Fn(&CutoverRow) -> bool) {
        for who in ALL.into_iter().cycle().take(3 * (ms / TICK) as usize) {
            if until(self.cutover()) {
                return;
            }
            self.take_part(who);
            if who == "c" {
                self.tick();
            }
        }
    }

    fn at_stage(goal: CutoverGoal, stage: CutoverPhase) -> Self {
        let mut bench = Self::established(spec(ReplicationMode::Quorum));
        bench.begin(goal, CutoverMode::Whole);
        bench.go(5_000, |row| row.stage == stage);
        assert_eq!(bench.cutover().stage, stage);
        bench
    }

    pub(super) fn given_up(&self) -> String {
        self.cutover()
            .end
            .as_ref()
            .map(|end| reason!(several, reasons = end.given_up).to_string())
            .unwrap_or_default()
    }

    pub(super) fn serves(&self) -> bool {
        self.role().routes_open
            && self.agents.get(self.holder()).is_some_and(|sim| sim.world.accepts_clients)
    }
}

pub(super) fn is_refused(reply: &Reply, why: &str) -> bool {
    matches!(reply, Reply::Rejected(refused) if refused.to_string().contains(why))
}

#[test]
fn a_cutover_stops_all_servers_without_a_failover_and_ends_with_a_new_epoch() {
    let mut bench = Bench::at_stage(UPGRADE, CutoverPhase::Swap);
    let before = bench.role().epoch;
    assert!(bench.agents.values().all(|sim| sim.world.run == ServerRunState::Down));
    assert_eq!((bench.holder(), bench.role().lease.is_some()), ("", false));
    assert!(is_refused(&bench.abort(), "has already replaced the data"));
    let first = StateCommand::Role(service(), RoleCommand::GrantFirst { candidate: name("a") });
    assert!(is_refused(&bench.apply(first), "is in progress"));
    bench.go(3_000, |_| false);
    assert!(bench.serves() && bench.holder() == "a" && bench.role().epoch > before);
    assert_eq!(bench.state.operations().len(), 0);
    assert_eq!(bench.cutover().kept.as_ref().unwrap().primary, Some(name("a")));
}

#[test]
fn the_pause_of_a_cutover_is_an_intended_outage() {
    let (mut bench, mut outages) =
        (Bench::established(spec(ReplicationMode::Quorum)), OutageTracker::default());
    for turn in 0..10_000 / TICK {
        match turn.cmp(&(4_000 / TICK)) {
            Ordering::Less => bench.tick(),
            Ordering::Equal => _ = bench.begin(UPGRADE, CutoverMode::Whole),
            Ordering::Greater => bench.go(TICK, |_| false),
        }
        let Bench { state, facts, now, .. } = &bench;
        let (skew, wall) = (SkewVerdict::Agrees, WallMs(*now));
        let view = LeaderView { state, facts, term: Some(1), skew, now: at(*now), wall };
        for command in outages.decide(&view).commands {
            bench.apply_as(&Principal::cluster_identity(), command);
        }
    }
    let all = &bench.state.records()[&service()].outages;
    assert_eq!(
        Vec::from_iter(all.iter().map(|it| (&*it.cause, it.is_intended()))),
        [("cutover", true)]
    );
}

#[test]
fn a_dry_run_and_a_rehearsal_stop_nothing() {
    for (depth, last) in
        [(CutoverMode::DryRun, CutoverPhase::Check), (CutoverMode::Rehearsal, CutoverPhase::Copy)]
    {
        let mut bench = Bench::established(spec(ReplicationMode::Quorum));
        let before = bench.role().clone();
        assert!(is_refused(&bench.begin(CutoverGoal::Back, depth), "no previous data"));
        bench.begin(restore(), depth);
        assert!(is_refused(&bench.begin(UPGRADE, depth), "is in progress"));
        bench.go(2_000, |_| false);
        assert_eq!(
            (bench.cutover().stage, bench.cutover().is_in_progress(), bench.role()),
            (last, false, &before)
        );
    }
}

#[test]
fn the_old_primary_serves_again_when_a_standby_is_lost_during_the_stop() {
    let mut bench = Bench::at_stage(UPGRADE, CutoverPhase::Seal);
    bench.agents.get_mut("c").unwrap().cut = true;
    bench.go(9_000, |_| false);
    assert!(bench.given_up().contains("the agent of c is not reporting"), "{}", bench.given_up());
    assert!(bench.serves() && bench.holder() == "a", "{:#?}", bench.lines);
}

#[test]
fn a_standby_leads_the_new_data_when_the_builder_is_lost_in_the_swap() {
    let mut bench = Bench::at_stage(UPGRADE, CutoverPhase::Swap);
    bench.agents.get_mut("a").unwrap().cut = true;
    bench.go(9_000, |_| false);
    assert!(bench.serves() && bench.holder() != "a", "{:#?}", bench.lines);
    assert!(
        !bench.role().is_sync_member(&name("a"))
            && bench.cutover().agent_command_for(&name("a")).halts
    );
    assert!(is_refused(
        &bench.begin(CutoverGoal::Back, CutoverMode::Whole),
        "a has not yet switched to the new data"
    ));
}

#[test]
fn a_role_change_ends_an_upgrade_and_no_restore() {
    for (goal, why) in
        [(UPGRADE, "so the upgraded copy would miss the new primary's commits"), (restore(), "")]
    {
        let mut bench = Bench::at_stage(goal, CutoverPhase::Copy);
        bench.switchover(Some("b"));
        bench.run(2_000);
        bench.go(5_000, |_| false);
        assert!(
            !bench.cutover().is_in_progress() && bench.given_up().ends_with(why),
            "{}",
            bench.given_up()
        );
        assert_eq!(bench.holder(), if why.is_empty() { "a" } else { "b" });
    }
}

#[test]
fn a_new_start_of_an_agent_gives_the_cutover_up() {
    let mut bench = Bench::at_stage(UPGRADE, CutoverPhase::Seal);
    let (label, nonce) = (String::new(), Nonce(99));
    let open = StateCommand::Session(SessionCommand::Open {
        ttl_ms: 3_000,
        renew_interval_ms: 300,
        fence_budget_ms: 250,
        nonce,
        label,
    });
    let Reply::SessionOpened { session, .. } = bench.apply_as(&agent("a"), open) else { panic!() };
    let row = bench.role().instances[&name("a")].clone();
    let (boot, disk, seen, data) = (row.boot, row.disk, row.directive.number(), row.data);
    let start = Box::new(AgentStartReport {
        session,
        nonce,
        boot,
        disk,
        seen,
        data,
        fencer: row.fencer,
        run: row.run,
    });
    bench.apply_as(
        &agent("a"),
        StateCommand::Role(
            service(),
            RoleCommand::AcceptStart { instance: name("a"), start, level: None },
        ),
    );
    assert_eq!(bench.given_up(), "the agent of a has restarted");
}

#[test]
fn approvers_allow_a_loss_and_the_instances_stay_as_they_are_meanwhile() {
    let mut guarded = spec(ReplicationMode::Quorum);
    guarded.policy.approvals =
        ApprovalPolicy { needed: 2, two_person: true, ..ApprovalPolicy::default() };
    let mut bench = Bench::established(guarded.clone());
    bench.begin(restore(), CutoverMode::Whole);
    bench.go(60_000, |_| false);
    guarded.instances[2].priority = 7;
    let put = StateCommand::Spec(ServiceSpecCommand::Put {
        spec: Box::new(guarded),
        expect: Expect::Any,
        settings: None,
    });
    assert!(is_refused(&bench.apply(put), "is in progress"));
    for (person, stage) in [
        ("ann", CutoverPhase::Ask),
        ("bob", CutoverPhase::Ask),
        ("bob", CutoverPhase::Ask),
        ("cy", CutoverPhase::Ready),
    ] {
        let approve = CutoverTransition::Approve { id: bench.cutover().id, reason: "read".into() };
        let reply = bench.change(&Principal::new(AccessRole::Approver, person), approve);
        assert_eq!(
            (is_refused(&reply, "requested this restore"), bench.cutover().stage),
            (person == "ann", stage)
        );
    }
}

#[test]
fn an_agent_takes_the_order_to_discard_after_approvers_were_asked() {
    let mut guarded = spec(ReplicationMode::Quorum);
    guarded.policy.approvals = ApprovalPolicy { two_person: true, ..ApprovalPolicy::default() };
    let mut bench = Bench::established(guarded);
    bench.begin(CutoverGoal::Discard, CutoverMode::Whole);
    bench.go(2_000, |row| row.stage == CutoverPhase::Ask);
    let asked = bench.cutover().agent_command_for(&name("a"));
    let approve = CutoverTransition::Approve { id: asked.id, reason: "read".into() };
    bench.change(&Principal::new(AccessRole::Approver, "bob"), approve);
    let allowed = bench.cutover().agent_command_for(&name("a"));
    assert_eq!((asked.stage, allowed.stage), (CutoverPhase::Ask, CutoverPhase::Build));
    assert!(asked.is_older_than(&allowed) && !allowed.is_older_than(&asked));
}

#[test]
fn a_failover_on_kept_data_waits_for_a_standby_that_has_not_swapped() {
    let mut bench = Bench::at_stage(UPGRADE, CutoverPhase::Swap);
    bench.go(3_000, |_| false);
    bench.begin(CutoverGoal::Back, CutoverMode::Whole);
    bench.go(5_000, |row| row.stage == CutoverPhase::Swap);
    bench.agents.get_mut("b").unwrap().cut = true;
    bench.go(9_000, |row| !row.is_in_progress());
    assert!(bench.holder() == "a" && bench.cutover().is_swap_pending(&name("b")));
    bench.agents.get_mut("a").unwrap().cut = true;
    bench.go(9_000, |_| false);
    assert_eq!(bench.holder(), "a", "only the kept data of a and b may have the last commit");
}

#[test]
fn a_standby_whose_old_data_lags_leads_with_its_complete_copy() {
    let mut bench = Bench::at_stage(UPGRADE, CutoverPhase::Copy);
    bench.take_part("b");
    bench.agents.get_mut("b").unwrap().starves = true;
    bench.run(1_000);
    bench.go(5_000, |row| row.stage == CutoverPhase::Swap);
    assert!(bench.agents["b"].wal < bench.agents["a"].wal);
    bench.agents.get_mut("b").unwrap().starves = false;
    for who in ["a", "c"] {
        bench.agents.get_mut(who).unwrap().cut = true;
    }
    bench.go(9_000, |row| !row.is_in_progress());
    bench.agents.values_mut().for_each(|sim| sim.cut = false);
    bench.go(9_000, |_| false);
    assert!(bench.serves() && bench.holder() == "b", "{:#?}", bench.lines);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn no_server_runs_at_the_swap_orders_only_rise_and_the_service_serves_in_the_end(
        steps in proptest::collection::vec((0..40u8, 0..3usize), 10..120),
    ) {
        let mut bench = Bench::at_stage(UPGRADE, CutoverPhase::Build);
        for (what, at) in steps {
            let before = ALL.map(|who| bench.cutover().agent_command_for(&name(who)));
            match what {
                0 => drop(bench.abort()),
                1 | 2 => bench.agents.get_mut(ALL[at]).unwrap().cut ^= true,
                3 => bench.run(6_000),
                4..15 => bench.tick(),
                _ => bench.take_part(ALL[at]),
            }
            for (who, before) in ALL.into_iter().zip(before) {
                let now = bench.cutover().agent_command_for(&name(who));
                prop_assert!(!now.is_older_than(&before));
                prop_assert!(now.halts == before.halts || before.is_older_than(&now));
                let is_down = bench.agents[who].world.run == ServerRunState::Down;
                prop_assert!(!bench.cutover().is_swap_pending(&name(who)) || is_down);
            }
        }
        bench.agents.values_mut().for_each(|sim| sim.cut = false);
        bench.go(20_000, |_| false);
        prop_assert!(!bench.cutover().is_in_progress() && bench.serves(), "{:#?}", bench.lines);
    }
}

impl Bench {
    fn begin_from(&mut self, backup: &str) -> Reply {
        let (goal, depth, reason) = (restore(), CutoverMode::Whole, "why".into());
        let (history, backup) = ("3".parse().ok(), backup.to_owned());
        let begin = CutoverTransition::BeginFrom { goal, depth, reason, history, backup };
        self.change(&Principal::new(AccessRole::Operator, "ann"), begin)
    }

    fn choices(&self) -> (Option<u32>, Option<String>) {
        let instruction = build_instruction(
            &InstructionSourceRows::from_state(&self.state, &service()),
            &name("b"),
            SessionId(0),
        );
        let order = instruction.unwrap().cutover.unwrap();
        (order.history.map(|it| it.timeline), order.backup)
    }
}

#[test]
fn a_chosen_backup_reaches_each_agent_for_one_restore_and_an_old_agent_refuses_it() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    assert!(matches!(bench.begin_from("one"), Reply::Rejected(_)), "no agent has stated its level");
    bench.state.state_agent_levels(&service());
    bench.begin_from("one");
    assert_eq!(bench.choices(), (Some(3), Some("one".to_owned())));
    bench.abort();
    bench.begin(restore(), CutoverMode::Whole);
    assert_eq!(bench.choices(), (None, None));
}

#[test]
fn formats_of_chosen_backups_are_read_and_written_as_each_release_did() {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.state.state_agent_levels(&service());
    bench.begin_from("20270306-020411F");
    let decode =
        |bytes: &[u8]| ReplicatedState::decode_snapshot(bytes).map_err(|why| why.to_string());
    Format::new(
        env!("CARGO_MANIFEST_DIR"),
        "snapshot-11-backup",
        &ReplicatedState::encode_snapshot,
        &decode,
    )
    .without(&["index", "by_owner", "mixer"])
    .check_cases(vec![("backup", bench.state)]);
}
