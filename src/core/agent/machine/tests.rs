//! Tests the agent's state machine in isolation. The tests simulate the coordinators, the fencer,
//! the disk and the database server.
#![allow(clippy::unwrap_used)]

mod backoff;
mod idle;
mod incarnations;
mod maintenance;
pub(crate) mod promises;
mod rig;

use super::*;
use crate::agent::idle_polling::{PRIMARY_IDLE_INTERVAL, PollingMode};
use crate::agent::{
    CommitWaitCause, DataDirContents, HealthProbeResult, PrimaryRouteValidity, ServerSnapshot,
    StepResult,
};
use crate::drill::DrillFault;
use crate::id::{Epoch, Incarnation, RenewalNumber};
use crate::lease::holder::RenewalRate;
use crate::lease::holder::{EpochStatus, VoidReason};
use crate::role::{
    Directive, LeaseHolderInstant, MachineBoot, Position, PrimaryStopInstant, SyncSet,
};

const SESSION: SessionId = SessionId(5);
const MARK: Revision = Revision(10);
const EPOCH: Epoch = Epoch { incarnation: 1, revision: MARK };

struct Bench {
    machine: AgentMachine,
    facts: AgentFacts,
    is_disk_full: bool,
}

fn name(name: &str) -> InstanceName {
    name.parse().unwrap()
}

fn lead() -> DesiredRole {
    let members = [name("b")].into();
    DesiredRole::Lead { set: SyncSet { epoch: EPOCH, revision: MARK, members, k: 1 } }
}

fn instructed(revision: u64, order: DesiredRole) -> Box<Instruction> {
    let revision = Revision(revision);
    Box::new(Instruction {
        read_at: (Incarnation { counter: 1, ..Incarnation::default() }, revision),
        lease_revision: if order == lead() { MARK } else { Revision(0) },
        directive: Directive { epoch: EPOCH, revision, order },
        epoch: EPOCH,
        holder: Some(name("a")),
        sync_set: None,
        is_sync_set_covered: false,
        paused: None,
        fence: None,
        switchover_to_prepare: None,
        is_expected_primary: false,
        promoted: true,
        routes_open: true,
        timeline: 2,
        spec: crate::state::tests::service("orders", &["a", "b"], &[]),
        policy_revision: Revision(1),
        settings: None,
        maintenance_task: None,
        has_permit: false,
        drill_fault: None,
        site: None,
        cutover: None,
        stream_names: Default::default(),
        must_repeat_start: false,
        renews_rarely: false,
        compares_clocks_rarely: false,
        relays: Default::default(),
        has_differences: false,
        backups_suspect_until: None,
        lineage: Default::default(),
        verify: None,
        data_difference: None,
        idle_polling_interval_ms: 0,
        is_rpo_lifted: false,
        is_kept_down: false,
        may_disarm_in_quorum_mode: true,
        outside: None,
    })
}

fn begun(effects: &[AgentEffect]) -> Vec<String> {
    let step = |effect: &AgentEffect| match effect {
        AgentEffect::Begin(job) => Some(job.step.to_string()),
        _ => None,
    };
    effects.iter().filter_map(step).collect()
}

fn ended(sequence: u64) -> AgentEvent {
    AgentEvent::ServerEnded(ServerExitKind {
        is_proven: true,
        is_clean_exit: false,
        is_killed_at_deadline: false,
        sequence,
    })
}

impl Bench {
    /// An accepted agent whose server is down.
    fn new(found: DataDirContents) -> Self {
        let mut local = LocalInstanceState::new(name("a"));
        local.record_data_directory(found);
        let facts = AgentFacts { now: ClockReading::at_us(1_000_000), ..AgentFacts::default() };
        let setup = AgentSetup {
            nonce: Nonce(7),
            fence_budget_ms: 250,
            report_interval: Micros::from_ms(200),
            host_id: Some(1),
        };
        let machine = AgentMachine::new(setup, AgentState::default(), local, facts);
        let mut bench = Self { machine, facts, is_disk_full: false };
        bench.on(AgentEvent::SessionOpened(SESSION));
        bench.on(AgentEvent::Attached);
        bench
            .on(AgentEvent::StartAccepted { accepted_start_count: 1, grant_revision: Revision(0) });
        bench
    }

    fn of_primary() -> Self {
        Self::new(DataDirContents::Cluster { system_id: 1, generation: 1, is_standby: false })
    }

    /// A primary that serves.
    fn serving() -> Self {
        let mut bench = Self::of_primary();
        bench.on(AgentEvent::Instructed(instructed(10, lead())));
        bench.renew(1);
        bench.finish(StepResult::WillHaveNames(MARK));
        bench.finish(StepResult::StartedPrimary { after: 0 });
        bench.poll();
        bench.finish(StepResult::HasSlots);
        bench.finish(StepResult::HasNames(MARK, String::new()));
        bench.finish(StepResult::Wrote(EPOCH));
        bench.finish(StepResult::Opened(Vec::new()));
        assert!(bench.machine.local_status().summary.accepts_writes);
        bench
    }

    /// Delivers an event, and the answers that its effects ask for.
    fn on(&mut self, event: AgentEvent) -> Vec<AgentEffect> {
        let mut all = self.machine.handle_event(event, self.facts);
        loop {
            let answer = match all.last() {
                Some(AgentEffect::Store(_)) if self.is_disk_full => {
                    AgentEvent::Stored(Err("full".into()))
                }
                Some(AgentEffect::Store(_)) => AgentEvent::Stored(Ok(())),
                Some(AgentEffect::Turn) => AgentEvent::Tick,
                _ => return all,
            };
            all.extend(self.machine.handle_event(answer, self.facts));
            assert!(all.len() < 100, "the turn does not end: {all:?}");
        }
    }

    fn pass(&mut self, ms: u64) -> Vec<AgentEffect> {
        self.facts.now = self.facts.now.plus(Micros::from_ms(ms));
        self.on(AgentEvent::Tick)
    }

    /// A renewal that names the grant is acknowledged.
    fn renew(&mut self, number: u64) -> Vec<AgentEffect> {
        let until = self.facts.now.plus(Micros::from_ms(1_000));
        self.facts.session = Some(SessionFacts {
            id: SESSION,
            ttl_ms: 3_000,
            grant: MARK,
            standing: EpochStatus::Held,
            deadline: Some((RenewalNumber(number), until)),
            heard_until: Some(until),
            expiry_if_renewed: until,
            renewed_at: Some(self.facts.now),
            promised_limit: None,
            committed_pause: None,
            is_hold_committed: false,
            is_weak_committed: false,
            are_promises_settled: false,
            void_reason: None,
        });
        self.on(AgentEvent::Tick)
    }

    fn end_step(&mut self, result: Result<StepResult, String>) -> Vec<AgentEffect> {
        self.on(AgentEvent::StepEnded(self.machine.running_step().unwrap().0, result))
    }

    fn finish(&mut self, done: StepResult) -> Vec<AgentEffect> {
        self.end_step(Ok(done))
    }

    fn poll(&mut self) -> Vec<AgentEffect> {
        let seen = Box::new(ServerSnapshot {
            in_recovery: false,
            position: Position::default(),
            replay_lag_bytes: 0,
            receiver: None,
            senders: Vec::new(),
            sync_names: String::new(),
            is_sync_commit_lowered: false,
            overrides: Vec::new(),
            disk_free_bytes: 0,
        });
        self.on(AgentEvent::Probed(ProbeOutcome::Seen {
            polled_at: self.facts.now,
            seen,
            foreign: Vec::new(),
        }))
    }
}

#[test]
fn a_primary_starts_with_a_deadline_and_only_after_a_renewal_has_confirmed_its_grant() {
    let mut bench = Bench::of_primary();
    let effects = bench.on(AgentEvent::Instructed(instructed(10, lead())));
    let carried = effects.iter().position(|it| matches!(it, AgentEffect::Carry(Some(_)))).unwrap();
    assert!(matches!(effects[carried + 1], AgentEffect::Granted(MARK)));
    assert_eq!(begun(&effects), [""; 0]);
    bench.renew(1);
    let effects = bench.finish(StepResult::WillHaveNames(MARK));
    let job = effects
        .iter()
        .find_map(|it| if let AgentEffect::Begin(job) = it { Some(job) } else { None });
    let job = job.unwrap();
    assert_eq!((&job.step, bench.machine.agent_state().led), (&AgentStep::StartPrimary, EPOCH));
    assert_eq!(job.fencer_deadline.map(|arm| arm.until), bench.machine.write_permission().lease);
}

#[test]
pub(crate) fn each_renewal_extends_the_deadline_of_a_slow_promotion() {
    let mut bench =
        Bench::new(DataDirContents::Cluster { system_id: 1, generation: 1, is_standby: true });
    bench.on(AgentEvent::Instructed(instructed(10, lead())));
    bench.renew(1);
    for _ in 0..9 {
        let seen = Box::new(ServerSnapshot { in_recovery: true, ..ServerSnapshot::default() });
        let poll = ProbeOutcome::Seen { polled_at: bench.facts.now, seen, foreign: Vec::new() };
        bench.on(AgentEvent::Probed(poll));
        let done = match bench.machine.running_step().map(|(_, step)| step.clone()) {
            Some(AgentStep::Promote(_)) => break,
            Some(AgentStep::StartStandby(_)) => {
                StepResult::StartedStandby { after: 0, upstream: None }
            }
            Some(AgentStep::Detach) => StepResult::Detached(Some(Position::default())),
            Some(AgentStep::Replay) => StepResult::Replayed(Position::default()),
            Some(AgentStep::ShutReaders) => StepResult::Closed,
            Some(AgentStep::EnsureSlots) => StepResult::HasSlots,
            Some(AgentStep::SetNames(_)) => StepResult::HasNames(MARK, String::new()),
            other => panic!("{other:?}"),
        };
        bench.finish(done);
    }
    assert!(matches!(bench.machine.running_step(), Some((_, AgentStep::Promote(_)))));
    let mut renew = |number, deadline| {
        bench.facts.fencer.deadline = deadline;
        bench.pass(300);
        let arm = |it| if let AgentEffect::Arm(arm) = it { Some(arm.until) } else { None };
        (bench.renew(number).into_iter().find_map(arm), bench.machine.write_permission().lease)
    };
    // The step has not armed the fencer yet, and a later deadline must not overtake it.
    let (armed, lease) = renew(2, None);
    assert_eq!(armed, None);
    let (armed, lease) = renew(3, lease);
    assert!(armed.is_some() && armed == lease);
}

#[test]
pub(crate) fn only_an_instance_on_which_no_proof_relies_clones_a_source_that_may_lag() {
    use crate::spec::{OnCoordinatorLoss, Policy, ReplicationMode};
    let DesiredRole::Lead { set } = lead() else { panic!() };
    let settings = crate::agent::messages::InstructedSettings {
        clone_sources: vec![name("c")],
        ..Default::default()
    };
    let free = Instruction {
        is_sync_set_covered: true,
        settings: Some(settings),
        ..*instructed(10, lead())
    };
    let (member, mut witness) = (Instruction { sync_set: Some(set), ..free.clone() }, free.clone());
    witness.spec.policy = Policy::default_for(ReplicationMode::Lease);
    witness.spec.policy.on_coordinator_loss = OnCoordinatorLoss::Hold;
    let uncovered = Instruction { is_sync_set_covered: false, ..free.clone() };
    let counts = [free, member, witness, uncovered].map(|it| it.clone_sources(&name("b")).len());
    assert_eq!(counts, [1, 0, 0, 0]);
}

#[test]
pub(crate) fn a_fencer_is_replaced_in_the_restart_of_a_standby_unless_the_host_shuts_down() {
    let restart = Some((Revision(11), crate::role::MaintenanceKind::Restart { in_place: true }));
    let follow = || DesiredRole::Follow { upstream: name("b") };
    for (order, maintenance_task, expected) in
        [(follow(), restart, true), (follow(), None, false), (lead(), restart, false)]
    {
        let mut bench = Bench::of_primary();
        bench.on(AgentEvent::Instructed(Box::new(Instruction {
            maintenance_task,
            ..*instructed(11, order)
        })));
        assert_eq!(bench.machine.may_replace_fencer(), expected);
        bench.on(AgentEvent::HostStops);
        assert!(!bench.machine.may_replace_fencer());
    }
}

#[test]
fn a_fencer_is_replaced_although_the_turn_of_its_restart_has_ended_during_the_stop() {
    let mut bench =
        Bench::new(DataDirContents::Cluster { system_id: 1, generation: 1, is_standby: true });
    let follows = instructed(11, DesiredRole::Follow { upstream: name("b") });
    let maintenance_task =
        Some((Revision(11), crate::role::MaintenanceKind::Restart { in_place: false }));
    bench.machine.local.record_standby_started(0, Some(name("b")));
    bench
        .on(AgentEvent::Instructed(Box::new(Instruction { maintenance_task, ..*follows.clone() })));
    bench.machine.launch_step(AgentStep::Restart(name("b")));
    bench.on(AgentEvent::Instructed(follows));
    bench.finish(StepResult::Ended { is_proven: true });
    assert!(bench.machine.may_replace_fencer());
}

#[test]
fn a_start_that_is_refused_again_and_again_is_a_condition_until_one_succeeds() {
    let mut bench = Bench::of_primary();
    bench.on(AgentEvent::Instructed(instructed(10, lead())));
    bench.renew(1);
    bench.finish(StepResult::WillHaveNames(MARK));
    let conditions = |bench: &Bench| -> Vec<_> {
        let all = bench.machine.local_state().conditions.list(bench.facts.now);
        all.into_iter().map(|it| (it.kind.as_str(), it.detail)).collect()
    };
    for number in 2..12 {
        assert_eq!(conditions(&bench), []);
        let (id, _) = bench.machine.running_step().unwrap();
        bench.on(AgentEvent::StepEnded(id, Err("the port is in use".into())));
        bench.on(AgentEvent::Inspected(DataDirContents::Cluster {
            system_id: 1,
            generation: 1,
            is_standby: false,
        }));
        bench.renew(number);
        bench.pass(300);
    }
    assert_eq!(conditions(&bench), [("starts_fail", "the port is in use".to_owned())]);
    bench.finish(StepResult::StartedPrimary { after: 0 });
    assert_eq!(conditions(&bench), []);
}

#[test]
fn facts_that_were_read_for_another_grant_give_no_right() {
    let mut bench = Bench::serving();
    let mut later = instructed(11, lead());
    later.lease_revision = Revision(11);
    assert_eq!(begun(&bench.on(AgentEvent::Instructed(later))), ["closing to clients"]);
}

#[test]
fn a_primary_shuts_its_clients_out_before_its_right_ends() {
    let mut bench = Bench::serving();
    assert_eq!(begun(&bench.pass(599)), [""; 0]);
    assert_eq!(begun(&bench.pass(1)), ["closing to clients"]);
    assert_eq!(bench.machine.local_status().primary_validity, PrimaryRouteValidity::Never);
}

#[test]
fn after_a_crash_only_a_later_renewal_starts_the_primary() {
    let mut bench = Bench::serving();
    assert_eq!(begun(&bench.on(ended(1))), [""; 0]);
    assert_eq!(begun(&bench.renew(1)), [""; 0]);
    assert_eq!(begun(&bench.renew(2)).len(), 1);
}

#[test]
fn news_of_an_end_before_the_last_start_changes_nothing() {
    let mut bench = Bench::serving();
    let at = PrimaryStopInstant { boot: MachineBoot(1), at: LeaseHolderInstant(2) };
    bench.facts.fencer.last_end = Some(ServerExitRecord { sequence: 3, written_by: Nonce(0), at });
    bench.facts.fencer.started_at = Some(bench.facts.now);
    bench.on(ended(3));
    assert!(bench.machine.local_status().summary.accepts_writes);
    bench.on(ended(4));
    assert!(!bench.machine.local_status().summary.accepts_writes);
}

#[test]
fn only_the_newest_receipt_of_the_present_fencer_says_when_the_server_ended() {
    let at = PrimaryStopInstant { boot: MachineBoot(1), at: LeaseHolderInstant(2) };
    let last_end = Some(ServerExitRecord { sequence: 3, written_by: Nonce(1), at });
    let fencer = FencerFacts { run: Nonce(1), last_end, ..FencerFacts::default() };
    assert_eq!([3, 4].map(|heard| fencer.server_stopped_at(heard)), [Some(at), None]);
    assert_eq!(FencerFacts { run: Nonce(2), ..fencer }.server_stopped_at(0), None);
}

#[test]
fn no_fence_acknowledgement_is_sent_before_its_promise_is_on_disk() {
    let mut bench = Bench::of_primary();
    bench.on(AgentEvent::Instructed(instructed(12, DesiredRole::Stop { fence: Revision(12) })));
    bench.is_disk_full = true;
    let asks = |effects: Vec<AgentEffect>| {
        effects.iter().filter(|it| matches!(it, AgentEffect::Ask(..))).count()
    };
    assert_eq!(asks(bench.finish(StepResult::ClosedOnDisk)), 0);
    assert_eq!(asks(bench.pass(100)), 0);
    bench.is_disk_full = false;
    assert_eq!(asks(bench.pass(100)), 1);
    assert_eq!(asks(bench.pass(1_999)), 0);
    assert_eq!(asks(bench.pass(1)), 1, "an ask without an answer is repeated");
}

#[test]
fn a_directive_that_cannot_be_stored_waits_but_ends_the_primary_at_once() {
    let mut bench = Bench::serving();
    bench.is_disk_full = true;
    let stop = DesiredRole::Stop { fence: Revision(12) };
    assert_eq!(
        begun(&bench.on(AgentEvent::Instructed(instructed(12, stop.clone())))),
        ["killing the server"]
    );
    assert!(bench.machine.is_assigned_primary() && bench.machine.agent_state().latched);
    bench.is_disk_full = false;
    bench.pass(100);
    assert_eq!(bench.machine.order(), Some(&stop));
}

#[test]
fn a_full_disk_does_not_keep_a_primary_from_shutting_its_clients_out() {
    let mut bench = Bench::serving();
    bench.is_disk_full = true;
    bench.on(AgentEvent::Instructed(instructed(11, lead())));
    assert_eq!(begun(&bench.pass(600)), ["closing to clients"]);
}

#[test]
fn an_instruction_that_waited_for_the_disk_does_not_undo_a_later_one() {
    let mut bench = Bench::serving();
    bench.is_disk_full = true;
    bench.on(AgentEvent::Instructed(instructed(11, lead())));
    bench.is_disk_full = false;
    let mut later = instructed(11, lead());
    later.paused = Some(Revision(12));
    bench.on(AgentEvent::Instructed(later));
    bench.pass(100);
    assert_eq!(bench.machine.instruction().unwrap().paused, Some(Revision(12)));
}

#[test]
fn a_refused_renewal_is_stored_first_and_no_certificate_counts_after_it() {
    let mut bench = Bench::serving();
    let session = bench.facts.session.as_mut().unwrap();
    (session.void_reason, session.standing) = (Some(VoidReason::SessionGone), EpochStatus::Over);
    let effects = bench.on(AgentEvent::Tick);
    assert!(
        matches!(&effects[..2], [AgentEffect::Log(_), AgentEffect::Store(book)] if book.latched)
    );
    let sent = bench.facts.now;
    bench.on(AgentEvent::Probed(ProbeOutcome::Committed {
        sent,
        set: Some(MARK),
        has_returned: true,
    }));
    assert_eq!(bench.machine.write_permission().quorum_confirmation, None);
    bench.renew(2);
    assert!(!bench.machine.agent_state().latched);
}

#[test]
fn the_result_of_an_aborted_step_is_not_taken_for_that_of_its_successor() {
    let mut bench = Bench::new(DataDirContents::Empty);
    let follow = || DesiredRole::Follow { upstream: name("b") };
    bench.on(AgentEvent::Instructed(instructed(10, follow())));
    let (aborted, _) = bench.machine.running_step().unwrap();
    assert_eq!(begun(&bench.on(AgentEvent::Instructed(instructed(11, follow())))), [""; 0]);
    assert_eq!(
        begun(&bench.on(AgentEvent::Inspected(DataDirContents::Empty))),
        ["cloning the database of b"]
    );
    bench.on(AgentEvent::StepEnded(aborted, Ok(StepResult::Rewound(2))));
    assert_eq!(bench.machine.local_state().run_state(), ServerRunState::Rebuilding);
}

#[test]
fn the_pause_after_a_failed_clone_doubles_up_to_about_a_minute() {
    let mut bench = Bench::new(DataDirContents::Empty);
    bench.on(AgentEvent::Instructed(instructed(10, DesiredRole::Follow { upstream: name("b") })));
    for ms in [250, 500, 1_000, 2_000, 4_000, 8_000, 16_000, 32_000, 64_000, 64_000] {
        bench.end_step(Err("refused".into()));
        bench.on(AgentEvent::Inspected(DataDirContents::Empty));
        assert_eq!(begun(&bench.pass(ms - 1)), [""; 0], "{ms}");
        assert_eq!(begun(&bench.pass(1)), ["cloning the database of b"], "{ms}");
    }
}

#[test]
fn a_drill_causes_its_fault_once_and_not_from_the_first_instruction() {
    let mut bench = Bench::of_primary();
    let mut kills = |at, id| {
        let mut instructed = instructed(at, DesiredRole::Wait);
        instructed.drill_fault = Some((Revision(id), DrillFault::Kill));
        bench
            .on(AgentEvent::Instructed(instructed))
            .iter()
            .any(|it| matches!(it, AgentEffect::KillPostmaster))
    };
    assert_eq!([kills(10, 10), kills(11, 11), kills(12, 11)], [false, true, false]);
}

#[test]
fn a_paused_primary_that_stops_with_its_host_leaves_after_a_renewal_without_the_pause() {
    let (mut bench, pause) = (Bench::serving(), Some(Revision(11)));
    let mut paused = instructed(10, lead());
    (paused.read_at.1, paused.paused, paused.spec.policy.mode) =
        (Revision(11), pause, crate::spec::ReplicationMode::Lease);
    bench.on(AgentEvent::Instructed(paused));
    bench.facts.session.as_mut().unwrap().committed_pause = pause;
    bench.facts.fencer.pause = Revision(11);
    bench.on(AgentEvent::HostStops);

    let effects = [bench.on(ended(1)), bench.pass(100)].concat();
    let names_no_pause =
        |it: &AgentEffect| matches!(it, AgentEffect::Carry(Some(it)) if it.pause.is_none());
    assert!(effects.iter().any(names_no_pause), "{effects:?}");
    assert!(
        !effects.iter().any(|it| matches!(it, AgentEffect::Exit | AgentEffect::Begin(_))),
        "{effects:?}"
    );
    assert!(bench.renew(2).iter().any(|it| matches!(it, AgentEffect::Exit)));
    assert!(bench.machine.must_let_lease_expire());
}

#[test]
fn renewals_carry_a_report_before_a_receipt_can_lead_to_a_grant() {
    let mut bench = Bench::of_primary();
    bench.on(AgentEvent::Instructed(instructed(12, DesiredRole::Stop { fence: Revision(12) })));
    let effects = bench.finish(StepResult::ClosedOnDisk);
    assert!(effects.iter().any(|it| matches!(it, AgentEffect::Carry(Some(_)))), "{effects:?}");
}
