//! Tests which step the agent takes next, and which steps it never takes, for each combination of
//! desired role and local server state.
#![allow(clippy::unwrap_used)]

mod durable_state;
mod fetch;
mod low;
mod open;
mod readers;
mod starved;

use super::agent_state::DirectiveOutcome;
use super::*;
use crate::id::{Epoch, InstanceName, Nonce, Revision};
use crate::lease::ClockMargins;
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, Directive, FenceAckKind, Lsn, Position, SyncSet};
use crate::spec::{Policy, ReplicationMode};
use crate::time::ClockReading;

fn name(text: &str) -> InstanceName {
    text.parse().unwrap()
}

fn epoch(revision: u64) -> Epoch {
    Epoch { incarnation: 1, revision: Revision(revision) }
}

fn at(revision: u64, end: u64) -> Position {
    Position { epoch: epoch(revision), end: Lsn(end), timeline: 1 }
}

fn set() -> SyncSet {
    let members = [name("b"), name("c")].into();
    SyncSet { epoch: epoch(5), revision: Revision(5), members, k: 1 }
}

pub(crate) fn standby() -> InstanceSnapshot {
    InstanceSnapshot {
        halt: super::HaltLevel::No,
        has_admitted_clients: false,
        are_commits_blocked: false,
        rpo_lag: super::RpoLag::Within,
        is_replication_cut: false,
        external_action: super::ExternalFollowAction::None,
        relay: Default::default(),
        me: name("a"),
        is_start_accepted: true,
        may_serve: false,
        holds_lease: false,
        data: DataDirState::Present(StartupRole::Standby(Some(name("p")))),
        run: ServerRunState::Standby,
        is_responsive: true,
        has_receiver: true,
        is_streaming: true,
        is_streamless: false,
        is_upstream_probe_due: false,
        is_stuck_without_stream: false,
        has_replayed_all: true,
        position: Some(at(2, 100)),
        received: Some(at(2, 100)),
        has_slots: true,
        configured_sync_set: None,
        effective_sync_set: None,
        written_epoch: epoch(2),
        write_gates_epoch: None,
        accepts_clients: false,
        allows_login_only: false,
        has_long_lockout: false,
        needs_access_rewrite: false,
        is_sync_config_tampered: false,
        must_enforce_sync_commit: false,
        has_locked_out_clients: true,
        is_likely_next_primary: false,
        diverged: None,
        has_too_low_settings: false,
        is_restart_requested: false,
        is_reinit_requested: false,
        timeline: 2,
        promoted_epoch: Epoch::NONE,
        are_routes_closed: false,
        covered_sync_set: None,
        committed_fence_ack: None,
        was_shut_down_cleanly: false,
        is_stop_proven: true,
    }
}

fn primary() -> InstanceSnapshot {
    InstanceSnapshot {
        may_serve: true,
        holds_lease: true,
        data: DataDirState::Present(StartupRole::Primary),
        run: ServerRunState::Primary,
        has_receiver: false,
        configured_sync_set: Some(Revision(5)),
        effective_sync_set: Some(Revision(5)),
        written_epoch: epoch(5),
        accepts_clients: true,
        needs_access_rewrite: false,
        has_locked_out_clients: false,
        is_likely_next_primary: false,
        promoted_epoch: epoch(5),
        covered_sync_set: Some(Revision(5)),
        ..standby()
    }
}

fn instructed(epoch_revision: u64, revision: u64, order: DesiredRole) -> AgentState {
    let directive = Directive { epoch: epoch(epoch_revision), revision: Revision(revision), order };
    let mut agent_state = AgentState { led: epoch(5), ..AgentState::default() };
    assert_eq!(agent_state.accept_directive(&directive), DirectiveOutcome::New);
    agent_state
}

fn lead() -> AgentState {
    instructed(5, 5, DesiredRole::Lead { set: set() })
}

/// Does what the step says to notebook and world, as a shell would.
pub(crate) fn does(step: &AgentStep, agent_state: &mut AgentState, world: &mut InstanceSnapshot) {
    match step {
        AgentStep::ReportHistory(..) => panic!("PostgreSQL has its epoch in its WAL"),
        AgentStep::Kill => {
            (world.run, world.has_receiver, world.is_responsive) =
                (ServerRunState::Down, false, false);
            (world.accepts_clients, world.has_locked_out_clients) = (false, true);
        }
        AgentStep::Restart(_) => {
            (world.run, world.is_responsive, world.has_too_low_settings) =
                (ServerRunState::Down, false, false);
            world.is_restart_requested = false;
            (world.accepts_clients, world.has_locked_out_clients) = (false, true);
        }
        AgentStep::RestartPrimary => {
            (world.run, world.is_responsive, world.is_restart_requested) =
                (ServerRunState::Down, false, false);
            (world.accepts_clients, world.has_locked_out_clients) = (false, true);
        }
        AgentStep::Withdraw => (world.run, world.has_long_lockout) = (ServerRunState::Down, false),
        AgentStep::ShutDown => {
            (world.run, world.is_responsive, world.was_shut_down_cleanly) =
                (ServerRunState::Down, false, true);
            (world.accepts_clients, world.has_locked_out_clients) = (false, true);
        }
        AgentStep::FindEnd => world.position = Some(at(5, 900)),
        AgentStep::CloseOnDisk => world.data = DataDirState::Present(StartupRole::Standby(None)),
        AgentStep::StorePromise(promise) => drop(agent_state.record_fence_promise(promise.clone())),
        AgentStep::SendReceipt => {
            let promise = agent_state.promise.as_ref().unwrap();
            world.committed_fence_ack = Some((promise.fence, promise.proof, promise.position));
        }
        AgentStep::Detach => {
            world.data = DataDirState::Present(StartupRole::Standby(None));
            (world.has_receiver, world.has_replayed_all) = (false, false);
        }
        AgentStep::Replay => world.has_replayed_all = true,
        AgentStep::StartStandby(upstream) => {
            world.data = DataDirState::Present(StartupRole::Standby(upstream.clone()));
            (world.run, world.is_responsive) = (ServerRunState::Standby, true);
            world.has_receiver = upstream.is_some();
        }
        AgentStep::Follow(upstream) => {
            world.data = DataDirState::Present(StartupRole::Standby(Some(upstream.clone())));
            world.has_receiver = true;
        }
        AgentStep::AskUpstream(_) => world.is_upstream_probe_due = false,
        AgentStep::Compare(_) => world.diverged = Some(false),
        AgentStep::Rewind(_) | AgentStep::Clone(_) => {
            world.is_reinit_requested = false;
            (world.data, world.diverged) =
                (DataDirState::Present(StartupRole::Standby(None)), Some(false));
        }
        AgentStep::NoteLead(epoch) => agent_state.led = *epoch,
        AgentStep::EnsureSlots => world.has_slots = true,
        AgentStep::SetGates(epoch) => world.write_gates_epoch = Some(*epoch),
        AgentStep::SetNames(set) => world.configured_sync_set = Some(set.revision),
        AgentStep::Block => (world.configured_sync_set, world.are_commits_blocked) = (None, true),
        AgentStep::StartPrimary | AgentStep::Promote(_) => {
            (world.run, world.is_responsive) = (ServerRunState::Primary, true);
            world.data = DataDirState::Present(StartupRole::Primary);
            world.accepts_clients = false;
        }
        AgentStep::WriteEpoch(epoch) => world.written_epoch = *epoch,
        AgentStep::ConfirmSet(set) => world.effective_sync_set = Some(*set),
        AgentStep::ReportCovered(set) => world.covered_sync_set = Some(*set),
        AgentStep::ReportPromoted(epoch) => world.promoted_epoch = *epoch,
        AgentStep::Open => {
            (world.accepts_clients, world.needs_access_rewrite, world.has_locked_out_clients) =
                (true, false, false);
            world.allows_login_only = false;
        }
        AgentStep::Greet => (world.allows_login_only, world.has_locked_out_clients) = (true, false),
        AgentStep::Close | AgentStep::ShutReaders => {
            (world.accepts_clients, world.allows_login_only, world.has_locked_out_clients) =
                (false, false, true);
        }
        AgentStep::ShutOut => world.must_enforce_sync_commit = false,
        AgentStep::Relay(relay) => world.relay.in_use = Some(relay.clone()),
        AgentStep::Rest | AgentStep::Stuck(_) => {}
    }
}

/// The steps until it rests.
fn run(mut agent_state: AgentState, mut world: InstanceSnapshot) -> Vec<String> {
    let mut steps = Vec::new();
    for _ in 0..20 {
        let step = next_step(&agent_state, &world);
        if matches!(step, AgentStep::Rest | AgentStep::Stuck(_)) {
            return steps;
        }
        let text = format!("{step:?}");
        steps.push(text.split([' ', '(', '{']).next().unwrap().to_owned());
        does(&step, &mut agent_state, &mut world);
    }
    panic!("it never rests: {steps:?}");
}

#[test]
fn a_standby_that_streams_lets_readers_in_and_shuts_them_out_before_it_is_promoted() {
    let follow = instructed(2, 3, DesiredRole::Follow { upstream: name("p") });
    let promoted_epoch = follow.directive.as_ref().unwrap().epoch;
    let streams = InstanceSnapshot { promoted_epoch, ..standby() };
    assert_eq!(next_step(&follow, &streams), AgentStep::Open);
    assert_eq!(
        next_step(&follow, &InstanceSnapshot { is_streaming: false, ..streams.clone() }),
        AgentStep::Rest
    );
    assert_eq!(
        next_step(&follow, &InstanceSnapshot { promoted_epoch: Epoch::NONE, ..streams.clone() }),
        AgentStep::Rest
    );
    let reads =
        InstanceSnapshot { accepts_clients: true, has_locked_out_clients: false, ..streams };
    assert_eq!(next_step(&follow, &reads), AgentStep::Rest);

    // Readers stay in while the fence is open: the next primary is not known yet.
    let detach = instructed(2, 9, DesiredRole::Detach { fence: Revision(9) });
    assert!(!run(detach, reads.clone()).iter().any(|step| step == "ShutReaders"));
    // The likely next primary shuts them out while others are waited for: after its own receipt.
    let detach = instructed(2, 9, DesiredRole::Detach { fence: Revision(9) });
    let expected = InstanceSnapshot { is_likely_next_primary: true, ..reads.clone() };
    let steps = run(detach, expected.clone());
    assert_eq!(
        steps,
        ["Detach", "StorePromise", "Replay", "StorePromise", "ShutReaders", "SendReceipt"]
    );
    assert_eq!(run(follow.clone(), expected), ["ShutReaders"]);
    assert_eq!(
        run(
            follow,
            InstanceSnapshot {
                accepts_clients: false,
                has_locked_out_clients: true,
                ..reads.clone()
            }
        ),
        ["Open"],
        "a wrong guess"
    );
    let instructed = InstanceSnapshot {
        has_receiver: false,
        data: DataDirState::Present(StartupRole::Standby(None)),
        ..reads
    };
    // What the right to lead is not needed for goes on while it is asked for.
    assert_eq!(run(lead(), instructed.clone()), ["ShutReaders", "SetNames"]);
    let granted = InstanceSnapshot { holds_lease: true, ..instructed };
    assert_eq!(next_step(&lead(), &granted), AgentStep::ShutReaders);
    let steps = run(lead(), InstanceSnapshot { may_serve: true, ..granted.clone() });
    let at = |desired: &str| steps.iter().position(|step| step == desired).unwrap();
    assert!(at("ShutReaders") < at("Promote") && at("WriteEpoch") < at("Open"), "{steps:?}");
    // An agent that was restarted does not know which clients are in.
    let taken_over = InstanceSnapshot { accepts_clients: false, ..granted };
    assert_eq!(next_step(&lead(), &taken_over), AgentStep::ShutReaders);
}

#[test]
fn what_starts_as_a_standby_of_nobody_is_given_an_upstream_by_another_start() {
    let mut agent_state = AgentState::default();
    let order = DesiredRole::Follow { upstream: name("p") };
    agent_state.accept_directive(&Directive { epoch: epoch(5), revision: Revision(6), order });
    let data = |of: Option<&str>| DataDirState::Present(StartupRole::Standby(of.map(name)));
    let starting =
        |of| InstanceSnapshot { run: ServerRunState::Starting, data: data(of), ..standby() };
    // After a rewind or a clone it is no database before it has streamed, and answers no query.
    assert_eq!(next_step(&agent_state, &starting(None)), AgentStep::Kill);
    assert_eq!(next_step(&agent_state, &starting(Some("p"))), AgentStep::Rest);
    assert_eq!(
        next_step(&agent_state, &starting(Some("a"))),
        AgentStep::Rest,
        "who it follows is in doubt"
    );
}

#[test]
fn a_standby_is_detached_first_and_recruited_then() {
    let agent_state = instructed(2, 9, DesiredRole::Detach { fence: Revision(9) });
    let steps = run(agent_state, standby());
    assert_eq!(steps, ["Detach", "StorePromise", "Replay", "StorePromise", "SendReceipt"]);
}

#[test]
fn one_receipt_says_both_where_all_was_replayed_when_it_was_detached() {
    let agent_state = instructed(2, 9, DesiredRole::Detach { fence: Revision(9) });
    let done = InstanceSnapshot {
        data: DataDirState::Present(StartupRole::Standby(None)),
        has_receiver: false,
        has_replayed_all: true,
        position: Some(at(2, 100)),
        ..standby()
    };
    let AgentStep::StorePromise(promise) = next_step(&agent_state, &done) else {
        panic!("no pledge")
    };
    assert_eq!((promise.proof, promise.position), (FenceAckKind::Recruited, Some(at(2, 100))));
    assert_eq!(run(agent_state.clone(), done.clone()), ["StorePromise", "SendReceipt"]);
    let behind = InstanceSnapshot { has_replayed_all: false, position: None, ..done };
    let AgentStep::StorePromise(promise) = next_step(&agent_state, &behind) else {
        panic!("no pledge")
    };
    assert_eq!((promise.proof, promise.position), (FenceAckKind::Detached, None));
}

#[test]
fn a_standby_that_is_down_is_detached_by_its_disk_alone() {
    let agent_state = instructed(2, 9, DesiredRole::Detach { fence: Revision(9) });
    let down = InstanceSnapshot {
        run: ServerRunState::Down,
        is_responsive: false,
        has_receiver: false,
        ..standby()
    };
    let steps = run(agent_state, down);
    assert_eq!(
        steps,
        ["CloseOnDisk", "StorePromise", "StartStandby", "StorePromise", "SendReceipt"]
    );
}

#[test]
fn a_candidate_promotes_after_its_lease_is_confirmed_with_the_names_set_and_opens_last() {
    let detached = InstanceSnapshot {
        data: DataDirState::Present(StartupRole::Standby(None)),
        has_receiver: false,
        ..standby()
    };
    let mut agent_state = lead();
    agent_state.led = epoch(2);
    assert_eq!(run(agent_state.clone(), detached.clone()), ["SetNames"], "C8");
    let held = InstanceSnapshot { holds_lease: true, may_serve: true, ..detached };
    assert_eq!(
        run(agent_state, held),
        [
            "SetNames",
            "NoteLead",
            "Promote",
            "WriteEpoch",
            "ConfirmSet",
            "Open",
            "ReportPromoted",
            "ReportCovered"
        ]
    );
}

#[test]
fn a_crashed_primary_starts_closed_and_only_with_a_lease_of_after_the_crash() {
    let crashed = InstanceSnapshot {
        run: ServerRunState::Down,
        is_responsive: false,
        accepts_clients: false,
        needs_access_rewrite: false,
        holds_lease: false,
        effective_sync_set: None,
        ..primary()
    };
    assert!(matches!(next_step(&lead(), &crashed), AgentStep::Stuck(_)), "E4");
    let renewed = InstanceSnapshot { holds_lease: true, ..crashed };
    assert_eq!(run(lead(), renewed), ["StartPrimary", "ConfirmSet", "Open"]);
}

#[test]
fn a_primary_that_crashed_before_its_epoch_writes_that_under_the_names_of_its_set() {
    let now = ClockReading::at_us(1);
    let instructed = AgentClusterView {
        is_start_accepted: true,
        may_serve: true,
        holds_lease: true,
        ..AgentClusterView::default()
    };
    let mut local = LocalInstanceState::new(name("a"));
    local.record_promoted(3);
    local.record_server_ended(true, false);
    // It comes up with names that match no standby.
    let mut seen = ServerSnapshot {
        in_recovery: false,
        position: at(2, 100),
        replay_lag_bytes: 0,
        receiver: None,
        senders: Vec::new(),
        sync_names: "nobody".into(),
        is_sync_commit_lowered: false,
        overrides: Vec::new(),
        disk_free_bytes: 0,
    };
    for _ in 0..10 {
        match next_step(&lead(), &local.snapshot(&instructed, now)) {
            AgentStep::SetNames(set) if !local.running => {
                local.record_sync_names_deferred(set.revision)
            }
            AgentStep::SetNames(set) => {
                seen.sync_names = "the set".into();
                local.record_sync_names_loaded(set.revision, seen.sync_names.clone());
            }
            AgentStep::StartPrimary => {
                local.record_primary_started(0);
                local.record_poll(now, seen.clone(), now);
            }
            AgentStep::EnsureSlots => local.has_slots = true,
            // What returns under them is taken for covered by the set.
            AgentStep::WriteEpoch(_) => return assert_eq!(seen.sync_names, "the set"),
            step => panic!("{step:?}"),
        }
    }
    panic!("it never writes its epoch");
}

#[test]
fn a_fenced_primary_ends_every_process_and_is_closed_on_disk_before_it_acknowledges() {
    let agent_state = instructed(5, 9, DesiredRole::Stop { fence: Revision(9) });
    let mut killed = primary();
    killed.position = None;
    let steps = run(agent_state, killed);
    let found = ["FindEnd", "StorePromise", "SendReceipt"];
    assert_eq!(
        steps,
        [&["Kill", "CloseOnDisk", "StorePromise", "SendReceipt"][..], &found].concat()
    );
}

#[test]
fn a_resignation_names_the_end_of_the_shutdown_record() {
    let mut agent_state = instructed(5, 9, DesiredRole::Resign { fence: Revision(9) });
    let mut world = primary();
    for _ in 0..4 {
        let step = next_step(&agent_state, &world);
        does(&step, &mut agent_state, &mut world);
    }
    let promise = agent_state.promise.unwrap();
    assert_eq!((promise.proof, promise.position), (FenceAckKind::Resigned, Some(at(2, 100))));
}

#[test]
fn a_crash_in_the_middle_of_a_resignation_is_a_stop_and_no_resignation() {
    let mut agent_state = instructed(5, 9, DesiredRole::Resign { fence: Revision(9) });
    let mut world = InstanceSnapshot {
        run: ServerRunState::Down,
        is_responsive: false,
        was_shut_down_cleanly: false,
        ..primary()
    };
    for _ in 0..3 {
        let step = next_step(&agent_state, &world);
        does(&step, &mut agent_state, &mut world);
    }
    assert_eq!(agent_state.promise.unwrap().proof, FenceAckKind::Stopped);
}

/// A fence that is given up leaves the routes closed until the primary says that it serves.
#[test]
fn a_primary_to_whom_nobody_is_sent_says_again_that_it_serves() {
    let set = SyncSet { epoch: epoch(5), revision: Revision(5), members: [name("b")].into(), k: 1 };
    let lead = instructed(5, 5, DesiredRole::Lead { set });
    assert_eq!(next_step(&lead, &primary()), AgentStep::Rest);
    let unrouted = InstanceSnapshot { are_routes_closed: true, ..primary() };
    assert_eq!(next_step(&lead, &unrouted), AgentStep::ReportPromoted(epoch(5)));
    // Not before it takes writes again.
    let shut = InstanceSnapshot { accepts_clients: false, ..unrouted };
    assert_eq!(next_step(&lead, &shut), AgentStep::Open);
}

#[test]
fn an_old_primary_follows_after_a_rewind_if_it_diverged() {
    let agent_state = instructed(9, 9, DesiredRole::Follow { upstream: name("b") });
    assert_eq!(
        run(agent_state.clone(), primary()),
        ["Kill", "CloseOnDisk", "Compare", "StartStandby"]
    );
    let promoted = InstanceSnapshot { promoted_epoch: epoch(9), ..primary() };
    assert_eq!(run(agent_state.clone(), promoted).last().unwrap(), "Open");
    let diverged = InstanceSnapshot {
        run: ServerRunState::Down,
        data: DataDirState::Present(StartupRole::Standby(None)),
        diverged: Some(true),
        ..primary()
    };
    assert_eq!(run(agent_state.clone(), diverged), ["Rewind", "StartStandby"]);
    let broken =
        InstanceSnapshot { run: ServerRunState::Down, data: DataDirState::Broken, ..primary() };
    assert_eq!(run(agent_state, broken), ["Clone", "StartStandby"]);
}

#[test]
fn nothing_starts_before_the_log_has_accepted_this_boot() {
    for order in [
        DesiredRole::Lead { set: set() },
        DesiredRole::Follow { upstream: name("b") },
        DesiredRole::Detach { fence: Revision(9) },
    ] {
        let down = InstanceSnapshot {
            is_start_accepted: false,
            run: ServerRunState::Down,
            holds_lease: true,
            may_serve: true,
            ..standby()
        };
        assert_eq!(next_step(&instructed(9, 9, order), &down), AgentStep::Rest);
    }
}

#[test]
fn names_that_are_not_the_sets_shut_clients_out_until_they_are_in_force_again() {
    let strange = InstanceSnapshot { is_sync_config_tampered: true, ..primary() };
    assert_eq!(next_step(&lead(), &strange), AgentStep::Close);
    let closed = InstanceSnapshot { accepts_clients: false, ..strange };
    assert_eq!(next_step(&lead(), &closed), AgentStep::Rest);
    // The shell forgets what it had in force; then it is done as for a new set.
    let forgot = InstanceSnapshot {
        configured_sync_set: None,
        effective_sync_set: None,
        accepts_clients: false,
        ..primary()
    };
    assert_eq!(run(lead(), forgot), ["SetNames", "ConfirmSet", "Open"]);
}

#[test]
fn lowered_commits_are_shut_out_once_and_only_where_clients_are_let_in() {
    let lowered = InstanceSnapshot { must_enforce_sync_commit: true, ..primary() };
    assert_eq!(run(lead(), lowered.clone()), ["ShutOut"]);
    // The set comes first: commits of all other clients wait for it.
    let behind = InstanceSnapshot { effective_sync_set: None, ..lowered.clone() };
    assert_eq!(run(lead(), behind), ["ConfirmSet", "ShutOut"]);
    assert_eq!(
        run(lead(), InstanceSnapshot { accepts_clients: false, ..lowered }),
        ["Open", "ShutOut"]
    );
}

#[test]
fn without_a_right_clients_are_shut_out_and_come_back_with_it() {
    let world = InstanceSnapshot { may_serve: false, ..primary() };
    assert_eq!(next_step(&lead(), &world), AgentStep::Close);
    let closed = InstanceSnapshot { accepts_clients: false, ..primary() };
    assert_eq!(next_step(&lead(), &closed), AgentStep::Open);
}
