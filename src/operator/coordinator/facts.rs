//! The observed state of the coordinators that belong to a `Coordinator` resource.
//!
//! A *slot* is a name and a ClusterIP. Both are kept when the slot's coordinator is replaced, so
//! agents and routers need no new addresses. Annotations on each PersistentVolumeClaim record which
//! coordinator the volume belongs to, and the Raft log records the members. The operator stores
//! nothing else, so a recreated resource finds its existing cluster.

use regent_core::id::Locality;
use regent_rpc::convert::string_enums::NodeRole;
use regent_rpc::pb::v1;
use serde_json::Value;

use crate::object::{self, annotation, array_at, string_at};

/// Label with the name of the coordinator slot that an object belongs to.
pub const SLOT_LABEL: &str = "regent.example.org/node";
/// Claim annotation with the coordinator's id. The next two annotations record the claim's UID and
/// the slot's address at the time the id was assigned.
pub const NODE_ID_ANNOTATION: &str = "regent.example.org/node-id";
pub const CLAIM_UID_ANNOTATION: &str = "regent.example.org/claim-uid";
pub const ADDRESS_ANNOTATION: &str = "regent.example.org/address";
/// Claim annotation that is set once the coordinator has been seen as a member. From then on it
/// never bootstraps a cluster and is never added to one.
pub const JOINED_ANNOTATION: &str = "regent.example.org/joined";
/// Claim annotation with the reason why no coordinator may use the claim any more.
pub const RETIRED_ANNOTATION: &str = "regent.example.org/retired";
/// Pod annotation with the digest of the resource fields that the pod was created from.
pub const INPUTS_DIGEST_ANNOTATION: &str = "regent.example.org/inputs";
/// Id of the coordinator that bootstraps the cluster. The cluster assigns all other ids.
pub const BOOTSTRAP_ID: u64 = 1;

/// Agents and routers reconnect to a restarted coordinator within this time.
const SETTLED_AFTER_MS: u64 = 5_000;
/// Maximum number of Raft log entries that a caught-up follower may lag. A larger lag would delay
/// commits if the majority needed that follower.
const MAX_LAG_ENTRIES: u64 = 1_000;
/// How long a pod may be unschedulable before that is reported. It is often briefly unschedulable
/// until its volume exists.
const SCHEDULED_WITHIN_SECONDS: i64 = 60;

#[derive(Clone, Debug, Default)]
pub struct ClusterFacts {
    pub slots: Vec<CoordinatorSlot>,
    /// The cluster's id. Set only if a leader listed the members after confirming its leadership
    /// with a majority.
    pub cluster_id: Option<u64>,
    /// If no leader answered, describes an object that shows that a cluster existed before.
    pub earlier_data: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct CoordinatorSlot {
    pub name: String,
    /// True if the slot is among the first `spec.nodes` slots.
    pub is_desired: bool,
    /// ClusterIP and gRPC port of the slot's Service. Empty if there is no Service.
    pub address: String,
    pub claim: Option<CoordinatorVolumeClaim>,
    pub has_stateful_set: bool,
    pub pod: Option<CoordinatorPod>,
    /// The slot's Raft membership as listed by the leader. `None` if it is not a member, or if no
    /// leader answered.
    pub member: Option<v1::Member>,
    pub reported_status: Option<v1::NodeStatus>,
    pub knows_leader: bool,
}

#[derive(Clone, Debug, Default)]
pub struct CoordinatorVolumeClaim {
    pub object: Value,
    pub id: Option<u64>,
    pub has_joined: bool,
    pub is_deleted: bool,
    pub is_copy: bool,
}

#[derive(Clone, Debug, Default)]
pub struct CoordinatorPod {
    pub object: Value,
    /// Region, zone and host of the pod. Known once the pod is scheduled, which happens after its
    /// claim is bound.
    pub locality: Option<Locality>,
    pub is_ready: bool,
    pub is_deleted: bool,
    pub is_outdated: bool,
    /// The reason why the pod is not running. `None` if it is running or merely starting.
    pub failure: Option<String>,
}

impl CoordinatorVolumeClaim {
    pub fn read(claim: &Value) -> Self {
        let has_other_uid =
            !["", object::uid(claim)].contains(&annotation(claim, CLAIM_UID_ANNOTATION));
        Self {
            id: annotation(claim, NODE_ID_ANNOTATION).parse().ok(),
            has_joined: !annotation(claim, JOINED_ANNOTATION).is_empty(),
            is_deleted: object::is_deleted(claim),
            is_copy: has_other_uid || !claim["spec"]["dataSourceRef"].is_null(),
            object: claim.clone(),
        }
    }

    pub fn name(&self) -> &str {
        object::name(&self.object)
    }
}

impl CoordinatorPod {
    /// Extracts the state of a pod from its Kubernetes object. `now` is in seconds since 1970.
    pub fn read(pod: &Value, workers: &[Value], inputs: &str, now: i64) -> Self {
        Self {
            locality: workers
                .iter()
                .find(|it| object::name(it) == string_at(pod, "/spec/nodeName"))
                .map(object::locality),
            is_ready: object::is_ready(pod),
            is_deleted: object::is_deleted(pod),
            is_outdated: annotation(pod, INPUTS_DIGEST_ANNOTATION) != inputs,
            failure: failure(pod, now),
            object: pod.clone(),
        }
    }
}

fn failure(pod: &Value, now: i64) -> Option<String> {
    let (name, container) = (object::name(pod), &pod["status"]["containerStatuses"][0]);
    let waits = string_at(container, "/state/waiting/reason");
    let created = string_at(pod, "/metadata/creationTimestamp").parse::<jiff::Timestamp>().ok()?;
    if object::is_deleted(pod) {
        None
    } else if waits.contains("Image") {
        Some(format!(
            "spec.image: the pod {name} cannot pull {}",
            string_at(pod, "/spec/containers/0/image")
        ))
    } else if !["", "ContainerCreating", "PodInitializing"].contains(&waits)
        || container["state"]["terminated"]["exitCode"].as_i64().is_some_and(|code| code != 0)
    {
        Some(format!(
            "the pod {name} is failing; see its log, and delete its PersistentVolumeClaim if the \
             volume is damaged"
        ))
    } else {
        let refusal = array_at(pod, "/status/conditions")
            .iter()
            .find(|it| it["reason"] == "Unschedulable")?;
        let is_late = now - created.as_second() > SCHEDULED_WITHIN_SECONDS;
        is_late.then(|| {
            format!("the pod {name} cannot be scheduled: {}", string_at(refusal, "/message"))
        })
    }
}

impl CoordinatorSlot {
    /// Returns the slot's claim unless it is a copy of another volume, from which no coordinator
    /// may start.
    pub fn usable_claim(&self) -> Option<&CoordinatorVolumeClaim> {
        self.claim.as_ref().filter(|it| !it.is_copy)
    }

    pub fn locality(&self) -> Option<&Locality> {
        self.pod.as_ref()?.locality.as_ref()
    }

    pub fn failure(&self) -> Option<&str> {
        self.pod.as_ref()?.failure.as_deref()
    }

    pub fn role(&self) -> NodeRole {
        self.reported_status.as_ref().map_or(NodeRole::Other, v1::NodeStatus::role)
    }

    pub fn is_voter(&self) -> bool {
        self.member.as_ref().is_some_and(|it| it.voter)
    }

    pub fn is_leader(&self) -> bool {
        self.member.as_ref().is_some_and(|it| it.leader)
    }

    pub fn is_outdated(&self) -> bool {
        self.pod.as_ref().is_some_and(|it| it.is_outdated)
    }

    pub fn has_caught_up(&self) -> bool {
        let (Some(member), Some(answer)) = (&self.member, &self.reported_status) else {
            return false;
        };
        self.knows_leader
            && answer.id == member.id
            && answer.storage_problem.is_empty()
            && member.behind.is_some_and(|it| it <= MAX_LAG_ENTRIES)
    }

    /// Returns true if the coordinator is a caught-up voter, according to itself and the leader.
    /// The pod's readiness is not used, because it can be a minute old.
    pub fn is_healthy_voter(&self) -> bool {
        self.is_voter()
            && self.has_caught_up()
            && matches!(self.role(), NodeRole::Leader | NodeRole::Follower)
    }

    /// Returns true if the cluster can rely on this coordinator while another one is restarted or
    /// removed.
    pub fn is_reliable_member(&self) -> bool {
        self.is_healthy_voter()
            && self.pod.as_ref().is_some_and(|it| it.is_ready)
            && self.reported_status.as_ref().is_some_and(|it| it.uptime_ms >= SETTLED_AFTER_MS)
    }

    /// Returns true if a coordinator that had joined the cluster is now running on an empty volume.
    pub fn has_wiped_volume(&self) -> bool {
        let is_empty = |it: &v1::NodeStatus| {
            it.last_log == 0 && it.applied == 0 && it.uptime_ms >= SETTLED_AFTER_MS
        };
        self.claim.as_ref().is_some_and(|it| it.has_joined)
            && self.reported_status.as_ref().is_some_and(is_empty)
    }
}

impl ClusterFacts {
    pub fn count(&self, counts: fn(&CoordinatorSlot) -> bool) -> usize {
        self.slots.iter().filter(|it| counts(it)).count()
    }

    pub fn endpoints(&self) -> Vec<String> {
        self.slots.iter().map(|it| it.address.clone()).filter(|it| !it.is_empty()).collect()
    }
}

/// Finds a claim with data of an earlier cluster or of its databases, and returns its description.
/// Names are matched too, because a restored claim may have lost its labels.
pub fn find_claim_of_earlier_cluster(coordinator: &str, claims: &[Value]) -> Option<String> {
    let is_evidence = |object: &&Value| {
        let suffix =
            object::name(object).strip_prefix(coordinator).and_then(|it| it.strip_prefix('-'));
        let is_named =
            suffix.is_some_and(|it| it.split('-').all(|part| part.parse::<u32>().is_ok()));
        let claim = CoordinatorVolumeClaim::read(object);
        let is_new = object::label(object, SLOT_LABEL) == format!("{coordinator}-1")
            && claim.id.is_none_or(|id| id == BOOTSTRAP_ID)
            && !claim.has_joined
            && !claim.is_copy;
        !is_new && (is_named || object::label(object, object::COORDINATOR_LABEL) == coordinator)
    };
    claims
        .iter()
        .find(is_evidence)
        .map(|it| format!("the PersistentVolumeClaim {}", object::name(it)))
}
