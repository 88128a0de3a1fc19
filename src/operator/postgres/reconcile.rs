//! Reconciles one `Postgres` resource. Reads the state from Kubernetes and the coordinators, lets
//! the pure planning functions choose a step, executes that step and writes the resource's status.

use std::time::{Duration, Instant};

use regent_core::id::ServiceName;
use regent_core::state::service::ServiceLifecycle;
use regent_core::timing::RaftTimingProfile;
use regent_rpc::client::{CallErrorKind, Client};
use regent_rpc::convert::common::Freshness;
use regent_rpc::convert::maintenance::settings_from_proto;
use regent_rpc::convert::topology::require_spec;
use serde_json::{Value, json};

use super::facts::{
    self, ObservedInstance, ReportedServiceState, ServiceObjects, find_by_name,
    is_coordinator_pod_moving,
};
use super::manifests::PostgresManifestBuilder;
use super::memory::ReconcileState;
use super::plan::{self, PlanInput, PlanItem};
use super::record::{self, ServiceRecord};
use super::resource::Spec;
use super::service_check::LoginResult;
use super::status::{self, ReconcileReport};
use super::{advice, declaration, deletion, passwords};
use crate::api::{self, KubeClient, ResourceKind};
use crate::controller::OperatorContext;
use crate::coordinator::{self, CoordinatorLink};
use crate::error::{Error, Result};
use crate::object::{self, POSTGRES_LABEL, annotation, label, string_at};

/// Interval between reconciliations when nothing is pending. Each one then costs three reads from
/// the coordinators, and queries the API server only for the user's Secrets.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const BUSY_INTERVAL: Duration = Duration::from_secs(1);

/// The clients and data that all steps of one reconciliation of a `Postgres` resource share.
pub struct Reconciliation<'a> {
    pub kube: &'a KubeClient,
    pub owner: PostgresManifestBuilder<'a>,
    pub spec: &'a Spec,
    pub service: ServiceName,
    pub link: CoordinatorLink,
    pub objects: ServiceObjects,
    /// The Secret with the service's passwords, from whose annotation `record` was read.
    pub passwords: Value,
    pub record: ServiceRecord,
}

pub async fn reconcile(
    context: &OperatorContext,
    kube: &KubeClient,
    resource: &Value,
) -> Result<Duration> {
    if object::is_deleted(resource) {
        return deletion::finalize(context, kube, PostgresManifestBuilder(resource))
            .await
            .map(|()| BUSY_INTERVAL);
    }
    if deletion::set_finalizer(kube, api::POSTGRES, resource, true).await? {
        return Ok(BUSY_INTERVAL);
    }
    let spec: Spec = serde_json::from_value(resource["spec"].clone()).map_err(Error::other)?;
    let mut report = ReconcileReport::default();
    let outcome =
        reconcile_service(context, kube, PostgresManifestBuilder(resource), &spec, &mut report)
            .await;
    report.record_outcome(outcome);
    report.pending.extend(status::check_prolonged_outage(resource, jiff::Timestamp::now()));
    let status = report.status(&spec);
    kube.set_status(api::POSTGRES, resource, json!(status), &status.conditions).await?;
    Ok(if report.pending.iter().all(|it| matches!(it, PlanItem::Unapplied(_))) {
        IDLE_INTERVAL
    } else {
        BUSY_INTERVAL
    })
}

impl ReconcileReport {
    /// Adds an error to the report: as a wait if it is transient, and otherwise as a stall. The
    /// reconciliation continues, because a later step may fix the cause.
    pub fn record_outcome(&mut self, outcome: Result<()>) {
        let Err(error) = outcome else { return };
        let passes = match &error {
            Error::Call(error) => error.is_transient() || error.kind() == CallErrorKind::Conflict,
            Error::Kube(_) => !matches!(error.code(), Some(400 | 403 | 422 | 500)),
            Error::Other(_) => false,
        };
        let message = error.to_string();
        self.pending.push(if passes {
            PlanItem::Wait(message)
        } else {
            PlanItem::Stall("Refused", message)
        });
    }

    fn finish_with(&mut self, why: PlanItem) -> Result<()> {
        self.pending.push(why);
        Ok(())
    }
}

async fn reconcile_service(
    context: &OperatorContext,
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
    spec: &Spec,
    report: &mut ReconcileReport,
) -> Result<()> {
    let service = ServiceName::parse(owner.name()).map_err(Error::other)?;
    let passwords = passwords::protect_secret(kube, owner, report).await?;
    let desired = declaration::from_spec(&service, spec);
    report.pending.extend(desired.clone().err().map(|why| PlanItem::Stall("InvalidSpec", why)));
    if find_by_name(&kube.list_cached(api::COORDINATOR).await?, &spec.coordinator).is_none() {
        let why = format!(
            "spec.coordinator: this namespace has no Coordinator {}; create it",
            spec.coordinator
        );
        return report.finish_with(PlanItem::Stall("NoCoordinator", why));
    }
    let link = match coordinator::connect(context, kube, &spec.coordinator).await {
        Ok(link) => link,
        Err(error) => return report.finish_with(PlanItem::Wait(error.to_string())),
    };
    let objects = read_objects(kube, owner).await?;
    let nodes = read_service_state(&link.client, &service).await;
    let secret = owner.child_name("passwords");
    let Some(passwords) = passwords else {
        if nodes?.declared.is_some() || !objects.claims.is_empty() {
            let why = format!(
                "the service exists, but its Secret {secret} is missing; restore the Secret with \
                 its labels and annotations. To start a new database instead, delete the old \
                 PersistentVolumeClaims and run `regent services delete {service}`"
            );
            return report.finish_with(PlanItem::Stall("RecordMissing", why));
        }
        if desired.is_ok() && !spec.paused {
            let record = ServiceRecord::new(owner.name(), spec, &context.image);
            let generate = || format!("{:032x}", rand::random::<u128>());
            kube.create(api::SECRET, owner.passwords_secret(&record, generate)).await?;
        }
        return report
            .finish_with(PlanItem::Wait("the service has not been created yet".to_owned()));
    };
    let record: ServiceRecord =
        serde_json::from_str(annotation(&passwords, record::SERVICE_RECORD_ANNOTATION)).map_err(|error| {
            let key = record::SERVICE_RECORD_ANNOTATION;
            Error::other(format!(
                "the annotation {key} of the Secret {secret} is missing or damaged ({error}); restore it"
            ))
        })?;
    if let Some(why) = record.spec_mismatch(spec) {
        return report.finish_with(PlanItem::Stall("InvalidSpec", why));
    }
    report.record = Some(record.clone());
    let mut pass = Reconciliation { kube, owner, spec, service, link, objects, passwords, record };
    report.record_outcome(pass.record_final_archive().await);
    let mounted = pass.update_mounted_files(&mut report.pending).await;
    report.record_outcome(mounted);
    report.record_outcome(pass.ensure_credentials().await);
    let nodes = nodes?;
    let memory = context.memories.get_or_create(object::uid(owner.0));
    let mut memory = memory.lock().await;
    pass.observe(&nodes, &mut memory, report).await?;
    if spec.paused {
        return Ok(());
    }
    if spec.stopped {
        let next = deletion::stop_service(context, &pass).await?;
        report.is_stop_complete = next.is_none();
        report.pending.extend(next);
        return Ok(());
    }
    let given = spec.pod_template.as_ref().and_then(|it| it.run_as_user);
    if pass.record.is_started && given != pass.record.target.pod.template.run_as_user {
        let why = "spec.podTemplate.runAsUser: the change is not applied, because the data files \
            belong to the previous user ID; to use the new ID, create another Postgres whose \
            spec.source refers to this one";
        report.pending.push(PlanItem::Unapplied(why.to_owned()));
    }
    let mut desired = desired.ok();
    if let Some((declared, _)) = desired.as_mut().filter(|_| pass.record.is_started) {
        declared.policy.follow = None;
    }
    if plan::is_source_removed_early(spec, &nodes) {
        let why = "spec.source.primary was removed before the takeover, while this service still \
            replicates from that external primary; set it again, or delete the Postgres";
        report.pending.push(PlanItem::Stall("InvalidSpec", why.to_owned()));
        desired = None;
    }
    pass.apply_changes(desired.as_ref(), &nodes, &mut memory, report).await
}

impl Reconciliation<'_> {
    pub fn timing(&self) -> RaftTimingProfile {
        match self.link.coordinator.spec.profile.as_str() {
            "fast" => RaftTimingProfile::FAST,
            "wan" => RaftTimingProfile::WAN,
            _ => RaftTimingProfile::LAN,
        }
    }

    /// Fills the report with the observed state, and updates the stored record to match. This also
    /// runs while the resource is paused.
    async fn observe(
        &mut self,
        nodes: &ReportedServiceState,
        memory: &mut ReconcileState,
        report: &mut ReconcileReport,
    ) -> Result<()> {
        let instance = |it| ObservedInstance::of(it, &self.record, &self.objects, nodes);
        report.instances = self.record.active_members().map(instance).collect();
        memory.update_timers(&mut report.instances, nodes, Instant::now());
        report.is_routed =
            self.objects.routes_only_to(&self.owner.child_name("rw"), &nodes.role.holder);
        report.nodes = Some(nodes.clone());
        report.record_outcome(self.update_role_labels(nodes).await);
        report.service_check = self.poll_service(nodes, report, &mut memory.last_check).await?;
        let reported =
            self.report_removed_privileges(&report.service_check.removed_privileges).await;
        report.record_outcome(reported);
        let is_news = |code: &str| !self.spec.stopped && !self.record.expects_problem(code);
        for it in memory.take_unreported_problems(nodes, is_news, Instant::now()) {
            let (reason, message) =
                (facts::problem_code_to_reason(it), advice::describe_problem(it));
            report.record_outcome(
                self.kube.record_event(self.owner.0, true, &reason, &message).await,
            );
        }
        let mut record = self.record.clone();
        record.sets_password |= report.service_check.login == Some(LoginResult::Works);
        record.is_started |= nodes.is_established;
        let serves_reads = report.instances.iter().any(ObservedInstance::is_serving);
        let now_ms = jiff::Timestamp::now().as_millisecond().unsigned_abs();
        record.record_first_start(nodes, serves_reads, now_ms);
        record.bootstrap = self.spec.bootstrap.clone();
        record.major = record.major.or(self.objects.major_version());
        record.record_cutover(nodes.cutover.as_ref(), report.service_check.major_version);
        let is_accepted =
            !record.is_started || nodes.pause_reason() == Some(plan::PAUSE_AFTER_VOLUME_RESTORE);
        for member in &mut record.members {
            let serves =
                report.instances.iter().any(|it| it.name == member.name && it.is_serving());
            if let Some(claim) =
                find_by_name(&self.objects.claims, &member.name).filter(|_| serves || is_accepted)
            {
                member.claim = Some(object::uid(claim).to_owned());
            }
        }
        report.record = Some(record.clone());
        self.save_record(record).await
    }

    /// True if the volumes are restored copies and the coordinators have no history of the service,
    /// as after restoring a whole namespace.
    pub fn has_restored_volumes(&self, nodes: &ReportedServiceState) -> bool {
        let is_copy = |it| self.objects.has_new_volume_claim(it);
        self.record.is_started && !nodes.is_established && self.record.active_members().any(is_copy)
    }

    async fn apply_changes(
        &mut self,
        desired: Option<&declaration::Declaration>,
        nodes: &ReportedServiceState,
        memory: &mut ReconcileState,
        report: &mut ReconcileReport,
    ) -> Result<()> {
        self.provision(nodes, report).await;
        let problem = desired.and_then(|it| {
            declaration::ttl_problem(it.0.policy.ttl_ms, self.spec, &self.timing(), nodes)
        });
        let desired = desired.filter(|_| problem.is_none());
        report.pending.extend(problem);
        let candidates = declaration::declarations_to_try(desired, &report.instances, nodes);
        let declared = self.apply_declaration(candidates, nodes, memory).await?;
        report.pending.extend(declared.refusal);
        if declared.revisions.0 != nodes.revision {
            return report
                .finish_with(PlanItem::Wait("the service's declaration has changed".to_owned()));
        }
        if desired.is_some() {
            let tried = self.test_and_adopt_build().await.map(|next| report.pending.extend(next));
            report.record_outcome(tried);
        }
        let refusal = self.check_missing_pods(&report.instances).await;
        let refusal = refusal.map(|stall| report.pending.extend(stall));
        report.record_outcome(refusal);
        // Add instances at once, because a stricter policy may need them. Remove instances only
        // after the coordinators have accepted the policy.
        let count = self.spec.instances.unsigned_abs() as usize;
        let may_scale =
            declared.matches_resource || nodes.declared.is_none() || count > report.instances.len();
        let pods = self.kube.list_cached(api::POD).await?;
        let pods_move = pods.iter().any(|it| is_coordinator_pod_moving(it, &self.spec.coordinator));
        let open = plan::plan(&PlanInput {
            spec: desired.map(|_| self.spec),
            record: &self.record,
            major: report.service_check.major_version,
            now_ms: jiff::Timestamp::now().as_millisecond().unsigned_abs(),
            instances: &report.instances,
            nodes,
            desired_count: desired.filter(|_| may_scale).map(|_| count),
            is_settling: memory.is_settling(),
            awaits_evictions: memory.awaits_evictions(&report.instances, pods_move, Instant::now()),
        });
        let mut has_acted = false;
        for next in open {
            match next {
                PlanItem::Do(_) if has_acted => {}
                PlanItem::Do(step) => {
                    let outcome = self.execute_step(step, nodes, memory).await?;
                    has_acted = matches!(outcome, PlanItem::Wait(_));
                    report.pending.push(outcome);
                }
                other => report.pending.push(other),
            }
        }
        if !report.is_routed && !nodes.follows_external_primary() {
            report
                .pending
                .push(PlanItem::Wait("the -rw Service does not point to a primary".to_owned()));
        }
        if self.spec.has_catalog()
            && nodes.is_established
            && report.service_check.catalog_id != self.catalog_id()
        {
            let why =
                "the primary has not confirmed that spec.roles and spec.databases are applied";
            let fix = "; the operator must be able to reach the agent on port 8008, and the agent \
                needs Regent 0.3.0";
            let is_unseen = report.service_check.login.is_some()
                && report.service_check.major_version.is_none();
            report
                .pending
                .push(PlanItem::Wait(format!("{why}{}", if is_unseen { fix } else { "" })));
        }
        if let Some(LoginResult::Fails(why)) = &report.service_check.login {
            let fix = "; to set the role's password, change the key `app` in the -passwords Secret";
            let fix = if self.record.sets_password { "" } else { fix };
            report
                .pending
                .push(PlanItem::Wait(format!("cannot log in with the -app Secret: {why}{fix}")));
        }
        Ok(())
    }
}

/// Returns the cached Kubernetes objects of `kind` that belong to the service.
pub async fn owned_objects(
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
    kind: ResourceKind,
) -> Result<Vec<Value>> {
    let all = kube.list_cached(kind).await?;
    Ok(all.iter().filter(|it| label(it, POSTGRES_LABEL) == owner.name()).cloned().collect())
}

pub async fn read_objects(
    kube: &KubeClient,
    owner: PostgresManifestBuilder<'_>,
) -> Result<ServiceObjects> {
    let pods = owned_objects(kube, owner, api::POD).await?;
    let all = kube.list_cached(api::KUBERNETES_NODE).await?;
    let workers = pods
        .iter()
        .filter_map(|it| find_by_name(&all, string_at(it, "/spec/nodeName")))
        .cloned()
        .collect();
    Ok(ServiceObjects {
        pods,
        workers,
        stateful_sets: owned_objects(kube, owner, api::STATEFUL_SET).await?,
        claims: owned_objects(kube, owner, api::PERSISTENT_VOLUME_CLAIM).await?,
        services: owned_objects(kube, owner, api::SERVICE).await?,
        endpoint_slices: owned_objects(kube, owner, api::ENDPOINT_SLICE).await?,
    })
}

async fn read_service_state(client: &Client, name: &ServiceName) -> Result<ReportedServiceState> {
    let service = match client.get_service(name, Freshness::Linearizable).await {
        Err(error) if error.kind() == CallErrorKind::NotFound => {
            return Ok(ReportedServiceState::default());
        }
        answer => answer?.service.unwrap_or_default(),
    };
    let explained = client.explain(name).await?;
    let spec = require_spec(service.spec).map_err(Error::other)?;
    let settings =
        settings_from_proto(service.settings.unwrap_or_default()).map_err(Error::other)?;
    Ok(ReportedServiceState {
        declared: Some((spec, settings)),
        revision: service.changed,
        is_established: explained.life() == Some(ServiceLifecycle::Established),
        role: explained.role.unwrap_or_default(),
        health: explained.health.unwrap_or_default(),
        instance_views: explained.instances,
        operation: explained.operation,
        work: service.work,
        external_primary: explained.outside,
        cutover: client.show_cutover(name).await?,
    })
}
