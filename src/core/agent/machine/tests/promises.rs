//! Tests that the agent keeps every guarantee that its renewals may have recorded in the Raft log,
//! even across agent restarts. The tests cover the rules for witness confirmation (K7), the
//! recovery point deadline (H7) and failsafe state persistence (K10).

use proptest::prelude::*;

use super::rig::Happens::{Declared, Frozen, Nodes, Passes, Paused, Restarts, Streams, Writes};
use super::rig::{Disk, RPO_MS, Rig, TTL_MS};
use super::*;
use crate::role::WitnessGuarantees;
use crate::role::condition::ConditionKind;
use crate::spec::OnRpoExceeded;

#[test]
fn a_primary_holds_without_nodes_until_one_witness_falls_silent() {
    let mut rig = Rig::new(true, false);
    rig.play(&[Nodes(false, false), Passes(120_000)]);
    assert!(rig.serves() && rig.bench.machine.local_status().summary.serves_without_lease);
    rig.play(&[Streams(1, false), Passes(TTL_MS)]);
    assert!(rig.is_dead);
}

#[test]
fn a_standby_that_was_dead_before_the_nodes_went_is_no_witness_and_without_any_there_is_no_hold() {
    let mut rig = Rig::new(true, false);
    rig.play(&[Streams(1, false), Passes(2_000), Nodes(false, false), Passes(20_000)]);
    assert!(rig.serves());
    rig.play(&[Nodes(true, true), Passes(1_000), Streams(0, false), Passes(2_000)]);
    assert_eq!((rig.serves(), rig.promises()), (true, WitnessGuarantees::default()));
    rig.play(&[Nodes(false, false), Passes(TTL_MS)]);
    assert!(rig.is_dead);
}

#[test]
pub(crate) fn a_single_instance_holds_alone_and_knows_its_end_only_on_the_same_host() {
    let mut rig = Rig::new(true, false);
    rig.instructed.spec.instances.truncate(1);
    rig.play(&[Declared(true, false), Streams(0, false), Streams(1, false), Passes(1_000)]);
    rig.play(&[Nodes(false, false), Passes(60_000)]);
    assert!(rig.serves());
    for (host_id, is_proven) in [(Some(1), true), (Some(2), false), (None, false)] {
        let setup = AgentSetup { host_id, ..rig.bench.machine.setup.clone() };
        let book = rig.bench.machine.agent_state().clone();
        let again = AgentMachine::new(
            setup,
            book,
            LocalInstanceState::new(name("a")),
            AgentFacts::default(),
        );
        assert_eq!(again.local_state().is_exit_proven, is_proven, "{host_id:?}");
    }
}

#[test]
pub(crate) fn a_witness_binds_until_no_renewal_with_its_name_can_be_the_last() {
    let mut rig = Rig::new(true, true);
    rig.play(&[Streams(1, false), Passes(700), Nodes(false, false), Passes(10_000)]);
    assert!(rig.is_dead);
}

#[test]
pub(crate) fn commits_wait_while_the_other_region_is_behind_and_the_primary_lives() {
    let mut rig = Rig::new(false, true);
    assert_eq!(rig.promises().rpo.map(|it| (it.ms, it.witnesses.len())), Some((RPO_MS, 2)));
    rig.play(&[Streams(0, false), Passes(10_000)]);
    assert!(rig.serves(), "one remote standby is enough");
    rig.play(&[Streams(1, false), Passes(2_000)]);
    assert!(rig.serves(), "a hiccup blocks nothing");
    rig.play(&[Passes(60_000)]);
    let conditions = &rig.bench.machine.local_status().summary.conditions;
    assert!(!rig.serves() && !rig.is_dead && conditions[0].0.as_str() == "rpo_blocks");
    rig.play(&[Streams(0, true), Passes(1_500)]);
    assert!(rig.serves() && rig.bench.machine.local_status().summary.conditions.is_empty());
}

#[test]
pub(crate) fn a_block_is_lifted_only_after_the_log_has_a_renewal_without_the_promise() {
    let mut rig = Rig::new(false, true);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(10_000)]);
    rig.play(&[Nodes(false, false), Declared(false, false), Passes(1_000)]);
    assert!(!rig.serves() && !rig.is_dead);
    rig.play(&[Nodes(true, true), Passes(600)]);
    assert_eq!((rig.serves(), rig.promises()), (true, WitnessGuarantees::default()));
}

#[test]
pub(crate) fn the_fencer_keeps_the_rpo_for_an_agent_that_freezes_just_before_the_block() {
    let mut rig = Rig::new(false, true);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(2_750), Frozen(true), Passes(10_000)]);
    assert!(rig.is_dead && !rig.is_blocked);
    assert!(rig.promises().rpo.is_some() && rig.wal - rig.flushed[0] <= RPO_MS * 1_000);
}

#[test]
pub(crate) fn a_hold_that_is_declared_as_the_coordinators_fail_does_not_outlive_the_lease() {
    let mut rig = Rig::new(false, false);
    rig.play(&[Nodes(false, false), Declared(true, false), Passes(10_000)]);
    assert!(rig.is_dead);
}

#[test]
pub(crate) fn a_hard_rpo_that_is_declared_while_the_standbys_lag_is_promised_only_when_they_catch_up()
 {
    let mut rig = Rig::new(false, false);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(10_000)]);
    rig.play(&[Declared(false, true), Passes(5_000)]);
    assert!(rig.is_blocked && !rig.is_dead && rig.promises().rpo.is_none());
    rig.play(&[Streams(0, true), Passes(2_000)]);
    assert!(rig.serves() && rig.promises().rpo.is_some());
}

#[test]
fn a_lowered_setting_is_removed_during_a_block_and_voids_the_promise_until_a_standby_catches_up() {
    let mut rig = Rig::new(false, true);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(10_000)]);
    assert!(rig.is_blocked && rig.promises().rpo.is_some());
    rig.is_lowered = true;
    rig.play(&[Passes(10_000)]);
    assert!(!rig.is_lowered && rig.is_blocked && !rig.is_dead && rig.promises().rpo.is_none());
    rig.play(&[Streams(0, true), Passes(2_000)]);
    assert!(rig.serves() && rig.promises().rpo.is_some());
}

#[test]
fn a_block_that_outlasts_its_policy_names_the_promised_rpo() {
    let mut rig = Rig::new(true, true);
    rig.play(&[Streams(0, false), Streams(1, false), Passes(10_000), Nodes(false, true)]);
    let placement = &mut rig.instructed.spec.policy.placement;
    (placement.rpo_ms, placement.on_rpo) = (0, OnRpoExceeded::Alarm);
    rig.play(&[Paused(false), Passes(200)]);
    let conditions = rig.bench.machine.local_state().conditions.list(rig.bench.facts.now);
    let block = conditions.iter().find(|it| it.kind == ConditionKind::RpoBlocks).unwrap();
    assert!(block.detail.ends_with(&format!("rpo_ms = {RPO_MS}")), "{}", block.detail);
}

const DISKS: [Disk; 4] = [Disk::Works, Disk::Works, Disk::Fails, Disk::TimesOut];

proptest! {
    #[test]
    fn whatever_fails_the_promises_of_the_last_committed_renewal_hold(
        declared: (bool, bool),
        all in prop::collection::vec(prop_oneof![
            4 => (50..2_500_u64).prop_map(Passes),
            3 => (0..2_usize, any::<bool>()).prop_map(|(at, streams)| Streams(at, streams)),
            2 => (prop::bool::weighted(0.7), prop::bool::weighted(0.7)).prop_map(|(a, b)| Nodes(a, b)),
            1 => prop::bool::weighted(0.3).prop_map(Frozen),
            2 => Just(Restarts),
            1 => prop::sample::select(&DISKS[..]).prop_map(Writes),
            1 => any::<(bool, bool)>().prop_map(|(holds, blocks)| Declared(holds, blocks)),
        ], 0..40),
    ) {
        Rig::new(declared.0, declared.1).play(&all);
    }
}
