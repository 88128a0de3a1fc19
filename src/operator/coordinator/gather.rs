//! Collects the state of a `Coordinator` resource from the Kubernetes API server and from the
//! coordinators themselves.

use std::time::Duration;

use futures::future::join_all;
use regent_rpc::client::Client;
use regent_rpc::convert::string_enums::NodeRole;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::Value;
use tokio::time::timeout;
use tonic::transport::Channel;

use super::facts::{
    self, ClusterFacts, CoordinatorPod, CoordinatorSlot, CoordinatorVolumeClaim,
    RETIRED_ANNOTATION, SLOT_LABEL,
};
use super::manifests::{self, COORDINATOR_COMPONENT};
use super::pass::CoordinatorReconciliation;
use super::resource::MAX_COORDINATORS;
use crate::api::{
    KUBERNETES_NODE, PERSISTENT_VOLUME_CLAIM, POD, ResourceKind, SERVICE, STATEFUL_SET,
};
use crate::error::Result;
use crate::object::{annotation, label};

/// Timeout of a request to a coordinator. An unreachable coordinator delays each reconciliation by
/// this long.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1_500);

impl CoordinatorReconciliation<'_> {
    pub async fn slot_objects(&self, kind: ResourceKind, slot: &str) -> Result<Vec<Value>> {
        let all = self.kube.list_cached(kind).await?;
        Ok(all
            .iter()
            .filter(|it| {
                self.coordinator.is_component(COORDINATOR_COMPONENT, it)
                    && label(it, SLOT_LABEL) == slot
            })
            .cloned()
            .collect())
    }

    pub async fn read_objects(&self) -> Result<ClusterFacts> {
        let workers = self.kube.list_cached(KUBERNETES_NODE).await?;
        let (inputs, now) = (
            manifests::restart_settings_digest(self.coordinator, &self.image),
            jiff::Timestamp::now().as_second(),
        );
        let mut facts = ClusterFacts::default();
        for number in 1..=MAX_COORDINATORS {
            let name = self.coordinator.object_name(&number.to_string());
            let claims = self.slot_objects(PERSISTENT_VOLUME_CLAIM, &name).await?;
            let in_use = claims
                .iter()
                .filter(|it| annotation(it, RETIRED_ANNOTATION).is_empty())
                .map(CoordinatorVolumeClaim::read);
            // Prefer the original claim if a copy of it exists too.
            let claim = in_use.min_by_key(|it| (it.is_copy, it.id.is_none()));
            facts.slots.push(CoordinatorSlot {
                is_desired: number <= self.coordinator.spec.nodes,
                address: self
                    .slot_objects(SERVICE, &name)
                    .await?
                    .first()
                    .map(manifests::address)
                    .unwrap_or_default(),
                claim,
                has_stateful_set: !self.slot_objects(STATEFUL_SET, &name).await?.is_empty(),
                pod: self
                    .slot_objects(POD, &name)
                    .await?
                    .first()
                    .map(|it| CoordinatorPod::read(it, &workers, &inputs, now)),
                name,
                ..CoordinatorSlot::default()
            });
        }
        Ok(facts)
    }

    pub async fn query_coordinators(&self, facts: &mut ClusterFacts) -> Result<()> {
        let client = self.client("operator", facts).await?;
        let answers = join_all(facts.slots.iter().map(|slot| status(&client, slot))).await;
        let mut leader = None;
        for (slot, answer) in facts.slots.iter_mut().zip(answers) {
            let Some(answer) = answer else { continue };
            (slot.reported_status, slot.knows_leader) = (answer.node, answer.leader != 0);
            if slot.role() == NodeRole::Leader {
                let incarnation = answer.stamp.unwrap_or_default().incarnation;
                leader = leader.max(Some((incarnation, answer.term, slot.address.clone())));
            }
        }
        if let Some((.., address)) = leader
            && let Some(list) = members(&client, &address).await
        {
            facts.cluster_id = list.stamp.map(|it| it.incarnation_id);
            for slot in &mut facts.slots {
                let is_here =
                    |it: &&v1::Member| it.label == slot.name || it.address == slot.address;
                slot.member = list.members.iter().find(is_here).cloned();
            }
            return Ok(());
        }
        let is_intact = |it: &CoordinatorSlot| {
            it.usable_claim().is_some_and(|it| it.has_joined && !it.is_deleted)
        };
        if self.coordinator.spec.new_cluster && facts.count(is_intact) == 0 {
            return Ok(());
        }
        let has_formed = self.coordinator.status.as_ref().is_some_and(|it| it.cluster_id.is_some());
        facts.earlier_data = facts::find_claim_of_earlier_cluster(
            self.coordinator.name(),
            &self.kube.list(PERSISTENT_VOLUME_CLAIM, "").await?,
        )
        .or_else(|| has_formed.then(|| "status.clusterId".to_owned()));
        Ok(())
    }
}

pub fn channel_to(client: &Client, address: &str) -> Option<Channel> {
    client.channels().into_iter().find(|it| it.0 == address).map(|it| it.1)
}

async fn status(client: &Client, slot: &CoordinatorSlot) -> Option<v1::StatusResponse> {
    let id = slot.claim.as_ref()?.id?;
    let asked = method::STATUS.call(channel_to(client, &slot.address)?, &v1::StatusRequest {});
    let answer = timeout(REQUEST_TIMEOUT, asked).await.ok()?.ok()?.into_inner();
    // Check the id, because an open connection may still lead to the slot's previous coordinator.
    (answer.node.as_ref()?.id == id).then_some(answer)
}

/// Lists the Raft members. Returns `None` if the leader does not answer, or while a removal is
/// uncommitted, because the next leader could undo the removal and would then need that member's
/// volume.
async fn members(client: &Client, leader: &str) -> Option<v1::ListMembersResponse> {
    let asked = method::LIST_MEMBERS.call(channel_to(client, leader)?, &v1::ListMembersRequest {});
    let list = timeout(REQUEST_TIMEOUT, asked).await.ok()?.ok()?.into_inner();
    list.committed.iter().all(|id| list.members.iter().any(|it| it.id == *id)).then_some(list)
}
