//! Creates and updates the Kubernetes objects that the operator's record of a service describes.
//! The only instance pods that this module stops are those of retired instances.

use serde_json::{Value, json};

use super::deletion::set_finalizer;
use super::facts::{ReportedServiceState, find_by_name, pod_failure};
use super::manifests::FINALIZER;
use super::plan::{PlanItem, min_available_standbys, pod_must_run};
use super::reconcile::{Reconciliation, owned_objects};
use super::record::InstanceRecord;
use super::status::ReconcileReport;
use super::{declaration, pod, pooler, probe};
use crate::api::{self, ResourceKind};
use crate::error::{Error, Result};
use crate::object::{self, COMPONENT_LABEL, INSTANCE_LABEL, ROLE_LABEL, is_deleted, label};
use crate::volume::{self, ResizeBlocker};
use crate::workload::{self, Storage};
use crate::{certificates, router};

impl Reconciliation<'_> {
    /// Issues the TLS certificates and writes the application's Secret. This also runs while the
    /// resource is paused or the coordinators are unreachable.
    pub async fn ensure_credentials(&self) -> Result<()> {
        let routed = ["rw", "ro"]
            .map(|it| self.owner.service_dns_names(&self.owner.child_name(it)))
            .concat();
        let more = self.spec.certificate_names.as_deref().unwrap_or_default();
        let (mut ips, mut bundle) = (Vec::new(), None);
        for InstanceRecord { name, retired, .. } in &self.record.members {
            let Some(ip) = self.objects.cluster_ip(name).filter(|_| retired.is_none()) else {
                continue;
            };
            let names =
                [&[ip.to_owned()][..], &self.owner.service_dns_names(name), &routed, more].concat();
            bundle = self
                .ensure_certificate(name, format!("agent/{}/{name}", self.service), names)
                .await?
                .or(bundle);
            ips.push(ip);
        }
        if self.spec.pooler.is_some() {
            let name = self.owner.child_name("pooler");
            let names = [&self.owner.service_dns_names(&name), more].concat();
            self.ensure_certificate(&name, format!("router/{name}"), names).await?;
        }
        if self.spec.drills.as_ref().is_some_and(|all| !all.is_empty()) {
            let name = self.owner.child_name(probe::PROBE_COMPONENT);
            self.ensure_certificate(&name, format!("operator/{name}"), Vec::new()).await?;
        }
        if let Some(ca) = bundle {
            let secret = self.owner.app_secret(&self.record, &self.app_password()?, &ips, &ca);
            self.kube.apply(api::SECRET, secret).await?;
        }
        Ok(())
    }

    /// Requests a TLS certificate for a pod. Returns the CA bundle, or `None` until the certificate
    /// is issued.
    async fn ensure_certificate(
        &self,
        pod: &str,
        identity: String,
        names: Vec<String>,
    ) -> Result<Option<String>> {
        let request =
            certificates::CertificateRequest { secret: format!("{pod}-tls"), identity, names };
        let owner = object::owner_reference(self.owner.0);
        Ok(certificates::ensure_certificate(self.kube, &self.link.coordinator, &request, &owner)
            .await?
            .map(|it| it.ca))
    }

    /// Sets each pod's role label, which the PodDisruptionBudgets select on. The old primary keeps
    /// its label until the new primary has it.
    pub async fn update_role_labels(&self, nodes: &ReportedServiceState) -> Result<()> {
        let mut pods: Vec<_> =
            self.objects.pods.iter().map(|it| (label(it, INSTANCE_LABEL), it)).collect();
        pods.retain(|(instance, _)| {
            !instance.is_empty() && nodes.operation_in_progress().is_none()
        });
        pods.sort_by_key(|(instance, _)| *instance != nodes.role.holder);
        for (instance, pod) in pods {
            let role = if instance == nodes.role.holder { "primary" } else { "standby" };
            if label(pod, ROLE_LABEL) != role {
                let patch = json!({ "metadata": { "labels": { ROLE_LABEL: role } } });
                self.kube.patch(api::POD, object::name(pod), patch).await?;
            }
        }
        Ok(())
    }

    pub async fn provision(&self, nodes: &ReportedServiceState, report: &mut ReconcileReport) {
        for ending in ["rw", "ro"] {
            report.record_outcome(
                self.apply_service(ending, self.owner.routed_service(ending)).await,
            );
        }
        report.record_outcome(self.ensure_slices_and_budgets(nodes).await);
        for member in &self.record.members {
            let outcome = if pod_must_run(member, nodes) {
                self.provision_instance(member, nodes, &mut report.pending).await
            } else {
                self.remove(&[api::STATEFUL_SET], &member.name).await
            };
            report.record_outcome(outcome);
        }
        // The pooler and the drill probe cannot start before the service is declared.
        if nodes.declared.is_some() {
            let outcome = self.reconcile_pooler().await.map(|next| report.pending.extend(next));
            report.record_outcome(outcome);
            let outcome = self.reconcile_drills().await.map(|next| report.pending.extend(next));
            report.record_outcome(outcome);
        }
    }

    pub async fn remove(&self, kinds: &[ResourceKind], name: &str) -> Result<()> {
        for kind in kinds {
            let all = owned_objects(self.kube, self.owner, *kind).await?;
            if let Some(found) = find_by_name(&all, name).filter(|it| !is_deleted(it)) {
                self.kube.delete(*kind, found).await?;
            }
        }
        Ok(())
    }

    async fn apply_service(&self, ending: &str, service: Value) -> Result<()> {
        let refused = |error: Error| match error.code() {
            Some(422) => Error::other(format!(
                "spec.services.{ending}: {error}; correct it, or delete the Service if that field \
                 is immutable"
            )),
            _ => error,
        };
        self.kube.apply(api::SERVICE, service).await.map(drop).map_err(refused)
    }

    async fn ensure_slices_and_budgets(&self, nodes: &ReportedServiceState) -> Result<()> {
        router::ensure_endpoint_slices(self.kube, &self.link, self.owner.0).await?;
        for budget in self.owner.disruption_budgets(min_available_standbys(nodes)) {
            if self.record.members.len() > 1 {
                self.kube.apply(api::DISRUPTION_BUDGET, budget).await?;
            } else {
                self.remove(&[api::DISRUPTION_BUDGET], object::name(&budget)).await?;
            }
        }
        Ok(())
    }

    async fn provision_instance(
        &self,
        member: &InstanceRecord,
        nodes: &ReportedServiceState,
        open: &mut Vec<PlanItem>,
    ) -> Result<()> {
        let name = &member.name;
        let names = self.record.claim_names(name);
        let wal = self.spec.wal_storage.as_ref().map(|it| ("walStorage", it));
        for (claim, (field, storage)) in
            names.iter().zip([("storage", &self.spec.storage)].into_iter().chain(wal))
        {
            open.extend(self.ensure_claim(name, claim, (field, storage), nodes).await?);
        }
        let service = |ip| self.kube.apply(api::SERVICE, self.owner.instance_service(name, ip));
        let Some(ip) = self.objects.cluster_ip(name) else {
            // Reuse the declared IP address if it is still free, because clients know it and
            // changing it can require approval.
            let declared = nodes.address(name).and_then(|it| it.rsplit_once(':'));
            return match service(declared.map(|it| it.0.trim_matches(['[', ']']))).await {
                Err(error) if error.code() == Some(422) => service(None).await.map(drop),
                outcome => outcome.map(drop),
            };
        };
        service(Some(ip)).await?;
        let claims: Option<Vec<_>> =
            names.iter().map(|it| find_by_name(&self.objects.claims, it)).collect();
        let Some(claims) = claims else { return Ok(()) };
        let around = pod::AgentConfigInputs {
            coordinator_endpoints: &self.link.endpoints,
            trust_domain: &self.link.trust_domain,
            claims: &claims,
            fence_budget_ms: declaration::fence_budget_ms(self.spec, &self.timing(), nodes),
            backup_every_ms: self.spec.backup.as_ref().and_then(|it| it.every_ms()),
        };
        // An agent cannot start without its ConfigMap. Withholding it prevents the promotion of a
        // restored volume before the service is paused.
        if self.has_restored_volumes(nodes) {
            self.remove(&[api::CONFIG_MAP], name).await?;
        } else {
            self.kube.apply(api::CONFIG_MAP, pod::config_map(self.owner, member, &around)).await?;
        }
        self.kube
            .apply(api::STATEFUL_SET, pod::stateful_set(self.owner, &self.record, member))
            .await
            .map(drop)
    }

    /// Creates or resizes a PersistentVolumeClaim. A missing claim is not recreated for an instance
    /// that has already run, because the instance would restart with an empty volume.
    async fn ensure_claim(
        &self,
        instance: &str,
        name: &str,
        (field, storage): (&str, &Storage),
        nodes: &ReportedServiceState,
    ) -> Result<Option<PlanItem>> {
        let Some(claim) = find_by_name(&self.objects.claims, name) else {
            if nodes.role_instance(instance).is_none() {
                let mut metadata = self.owner.metadata_without_owner(name);
                metadata["labels"][INSTANCE_LABEL] = instance.into();
                metadata["finalizers"] = json!([FINALIZER]);
                self.kube
                    .create(api::PERSISTENT_VOLUME_CLAIM, workload::volume_claim(metadata, storage))
                    .await?;
            }
            return Ok(None);
        };
        if nodes.role_instance(instance).is_none()
            && volume::is_outdated_unbound_claim(claim, storage)
        {
            set_finalizer(self.kube, api::PERSISTENT_VOLUME_CLAIM, claim, false).await?;
            self.kube.delete(api::PERSISTENT_VOLUME_CLAIM, claim).await?;
            return Ok(Some(PlanItem::Wait(format!(
                "recreating the PersistentVolumeClaim {name} to match spec.{field}"
            ))));
        }
        if is_deleted(claim) {
            return Ok(None);
        }
        set_finalizer(self.kube, api::PERSISTENT_VOLUME_CLAIM, claim, true).await?;
        if claim["status"]["phase"] != "Bound" {
            return Ok(None);
        }
        Ok(match volume::resize(self.kube, claim, &storage.size).await? {
            Some(ResizeBlocker::Refused(why)) => {
                Some(PlanItem::Stall("StorageRefused", format!("spec.{field}.size: {why}")))
            }
            Some(ResizeBlocker::Waits(why)) => Some(PlanItem::Wait(why)),
            None => volume::immutable_field_message(claim, storage)
                .map(|why| PlanItem::Unapplied(format!("spec.{field}.{why}"))),
        })
    }

    async fn reconcile_pooler(&self) -> Result<Option<PlanItem>> {
        let (name, owner) = (self.owner.child_name("pooler"), self.owner);
        let deployments = owned_objects(self.kube, owner, api::DEPLOYMENT).await?;
        let present = find_by_name(&deployments, &name);
        let Some(desired) = &self.spec.pooler else {
            if present.is_some() {
                certificates::remove(self.kube, &self.link.coordinator, &format!("{name}-tls"))
                    .await?;
                self.remove(
                    &[api::SERVICE, api::DISRUPTION_BUDGET, api::SECRET, api::DEPLOYMENT],
                    &name,
                )
                .await?;
            }
            return Ok(None);
        };
        let secret = pooler::secret(owner, &self.service, &self.record, &self.app_password()?);
        let secret = self.kube.apply(api::SECRET, secret).await?;
        let pods = self.objects.pods.iter().filter(|it| label(it, COMPONENT_LABEL) == "pooler");
        for pod in pods.clone() {
            self.kube.refresh_mounted_secret(pod, pooler::SECRET_VERSION_ANNOTATION, &secret).await;
        }
        self.kube.apply(api::DISRUPTION_BUDGET, pooler::disruption_budget(owner)).await?;
        let deployment =
            pooler::deployment(owner, &self.record, desired, &self.link.endpoints, present);
        let applied = self.kube.apply(api::DEPLOYMENT, deployment).await?;
        self.apply_service("pooler", pooler::service(owner)).await?;
        let status = &applied["status"];
        let is_done = status["observedGeneration"] == applied["metadata"]["generation"]
            && ["replicas", "updatedReplicas", "readyReplicas"]
                .iter()
                .all(|it| status[it] == desired.instances);
        let failure = pods
            .filter_map(pod_failure)
            .next()
            .or_else(|| workload::pod_creation_failure(&applied))
            .map(|why| PlanItem::Stall("PoolerFails", format!("spec.pooler: {why}")));
        Ok(failure
            .or((!is_done).then(|| PlanItem::Wait("the pooler's pods are not ready".to_owned()))))
    }
}
