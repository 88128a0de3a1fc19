//! Tests that maintenance of the agent or the coordinators does not stop a healthy primary. The
//! tests cover the rules for the maintenance pause (E5), the shutdown grace period (E6) and
//! failsafe state persistence (K10).

use super::rig::Happens::{Declared, Nodes, Passes, Paused, Restarts, Stops, Streams, Writes};
use super::rig::{Disk, RPO_MS, Rig, TTL_MS};
use super::*;
use crate::limits::AGENT_SHUTDOWN_GRACE_MS;
use crate::mutant::{Mutant, with_rule_disabled};
use crate::role::FencerGuarantee;
use crate::role::observe::AgentLossOutcome;
use crate::spec::{
    OnCoordinatorLoss, OnLoweredSyncSettings, OnRpoExceeded, OnTooFewSyncStandbys, Policy,
};

const LIMIT_MS: u64 = 9_000;
const CUT: rig::Happens = Nodes(false, false);
const HEALED: rig::Happens = Nodes(true, true);

fn quorum() -> Rig {
    Rig::in_quorum_mode(|_| {})
}

fn limited(policy: &mut Policy) {
    policy.placement.hold_limit_ms = LIMIT_MS;
}

fn with_hard_rpo(policy: &mut Policy) {
    (policy.placement.rpo_ms, policy.placement.on_rpo) = (RPO_MS, OnRpoExceeded::Block);
}

fn without_agent(rig: &Rig) -> Option<AgentLossOutcome> {
    rig.bench.machine.local_status().summary.guard.without_agent
}

fn is_named_primary(rig: &Rig) -> bool {
    rig.serves() && rig.is_open && rig.bench.machine.local_status().summary.accepts_writes
}

#[test]
fn a_paused_primary_outlives_its_agent_and_the_coordinators_in_any_order() {
    let stops = Rig::in_quorum_mode(|policy| policy.on_coordinator_loss = OnCoordinatorLoss::Stop);
    for mut rig in [quorum(), stops, Rig::new(false, false), Rig::new(true, false)] {
        rig.play(&[Paused(true), Passes(600)]);
        assert_eq!(without_agent(&rig), Some(AgentLossOutcome::KeepsRunning));
        rig.play(&[CUT, Passes(40_000)]);
        assert!(is_named_primary(&rig));
        rig.play(&[Stops, Passes(60_000)]);
        assert!(rig.has_exited && rig.serves());
        rig.play(&[Restarts, Passes(40_000)]);
        assert!(is_named_primary(&rig));
        assert_eq!(without_agent(&rig), Some(AgentLossOutcome::KeepsRunning));
        rig.play(&[HEALED, Passes(1_000), Paused(false), Passes(1_000)]);
        assert!(is_named_primary(&rig) && rig.bench.facts.fencer.deadline.is_some());
    }
}

#[test]
fn the_fencer_keeps_its_deadline_until_the_log_has_the_pause() {
    let mut rig = quorum();
    rig.play(&[CUT, Paused(true), Passes(10_000)]);
    assert_eq!(without_agent(&rig), Some(AgentLossOutcome::KilledAtDeadline));
    rig.play(&[Stops, Passes(TTL_MS)]);
    assert!(rig.is_dead);
}

#[test]
fn a_hold_limit_and_a_hard_rpo_keep_the_deadline_during_a_pause() {
    for policy in [limited, with_hard_rpo] {
        let mut rig = Rig::in_quorum_mode(policy);
        rig.instructed.spec.policy.on_coordinator_loss = OnCoordinatorLoss::Stop;
        rig.play(&[Paused(true), Passes(1_000), CUT, Passes(2 * LIMIT_MS)]);
        assert!(rig.serves(), "the pause suspends the limit");
        assert_eq!(without_agent(&rig), Some(AgentLossOutcome::KilledAtDeadline));
        rig.play(&[Stops, Passes(TTL_MS)]);
        assert!(rig.is_dead);
    }
}

#[test]
fn a_paused_primary_without_coordinators_and_standbys_closes_and_then_gives_way() {
    let mut rig = quorum();
    rig.play(&[Paused(true), Passes(600), CUT, Streams(0, false), Passes(10_000)]);
    assert!(!rig.is_dead && !rig.is_open);
    rig.play(&[Streams(0, true), Passes(1_000)]);
    assert!(is_named_primary(&rig));
    rig.play(&[Streams(0, false), Passes(20_000)]);
    assert!(
        rig.is_dead,
        "an operator may have failed over, and clients must find the new primary (K4)"
    );
}

#[test]
fn a_resume_closes_no_primary_whose_agent_is_about_to_get_its_lease() {
    let mut rig = Rig::new(false, false);
    rig.play(&[Paused(true), Passes(600), CUT, Passes(10_000), Paused(false), Passes(1_000)]);
    assert!(is_named_primary(&rig));
    rig.play(&[Passes(TTL_MS)]);
    assert!(!rig.is_open, "no lease has come");
}

#[test]
fn an_agent_that_stops_first_completes_a_change_of_the_sync_set() {
    let mut rig = quorum();
    rig.play(&[Paused(true), Passes(600), CUT, Restarts]);
    while !matches!(rig.bench.machine.running_step(), Some((_, AgentStep::SetNames(_)))) {
        rig.play(&[Passes(50)]);
    }
    rig.play(&[Stops]);
    assert!(!rig.has_exited);
    rig.play(&[Passes(100)]);
    assert!(rig.has_exited && rig.bench.machine.local_state().sync_set_in_effect.is_some());
}

#[test]
fn an_agent_that_is_stopped_during_a_change_of_the_sync_set_gets_its_grace_period_afterwards() {
    let mut rig = quorum();
    rig.play(&[Restarts]);
    while !matches!(rig.bench.machine.running_step(), Some((_, AgentStep::SetNames(_)))) {
        rig.play(&[Passes(50)]);
    }
    rig.play(&[Stops, Passes(AGENT_SHUTDOWN_GRACE_MS - 1_000)]);
    assert!(rig.has_exited && rig.serves());
}

#[test]
fn a_new_agent_asks_for_the_ttl_of_the_lease_although_the_policy_has_a_shorter_one() {
    let mut rig = Rig::new(true, false);
    rig.instructed.spec.policy.ttl_ms = TTL_MS - 500;
    rig.play(&[Paused(true), Passes(600), Restarts]);
    assert_eq!(rig.bench.machine.min_session_ttl_ms(), TTL_MS);
}

#[test]
fn a_pause_disarms_the_fencer_although_a_restore_has_set_the_revisions_back() {
    let mut rig = quorum();
    rig.bench.facts.fencer.pause = Revision(900);
    rig.play(&[Paused(true), Passes(600), Stops, Passes(60_000)]);
    assert!(rig.serves());
}

#[test]
fn a_stopped_agent_has_a_grace_period_which_its_next_start_ends() {
    let mut rig = quorum();
    rig.play(&[Stops, Passes(AGENT_SHUTDOWN_GRACE_MS - 1_000)]);
    assert!(rig.has_exited && rig.serves());
    rig.play(&[Passes(1_500)]);
    assert!(rig.is_dead);

    let mut rig = quorum();
    rig.play(&[Stops, Passes(5_000), Restarts, Passes(1_000)]);
    assert!(is_named_primary(&rig));
    assert_eq!(rig.in_log.as_ref().map(|it| it.armed), Some(FencerGuarantee::Armed));
    rig.has_exited = true;
    rig.play(&[Passes(TTL_MS)]);
    assert!(rig.is_dead, "a crash of the agent has no grace period");
}

#[test]
fn there_is_no_grace_period_unless_the_log_has_recorded_it() {
    for nodes in [CUT, Nodes(true, false)] {
        let mut rig = quorum();
        rig.play(&[nodes, Stops, Passes(1_000 + TTL_MS)]);
        assert!(rig.has_exited && rig.is_dead);
    }
}

#[test]
fn there_is_no_grace_period_where_an_expiry_may_prove_the_end_of_the_primary() {
    let degrades = |policy: &mut Policy| policy.on_too_few_sync = OnTooFewSyncStandbys::Degrade;
    let quorums = [limited, with_hard_rpo, degrades].map(Rig::in_quorum_mode);
    for mut rig in quorums.into_iter().chain([Rig::new(true, false)]) {
        rig.play(&[Stops, Passes(300 + TTL_MS)]);
        assert!(rig.has_exited && rig.is_dead);
    }
}

#[test]
fn there_is_no_grace_period_under_a_policy_that_only_the_agent_enforces() {
    let mut rig = Rig::in_quorum_mode(|it| it.on_lowered_sync = OnLoweredSyncSettings::Strict);
    rig.play(&[Stops, Passes(300 + TTL_MS)]);
    assert!(rig.has_exited && rig.is_dead);
}

#[test]
fn a_hold_survives_restarts_of_the_agent_in_each_mode() {
    let quorums = [|_: &mut Policy| {}, with_hard_rpo].map(Rig::in_quorum_mode);
    for mut rig in quorums.into_iter().chain([Rig::new(true, false), Rig::new(true, true)]) {
        rig.play(&[CUT, Passes(5_000), Restarts, Passes(20_000), Stops, Passes(500)]);
        rig.play(&[Restarts, Passes(20_000)]);
        assert!(is_named_primary(&rig));
        rig.play(&[HEALED, Passes(2_000), CUT, Passes(20_000)]);
        assert!(is_named_primary(&rig));
    }
}

#[test]
fn a_restart_does_not_extend_the_hold_limit() {
    let mut rig = Rig::in_quorum_mode(limited);
    rig.play(&[CUT, Passes(4_000), Restarts, Passes(3_500)]);
    assert!(is_named_primary(&rig));
    rig.play(&[Restarts, Passes(LIMIT_MS)]);
    assert!(rig.is_dead);
}

#[test]
fn a_restart_keeps_the_latch_and_the_policy_to_stop() {
    let mut latched = quorum();
    let fenced = Instruction { fence: Some(Revision(20)), ..*latched.instructed.clone() };
    latched.play(&[CUT]);
    latched.bench.facts.session = None;
    latched.on(AgentEvent::Instructed(Box::new(fenced)));
    for mut rig in [latched, Rig::new(false, false)] {
        rig.play(&[CUT, Restarts, Passes(TTL_MS)]);
        assert!(rig.is_dead);
    }
}

#[test]
fn the_record_of_another_server_or_fencer_continues_no_hold() {
    let changes: [fn(&mut FencerFacts); 2] = [
        |fencer| fencer.run = Nonce(10),
        |fencer| fencer.started_at = Some(ClockReading::at_us(1)),
    ];
    for change in changes {
        let mut rig = quorum();
        change(&mut rig.bench.facts.fencer);
        rig.play(&[CUT, Restarts, Passes(TTL_MS)]);
        assert!(rig.is_dead);
    }
}

#[test]
fn renewals_keep_naming_a_hold_while_its_record_cannot_be_removed() {
    let mut rig = Rig::new(true, false);
    rig.play(&[Passes(11_000), Writes(Disk::Fails), Declared(false, false), Passes(2_000)]);
    rig.play(&[CUT, Restarts, Passes(10_000)]);
    assert!(rig.serves() && rig.promises().hold.is_some());

    let mut rig = Rig::new(true, false);
    rig.play(&[Passes(11_000), Writes(Disk::Fails), Declared(false, false), Passes(2_000)]);
    rig.play(&[Writes(Disk::Works), Passes(11_000)]);
    assert_eq!(rig.promises().hold, None);
}

#[test]
fn a_witness_is_not_named_again_while_the_disk_may_have_a_record_without_it() {
    let mut rig = Rig::new(true, false);
    rig.play(&[Passes(21_000), Writes(Disk::TimesOut), Streams(1, false)]);
    while rig
        .on_disk
        .hold
        .as_ref()
        .is_some_and(|it| it == rig.bench.machine.agent_state.hold.as_ref().unwrap())
    {
        rig.play(&[Passes(50)]);
    }
    rig.play(&[Writes(Disk::Fails), Streams(1, true), Passes(2_000)]);
    rig.play(&[CUT, Restarts, Streams(1, false), Passes(10_000)]);
    assert!(rig.serves());
}

#[test]
fn each_rule_of_restarts_left_out_fails_its_test() {
    let tests: [(Mutant, fn()); 7] = [
        (
            Mutant::GraceNeedsQuorum,
            there_is_no_grace_period_where_an_expiry_may_prove_the_end_of_the_primary,
        ),
        (Mutant::GraceAfterCommit, there_is_no_grace_period_unless_the_log_has_recorded_it),
        (Mutant::WeakUntilShortened, a_stopped_agent_has_a_grace_period_which_its_next_start_ends),
        (Mutant::RecordedFirst, renewals_keep_naming_a_hold_while_its_record_cannot_be_removed),
        (
            Mutant::FailedWriteMayLand,
            a_witness_is_not_named_again_while_the_disk_may_have_a_record_without_it,
        ),
        (Mutant::LimitOutlastsRestart, a_restart_does_not_extend_the_hold_limit),
        (Mutant::RecordOfSameServer, the_record_of_another_server_or_fencer_continues_no_hold),
    ];
    for (mutant, test) in tests {
        assert!(
            with_rule_disabled(Some(mutant), || std::panic::catch_unwind(test)).is_err(),
            "{mutant:?}"
        );
    }
}
