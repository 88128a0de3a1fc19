//! Tests how the Kubernetes operator handles restore sources, major upgrades and restored volumes.
//! Applying the same manifest again must not repeat any step.

use regent_rpc::pb::v1::begin_cutover_request::{Depth, Goal};

use super::super::plan::PAUSE_AFTER_VOLUME_RESTORE;
use super::*;

impl World {
    fn upgrading(step: &str) -> Self {
        let mut world = Self::new(json!({}));
        (world.record.major, world.record.is_started) = (Some(15), true);
        world.ask(step);
        world
    }

    fn ask(&mut self, step: &str) {
        self.spec = spec(json!({ "upgrade": { "to": 18, "way": "physical", "step": step } }));
    }

    /// Ends the cutover that the plan begins, and returns its goal.
    fn end(&mut self, state: &str, major: u32) -> (Goal, Depth) {
        let Some(PlanStep::Cutover { goal, depth, reason }) = self.step() else {
            panic!("{:?}", self.plan())
        };
        let before = self.nodes.cutover.take().unwrap_or_default();
        let kept = match goal {
            _ if state != "done" || depth != Depth::Whole => before.kept,
            Goal::Discard(_) => 0,
            _ => before.id + 1,
        };
        let (id, state, given_up) = (before.id + 1, state.to_owned(), vec!["no room".to_owned()]);
        self.see(v1::Cutover { id, state, reason, kept, given_up, ..before }, major);
        (goal, depth)
    }

    fn see(&mut self, cutover: v1::Cutover, major: u32) {
        self.record.record_cutover(Some(&cutover), Some(major));
        self.nodes.cutover = Some(cutover);
    }

    /// An operator replaces the data by a command.
    fn by_hand(&mut self, major: u32) {
        self.see(
            v1::Cutover { id: 90, kept: 90, state: "done".into(), ..Default::default() },
            major,
        );
    }
}

#[test]
fn each_step_of_an_upgrade_runs_once_and_both_versions_are_needed_until_the_discard() {
    let mut world = World::upgrading("rehearse");
    for (step, major, kept) in [
        ("rehearse", 15, None),
        ("run", 18, Some(15)),
        ("back", 15, Some(18)),
        ("discard", 15, None),
    ] {
        world.ask(step);
        let (_, depth) = world.end("done", major);
        assert_eq!(depth == Depth::Rehearsal, step == "rehearse");
        assert_eq!((world.plan(), world.record.kept_major), (vec![], kept), "{step}");
    }
}

#[test]
fn no_step_undoes_or_discards_what_an_operator_has_done_since() {
    for (step, major) in [("run", 15), ("back", 18), ("discard", 18)] {
        let mut world = World::upgrading("run");
        world.end("done", 18);
        world.by_hand(major);
        world.ask(step);
        assert!(world.step().is_none() && world.stalls("UpgradeRefused", "spec.upgrade"), "{step}");
    }
}

#[test]
fn a_failed_step_waits_for_a_correction_and_an_open_one_is_aborted_with_its_field() {
    let mut world = World::upgrading("run");
    world.end("given-up", 15);
    assert!(world.step().is_none() && world.stalls("UpgradeFailed", "no room"));
    world.nodes.revision += 1;
    world.end("open", 15);
    assert_eq!(world.step(), None);
    world.spec.upgrade = None;
    assert_eq!(world.step(), Some(PlanStep::AbortCutover(2)));
}

#[test]
fn a_source_is_restored_only_into_a_service_that_has_never_had_data() {
    let mut world = World::new(json!({ "backup": {}, "source": { "backup": { "of": "old" } } }));
    let row = |it: &ObservedInstance| v1::RoleInstance {
        instance: it.name.clone(),
        live: true,
        ..Default::default()
    };
    world.nodes.role.instances = world.instances.iter().map(row).collect();
    assert_eq!(world.step(), None);
    (world.nodes.is_established, world.record.is_started) = (false, true);
    assert!(world.step().is_none() && world.stalls("DataLost", "database restore"));
    world.record.is_started = false;
    assert!(
        matches!(world.step(), Some(PlanStep::Cutover { goal: Goal::Restore(it), .. }) if it.of == "old")
    );
    world.nodes.role.instances[1].data = Some(v1::DataIdentity::default());
    assert_eq!(world.step(), None);
}

#[test]
fn restored_volumes_wait_for_a_person_with_the_old_nodes_and_with_new_ones() {
    let mut world = World::new(json!({}));
    (world.record.is_started, world.nodes.role.epoch) = (true, Some(v1::Epoch::default()));
    for it in &mut world.instances {
        (it.state, it.state_age_s, it.has_new_claim) = ("quarantined".to_owned(), 20, true);
    }
    let Some(PlanStep::AskForRecovery(reason)) = world.step() else { panic!("no request") };
    world.nodes.operation = Some(v1::Operation { reason, over: true, ..Default::default() });
    assert_eq!(world.step(), None, "it was aborted");
    world.nodes.is_established = false;
    assert_eq!(world.step(), Some(PlanStep::Pause(PAUSE_AFTER_VOLUME_RESTORE)));
}
