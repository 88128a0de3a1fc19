//! Tests the pure logic of the Kubernetes operator's PostgreSQL controller. The test service has
//! `db-1` as its primary, and each instance is in a different zone.

mod conditions;
mod cutovers;
mod roles;

use std::time::{Duration, Instant};

use regent_core::id::Locality;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::declaration::{self, Declaration};
use super::facts::{ObservedInstance, PodState, ReportedServiceState};
use super::manifests::{PostgresManifestBuilder, with_passfile_entry};
use super::memory::ReconcileState;
use super::plan::{self, PAUSE_UNTIL_ARMED, PlanInput, PlanItem, PlanStep};
use super::record::{RetireReason, ServiceRecord};
use super::resource::Spec;
use super::service_check::{LoginResult, ServiceCheck};
use super::status::ReconcileReport;
use super::trial;

struct World {
    spec: Spec,
    record: ServiceRecord,
    instances: Vec<ObservedInstance>,
    nodes: ReportedServiceState,
    awaits_evictions: bool,
}

fn spec(mut fields: Value) -> Spec {
    fields["storage"] = json!({ "size": "1Gi" });
    serde_json::from_value(fields).expect("valid")
}

fn desired(spec: &Spec) -> Result<Declaration, String> {
    declaration::from_spec(&"db".parse().expect("a name"), spec)
}

fn healthy(name: &str, record: &ServiceRecord) -> ObservedInstance {
    let (inputs_digest, regent_image) =
        (record.target.pod.digest(), record.target.regent_image.clone());
    ObservedInstance {
        name: name.to_owned(),
        address: Some(format!("{name}:5432")),
        stateful_set_digest: inputs_digest.clone(),
        pod: Some(PodState { inputs_digest, regent_image, is_ready: true, ..PodState::default() }),
        locality: Some(Locality { zone: name.to_owned(), ..Locality::default() }),
        state: "streaming".to_owned(),
        is_sync: true,
        is_armed: Some(true),
        ..ObservedInstance::default()
    }
}

impl World {
    fn new(fields: Value) -> Self {
        let spec = spec(fields);
        let record = ServiceRecord::new("db", &spec, "regent:1");
        let instances: Vec<_> =
            record.active_members().map(|it| healthy(&it.name, &record)).collect();
        let mut nodes =
            ReportedServiceState { is_established: true, ..ReportedServiceState::default() };
        nodes.declared = Some(
            declaration::declarations_to_try(desired(&spec).ok().as_ref(), &instances, &nodes)
                .remove(0)
                .0,
        );
        (nodes.role.covered, nodes.health.writes) = (true, "ok".to_owned());
        let mut world = Self { spec, record, instances, nodes, awaits_evictions: false };
        world.promote("db-1");
        assert_eq!(world.plan(), []);
        world
    }

    fn promote(&mut self, name: &str) {
        for it in &mut self.instances {
            it.is_primary = it.name == name;
            it.state = if it.is_primary { "running" } else { "streaming" }.to_owned();
        }
    }

    fn plan(&self) -> Vec<PlanItem> {
        let Self { record, instances, nodes, spec, awaits_evictions } = self;
        let desired_count = Some(spec.instances as usize);
        plan::plan(&PlanInput {
            spec: Some(spec),
            major: record.major,
            now_ms: 100_000,
            record,
            instances,
            nodes,
            desired_count,
            is_settling: false,
            awaits_evictions: *awaits_evictions,
        })
    }

    fn step(&self) -> Option<PlanStep> {
        self.plan()
            .into_iter()
            .find_map(|it| if let PlanItem::Do(step) = it { Some(step) } else { None })
    }

    fn stalls(&self, reason: &str, words: &str) -> bool {
        self.plan().iter().any(
            |it| matches!(it, PlanItem::Stall(why, text) if *why == reason && text.contains(words)),
        )
    }

    /// Plays a rollout until the plan has no step.
    fn roll(&mut self, pods_start: bool) -> String {
        let mut done = Vec::new();
        while let Some(step) = self.step() {
            let at =
                |name: &str| self.instances.iter().position(|it| it.name == name).expect("known");
            match &step {
                PlanStep::Assign(name) => {
                    let at = at(name);
                    self.record.members[at].build = self.record.target.clone();
                    self.instances[at].stateful_set_digest = self.record.target.pod.digest();
                }
                PlanStep::ReplacePod(name) => {
                    let (at, mut new) = (at(name), healthy(name, &self.record));
                    if !pods_start {
                        break_pod(&mut new);
                    }
                    self.instances[at] = new;
                    done.push(format!("pod {name}"));
                }
                PlanStep::UpgradeAgent(name) => {
                    let at = at(name);
                    self.instances[at].pod = healthy(name, &self.record).pod;
                    done.push(format!("agent {name}"));
                }
                PlanStep::Switchover { to, .. } => {
                    self.promote(to);
                    done.push(format!("switch {to}"));
                }
                other => panic!("{other:?} is no step of a rollout"),
            }
            assert!(done.len() < 20, "{done:?}");
        }
        done.join(", ")
    }
}

fn break_pod(instance: &mut ObservedInstance) {
    (instance.state, instance.state_age_s) = ("unknown".to_owned(), 600);
    instance.pod.as_mut().expect("it has one").failure = Some("Insufficient cpu".to_owned());
}

fn condition(kind: &str, detail: &str) -> Vec<v1::Condition> {
    vec![v1::Condition { kind: kind.to_owned(), detail: detail.to_owned(), ..Default::default() }]
}

#[test]
fn a_new_image_costs_one_switchover_and_a_new_agent_none() {
    let mut world = World::new(json!({}));
    world.record.target.regent_image = "regent:2".to_owned();
    assert_eq!(world.roll(true), "agent db-2, agent db-3, agent db-1");
    world.record.target.pod.image = "new".to_owned();
    assert_eq!(world.roll(true), "pod db-2, pod db-3, switch db-3, pod db-1");
    assert_eq!(world.plan(), []);
}

#[test]
fn a_build_that_does_not_start_reaches_one_standby_and_can_be_taken_back() {
    let mut world = World::new(json!({}));
    let good = world.record.target.clone();
    world.record.target.pod.image = "bad".to_owned();
    assert_eq!(world.roll(false), "pod db-2");
    assert!(world.stalls("InstanceFails", "db-2: Insufficient cpu"));
    break_pod(&mut world.instances[2]);
    assert_eq!(world.step(), None);
    world.record.target = good;
    world.instances[2] = healthy("db-3", &world.record);
    assert_eq!(world.roll(true), "pod db-2");
}

#[test]
fn no_instance_is_stopped_while_the_service_is_in_doubt() {
    let doubts: [fn(&mut World); 7] = [
        |it| it.nodes.role.covered = false,
        |it| it.nodes.role.paused = Some(v1::RolePause::default()),
        |it| it.nodes.operation = Some(v1::Operation::default()),
        |it| it.nodes.work = Some(v1::Work::default()),
        |it| it.nodes.health.writes = "unknown".to_owned(),
        |it| it.instances[0].pod.as_mut().expect("it has one").is_ready = false,
        |it| (it.instances[0].state, it.instances[0].state_age_s) = ("unknown".to_owned(), 600),
    ];
    for (at, doubt) in doubts.iter().enumerate() {
        let mut world = World::new(json!({}));
        (world.record.target.pod.image, world.spec.instances) = ("new".to_owned(), 2);
        world.instances[1].lacks_claim = true;
        doubt(&mut world);
        assert_eq!(world.step(), None, "{at}");
    }
}

#[test]
fn a_drain_moves_a_running_primary_to_a_worker_that_stays() {
    let mut world = World::new(json!({}));
    (world.instances[0].is_drained, world.instances[2].is_drained) = (true, true);
    assert!(matches!(world.step(), Some(PlanStep::Switchover { to, .. }) if to == "db-2"));
    world.instances[0].state = "down".to_owned();
    assert_eq!(world.step(), None, "that would be a failover");
    world.promote("db-1");
    world.instances[1].is_drained = true;
    assert!(world.stalls("DrainBlocked", "no standby"));
}

#[test]
fn the_switchover_of_a_drain_follows_the_other_evictions_within_a_limit() {
    // A cordon alone, a usual drain, and a pod that never ends.
    for (moves_until_s, expected_s) in [(0, 2), (3, 5), (60, 10)] {
        let (mut world, mut memory, began) =
            (World::new(json!({})), ReconcileState::default(), Instant::now());
        world.instances[0].is_drained = true;
        let asked_s = (0..60).find(|s| {
            let now = began + Duration::from_secs(*s);
            world.awaits_evictions =
                memory.awaits_evictions(&world.instances, *s <= moves_until_s, now);
            world.step().is_some()
        });
        assert_eq!(asked_s, Some(expected_s));
    }
}

#[test]
fn a_quarantined_volume_is_given_up_only_beside_a_running_primary() {
    let mut world = World::new(json!({}));
    world.instances[1].state = "quarantined".to_owned();
    assert_eq!(world.step(), None);
    world.instances[1].state_age_s = 20;
    assert_eq!(
        world.step(),
        Some(PlanStep::Retire(vec!["db-2".to_owned()], RetireReason::Quarantined))
    );
    world.instances[0].state = "unknown".to_owned();
    assert!(world.step().is_none() && world.stalls("VolumeLost", "db-2"));
}

#[test]
fn when_all_claims_are_deleted_a_replacement_comes_before_the_next_stop() {
    let mut world = World::new(json!({}));
    world.instances.iter_mut().for_each(|it| it.lacks_claim = true);
    assert_eq!(
        world.step(),
        Some(PlanStep::Retire(vec!["db-2".to_owned()], RetireReason::ClaimDeleted))
    );
    world.instances.remove(1);
    world.record.members.remove(1);
    assert_eq!(world.step(), Some(PlanStep::Add));
    assert_eq!(world.record.add_instance("db"), "db-4");
}

#[test]
fn scaling_down_keeps_the_primary_and_the_zones() {
    let mut world = World::new(json!({ "instances": 5 }));
    world.promote("db-5");
    world.instances[0].locality = world.instances[4].locality.clone();
    world.spec.instances = 3;
    let surplus = vec!["db-1".to_owned(), "db-4".to_owned()];
    assert_eq!(world.step(), Some(PlanStep::Retire(surplus, RetireReason::Surplus)));
    world.spec.instances = 1;
    assert!(world.step().is_none() && world.stalls("InvalidSpec", "policy.sync_standbys"));
}

#[test]
fn a_surplus_standby_returns_if_the_failover_needs_it() {
    let World { mut record, mut nodes, .. } = World::new(json!({}));
    record.members[2].retired = Some(RetireReason::Surplus);
    assert!(!plan::pod_must_run(&record.members[2], &nodes));
    nodes.role.set = Some(v1::SyncSet { members: vec!["db-3".to_owned()], ..Default::default() });
    assert!(plan::pod_must_run(&record.members[2], &nodes));
}

#[test]
fn lease_mode_gets_no_first_primary_while_an_instance_is_weak() {
    let mut world = World::new(json!({ "policy": { "mode": "lease" } }));
    (world.nodes.is_established, world.instances[2].is_armed) = (false, Some(false));
    world.instances[2].conditions = condition("other", "the fencer is weak: no trace");
    assert_eq!(world.step(), Some(PlanStep::Pause(PAUSE_UNTIL_ARMED)));
    world.nodes.role.paused =
        Some(v1::RolePause { reason: PAUSE_UNTIL_ARMED.to_owned(), ..Default::default() });
    assert!(
        world.step().is_none() && world.stalls("WeakInstances", "db-3 has weak fencing: no trace")
    );
    world.instances[2].is_armed = Some(true);
    assert_eq!(world.step(), Some(PlanStep::Resume));
}

#[test]
fn a_restart_that_did_not_help_is_not_repeated() {
    let mut world = World::new(json!({}));
    world.instances[0].conditions = condition("restart_pending", "max_connections");
    let Some(PlanStep::Restart { reason, .. }) = world.step() else { panic!("no restart") };
    world.nodes.work = Some(v1::Work { reason, end: "done".to_owned(), ..Default::default() });
    assert!(world.step().is_none() && world.stalls("RestartPending", "db-1"));
}

#[test]
fn a_standby_tries_the_settings_before_a_primary_that_must_restart_first() {
    let mut world = World::new(json!({}));
    world.instances[0].conditions = condition("restart_pending", "max_connections");
    world.instances[0].restart_lowers_setting = true;
    let Some(PlanStep::Restart { reason, instances }) = world.step() else { panic!("no trial") };
    assert_eq!(instances, ["db-2"]);
    let trial = v1::Work { reason, ..Default::default() };
    world.nodes.work = Some(trial.clone());
    assert!(world.step().is_none() && !world.stalls("RestartPending", "db-1"));
    world.nodes.work = Some(v1::Work { end: "aborted".to_owned(), ..trial.clone() });
    assert!(world.step().is_none() && world.stalls("RestartPending", "name of one standby"));
    world.nodes.work = Some(v1::Work { end: "done".to_owned(), done: instances, ..trial });
    let Some(PlanStep::Restart { instances, .. }) = world.step() else { panic!("no restart") };
    assert_eq!(instances, ["db-1", "db-2", "db-3"]);
}

#[test]
fn failed_starts_beside_a_pending_restart_name_the_settings() {
    let mut world = World::new(json!({}));
    world.instances[1].conditions = condition("starts_fail", "no memory");
    assert!(
        world.stalls("InstanceFails", "db-2: no memory") && !world.stalls("InstanceFails", "spec.")
    );
    world.instances[0].conditions = condition("restart_pending", "huge_pages");
    assert!(world.stalls("InstanceFails", "spec.postgresql.parameters"));
}

#[test]
fn a_wrong_resource_names_each_field_and_keeps_no_replacement_out() {
    let settings = json!({ "parameters": { "fsync": "off" } });
    let wrong = json!({ "policy": { "sync_standbys": 3 }, "postgresql": settings });
    let error = desired(&spec(wrong)).expect_err("wrong");
    assert!(
        error.contains("spec.policy.sync_standbys: ")
            && error.contains("spec.postgresql.parameters.fsync: ")
    );
    let mut world = World::new(json!({}));
    world.instances[1] = healthy("db-4", &world.record);
    let all = declaration::declarations_to_try(None, &world.instances, &world.nodes);
    let names = all.iter().map(|((spec, _), _)| {
        spec.instances.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(" ")
    });
    assert_eq!(names.collect::<Vec<_>>(), ["db-1 db-4 db-3", "db-1 db-2 db-3 db-4"]);
}

#[test]
fn no_change_gives_an_agent_a_budget_that_the_ttl_forbids() {
    let World { mut spec, mut nodes, .. } = World::new(json!({}));
    let lan = &regent_core::timing::RaftTimingProfile::LAN;
    let observation = Some(v1::Observation { fence_budget_ms: 500, ..Default::default() });
    let fact = Some(v1::Fact { observation, ..Default::default() });
    nodes.instance_views.push(v1::InstanceView { fact, ..Default::default() });
    assert_eq!(declaration::ttl_problem(3_000, &spec, lan, &nodes), None);
    spec.fence_budget_ms = 5_000;
    assert!(matches!(
        declaration::ttl_problem(3_000, &spec, lan, &nodes),
        Some(PlanItem::Stall(..))
    ));
    assert_eq!(declaration::fence_budget_ms(&spec, lan, &nodes), Some(500));
    spec.fence_budget_ms = 250;
    assert!(matches!(declaration::ttl_problem(1_900, &spec, lan, &nodes), Some(PlanItem::Wait(_))));
    assert_eq!(declaration::fence_budget_ms(&spec, lan, &nodes), Some(250));
}

#[test]
fn ready_needs_both_a_test_commit_and_the_route() {
    let World { spec, nodes, .. } = World::new(json!({}));
    let ready = |nodes, is_routed| {
        ReconcileReport { nodes, is_routed, ..ReconcileReport::default() }
            .status(&spec)
            .conditions
            .remove(0)
            .status
    };
    assert_eq!(
        [ready(Some(nodes.clone()), true), ready(Some(nodes), false), ready(None, true)],
        ["True", "False", "Unknown"]
    );
}

#[test]
fn a_service_is_not_backed_up_while_another_server_writes_into_its_archive() {
    let World { spec, mut instances, .. } = World::new(json!({ "backup": {} }));
    instances[0].conditions = condition("archive_foreign", "another server has written timeline 4");
    let all = ReconcileReport { instances, ..ReconcileReport::default() }.status(&spec).conditions;
    let backed_up = all.iter().find(|it| it.kind == "BackedUp").expect("the condition");
    assert_eq!((&*backed_up.status, &*backed_up.reason), ("False", "ArchiveFails"));
}

#[test]
fn a_quarantined_primary_is_not_ready_although_the_nodes_hear_nothing() {
    let World { spec, mut nodes, mut instances, .. } = World::new(json!({}));
    (nodes.health.writes, instances[0].state) = ("unknown".to_owned(), "quarantined".to_owned());
    let report = ReconcileReport { nodes: Some(nodes), instances, ..ReconcileReport::default() };
    let ready = report.status(&spec).conditions.remove(0);
    assert_eq!((&*ready.status, &*ready.reason), ("False", "PrimaryQuarantined"));
}

#[test]
fn a_new_password_replaces_only_the_applications_line() {
    let old = "*:*:*:regent_agent:a\n*:*:*:app:old\n*:*:*:app2:b\n";
    let new = with_passfile_entry(old, "app", r"x:y\z");
    assert_eq!(new, "*:*:*:regent_agent:a\n*:*:*:app2:b\n*:*:*:app:x\\:y\\\\z\n");
    assert_eq!(with_passfile_entry(&new, "app", r"x:y\z"), new);
}

#[test]
fn a_trial_counts_only_for_its_own_build() {
    let mut build = World::new(json!({})).record.target;
    let set = trial::stateful_set(PostgresManifestBuilder(&json!({})), &build, &[15]);
    let judge = |build: &_, code| {
        let mut pod = set["spec"]["template"].clone();
        let state = json!({ "terminated": { "exitCode": code, "message": "lacks PostgreSQL 15" } });
        pod["status"]["initContainerStatuses"] = json!([{ "name": "check", "state": state }]);
        trial::build_test_outcome(&set, Some(&pod), (build, &[15]), jiff::Timestamp::UNIX_EPOCH)
    };
    assert_eq!(judge(&build.clone(), 0), None);
    assert!(matches!(
        judge(&build.clone(), 1),
        Some(PlanItem::Stall(_, why)) if why.contains("lacks PostgreSQL 15")
    ));
    build.pod.image = "other".to_owned();
    assert!(matches!(judge(&build, 0), Some(PlanItem::Wait(_))));
}

/// Another digest would make a new operator replace each pod.
#[test]
fn a_stored_record_still_opens_with_the_same_digest() {
    let stored = include_str!("record-1.json");
    let record: ServiceRecord = serde_json::from_str(stored).expect("it opens");
    assert_eq!(record.to_json().parse::<Value>().ok(), stored.parse().ok());
    assert_eq!(record.target.pod.digest(), "913eb9114d8ef7bf");
    assert!(record.spec_mismatch(&spec(json!({ "coordinator": "other" }))).is_some());
}

#[test]
fn no_pod_is_replaced_or_evicted_while_the_stop_check_needs_its_instance() {
    use regent_rpc::pb::v1::Reason;
    use regent_rpc::pb::v1::service_health::Instance as Summary;

    let mut world = World::new(json!({ "instances": 3 }));
    let answers = |stop: &str| {
        ["db-2", "db-3"].map(|name| Summary {
            name: name.to_owned(),
            replicates: true,
            stop: stop.to_owned(),
            stop_why: Some(Reason { text: "the other one lags".to_owned(), ..Reason::default() }),
            ..Summary::default()
        })
    };
    world.instances[1].pod.as_mut().expect("a pod").inputs_digest = "older".to_owned();
    world.nodes.health.instances = answers("waits").into();
    assert_eq!(world.plan(), [PlanItem::Wait("the other one lags".to_owned())]);
    assert_eq!(plan::min_available_standbys(&world.nodes), 2);
    // Nodes of the release before give no answer.
    for stop in ["safe", ""] {
        world.nodes.health.instances = answers(stop).into();
        assert_eq!(world.step(), Some(PlanStep::ReplacePod("db-2".to_owned())));
        assert_eq!(plan::min_available_standbys(&world.nodes), 1);
    }
}

fn problem(code: &str, text: &str) -> v1::service_health::Problem {
    let what = Some(v1::Reason { text: text.to_owned(), ..Default::default() });
    let (code, severity) = (code.to_owned(), "critical".to_owned());
    v1::service_health::Problem { code, what, severity, ..Default::default() }
}

#[test]
fn a_refused_login_ends_ready_and_one_that_cannot_be_tried_does_not() {
    let World { spec, nodes, .. } = World::new(json!({}));
    let ready = |login| {
        let service_check = ServiceCheck { login: Some(login), ..ServiceCheck::default() };
        let report = ReconcileReport {
            nodes: Some(nodes.clone()),
            is_routed: true,
            service_check,
            ..ReconcileReport::default()
        };
        report.status(&spec).conditions.remove(0).status
    };
    let all = [
        LoginResult::Works,
        LoginResult::Fails(String::new()),
        LoginResult::Untried(String::new()),
    ];
    assert_eq!(all.map(ready), ["True", "False", "True"]);
}

#[test]
fn a_full_volume_stalls_behind_any_other_problem_and_gets_one_event() {
    let (mut world, mut memory) = (World::new(json!({})), ReconcileState::default());
    let next = regent_rpc::convert::reason::reason_to_proto(&regent_core::reason!(next_make_room));
    let full = v1::service_health::Problem { next, ..problem("disk_full", "no room") };
    world.nodes.health.problems = vec![problem("writes_down", ""), full];
    assert!(world.stalls("VolumeFull", "no room; raise spec.storage.size"));
    let reported = [(); 2]
        .map(|()| memory.take_unreported_problems(&world.nodes, |_| true, Instant::now()).len());
    assert_eq!(reported, [2, 0]);
}

#[test]
fn a_drain_that_needs_the_only_standby_names_the_setting() {
    let mut world = World::new(json!({ "instances": 2 }));
    world.instances[1].is_drained = true;
    assert!(world.stalls("DrainBlocked", "on_too_few_sync"));
    let mut world =
        World::new(json!({ "instances": 2, "policy": { "on_too_few_sync": "degrade" } }));
    world.instances[1].is_drained = true;
    assert_eq!((world.plan(), plan::min_available_standbys(&world.nodes)), (vec![], 0));
}

#[test]
fn no_manifest_drops_what_the_published_secret_or_regent_needs() {
    for (field, name) in [("roles", "app"), ("roles", "regent_agent"), ("databases", "app")] {
        let wrong = spec(json!({ field: [{ "name": name, "ensure": "absent" }] }));
        assert!(desired(&wrong).is_err_and(|it| it.contains(&format!("spec.{field}: "))), "{name}");
    }
}

#[test]
fn a_sidecar_that_fails_stops_its_rollout_and_not_its_removal() {
    let mut world = World::new(json!({}));
    let fails = |it: &mut ObservedInstance| it.pod.as_mut().expect("a pod").awaits_sidecar = true;
    fails(&mut world.instances[1]);
    world.instances[2].pod.as_mut().expect("a pod").inputs_digest = "older".to_owned();
    assert_eq!(world.step(), None);
    world.instances.iter_mut().for_each(fails);
    world.record.target.pod.image = "without".to_owned();
    assert_eq!(world.roll(true), "pod db-2, pod db-3, switch db-3, pod db-1");
}
