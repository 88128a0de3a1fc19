//! Executes the planned steps for a `Coordinator` resource, and records each change as a Kubernetes
//! event.

use std::time::Duration;

use kube::api::{DeleteParams, Preconditions};
use regent_core::id::NodeId;
use regent_rpc::convert::common::locality_to_proto;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::facts::{
    ADDRESS_ANNOTATION, BOOTSTRAP_ID, CLAIM_UID_ANNOTATION, ClusterFacts, CoordinatorSlot,
    CoordinatorVolumeClaim, JOINED_ANNOTATION, NODE_ID_ANNOTATION, RETIRED_ANNOTATION,
};
use super::pass::CoordinatorReconciliation;
use super::plan::{RetireReason, SlotStep};
use super::{gather, manifests};
use crate::api::{CONFIG_MAP, PERSISTENT_VOLUME_CLAIM, POD, ResourceKind, SERVICE, STATEFUL_SET};
use crate::error::{Error, Result};
use crate::{certificates, object};

const TIMEOUT: Duration = Duration::from_secs(5);

impl CoordinatorReconciliation<'_> {
    pub async fn execute_step(
        &self,
        facts: &ClusterFacts,
        slot: &CoordinatorSlot,
        step: SlotStep,
    ) -> Result<()> {
        let claim = || slot.claim.as_ref().expect("the step is planned for a claim");
        let member = || NodeId(slot.member.as_ref().expect("the step is planned for a member").id);
        let (reason, message) = match step {
            SlotStep::CreateClaim => {
                let new = manifests::volume_claim(
                    self.coordinator,
                    slot,
                    &self.kube.list(PERSISTENT_VOLUME_CLAIM, "").await?,
                );
                let new = self.kube.create(PERSISTENT_VOLUME_CLAIM, new).await?;
                (
                    "ClaimCreated",
                    format!("created the PersistentVolumeClaim {}", object::name(&new)),
                )
            }
            SlotStep::Found => {
                self.assign_id(slot, claim(), BOOTSTRAP_ID).await?;
                ("Bootstrapping", "no earlier data exists; bootstrapping a new cluster".into())
            }
            SlotStep::Add => return self.add_member(facts, slot, claim()).await,
            SlotStep::MarkJoined => {
                return self.annotate(claim(), json!({ JOINED_ANNOTATION: "true" })).await;
            }
            SlotStep::Promote => {
                self.client("admin", facts).await?.promote_member(member()).await?;
                (
                    "MemberAdded",
                    format!("coordinator {} has caught up and is now a voting member", member()),
                )
            }
            SlotStep::Remove => {
                self.client("admin", facts).await?.remove_member(member()).await?;
                let why = if slot.is_desired {
                    "it lost its PersistentVolumeClaim or its address"
                } else {
                    "spec.nodes was reduced"
                };
                ("MemberRemoved", format!("removed coordinator {}, because {why}", member()))
            }
            SlotStep::Restart => {
                self.kube
                    .apply(
                        STATEFUL_SET,
                        manifests::stateful_set(self.coordinator, slot, claim(), &self.image),
                    )
                    .await?;
                let pod = slot.pod.as_ref().expect("the step is planned for a pod");
                self.kube.delete(POD, &pod.object).await?;
                (
                    "Restarting",
                    "the pod does not match the Coordinator's spec; restarting the pod".into(),
                )
            }
            SlotStep::Retire(reason_to_retire) => {
                return self.retire_claim(claim(), reason_to_retire).await;
            }
            SlotStep::DeleteClaim => {
                self.kube.delete(PERSISTENT_VOLUME_CLAIM, &claim().object).await?;
                (
                    "ClaimDeleted",
                    format!(
                        "spec.nodes was reduced; deleted the PersistentVolumeClaim {}",
                        claim().name()
                    ),
                )
            }
            SlotStep::Stop => {
                self.stop(slot).await?;
                (
                    "NodeStopped",
                    "the coordinator has no usable PersistentVolumeClaim; deleted its pod".into(),
                )
            }
            SlotStep::DeleteService => return self.delete_all(SERVICE, slot).await,
        };
        self.kube
            .record_event(self.object, false, reason, &format!("{}: {message}", slot.name))
            .await
    }

    /// Sets annotations on a PersistentVolumeClaim. Fails if the claim has changed since the plan
    /// was made.
    async fn annotate(&self, claim: &CoordinatorVolumeClaim, annotations: Value) -> Result<()> {
        let version = &claim.object["metadata"]["resourceVersion"];
        let patch =
            json!({ "metadata": { "resourceVersion": version, "annotations": annotations } });
        self.kube.patch(PERSISTENT_VOLUME_CLAIM, claim.name(), patch).await.map(drop)
    }

    async fn assign_id(
        &self,
        slot: &CoordinatorSlot,
        claim: &CoordinatorVolumeClaim,
        id: u64,
    ) -> Result<()> {
        let uid = object::uid(&claim.object);
        self.annotate(
            claim,
            json!({
                NODE_ID_ANNOTATION: id.to_string(),
                CLAIM_UID_ANNOTATION: uid,
                ADDRESS_ANNOTATION: slot.address,
            }),
        )
        .await
    }

    async fn add_member(
        &self,
        facts: &ClusterFacts,
        slot: &CoordinatorSlot,
        claim: &CoordinatorVolumeClaim,
    ) -> Result<()> {
        // The request id is derived from the claim's UID, so that every retry gets the same
        // coordinator id.
        let request_client_id =
            u64::from_str_radix(&object::short_json_digest(&claim.object["metadata"]["uid"]), 16);
        let request = v1::AddMemberRequest {
            request: Some(v1::RequestId {
                client: request_client_id.map_err(Error::other)? | 1,
                serial: 1,
            }),
            address: slot.address.clone(),
            http_address: String::new(),
            locality: Some(locality_to_proto(&manifests::locality(slot))),
            label: slot.name.clone(),
        };
        let client = self.client("admin", facts).await?;
        let leader = facts.slots.iter().find(|it| it.is_leader());
        let Some(leader) = leader.and_then(|it| gather::channel_to(&client, &it.address)) else {
            return Ok(());
        };
        let failed = |why: &str| Error::other(format!("cannot add {}: {why}", slot.name));
        let asked = method::ADD_MEMBER.call(leader, &request);
        let answer = timeout(TIMEOUT, asked).await.map_err(|_| failed("no answer"))?;
        let id = answer.map_err(|status| failed(status.message()))?.into_inner().node;
        match claim.id {
            None => self.assign_id(slot, claim, id).await,
            Some(known) if known == id => Ok(()),
            // The cluster has forgotten the earlier request and assigned a new id, but the volume
            // may already contain the earlier id.
            Some(_) => self.retire_claim(claim, RetireReason::NoMember).await,
        }
    }

    async fn retire_claim(
        &self,
        claim: &CoordinatorVolumeClaim,
        reason_to_retire: RetireReason,
    ) -> Result<()> {
        let why = match reason_to_retire {
            RetireReason::Copy => {
                "it is a copy, and may be missing Raft log entries that its coordinator has \
                 acknowledged"
            }
            RetireReason::Wiped => "its volume has lost the Raft log",
            RetireReason::Quarantined => "its coordinator is quarantined",
            RetireReason::NoMember => "its coordinator is not a member of the cluster",
            RetireReason::Deleted => "it is being deleted",
        };
        self.annotate(claim, json!({ RETIRED_ANNOTATION: why })).await?;
        let message =
            format!("the PersistentVolumeClaim {} is no longer used: {why}", claim.name());
        self.kube
            .record_event(
                self.object,
                reason_to_retire != RetireReason::Deleted,
                "ClaimRetired",
                &message,
            )
            .await
    }

    async fn stop(&self, slot: &CoordinatorSlot) -> Result<()> {
        self.delete_all(CONFIG_MAP, slot).await?;
        certificates::remove(self.kube, self.coordinator, &certificates::secret_name(&slot.name))
            .await?;
        self.delete_all(STATEFUL_SET, slot).await?;
        let Some(pod) = &slot.pod else { return Ok(()) };
        // Force the deletion, because an unreachable kubelet never confirms it. This is safe even
        // if the pod still runs, since its successor has a different id and claim.
        let same =
            Preconditions { uid: Some(object::uid(&pod.object).into()), resource_version: None };
        let at_once = DeleteParams::default().grace_period(0).preconditions(same);
        let deleted =
            timeout(TIMEOUT, self.kube.api(POD).delete(object::name(&pod.object), &at_once)).await;
        match deleted.map_err(Error::other)?.map_err(Error::from) {
            Err(error) if error.code() != Some(404) => Err(error),
            _ => Ok(()),
        }
    }

    async fn delete_all(&self, kind: ResourceKind, slot: &CoordinatorSlot) -> Result<()> {
        for object in self.slot_objects(kind, &slot.name).await? {
            self.kube.delete(kind, &object).await?;
        }
        Ok(())
    }
}
