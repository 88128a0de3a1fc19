//! What the operator knows of a Coordinator's nodes.
//!
//! A slot is a name and a ClusterIP. Both stay when its node is replaced, so agents and routers keep
//! their lists of nodes. The claim's annotations say which node the volume holds, and the Raft log says
//! which nodes are members. The operator stores nothing else, so a Coordinator that is created again
//! finds its cluster.

use regent_core::id::Locality;
use regent_rpc::convert::string_enums::NodeRole;
use regent_rpc::pb::v1;
use serde_json::Value;

use crate::object::{self, annotation, items, text};

/// The label with the slot's name.
pub const SLOT: &str = "regent.example.org/node";
/// Annotations of a claim: the node's id, and the claim's UID and the slot's address when the id was given.
pub const NODE_ID: &str = "regent.example.org/node-id";
pub const CLAIM_UID: &str = "regent.example.org/claim-uid";
pub const ADDRESS: &str = "regent.example.org/address";
/// The node was seen as a member. From then on it neither begins a cluster nor is added to one.
pub const JOINED: &str = "regent.example.org/joined";
/// Why no node uses the claim any more.
pub const RETIRED: &str = "regent.example.org/retired";
/// The annotation of a pod with the digest of the fields that it was made from.
pub const INPUTS_DIGEST: &str = "regent.example.org/inputs";
/// The id of the node that begins the cluster. The cluster gives out all other ids.
pub const BOOTSTRAP_ID: u64 = 1;

/// Agents and routers reconnect to a restarted node within this time.
const SETTLED_AFTER_MS: u64 = 5_000;
/// A follower that is further behind would delay commits if the majority needed it.
const MAX_LAG_ENTRIES: u64 = 1_000;
/// A pod is often unschedulable for a moment, until its volume exists.
const SCHEDULED_WITHIN_SECONDS: i64 = 60;

#[derive(Clone, Debug, Default)]
pub struct ClusterFacts {
    pub slots: Vec<CoordinatorSlot>,
    /// Set if a leader has listed the members after a round among a majority.
    pub cluster_id: Option<u64>,
    /// Without a leader: an object which shows that a cluster has existed.
    pub earlier_data: Option<String>,
}

#[derive(Clone, Debug, Default)]
pub struct CoordinatorSlot {
    pub name: String,
    /// It is one of the first `spec.nodes`.
    pub is_desired: bool,
    /// Empty without a Service.
    pub address: String,
    pub claim: Option<CoordinatorClaim>,
    pub has_stateful_set: bool,
    pub pod: Option<CoordinatorPod>,
    /// Unknown without [`Facts::cluster_id`].
    pub member: Option<v1::Member>,
    pub reported_status: Option<v1::NodeStatus>,
    pub knows_leader: bool,
}

#[derive(Clone, Debug, Default)]
pub struct CoordinatorClaim {
    pub object: Value,
    pub id: Option<u64>,
    pub has_joined: bool,
    pub is_deleted: bool,
    pub is_copy: bool,
}

#[derive(Clone, Debug, Default)]
pub struct CoordinatorPod {
    pub object: Value,
    /// Known once the pod is scheduled, which happens after its claim is bound.
    pub locality: Option<Locality>,
    pub is_ready: bool,
    pub is_deleted: bool,
    pub is_outdated: bool,
    /// Why it does not run, unless it is only starting.
    pub failure: Option<String>,
}

impl CoordinatorClaim {
    pub fn read(claim: &Value) -> Self {
        let has_other_uid = !["", object::uid(claim)].contains(&annotation(claim, CLAIM_UID));
        Self {
            id: annotation(claim, NODE_ID).parse().ok(),
            has_joined: !annotation(claim, JOINED).is_empty(),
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
    /// `now` is in seconds since 1970.
    pub fn read(pod: &Value, workers: &[Value], inputs: &str, now: i64) -> Self {
        Self {
            locality: workers
                .iter()
                .find(|it| object::name(it) == text(pod, "/spec/nodeName"))
                .map(object::locality),
            is_ready: object::is_ready(pod),
            is_deleted: object::is_deleted(pod),
            is_outdated: annotation(pod, INPUTS_DIGEST) != inputs,
            failure: failure(pod, now),
            object: pod.clone(),
        }
    }
}

fn failure(pod: &Value, now: i64) -> Option<String> {
    let (name, container) = (object::name(pod), &pod["status"]["containerStatuses"][0]);
    let waits = text(container, "/state/waiting/reason");
    let created = text(pod, "/metadata/creationTimestamp").parse::<jiff::Timestamp>().ok()?;
    if object::is_deleted(pod) {
        None
    } else if waits.contains("Image") {
        Some(format!(
            "spec.image: the pod {name} cannot pull {}",
            text(pod, "/spec/containers/0/image")
        ))
    } else if !["", "ContainerCreating", "PodInitializing"].contains(&waits)
        || container["state"]["terminated"]["exitCode"].as_i64().is_some_and(|code| code != 0)
    {
        Some(format!(
            "the pod {name} is failing; see its log, and delete its PersistentVolumeClaim if the \
             volume is damaged"
        ))
    } else {
        let refusal =
            items(pod, "/status/conditions").iter().find(|it| it["reason"] == "Unschedulable")?;
        let is_late = now - created.as_second() > SCHEDULED_WITHIN_SECONDS;
        is_late
            .then(|| format!("the pod {name} cannot be scheduled: {}", text(refusal, "/message")))
    }
}

impl CoordinatorSlot {
    /// The claim from which a node may start.
    pub fn usable_claim(&self) -> Option<&CoordinatorClaim> {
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

    /// By the answers of the node and of the leader. The pod's readiness can be a minute old.
    pub fn is_healthy_voter(&self) -> bool {
        self.is_voter()
            && self.has_caught_up()
            && matches!(self.role(), NodeRole::Leader | NodeRole::Follower)
    }

    /// The cluster can rely on this node while another one is taken away.
    pub fn is_settled(&self) -> bool {
        self.is_healthy_voter()
            && self.pod.as_ref().is_some_and(|it| it.is_ready)
            && self.reported_status.as_ref().is_some_and(|it| it.uptime_ms >= SETTLED_AFTER_MS)
    }

    /// A node that has joined runs on an empty volume.
    pub fn is_wiped(&self) -> bool {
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

/// A claim with data of an earlier cluster or of its databases. A restored claim may have lost its labels.
pub fn find_earlier_data(coordinator: &str, claims: &[Value]) -> Option<String> {
    let is_evidence = |object: &&Value| {
        let suffix =
            object::name(object).strip_prefix(coordinator).and_then(|it| it.strip_prefix('-'));
        let is_named =
            suffix.is_some_and(|it| it.split('-').all(|part| part.parse::<u32>().is_ok()));
        let claim = CoordinatorClaim::read(object);
        let is_new = object::label(object, SLOT) == format!("{coordinator}-1")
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
