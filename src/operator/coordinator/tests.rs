//! Tests the reconciliation plan and the status of a `Coordinator` resource, using synthetic
//! cluster state.
#![allow(clippy::unwrap_used)]

use regent_core::id::Locality;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::facts::{
    CLAIM_UID_ANNOTATION, ClusterFacts, CoordinatorPod, CoordinatorSlot, CoordinatorVolumeClaim,
    JOINED_ANNOTATION, SLOT_LABEL, find_claim_of_earlier_cluster,
};
use super::plan::{RetireReason, SlotStep, can_update_template, plan_slot_steps};
use super::resource::Status;
use super::status::{self, CoordinatorReconcileOutcome};
use super::{Coordinator, manifests};
use crate::object::{COMPONENT_LABEL, COORDINATOR_LABEL, string_at};

fn empty(id: u64) -> CoordinatorSlot {
    CoordinatorSlot {
        name: id.to_string(),
        is_desired: true,
        address: format!("10.0.0.{id}:7400"),
        ..CoordinatorSlot::default()
    }
}

/// Node 1 leads.
fn voter(id: u64) -> CoordinatorSlot {
    let (leader, address) = (id == 1, empty(id).address);
    let role = if leader { "leader" } else { "follower" }.into();
    let locality = Some(Locality { host: format!("worker{id}"), ..Locality::default() });
    CoordinatorSlot {
        claim: Some(CoordinatorVolumeClaim {
            id: Some(id),
            has_joined: true,
            ..CoordinatorVolumeClaim::default()
        }),
        has_stateful_set: true,
        pod: Some(CoordinatorPod { locality, is_ready: true, ..CoordinatorPod::default() }),
        member: Some(v1::Member {
            id,
            address,
            voter: true,
            leader,
            behind: Some(0),
            ..Default::default()
        }),
        reported_status: Some(v1::NodeStatus {
            id,
            role,
            last_log: 9,
            uptime_ms: 60_000,
            ..Default::default()
        }),
        knows_leader: true,
        ..empty(id)
    }
}

fn cluster(nodes: u64) -> ClusterFacts {
    ClusterFacts {
        slots: (1..=nodes).map(voter).collect(),
        cluster_id: Some(7),
        earlier_data: None,
    }
}

fn steps(facts: &ClusterFacts) -> Vec<(&str, SlotStep)> {
    plan_slot_steps(facts).into_iter().map(|(slot, step)| (&*slot.name, step)).collect()
}

fn claim(slot: &mut CoordinatorSlot) -> &mut CoordinatorVolumeClaim {
    slot.claim.as_mut().unwrap()
}

fn pod(slot: &mut CoordinatorSlot) -> &mut CoordinatorPod {
    slot.pod.as_mut().unwrap()
}

fn condition(facts: &ClusterFacts, kind: &str) -> String {
    let metadata = json!({ "labels": { COMPONENT_LABEL: "router" } });
    let routers = json!({ "metadata": metadata, "status": { "readyReplicas": 2 } });
    let outcome = CoordinatorReconcileOutcome {
        deployments: vec![routers],
        ..CoordinatorReconcileOutcome::default()
    };
    let formed = status::status_fields(&cluster(3), Status::default(), "old");
    let found = status::conditions(facts, &formed, &outcome)
        .into_iter()
        .find(|it| it.kind == kind)
        .unwrap();
    format!("{} {}", found.status, found.reason)
}

#[test]
fn one_node_begins_the_cluster_and_never_beside_earlier_data() {
    let mut facts = ClusterFacts { slots: (1..=3).map(empty).collect(), ..ClusterFacts::default() };
    assert_eq!(steps(&facts), [("1", SlotStep::CreateClaim)]);
    facts.slots[0].claim = Some(CoordinatorVolumeClaim::default());
    assert_eq!(steps(&facts), [], "its zone is unknown");
    facts.slots[0].pod = voter(1).pod;
    assert_eq!(steps(&facts), [("1", SlotStep::Found)]);
    facts.earlier_data = Some("the claim orders-1".into());
    assert_eq!(steps(&facts), []);
    assert_eq!(condition(&facts, "Stalled"), "True DataLost");
}

#[test]
fn claims_of_databases_of_members_and_from_restores_are_earlier_data() {
    let counts = |name: &str, labels: Value, annotations: Value| {
        let metadata =
            json!({ "name": name, "uid": "u", "labels": labels, "annotations": annotations });
        find_claim_of_earlier_cluster("regent", &[json!({ "metadata": metadata })]).is_some()
    };
    let first = || json!({ SLOT_LABEL: "regent-1", COORDINATOR_LABEL: "regent" });
    assert!(!counts("regent-1", first(), json!({ CLAIM_UID_ANNOTATION: "u" })));
    assert!(counts("regent-1", first(), json!({ CLAIM_UID_ANNOTATION: "original" })));
    assert!(counts("regent-1", first(), json!({ JOINED_ANNOTATION: "true" })));
    assert!(counts("regent-3-2", json!({}), json!({})));
    assert!(counts("orders-1", json!({ COORDINATOR_LABEL: "regent" }), json!({})));
    assert!(!counts("regent-test-1", json!({ COORDINATOR_LABEL: "regent-test" }), json!({})));
}

#[test]
fn the_founder_cannot_begin_a_second_cluster() {
    let begins = |id, has_joined| {
        let claim = CoordinatorVolumeClaim {
            id: Some(id),
            has_joined,
            ..CoordinatorVolumeClaim::default()
        };
        let config =
            manifests::config_map(&Coordinator::example(json!({})), &voter(1), &claim).unwrap();
        string_at(&config, "/data/node.toml").contains("initial_members")
    };
    assert_eq!([begins(1, false), begins(1, true), begins(57, false)], [true, false, false]);
}

#[test]
fn a_silent_node_is_reported_and_not_replaced() {
    let mut facts = cluster(3);
    assert_eq!(condition(&facts, "Protected"), "True SurvivesAnyWorker");
    facts.slots[1].reported_status = None;
    assert_eq!(steps(&facts), []);
    assert_eq!(condition(&facts, "Ready"), "True MajorityAnswers");
    assert_eq!(condition(&facts, "Protected"), "False NodeMissing");
    facts.cluster_id = None;
    assert_eq!(condition(&facts, "Ready"), "False NoLeader");
    facts.slots.iter_mut().for_each(|it| it.reported_status = None);
    assert_eq!(condition(&facts, "Ready"), "Unknown NoAnswer");
}

#[test]
fn a_majority_on_one_worker_is_not_protected() {
    let mut facts = cluster(3);
    facts.slots[1].pod = voter(1).pod;
    assert_eq!(condition(&facts, "Protected"), "False SharedWorker");
}

#[test]
fn a_restored_claim_is_kept_and_a_new_member_takes_its_slot() {
    let mut facts = cluster(3);
    let mut after = |change: fn(&mut CoordinatorSlot), step| {
        change(&mut facts.slots[1]);
        assert_eq!(steps(&facts), [("2", step)]);
    };
    after(|it| claim(it).is_copy = true, SlotStep::Stop);
    after(
        |it| (it.has_stateful_set, it.pod, it.reported_status) = (false, None, None),
        SlotStep::Retire(RetireReason::Copy),
    );
    after(|it| it.claim = None, SlotStep::Remove);
    after(|it| it.member = None, SlotStep::CreateClaim);
    after(
        |it| (it.claim, it.pod) = (Some(CoordinatorVolumeClaim::default()), voter(2).pod),
        SlotStep::Add,
    );
    after(
        |it| (claim(it).id, it.reported_status) = (Some(57), voter(57).reported_status),
        SlotStep::Add,
    );
    after(
        |it| it.member = voter(2).member.map(|old| v1::Member { id: 57, voter: false, ..old }),
        SlotStep::MarkJoined,
    );
    after(|it| claim(it).has_joined = true, SlotStep::Promote);
}

#[test]
fn a_bad_volume_is_retired_only_while_a_majority_answers() {
    let retires = |change: fn(&mut CoordinatorSlot), defect| {
        let mut facts = cluster(3);
        change(&mut facts.slots[2]);
        assert_eq!(steps(&facts), [("3", SlotStep::Retire(defect))]);
        (facts.cluster_id, facts.earlier_data) = (None, Some("a claim".into()));
        assert_eq!(steps(&facts), []);
    };
    retires(|it| it.reported_status.as_mut().unwrap().last_log = 0, RetireReason::Wiped);
    retires(
        |it| it.reported_status.as_mut().unwrap().role = "quarantined".into(),
        RetireReason::Quarantined,
    );
    retires(|it| it.member = None, RetireReason::NoMember);
    retires(|it| claim(it).id = None, RetireReason::NoMember);
}

#[test]
fn deleting_all_claims_replaces_one_node_at_a_time() {
    let mut facts = cluster(3);
    facts.slots.iter_mut().for_each(|it| claim(it).is_deleted = true);
    assert_eq!(steps(&facts), [("2", SlotStep::Remove)]);
    facts.slots[1] = empty(2);
    assert_eq!(steps(&facts), [("2", SlotStep::CreateClaim)]);
    facts.slots[1] = voter(2);
    assert_eq!(steps(&facts), [("3", SlotStep::Remove)]);
}

#[test]
fn a_cluster_shrinks_only_while_the_remaining_nodes_are_ready() {
    let mut facts = cluster(5);
    facts.slots[3..].iter_mut().for_each(|it| it.is_desired = false);
    assert_eq!(steps(&facts), [("4", SlotStep::Remove)]);
    (facts.slots[3].member, facts.slots[1].reported_status) = (None, None);
    assert_eq!(steps(&facts), [("4", SlotStep::DeleteClaim)]);
}

#[test]
fn nodes_restart_one_at_a_time_and_the_leader_last() {
    let mut facts = cluster(3);
    facts.slots.iter_mut().for_each(|it| pod(it).is_outdated = true);
    for id in [2, 3, 1] {
        assert_eq!(steps(&facts), [(&*id.to_string(), SlotStep::Restart)]);
        let restarted = pod(&mut facts.slots[id - 1]);
        (restarted.is_deleted, restarted.is_ready) = (true, false);
        assert_eq!(steps(&facts), []);
        facts.slots[id - 1] = voter(id as u64);
    }
}

#[test]
fn a_bad_image_reaches_one_node_and_no_router() {
    let mut facts = cluster(3);
    let before = status::status_fields(&facts, Status::default(), "good");
    facts.slots.iter_mut().for_each(|it| pod(it).is_outdated = true);
    facts.slots[1].reported_status = None;
    facts.slots[1].pod =
        Some(CoordinatorPod { failure: Some("no image".into()), ..CoordinatorPod::default() });
    assert_eq!(steps(&facts), []);
    assert!(!can_update_template(&facts, &facts.slots[2]));
    assert_eq!(status::status_fields(&facts, before, "bad").image.unwrap(), "good");
    assert_eq!(condition(&facts, "Stalled"), "True PodFailing");
    pod(&mut facts.slots[1]).is_outdated = true;
    assert_eq!(steps(&facts), [("2", SlotStep::Restart)], "the corrected image");
}

#[test]
fn a_pending_node_blocks_restarts_only_below_three_voters() {
    for (nodes, expected) in [(4, vec![("2", SlotStep::Restart)]), (3, vec![])] {
        let mut facts = cluster(nodes - 1);
        facts.slots.iter_mut().for_each(|it| pod(it).is_outdated = true);
        facts.slots.push(CoordinatorSlot {
            claim: Some(CoordinatorVolumeClaim::default()),
            pod: Some(CoordinatorPod::default()),
            ..empty(nodes)
        });
        assert_eq!(steps(&facts), expected);
    }
}
