//! Runs one reconciliation of a `Coordinator` resource. A part that fails does not prevent the
//! independent parts from running.

use std::time::Duration;

use futures::FutureExt as _;
use regent_rpc::client::Client;
use serde_json::{Value, json};

use super::facts::{ADDRESS_ANNOTATION, ClusterFacts, CoordinatorSlot};
use super::manifests::{self, COORDINATOR_COMPONENT};
use super::status::{self, CoordinatorReconcileOutcome};
use super::{Coordinator, plan, users};
use crate::api::{
    CONFIG_MAP, COORDINATOR, DISRUPTION_BUDGET, KubeClient, PERSISTENT_VOLUME_CLAIM, SERVICE,
    STATEFUL_SET,
};
use crate::certificates::{self, CertificateRequest};
use crate::controller::OperatorContext;
use crate::error::Result;
use crate::object::{annotation, is_deleted};
use crate::volume::{self, ResizeBlocker};
use crate::{guards, router};

/// Delay between reconciliations while a change is in progress. The operator must poll, because the
/// coordinators' state is not a Kubernetes object that it could watch.
const BUSY_INTERVAL: Duration = Duration::from_millis(700);
const IDLE_INTERVAL: Duration = Duration::from_secs(4);

pub struct CoordinatorReconciliation<'a> {
    context: &'a OperatorContext,
    pub kube: &'a KubeClient,
    pub object: &'a Value,
    pub coordinator: &'a Coordinator,
    /// The container image that the coordinators should run.
    pub image: String,
}

pub async fn reconcile(
    context: &OperatorContext,
    kube: &KubeClient,
    object: &Value,
) -> Result<Duration> {
    let coordinator = &Coordinator::read(object)?;
    let before = coordinator.status.clone().unwrap_or_default();
    let image =
        coordinator.spec.image.as_ref().or(before.image.as_ref()).unwrap_or(&context.image).clone();
    let pass = CoordinatorReconciliation { context, kube, object, coordinator, image };
    let mut outcome = CoordinatorReconcileOutcome {
        is_paused: coordinator.spec.paused,
        ..CoordinatorReconcileOutcome::default()
    };

    if is_deleted(object) {
        let users =
            guards::dependent_databases(&kube.list_cached(crate::api::POSTGRES).await?, object)
                .join(", ");
        let fix = "to finish the deletion, delete those resources. To keep the Coordinator \
            instead, set spec.paused and create the Coordinator again, which keeps its data";
        outcome.mark_stalled(
            "InUse",
            format!(
                "this Coordinator is being deleted, but keeps running because it is still used by \
                 {users}; {fix}"
            ),
        );
    }
    let rotation = outcome
        .record_result(certificates::renew_and_rotate(kube, coordinator, object).boxed().await);
    let mut facts = pass.read_objects().boxed().await?;
    let has_services =
        outcome.record_result(pass.apply_services(&mut facts).boxed().await).is_some();
    let has_asked =
        outcome.record_result(pass.query_coordinators(&mut facts).boxed().await).is_some();
    let mut status = status::status_fields(&facts, before, &pass.image);
    if let Some(rotation) = rotation {
        (status.authority, status.rotation) = (rotation.completed_number, rotation.step);
    }
    if has_services && has_asked && !coordinator.spec.paused {
        pass.reconcile_slots(&facts, &mut outcome).boxed().await;
        // Routers and CLI pods get a new image only after it has worked for all coordinators.
        if let (Some(image), Some(endpoints)) = (&status.image, &status.endpoints) {
            outcome
                .record_result(router::deploy(kube, coordinator, image, endpoints).boxed().await);
            outcome.record_result(users::deploy(kube, coordinator, image, endpoints).boxed().await);
        }
    }
    let deployments = kube.list_cached(crate::api::DEPLOYMENT).await?;
    let is_own = |it: &&Value| {
        coordinator.is_component(router::ROUTER_COMPONENT, it)
            || coordinator.is_component(users::CLI_COMPONENT, it)
    };
    outcome.deployments = deployments.iter().filter(is_own).cloned().collect();
    if let Some(why) = outcome.deployments.iter().find_map(crate::workload::pod_creation_failure) {
        outcome.mark_stalled("PodsRefused", why);
    }

    let conditions = status::conditions(&facts, &status, &outcome);
    kube.set_status(COORDINATOR, object, json!(status), &conditions).await?;
    let is_busy = conditions.iter().any(|it| it.reason == "Progressing");
    Ok(if is_busy { BUSY_INTERVAL } else { IDLE_INTERVAL })
}

impl CoordinatorReconciliation<'_> {
    pub async fn client(&self, role: &str, facts: &ClusterFacts) -> Result<Client> {
        self.context
            .clients
            .client(self.kube, self.coordinator, role, &facts.endpoints())
            .boxed()
            .await
    }

    /// Applies each slot's Service. A deleted Service is recreated with its former ClusterIP. If
    /// that address is taken, the Service gets a new one and the coordinator is later replaced.
    async fn apply_services(&self, facts: &mut ClusterFacts) -> Result<()> {
        for slot in facts.slots.iter_mut().filter(|it| it.is_desired || it.claim.is_some()) {
            let recorded =
                slot.claim.as_ref().map_or("", |it| annotation(&it.object, ADDRESS_ANNOTATION));
            let address = if slot.address.is_empty() { recorded } else { &slot.address };
            let service = match self
                .kube
                .apply(SERVICE, manifests::service(self.coordinator, slot, address))
                .await
            {
                Err(error) if error.code() == Some(422) => {
                    self.kube.apply(SERVICE, manifests::service(self.coordinator, slot, "")).await?
                }
                other => other?,
            };
            slot.address = manifests::address(&service);
        }
        Ok(())
    }

    async fn reconcile_slots(
        &self,
        facts: &ClusterFacts,
        outcome: &mut CoordinatorReconcileOutcome,
    ) {
        let all_but_one = facts.count(|it| it.is_desired || it.is_voter()) - 1;
        outcome.record_result(
            self.kube
                .apply(
                    DISRUPTION_BUDGET,
                    manifests::disruption_budget(
                        self.coordinator,
                        COORDINATOR_COMPONENT,
                        all_but_one,
                    ),
                )
                .await,
        );
        for slot in &facts.slots {
            outcome.record_result(self.apply_slot(facts, slot).boxed().await);
            self.reconcile_claim(slot, outcome).await;
        }
        for (slot, step) in plan::plan_slot_steps(facts) {
            outcome.record_result(self.execute_step(facts, slot, step).boxed().await);
        }
    }

    /// Applies a slot's certificate, ConfigMap and StatefulSet. The pod is scheduled before it has
    /// an id, because its zone is part of the membership, and it starts once its ConfigMap exists.
    async fn apply_slot(&self, facts: &ClusterFacts, slot: &CoordinatorSlot) -> Result<()> {
        let Some(claim) = slot.usable_claim() else { return Ok(()) };
        if let Some(id) = claim.id {
            let mut request = CertificateRequest::for_workload(&slot.name, &format!("node/{id}"));
            request.names =
                vec![slot.name.clone(), format!("{}.{}.svc", slot.name, self.kube.namespace())];
            request.names.extend(manifests::ip(&slot.address));
            if certificates::ensure_certificate(
                self.kube,
                self.coordinator,
                &request,
                &self.coordinator.owner_reference(),
            )
            .await?
            .is_some()
            {
                self.kube
                    .apply(CONFIG_MAP, manifests::config_map(self.coordinator, slot, claim)?)
                    .await?;
            }
        }
        if plan::can_update_template(facts, slot) {
            self.kube
                .apply(
                    STATEFUL_SET,
                    manifests::stateful_set(self.coordinator, slot, claim, &self.image),
                )
                .await?;
        }
        Ok(())
    }

    async fn reconcile_claim(
        &self,
        slot: &CoordinatorSlot,
        outcome: &mut CoordinatorReconcileOutcome,
    ) {
        let Some(claim) = slot.usable_claim().filter(|it| !it.is_deleted) else { return };
        let (claim, storage) = (&claim.object, &self.coordinator.spec.storage);
        if volume::is_outdated_unbound_claim(claim, storage) {
            outcome.record_result(self.kube.delete(PERSISTENT_VOLUME_CLAIM, claim).await);
        } else if claim["status"]["phase"] == "Bound" {
            match outcome
                .record_result(volume::resize(self.kube, claim, &storage.size).await)
                .flatten()
            {
                Some(ResizeBlocker::Refused(why)) => {
                    outcome.mark_stalled("StorageRefused", format!("spec.storage.size: {why}"));
                }
                Some(ResizeBlocker::Waits(why)) => {
                    outcome.waiting_for = outcome.waiting_for.take().or(Some(why))
                }
                None => {
                    let kept = volume::immutable_field_message(claim, storage);
                    outcome.unapplied = outcome.unapplied.take().or(kept);
                }
            }
        }
    }
}
