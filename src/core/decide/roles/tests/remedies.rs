//! Tests that each command suggested by a health summary makes progress in the state for which it
//! was suggested. The command is extracted from the text that an operator sees, and [`run`]
//! converts it to the log entry that a coordinator would propose. A separate test of the CLI checks
//! that the same commands parse.

use std::collections::BTreeSet;

use super::bench::*;
use super::cross_region::refusal;
use super::regions::over_regions;
use super::summaries::Watched;
use crate::authz::{AccessRole, Principal};
use crate::command::{MaintenanceCommand, RoleCommand, ServiceCommand, StateCommand};
use crate::decide::summary::{Code, WriteAvailability};
use crate::id::Revision;
use crate::reason::{Reason, sentence};
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::ServerRunState;
use crate::role::{FenceKind, MaintenanceKind};
use crate::spec::{
    FailoverApproval, OnLossBoundViolation, OnRpoExceeded, OnTooFewSyncStandbys, ReplicationMode,
    ServiceSpec, SyncStandbyScope,
};
use crate::state::role::aftermath::ResolvedFailoverProblems;
use crate::state::role::announcement;
use crate::state::role::approval_request::VoteChoice;
use crate::state::version::FEATURE_LEVEL;
use crate::state::windows::WindowKind;

/// These commands only show something, so they cannot make progress.
const READ_ONLY: [&str; 7] = [
    "approvals show",
    "database show",
    "drill list",
    "drill show",
    "explain",
    "services show",
    "slo report",
];

/// These steps need a real host, a backup program or a drill's probe, which the bench does not have.
const NEED_HOSTS: [&str; 9] = [
    "next_back_up",
    "next_clone_quarantined",
    "next_renew_agent",
    "next_renew_certificate",
    "next_replace_damaged",
    "next_replace_fencer",
    "next_run_drill",
    "next_start_probe",
    "next_stop_foreign_writer",
];

/// The command lines in a sentence that change something, without `regent`. An edit of the declaration
/// becomes `set KEY = VALUE`.
fn commands(sentence: &str) -> Vec<String> {
    let lines = sentence.split("regent ").skip(1).filter_map(|rest| rest.split('`').next());
    let mut found = Vec::from_iter(lines.map(str::to_owned));
    found.retain(|line| !READ_ONLY.iter().any(|verb| line.starts_with(verb)));
    let edits = sentence.split(", ").filter(|it| it.starts_with("set ") && it.contains(" = "));
    found.extend(edits.map(|it| it.replace('"', "")));
    found
}

/// Runs a command line as the operator ann, or as the approver bob.
fn run(bench: &mut Bench, line: &str) {
    let words = Vec::from_iter(line.split(' '));
    let has = |flag| words.contains(&flag);
    let to = words.iter().position(|it| *it == "--to").map(|at| name(words[at + 1]));
    let (seen, reason) = (bench.role().epoch, Reason::from("so"));
    let role = |command| StateCommand::Role(service(), command);
    if matches!(words[0], "failover" | "switchover") {
        let freeze = bench.state.active_freeze(&service(), crate::time::WallMs(bench.now));
        assert_eq!(freeze.is_some(), has("--override-freeze"), "{line}");
    }
    let command = match words[..] {
        ["set", key, "=", value] => return edit(bench, key, value),
        ["approve", "s", id, ..] => {
            let say =
                if has("--unproven-fence") { VoteChoice::YesUnproven } else { VoteChoice::Yes };
            let refused = bench.vote_on(Revision(id.parse().unwrap()), "bob", say);
            return assert_eq!(refused, "", "{line}");
        }
        ["failover", "s", ..] if bench.role().fence.is_some() => {
            let kind = FenceKind::Failover { verdict: "operator".into(), to };
            role(RoleCommand::OpenFence { kind, seen, reason })
        }
        ["failover", "s", ..] => announcement::failover_command(
            &bench.state,
            service(),
            ("operator".into(), to),
            seen,
            reason,
        ),
        ["switchover", "s", ..] => role(RoleCommand::PlanSwitchover { to, seen, reason }),
        ["resume", "s", ..] => role(RoleCommand::SetPause { paused: false, reason }),
        ["instances", "replace", "s", instance, ..] => {
            role(RoleCommand::ReplaceInstance { instance: name(instance), reason })
        }
        ["operations", "abort", "s", ..] => {
            let work = bench.state.maintenance()[&service()].running_task().unwrap().id;
            StateCommand::Work(service(), MaintenanceCommand::End { work, reason })
        }
        ["operations", "acknowledge", "s", id, ..] => {
            let closed = ResolvedFailoverProblems {
                fence: has("--primary-is-gone"),
                loss: !has("--primary-is-gone"),
            };
            let operation = Some(Revision(id.parse().unwrap()));
            StateCommand::Service(
                service(),
                ServiceCommand::Acknowledge { operation, closed, reason },
            )
        }
        _ => panic!("the bench cannot run `regent {line}`"),
    };
    let reply = bench.apply_as(&Principal::new(AccessRole::Operator, "ann"), command);
    assert_eq!(refusal(reply), "", "{line}");
    // The step says to start an agent on a new host.
    if let ["instances", "replace", "s", "b", ..] = words[..] {
        bench.start_empty("b", 12);
    }
}

fn edit(bench: &mut Bench, key: &str, value: &str) {
    let mut spec = bench.state.services()[&service()].spec.clone();
    match (key, value) {
        ("on_too_few_sync", "degrade") => {
            spec.policy.on_too_few_sync = OnTooFewSyncStandbys::Degrade
        }
        ("on_rpo", "alarm") => spec.policy.placement.on_rpo = OnRpoExceeded::Alarm,
        _ => panic!("the bench cannot set {key} to {value}"),
    }
    bench.put(spec.clone());
    assert_eq!(bench.state.services()[&service()].spec, spec);
}

impl Bench {
    /// An agent starts on a new host without data.
    fn start_empty(&mut self, who: &'static str, disk: u64) {
        let sim = self.agents.get_mut(who).unwrap();
        (sim.cut, sim.world.run) = (false, ServerRunState::Down);
        (sim.world.data, sim.world.has_receiver) = (crate::agent::DataDirState::Empty, false);
        sim.state_file = crate::agent::AgentState { boot: 1, disk, ..Default::default() };
        self.open_again(who, 0, None);
    }

    fn pause(&mut self) {
        let pause = RoleCommand::SetPause { paused: true, reason: "so".into() };
        self.apply(StateCommand::Role(service(), pause));
    }
}

/// An established service that has lost the hosts `lost` for `ms`.
fn without(spec: ServiceSpec, lost: &[&str], ms: u64) -> Bench {
    let mut bench = Bench::established(spec);
    bench.allow_loss();
    bench.cut(lost, true, ms);
    bench
}

fn quorum(change: impl FnOnce(&mut ServiceSpec)) -> ServiceSpec {
    let mut spec = spec(ReplicationMode::Quorum);
    change(&mut spec);
    spec
}

fn denied(mut bench: Bench) -> Bench {
    assert_eq!(bench.vote("bob", VoteChoice::No), "");
    bench.run(1_000);
    bench
}

fn region_lost() -> Bench {
    without(over_regions(SyncStandbyScope::Region), &["a", "b"], 5_000)
}

/// The failover is fenced, and its request waits.
fn two_hosts_lost() -> Bench {
    without(
        quorum(|it| it.policy.on_too_few_sync = OnTooFewSyncStandbys::Degrade),
        &["a", "b"],
        40_000,
    )
}

fn policy_asks() -> Bench {
    without(
        quorum(|it| it.policy.ask_before_failover = Some(FailoverApproval::Always)),
        &["a"],
        5_000,
    )
}

fn frozen() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.window(WindowKind::Freeze, 0, 600_000);
    bench.cut(&["a"], true, 5_000);
    bench
}

fn paused() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    bench.pause();
    bench.cut(&["a"], true, 5_000);
    bench
}

/// The fencer has killed a paused primary whose lease expired.
fn killed_in_pause() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Lease));
    bench.pause();
    bench.lose_host("a");
    let primary = &mut bench.agents.get_mut("a").unwrap().world;
    (primary.run, primary.accepts_clients) = (ServerRunState::Down, false);
    bench.cut(&["a"], false, 3_000);
    bench
}

/// `a` hangs within the cooldown of its previous failure.
fn flapping() -> Bench {
    let mut bench = super::flapping::back_on_failed_instance(ReplicationMode::Quorum);
    bench.agents.get_mut("a").unwrap().hangs = true;
    bench.run(12_000);
    bench
}

/// The only standbys are outside `max_failover_scope`, so no failover starts automatically.
fn beyond_scope() -> Bench {
    let narrow = |it: &mut ServiceSpec| {
        it.policy.max_failover_scope = crate::spec::FailoverScope::Zone;
        it.policy.loss_bound.on_violation = OnLossBoundViolation::Refuse;
    };
    without(quorum(narrow), &["a"], 10_000)
}

fn loss_refused() -> Bench {
    let refuses = |it: &mut ServiceSpec| {
        it.policy.loss_bound.on_violation = OnLossBoundViolation::Refuse;
        it.policy.on_too_few_sync = OnTooFewSyncStandbys::Degrade;
    };
    without(quorum(refuses), &["a", "b"], 40_000)
}

/// No standby is left, and the session of `b` has expired.
fn standbys_lost() -> Bench {
    let mut bench = without(spec(ReplicationMode::Quorum), &["b", "c"], 5_000);
    bench.lose_host("b");
    commits_hang(bench)
}

fn standbys_starve() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    ["b", "c"].into_iter().for_each(|who| bench.agents.get_mut(who).unwrap().starves = true);
    bench.run(5_000);
    commits_hang(bench)
}

/// The test commits of the bench's agents always return, even without standbys.
fn commits_hang(mut bench: Bench) -> Bench {
    bench.says("a", |seen| seen.test_commit.as_mut().unwrap().succeeded = None);
    bench
}

/// The primary runs, but its agent has been silent for longer than its lease.
fn route_lost() -> Bench {
    let stops = |it: &mut ServiceSpec| {
        it.policy.on_coordinator_loss = crate::spec::OnCoordinatorLoss::Stop;
    };
    let mut bench = Bench::established(quorum(stops));
    bench.decide_for(&["b", "c"], 5_000);
    bench.lose_host("a");
    bench.cut(&["a"], false, 0);
    bench
}

fn waived() -> Bench {
    let mut bench = Bench::established(over_regions(SyncStandbyScope::Region));
    super::problems::waive(&mut bench);
    bench
}

fn restart_waits() -> Bench {
    let mut bench = Bench::established(spec(ReplicationMode::Quorum));
    super::restarts::ask(&mut bench, MaintenanceKind::Restart { in_place: false }, &[]);
    super::restarts::starts(&mut bench, "b");
    let (kind, detail) = (ConditionKind::StartsFail, String::new());
    bench.says("b", |seen| seen.conditions = vec![InstanceCondition::new(kind, 0, detail)]);
    bench.decide_for(&["a", "b", "c"], 2_500);
    bench
}

/// The bench's agents do not enforce a hard RPO, so the primary only reports the block.
fn rpo_blocks() -> Bench {
    let mut bench = Bench::in_two_regions(|policy| {
        (policy.placement.rpo_ms, policy.placement.on_rpo) = (10_000, OnRpoExceeded::Block);
    });
    let (kind, detail) = (ConditionKind::RpoBlocks, String::new());
    bench.says("a", |seen| seen.conditions = vec![InstanceCondition::new(kind, 0, detail)]);
    bench
}

#[derive(Clone, Copy)]
enum Goal {
    /// Commits return after the first command of each further step, and do not return without the command.
    Writes,
    /// Commits return on another primary.
    OtherPrimary,
    /// The policy in force no longer blocks commits for its RPO.
    NoHardRpo,
    /// An approval request is open.
    Request,
    /// The problem with this code is gone.
    Ends(Code),
}

/// The code of a step, a state that suggests it, and what each of its commands must achieve.
type Case = (&'static str, fn() -> Bench, Goal);

const CASES: [Case; 23] = [
    ("next_approve", region_lost, Goal::Writes),
    ("next_approve", policy_asks, Goal::Writes),
    ("next_approve", frozen, Goal::Writes),
    ("next_approve_unfenced", two_hosts_lost, Goal::Writes),
    ("next_fail_over_again", || denied(region_lost()), Goal::Writes),
    ("next_fail_over_again", || denied(two_hosts_lost()), Goal::Writes),
    ("next_fail_over_again", || denied(policy_asks()), Goal::Writes),
    ("next_fail_over_again", || denied(frozen()), Goal::Writes),
    ("next_waive_proof", approved_without_proof, Goal::Writes),
    ("next_resume", paused, Goal::Writes),
    ("next_resume_to_start", killed_in_pause, Goal::Writes),
    ("next_fail_over_flapping", flapping, Goal::Writes),
    ("next_fail_over", beyond_scope, Goal::Writes),
    ("next_start_standby_or_switch", new_primary_alone, Goal::Writes),
    ("next_replace_standby", standbys_lost, Goal::Writes),
    ("next_fix_standby", standbys_starve, Goal::Writes),
    ("next_get_route_back", route_lost, Goal::OtherPrimary),
    ("next_lift_rpo", rpo_blocks, Goal::NoHardRpo),
    ("next_last_copy", only_quarantined_data, Goal::Request),
    ("next_confirm_gone", waived, Goal::Ends(Code::FenceWaived)),
    ("next_acknowledge_loss", waived, Goal::Ends(Code::CommitsLost)),
    ("next_end_wait", restart_waits, Goal::Ends(Code::WorkWaits)),
    ("next_resume", paused, Goal::Ends(Code::Paused)),
];

fn approved_without_proof() -> Bench {
    let mut bench = region_lost();
    assert_eq!(bench.vote("bob", VoteChoice::Yes), "");
    bench.run(5_000);
    bench
}

fn new_primary_alone() -> Bench {
    without(over_regions(SyncStandbyScope::Region), &["a"], 30_000)
}

fn only_quarantined_data() -> Bench {
    Bench::without_state(spec(ReplicationMode::Quorum), FEATURE_LEVEL, &["a", "b", "c"])
}

/// Follows the advice of the summary until the service takes writes. No step may be suggested twice, which
/// rules out advice that leads in a circle.
fn follow_advice(watched: &mut Watched, first: &str) {
    let mut taken = vec![first.to_owned()];
    for _ in 0..12 {
        let summary = watched.after(5_000);
        if summary.writes == WriteAvailability::Ok
            && watched.bench.commits_return(watched.bench.holder())
        {
            return;
        }
        let step = summary.problems.first().map(|it| it.next.to_string()).unwrap_or_default();
        if let Some(line) = commands(&step).first() {
            assert!(!taken.contains(line), "{line} again, after {taken:?}: {summary:#?}");
            run(&mut watched.bench, line);
            taken.push(line.clone());
        }
    }
    panic!(
        "no writes after {taken:?}: {:#?}\n{:#?}",
        watched.after(0).problems,
        watched.bench.lines
    );
}

fn check((code, state, goal): Case) {
    let suggested = |watched: &mut Watched| {
        let problems = watched.after(0).problems;
        let problem = match goal {
            Goal::Ends(ending) => problems.iter().find(|it| it.code == ending),
            _ => problems.first(),
        };
        assert_eq!(problem.and_then(|it| it.next.code()), Some(code), "{problems:#?}");
        commands(&problem.unwrap().next.to_string())
    };
    let mut control = Watched::since_long(state());
    let lines = suggested(&mut control);
    assert!(!lines.is_empty(), "{code}");
    if matches!(goal, Goal::Writes) {
        let is_open = control.after(15_000).writes == WriteAvailability::Ok;
        assert!(!(is_open && control.bench.commits_return(control.bench.holder())), "{code}");
    }
    for line in &lines {
        let mut watched = Watched::since_long(state());
        run(&mut watched.bench, line);
        match goal {
            Goal::Writes => follow_advice(&mut watched, line),
            Goal::OtherPrimary => {
                follow_advice(&mut watched, line);
                assert_ne!(watched.bench.holder(), "a", "{line}");
            }
            Goal::NoHardRpo => {
                watched.after(1_000);
                let policy = watched.bench.state.policy_in_force(&service()).unwrap();
                assert_eq!(policy.placement.hard_rpo_ms(), None, "{line}");
            }
            Goal::Request => {
                ["a", "b", "c"].into_iter().for_each(|who| watched.bench.comes_back(who, 0));
                watched.bench.cut(&["a", "b", "c"], false, 15_000);
                assert!(watched.bench.state.approval_requests().any(|it| it.is_open), "{line}");
            }
            Goal::Ends(ending) => {
                assert!(watched.after(0).problems.iter().all(|it| it.code != ending), "{line}");
            }
        }
    }
}

#[test]
fn each_suggested_command_makes_progress() {
    let fails = |(at, case): (usize, Case)| {
        std::panic::catch_unwind(|| check(case)).is_err().then_some((at, case.0))
    };
    assert_eq!(Vec::from_iter(CASES.into_iter().enumerate().filter_map(fails)), []);
}

#[test]
fn each_step_that_suggests_a_change_has_a_case() {
    let steps =
        sentence::parse_templates(sentence::ENGLISH).filter(|(code, _)| code.starts_with("next_"));
    let changes = |text: &str| !commands(text).is_empty() || text.contains("{degrade}");
    let mut steps = BTreeSet::from_iter(steps.filter(|(_, text)| changes(text)).map(|it| it.0));
    // This one is only a part of other steps.
    steps.remove("next_degrade");
    assert_eq!(steps, BTreeSet::from_iter(CASES.map(|it| it.0).into_iter().chain(NEED_HOSTS)));
}

#[test]
fn no_command_is_suggested_when_the_policy_refuses_the_only_possible_failover() {
    let next = Watched::settled(loss_refused()).problems.remove(0).next;
    assert_eq!(next.code(), Some("next_return_or_restore"));
}

#[test]
fn a_block_for_a_remote_replay_is_not_blamed_on_the_link() {
    let mut bench = rpo_blocks();
    bench.says("c", |seen| (seen.receiver, seen.replay_lag_bytes) = (None, 22 << 20));
    let next = Watched::settled(bench).problems.remove(0).next;
    assert!(next.to_string().starts_with("wait, because c must replay 22 MiB"), "{next}");
}
