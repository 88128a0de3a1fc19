//! Computes the status and conditions of a `Coordinator` resource from what its coordinators
//! report.

use regent_rpc::convert::string_enums::NodeRole;
use serde_json::Value;

use super::facts::{ADDRESS_ANNOTATION, ClusterFacts, CoordinatorSlot};
use super::plan;
use super::resource::{MIN_COORDINATORS, NodeStatus, Status};
use crate::condition::Condition;
use crate::error::Result;
use crate::object::{self, COMPONENT_LABEL};
use crate::router::ROUTER_COMPONENT;

/// The reason and the message of a condition.
type ReasonAndMessage = (&'static str, String);

/// The results of one reconciliation that the status needs in addition to the coordinators' state.
#[derive(Default)]
pub struct CoordinatorReconcileOutcome {
    pub is_paused: bool,
    pub stalled: Option<ReasonAndMessage>,
    pub waiting_for: Option<String>,
    /// Message about a `storage` change that could not be applied to an existing claim.
    pub unapplied: Option<String>,
    /// The Deployments of the routers and the CLI pods.
    pub deployments: Vec<Value>,
}

impl CoordinatorReconcileOutcome {
    pub fn mark_stalled(&mut self, reason: &'static str, message: String) {
        self.stalled.get_or_insert((reason, message));
    }

    /// Returns the result's value, or records its error for the conditions. A refusal marks the
    /// resource as stalled, because someone must fix it. Other errors are treated as transient.
    pub fn record_result<T>(&mut self, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            let message = error.to_string();
            let names_field = message.starts_with("spec.") || message.starts_with("metadata.");
            if names_field || matches!(error.code(), Some(400 | 403 | 422 | 500)) {
                self.mark_stalled("Refused", message);
            } else {
                self.waiting_for.get_or_insert(message);
            }
        }
        result.ok()
    }

    fn router_count(&self) -> u64 {
        let routers = self
            .deployments
            .iter()
            .find(|it| object::label(it, COMPONENT_LABEL) == ROUTER_COMPONENT);
        routers.and_then(|it| it["status"]["readyReplicas"].as_u64()).unwrap_or_default()
    }
}

pub fn status_fields(facts: &ClusterFacts, before: Status, image: &str) -> Status {
    let node = |slot: &CoordinatorSlot| NodeStatus {
        name: slot.name.clone(),
        id: slot.claim.as_ref().and_then(|it| it.id),
        role: slot.reported_status.as_ref().map_or("unknown", |it| &it.role).to_owned(),
        zone: slot.locality().map(|it| it.zone.clone()),
        version: slot.reported_status.as_ref().map(|it| it.version.clone()),
        claim: slot.claim.as_ref().map(|it| it.name().to_owned()),
    };
    let formed =
        facts.cluster_id.filter(|_| facts.count(CoordinatorSlot::is_voter) >= MIN_COORDINATORS);
    let has_worked = facts.count(CoordinatorSlot::is_healthy_voter) > 0
        && (before.image.is_none()
            || facts.count(|it| it.is_voter() && (it.is_outdated() || !it.is_healthy_voter()))
                == 0);
    let endpoints = Some(facts.endpoints()).filter(|it| it.len() >= MIN_COORDINATORS);
    Status {
        cluster_id: formed.map(|id| format!("{id:016x}")).or(before.cluster_id),
        image: has_worked.then(|| image.to_owned()).or(before.image),
        leader: facts.slots.iter().find(|it| it.is_leader()).map(|it| it.name.clone()),
        ready_nodes: Some(format!(
            "{}/{}",
            facts.count(CoordinatorSlot::is_healthy_voter),
            facts.count(|it| it.is_desired)
        )),
        endpoints: endpoints.or(before.endpoints),
        nodes: Some(
            facts.slots.iter().filter(|it| it.is_desired || it.claim.is_some()).map(node).collect(),
        ),
        ..before
    }
}

pub fn conditions(
    facts: &ClusterFacts,
    status: &Status,
    outcome: &CoordinatorReconcileOutcome,
) -> Vec<Condition> {
    let failing = facts
        .slots
        .iter()
        .find_map(CoordinatorSlot::failure)
        .map(|it| ("PodFailing", it.to_owned()));
    let stalled = quorum_loss_reason(facts).or(outcome.stalled.clone()).or(failing);
    let work =
        pending_work(facts, outcome).filter(|_| !outcome.is_paused).map(|it| ("Progressing", it));
    let paused = outcome.is_paused.then(|| ("Paused", "spec.paused is set".to_owned()));
    // If no coordinator answers, report `Unknown`, because the operator itself may be the one that
    // is partitioned.
    let is_known =
        facts.count(|it| it.reported_status.is_some()) > 0 || status.cluster_id.is_none();
    let unless = |kind, good, finding: Option<ReasonAndMessage>| match finding {
        _ if !is_known => {
            Condition::new(kind, None, "NoAnswer", "no coordinator answers the operator")
        }
        Some((reason, message)) => Condition::new(kind, false, reason, message),
        None => Condition::new(kind, true, good, ""),
    };
    let when = |kind, good, finding: Option<ReasonAndMessage>| match finding {
        Some((reason, message)) => Condition::new(kind, true, reason, message),
        None => Condition::new(kind, false, good, ""),
    };
    let unready = unready_reason(facts, status, outcome);
    let mut all = vec![
        unless("Ready", "MajorityAnswers", unready.clone()),
        unless(
            "Protected",
            "SurvivesAnyWorker",
            unready.or_else(|| unprotected_reason(facts, outcome)),
        ),
        when("Reconciling", "Idle", stalled.clone().or(work)),
        when("Stalled", "NoObstacle", stalled),
        when("Paused", "Active", paused),
    ];
    let unapplied =
        |why| Condition::new("Unapplied", true, "ValueKept", format!("spec.storage.{why}"));
    all.extend(outcome.unapplied.as_ref().map(unapplied));
    all
}

fn unready_reason(
    facts: &ClusterFacts,
    status: &Status,
    outcome: &CoordinatorReconcileOutcome,
) -> Option<ReasonAndMessage> {
    if status.cluster_id.is_none() {
        Some(("Forming", "fewer than three coordinators have joined".into()))
    } else if facts.cluster_id.is_none() {
        Some((
            "NoLeader",
            "the operator cannot reach a leading coordinator that is in contact with a majority \
             of the coordinators"
                .into(),
        ))
    } else {
        (outcome.router_count() == 0).then(|| {
            (
                "NoRouter",
                "no router pod is ready to update the Services, so they would \
                not follow a failover"
                    .into(),
            )
        })
    }
}

fn unprotected_reason(
    facts: &ClusterFacts,
    outcome: &CoordinatorReconcileOutcome,
) -> Option<ReasonAndMessage> {
    let majority = facts.count(CoordinatorSlot::is_voter) / 2 + 1;
    let workers: Vec<_> = facts
        .slots
        .iter()
        .filter(|it| it.is_healthy_voter())
        .filter_map(CoordinatorSlot::locality)
        .collect();
    let needed = workers
        .iter()
        .find(|lost| workers.iter().filter(|it| it.host != lost.host).count() < majority);
    let Some(needed) = needed else {
        return (outcome.router_count() < 2)
            .then(|| ("OneRouter", "only one router is ready".into()));
    };
    Some(match facts.slots.iter().find(|it| it.is_desired && !it.is_healthy_voter()) {
        Some(CoordinatorSlot { name, .. }) => (
            "NodeMissing",
            format!(
                "{name} is not voting; if its volume is lost, delete its PersistentVolumeClaim"
            ),
        ),
        None => (
            "SharedWorker",
            format!(
                "a majority of the coordinators run on the same Kubernetes node, {}, so losing \
                 it would stop automatic failover",
                needed.host
            ),
        ),
    })
}

/// Returns the reason why the coordinators cannot regain a majority by themselves, if there is one.
fn quorum_loss_reason(facts: &ClusterFacts) -> Option<ReasonAndMessage> {
    let evidence = facts.earlier_data.as_ref()?;
    for slot in &facts.slots {
        let recorded =
            slot.usable_claim().map_or("", |it| object::annotation(&it.object, ADDRESS_ANNOTATION));
        if !["", &slot.address].contains(&recorded) {
            let message = format!(
                "the Service {} must have its original IP address {recorded}, which is recorded \
                 on its coordinator's PersistentVolumeClaim; free that address, and delete the \
                 Service so that it is recreated",
                slot.name
            );
            return Some(("AddressLost", message));
        }
    }
    let intact = facts.count(|it| {
        it.usable_claim().is_some_and(|it| it.id.is_some())
            && !it.has_wiped_volume()
            && it.role() != NodeRole::Quarantined
    });
    let fix = match intact {
        0 => {
            "if the old coordinators are permanently lost, set spec.newCluster, and delete the \
             PersistentVolumeClaims of empty volumes"
        }
        _ => "set spec.paused, and run `regent recover-quorum` on an intact volume",
    };
    (intact <= facts.count(|it| it.is_desired) / 2).then(|| {
        (
            "DataLost",
            format!(
                "{evidence} shows that a cluster existed before, but too few of its \
                 coordinators' volumes are intact ({intact}) to form a majority; {fix}"
            ),
        )
    })
}

fn pending_work(facts: &ClusterFacts, outcome: &CoordinatorReconcileOutcome) -> Option<String> {
    let of_slot = |slot: &CoordinatorSlot| {
        let state = if plan::is_leaving(slot) || (!slot.is_desired && !slot.address.is_empty()) {
            "is being removed"
        } else if slot.is_desired && !slot.is_healthy_voter() {
            "is not a voting member yet"
        } else if slot.is_outdated() {
            "will restart when all other coordinators are ready"
        } else {
            return None;
        };
        Some(format!("{} {state}", slot.name))
    };
    let is_behind = |it: &&Value| {
        let counts = ["replicas", "updatedReplicas", "readyReplicas"];
        it["status"]["observedGeneration"] != it["metadata"]["generation"]
            || counts.iter().any(|count| it["status"][count] != it["spec"]["replicas"])
    };
    let deployment = outcome.deployments.iter().find(is_behind);
    (outcome.waiting_for.clone())
        .or_else(|| facts.slots.iter().find_map(of_slot))
        .or_else(|| deployment.map(|it| format!("waiting for the pods of {}", object::name(it))))
}
