//! The observed state of one PostgreSQL service, as Kubernetes and the coordinators report it,
//! joined by instance.
//!
//! Roles and health come only from the coordinators. Kubernetes only shows where a pod runs, or why
//! the pod cannot run.

use regent_core::id::Locality;
use regent_core::role::condition::ConditionKind;
use regent_core::spec::{ServiceSettings, ServiceSpec};
use regent_rpc::convert::legacy_text::WEAK_FENCER_PREFIX;
use regent_rpc::convert::string_enums::Stop;
use regent_rpc::convert::string_enums::{InstanceState, ServerRunState, WriteAvailability};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::service_health::Problem;
use serde_json::Value;

use super::advice::describe_problem;
use super::manifests::FINALIZER;
use super::pod::{INPUTS_DIGEST_ANNOTATION, REGENT_IMAGE_ANNOTATION, REPLACED_SIDECAR_ANNOTATION};
use super::record::{InstanceRecord, ServiceRecord};
use crate::object::{
    self, COORDINATOR_LABEL, POSTGRES_LABEL, annotation, array_at, is_deleted, label, name,
    string_at,
};

/// The Kubernetes objects of one service, and the Kubernetes nodes (`workers`) on which its pods
/// run.
#[derive(Default)]
pub struct ServiceObjects {
    pub pods: Vec<Value>,
    pub stateful_sets: Vec<Value>,
    pub claims: Vec<Value>,
    pub services: Vec<Value>,
    pub endpoint_slices: Vec<Value>,
    pub workers: Vec<Value>,
}

pub fn find_by_name<'a>(objects: &'a [Value], object_name: &str) -> Option<&'a Value> {
    objects.iter().find(|it| name(it) == object_name)
}

impl ServiceObjects {
    pub fn pod(&self, set: &str) -> Option<&Value> {
        find_by_name(&self.pods, &format!("{set}-0"))
    }

    pub fn cluster_ip(&self, service: &str) -> Option<&str> {
        find_by_name(&self.services, service)?["spec"]["clusterIP"].as_str()
    }

    /// True if the Kubernetes Service routes to the pod of `instance` and to no other pod.
    pub fn routes_only_to(&self, service: &str, instance: &str) -> bool {
        let endpoints =
            find_by_name(&self.endpoint_slices, service).map(|it| array_at(it, "/endpoints"));
        matches!((endpoints, self.pod(instance)), (Some([only]), Some(pod))
            if only["addresses"][0] == pod["status"]["podIP"])
            && find_by_name(&self.services, service)
                .is_some_and(|it| it["spec"]["selector"].is_null())
            && !self.endpoint_slices.iter().any(|it| crate::router::is_foreign_slice(it, service))
    }

    /// True if the instance's PersistentVolumeClaim is not the one on which it last served, for
    /// example after a volume restore.
    pub fn has_new_volume_claim(&self, member: &InstanceRecord) -> bool {
        let both = member.claim.as_ref().zip(find_by_name(&self.claims, &member.name));
        both.is_some_and(|(known, claim)| known != object::uid(claim))
    }

    /// Returns the highest PostgreSQL major version that an init container has read from its data
    /// directory, or `None` if none has reported one.
    pub fn major_version(&self) -> Option<u32> {
        let inits = self.pods.iter().filter_map(|pod| container_status(pod, "init"));
        inits.filter_map(|it| string_at(it, "/state/terminated/message").trim().parse().ok()).max()
    }
}

/// The state of the service as the coordinators report it. All fields are empty if the service is
/// not declared.
#[derive(Clone, Default)]
pub struct ReportedServiceState {
    pub declared: Option<(ServiceSpec, ServiceSettings)>,
    pub revision: u64,
    /// True if the service has had a primary in the current incarnation of the coordinator cluster.
    pub is_established: bool,
    pub role: v1::Role,
    pub health: v1::ServiceHealth,
    pub instance_views: Vec<v1::InstanceView>,
    pub operation: Option<v1::Operation>,
    /// The latest maintenance operation, such as a rolling restart.
    pub work: Option<v1::Work>,
    /// The state of replication from an external primary (one that Regent does not manage), if any.
    pub external_primary: Option<v1::Outside>,
    pub cutover: Option<v1::Cutover>,
}

impl ReportedServiceState {
    pub fn spec(&self) -> Option<&ServiceSpec> {
        self.declared.as_ref().map(|it| &it.0)
    }

    pub fn operation_in_progress(&self) -> Option<&v1::Operation> {
        self.operation.as_ref().filter(|it| !it.over)
    }

    pub fn cutover_in_progress(&self) -> Option<&v1::Cutover> {
        self.cutover.as_ref().filter(|it| it.state == "open")
    }

    /// True if the service replicates from an external primary and has not yet taken over from it.
    pub fn follows_external_primary(&self) -> bool {
        self.external_primary.as_ref().is_some_and(|it| !it.taken)
    }

    pub fn has_data(&self) -> bool {
        self.role.instances.iter().any(|it| it.data.is_some())
    }

    pub fn pause_reason(&self) -> Option<&str> {
        self.role.paused.as_ref().map(|it| it.reason.as_str())
    }

    pub fn address(&self, instance: &str) -> Option<&str> {
        self.instance_views.iter().find(|it| it.instance == instance).map(|it| it.address.as_str())
    }

    pub fn role_instance(&self, instance: &str) -> Option<&v1::RoleInstance> {
        self.role.instances.iter().find(|it| it.instance == instance)
    }

    /// Returns the fence budgets that the agents report: the longest time that killing PostgreSQL
    /// may take on each instance.
    pub fn fence_budgets_ms(&self) -> impl Iterator<Item = u64> {
        let seen =
            self.instance_views.iter().filter_map(|it| it.fact.as_ref()?.observation.as_ref());
        seen.map(|it| it.fence_budget_ms).filter(|it| *it > 0)
    }

    /// Returns the reason why the coordinators consider it unsafe to stop `instance` now, or `None`
    /// if they report none.
    pub fn stop_blocker(&self, instance: &str) -> Option<&str> {
        let found = self.health.instances.iter().find(|it| it.name == instance)?;
        found.stop_why.as_ref().filter(|_| found.stop() == Stop::Waits).map(|why| &*why.text)
    }

    pub fn accepts_writes(&self) -> bool {
        self.health.writes() == Some(WriteAvailability::Ok)
    }

    pub fn problem_with_code(&self, code: &str) -> Option<&Problem> {
        self.health.problems.iter().find(|it| it.code == code)
    }

    /// Describes the first health problem that the Raft leader reports, with the suggested fix. The
    /// text is empty if there is no problem.
    pub fn describe_first_problem(&self) -> String {
        self.health.problems.first().map(describe_problem).unwrap_or_default()
    }
}

/// Describes the current phase of a cutover (a restore or upgrade), with the latest status of each
/// instance that it waits for.
pub fn describe_cutover(cutover: &v1::Cutover) -> String {
    let stage = cutover.stages.last().map_or("", |it| &it.name);
    let statuses = cutover.due.iter().filter(|it| !it.1.is_empty());
    let statuses: String =
        statuses.map(|(instance, what)| format!("; {instance}: {what}")).collect();
    format!("cutover {} ({}) is in the stage {stage}{statuses}", cutover.id, cutover.title)
}

/// Converts a problem code to a Kubernetes reason, such as `disk_full` to `DiskFull`. Returns
/// `Problem` for the empty code that older coordinators send.
pub fn problem_code_to_reason(problem: &Problem) -> String {
    let capital =
        |word: &str| word.split_at_checked(1).map(|(first, rest)| first.to_uppercase() + rest);
    let code = if problem.code.is_empty() { "problem" } else { &problem.code };
    code.split('_').filter_map(capital).collect()
}

#[derive(Clone, Debug, Default)]
pub struct PodState {
    /// Digest of the inputs (image, resources, template) from which the pod was created.
    pub inputs_digest: String,
    pub regent_image: String,
    /// True until the `install` sidecar has started with `regent_image`.
    pub is_installing: bool,
    /// True if the containers that the operator itself defines are ready.
    pub is_ready: bool,
    /// True if the pod is unready only because of a user's container from `spec.sidecars`.
    pub awaits_sidecar: bool,
    pub is_deleted: bool,
    /// The reason why Kubernetes cannot schedule the pod or run one of its containers, if any.
    pub failure: Option<String>,
}

/// The observed state of a PostgreSQL instance that is not being removed from the service.
#[derive(Clone, Debug, Default)]
pub struct ObservedInstance {
    pub name: String,
    pub address: Option<String>,
    pub pod: Option<PodState>,
    /// Digest of the inputs from which the instance's StatefulSet would create a new pod.
    pub stateful_set_digest: String,
    pub locality: Option<Locality>,
    pub is_drained: bool,
    pub lacks_claim: bool,
    pub has_new_claim: bool,
    pub is_primary: bool,
    /// The instance's state, such as `streaming`, as spelled in the coordinators' health summary.
    pub state: String,
    /// Number of seconds for which this operator process has observed the current `state`.
    pub state_age_s: u64,
    pub is_sync: bool,
    /// Whether the fencer is guaranteed to kill PostgreSQL when the lease expires. `None` if that
    /// is unknown.
    pub is_armed: Option<bool>,
    pub has_slow_fence: bool,
    /// True if the next restart lowers a setting, such as `max_connections`, that must be at least
    /// as high on standbys as on the primary.
    pub restart_lowers_setting: bool,
    pub conditions: Vec<v1::Condition>,
    pub problem: String,
}

impl ObservedInstance {
    pub fn of(
        member: &InstanceRecord,
        record: &ServiceRecord,
        objects: &ServiceObjects,
        nodes: &ReportedServiceState,
    ) -> Self {
        let name = member.name.as_str();
        let pod = objects.pod(name);
        let worker =
            pod.and_then(|it| find_by_name(&objects.workers, string_at(it, "/spec/nodeName")));
        let health = nodes.health.instances.iter().find(|it| it.name == name);
        let state = health.map_or(InstanceState::Silent.as_str(), |it| &it.state);
        let reports = health.is_some_and(|it| it.state() != Some(InstanceState::Silent));
        let view = nodes.instance_views.iter().find(|it| it.instance == name && reports);
        let seen = view.and_then(|it| it.fact.as_ref()?.observation.clone()).unwrap_or_default();
        let row = nodes.role_instance(name);
        let quarantine = row.map(|it| it.quarantined.clone()).filter(|it| !it.is_empty());
        let set = find_by_name(&objects.stateful_sets, name);
        // A deleted claim that never had a volume does not count as lost, because the operator
        // itself replaces such claims.
        let is_lost =
            |it: &Value| is_deleted(it) && (row.is_some() || object::has_finalizer(it, FINALIZER));
        let has_slow_fence = seen.slowest_fence_ms > seen.fence_budget_ms;
        Self {
            name: name.to_owned(),
            address: objects.cluster_ip(name).map(super::manifests::address),
            pod: pod.map(PodState::of),
            stateful_set_digest: set
                .map_or("", |it| annotation(&it["spec"]["template"], INPUTS_DIGEST_ANNOTATION))
                .to_owned(),
            locality: worker.map(object::locality),
            is_drained: worker.is_some_and(object::is_node_draining),
            lacks_claim: record
                .claim_names(name)
                .iter()
                .any(|it| find_by_name(&objects.claims, it).map_or(row.is_some(), is_lost)),
            has_new_claim: objects.has_new_volume_claim(member),
            is_primary: nodes.role.holder == name,
            state: quarantine
                .as_ref()
                .map_or(state, |_| InstanceState::Quarantined.as_str())
                .to_owned(),
            state_age_s: 0,
            is_sync: health.is_some_and(|it| it.sync),
            is_armed: seen
                .kernel_deadline
                .zip(row)
                .map(|(deadline, row)| deadline && row.armed && !has_slow_fence),
            has_slow_fence,
            restart_lowers_setting: seen.lowers,
            conditions: seen.conditions,
            problem: quarantine.unwrap_or(seen.problem),
        }
    }

    /// True if the coordinators report the instance as a running primary, or as a streaming or
    /// delayed standby. The pod's state is ignored.
    pub fn is_serving(&self) -> bool {
        if self.is_primary {
            self.has_state(InstanceState::Runs(ServerRunState::Primary))
        } else {
            self.has_state(InstanceState::Streaming) || self.has_state(InstanceState::Delayed)
        }
    }

    /// True if the instance is serving and its pod is ready. Both are checked because the
    /// coordinators' report may describe the previous pod.
    pub fn is_healthy(&self) -> bool {
        self.is_serving() && self.pod.as_ref().is_some_and(|it| it.is_ready && !it.is_installing)
    }

    pub fn awaits_sidecar(&self) -> bool {
        self.pod.as_ref().is_some_and(|it| it.awaits_sidecar)
    }

    pub fn pod_failure(&self) -> Option<&str> {
        self.pod.as_ref()?.failure.as_deref()
    }

    pub fn condition(&self, kind: ConditionKind) -> Option<&str> {
        self.conditions.iter().find(|it| it.kind() == Some(kind)).map(|it| it.detail.as_str())
    }

    /// True if the instance is in `state`. The state is stored as a string, so that the status can
    /// also show states added by later releases.
    pub fn has_state(&self, state: InstanceState) -> bool {
        self.state == state.as_str()
    }

    /// Explains why the fencer is not guaranteed to kill PostgreSQL when the lease expires. `None`
    /// if it is guaranteed, or if that is unknown.
    pub fn weak_fencing_reason(&self) -> Option<String> {
        let why = self.conditions.iter().find_map(|it| it.detail.strip_prefix(WEAK_FENCER_PREFIX));
        let slow = self.has_slow_fence.then_some("fencing took longer than spec.fenceBudgetMs");
        let why = why.or(slow).unwrap_or("see `regent explain`");
        (self.is_armed == Some(false)).then(|| format!("{} has weak fencing: {why}", self.name))
    }

    pub fn describe(&self) -> String {
        let Self { name, state, problem, .. } = self;
        match &self.pod {
            _ if self.lacks_claim => format!("a PersistentVolumeClaim of {name} was deleted"),
            None => format!("{name} has no pod; see the events of its StatefulSet"),
            Some(PodState { failure: Some(trouble), .. }) => format!("{name}: {trouble}"),
            Some(_) if self.is_serving() => format!("the pod of {name} is not ready"),
            Some(_) if problem.is_empty() => format!("the state of {name} is {state}"),
            Some(_) => format!("{name} is {state}: {problem}"),
        }
    }
}

impl PodState {
    fn of(pod: &Value) -> Self {
        let is_new = |it: &Value| {
            it["started"] == true
                && it["containerID"] != annotation(pod, REPLACED_SIDECAR_ANNOTATION)
        };
        // Check the reason too: when a Kubernetes node is lost, the container states stay
        // unchanged, but the `Ready` condition gets a different reason.
        let awaits_containers = array_at(pod, "/status/conditions")
            .iter()
            .any(|it| it["type"] == "Ready" && it["reason"] == "ContainersNotReady");
        let is_ready = |name| container_status(pod, name).is_some_and(|it| it["ready"] == true);
        let awaits_sidecar = awaits_containers
            && !is_deleted(pod)
            && ["postgres", "agent"].into_iter().all(is_ready);
        Self {
            awaits_sidecar,
            inputs_digest: annotation(pod, INPUTS_DIGEST_ANNOTATION).to_owned(),
            regent_image: annotation(pod, REGENT_IMAGE_ANNOTATION).to_owned(),
            is_installing: !container_status(pod, "install").is_some_and(is_new),
            is_ready: object::is_ready(pod) || awaits_sidecar,
            is_deleted: is_deleted(pod),
            failure: pod_failure(pod),
        }
    }
}

/// True if `pod` belongs to the `Coordinator` resource itself (not to a database), and is scheduled
/// but not ready, so it is starting or stopping.
pub fn is_coordinator_pod_moving(pod: &Value, coordinator: &str) -> bool {
    label(pod, COORDINATOR_LABEL) == coordinator
        && label(pod, POSTGRES_LABEL).is_empty()
        && !string_at(pod, "/spec/nodeName").is_empty()
        && !object::is_ready(pod)
}

fn container_statuses(pod: &Value) -> impl Iterator<Item = &Value> {
    array_at(pod, "/status/initContainerStatuses")
        .iter()
        .chain(array_at(pod, "/status/containerStatuses"))
}

/// Returns the status of the pod's container or init container called `name`.
pub fn container_status<'a>(pod: &'a Value, name: &str) -> Option<&'a Value> {
    container_statuses(pod).find(|it| it["name"] == name)
}

/// Returns the reason why the pod cannot be scheduled or one of its containers cannot run, if any.
pub fn pod_failure(pod: &Value) -> Option<String> {
    let conditions = array_at(pod, "/status/conditions");
    if let Some(it) = conditions.iter().find(|it| it["reason"] == "Unschedulable") {
        return Some(string_at(it, "/message").to_owned());
    }
    container_statuses(pod).filter(|_| !is_deleted(pod)).find_map(|it| {
        let why = match string_at(it, "/state/waiting/reason") {
            "CrashLoopBackOff" => &it["lastState"]["terminated"],
            "" if it["state"]["terminated"]["exitCode"].as_i64()? != 0 => {
                &it["state"]["terminated"]
            }
            "" | "ContainerCreating" | "PodInitializing" => return None,
            _ => &it["state"]["waiting"],
        };
        let lines: Vec<_> = string_at(why, "/message").lines().map(str::trim).collect();
        let last = lines[lines.len().saturating_sub(3)..].join(" ");
        Some(format!("container {}: {}: {last}", string_at(it, "/name"), string_at(why, "/reason")))
    })
}
