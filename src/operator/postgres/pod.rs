//! Builds the StatefulSet and pod of a PostgreSQL instance, and the ConfigMap with its agent's
//! configuration.
//!
//! The agent and the fencer need PostgreSQL's programs, so both run in the PostgreSQL image. The
//! sidecar `install` copies the `regent` binary into a shared volume. When that sidecar's image
//! changes, the agent's parent process notices the new binary and restarts only the agent.

use serde_json::{Value, json};

use super::declaration::LOCAL_HBA_LINE;
use super::manifests::{AGENT_PORT, POSTGRES_PORT, PostgresManifestBuilder};
use super::record::{InstanceBuild, InstanceRecord, ServiceRecord};
use super::resource::Resources;
use crate::object::{self, INSTANCE_LABEL, ROLE_LABEL};
use crate::workload::{self, FreeFormObject};

/// Annotation with the digest of the inputs from which a pod was created.
pub const INPUTS_DIGEST_ANNOTATION: &str = "regent.example.org/inputs";
/// Annotation with the `install` sidecar's image as the resource specifies it. It is needed because
/// an admission webhook may rewrite the container's `image` field.
pub const REGENT_IMAGE_ANNOTATION: &str = "regent.example.org/regent-image";
/// Annotation with the container id of the `install` sidecar that ran before its image was last
/// changed.
pub const REPLACED_SIDECAR_ANNOTATION: &str = "regent.example.org/replaced-sidecar";
pub const REGENT_BINARY: &str = "/regent/regent";
pub const SECRET_FILE_MODE: u32 = 0o440;
const UID: u32 = 5432;
const VOLUME: &str = "/var/lib/postgresql/volume";
const WAL_VOLUME: &str = "/var/lib/postgresql/wal";
const AGENT_CONFIG_PATH: &str = "/etc/regent/config/agent.toml";
/// Termination grace period of a pod in seconds, which allows for a switchover and a shutdown
/// checkpoint.
pub const TERMINATION_GRACE_S: i64 = 90;

/// Builds a container that meets the `restricted` Pod Security Standard. Each mount is a volume
/// name and a mount path.
pub fn restricted_container(
    name: &str,
    image: &str,
    command: &[&str],
    mounts: &[(&str, &str)],
) -> Value {
    let mount = |(name, path): &(&str, &str)| {
        let file = (*path == "/etc/passwd").then_some("passwd");
        json!({ "name": name, "mountPath": path, "subPath": file })
    };
    json!({
        "name": name, "image": image, "command": command,
        "volumeMounts": mounts.iter().map(mount).collect::<Value>(),
        "resources": { "requests": { "cpu": "50m", "memory": "32Mi" } },
        "securityContext": workload::container_security(),
        "terminationMessagePolicy": "FallbackToLogsOnError",
    })
}

/// Builds a pod template that mounts no service account token.
pub fn template(labels: Value, inits: &[Value], containers: &[Value], volumes: Value) -> Value {
    json!({ "metadata": { "labels": labels }, "spec": {
        "automountServiceAccountToken": false,
        // Otherwise a Service named `regent` would set environment variables that the `regent`
        // binary reads.
        "enableServiceLinks": false,
        "securityContext": workload::pod_security(UID),
        "initContainers": inits, "containers": containers, "volumes": volumes,
    }})
}

pub fn install_sidecar(regent_image: &str) -> Value {
    let command = ["regent", "internal", "install", "/regent", "--stay"];
    let sidecar = restricted_container("install", regent_image, &command, &[("regent", "/regent")]);
    sidecar_awaiting_file(sidecar, REGENT_BINARY)
}

/// Turns an init container into a sidecar that delays the rest of the pod until `file` exists and
/// is not empty.
pub fn sidecar_awaiting_file(mut container: Value, file: &str) -> Value {
    container["restartPolicy"] = "Always".into();
    container["startupProbe"] = json!({
        "exec": { "command": ["test", "-s", file] },
        "periodSeconds": 1, "timeoutSeconds": 5, "failureThreshold": 300,
    });
    container
}

/// Returns the given resources, with default CPU and memory requests where none are set. Without a
/// CPU request, a primary on a busy Kubernetes node could be starved and considered dead.
fn resources(given: Option<&Resources>, cpu: &str, memory: &str) -> Value {
    let mut all = json!(given);
    for (key, usual) in [("cpu", cpu), ("memory", memory)] {
        if all["requests"][key].is_null() && all["limits"][key].is_null() {
            all["requests"][key] = usual.into();
        }
    }
    all
}

fn containers(record: &ServiceRecord, member: &InstanceRecord) -> [Value; 3] {
    let inputs = &member.build.pod;
    let mut mounts = vec![
        ("data", VOLUME),
        ("regent", "/regent"),
        ("run", "/run/regent"),
        ("tmp", "/tmp"),
        ("shm", "/dev/shm"),
        ("config", "/etc/regent/config"),
        ("config", "/etc/passwd"),
        ("tls", "/etc/regent/tls"),
        ("passwords", super::resource::SECRET_MOUNT_DIR),
    ];
    mounts.extend(record.has_wal_claims.then_some(("wal", WAL_VOLUME)));
    // `--if-new` checks with the coordinators whether the service ever had a primary. The version
    // file reports the major version, which the operator needs to test new images.
    let init = [
        REGENT_BINARY,
        "agent",
        "init",
        "--if-new",
        &format!("--config={AGENT_CONFIG_PATH}"),
        &format!("--app-user={}", record.bootstrap.owner),
        &format!("--app-database={}", record.bootstrap.database),
        "--app-password-file=/etc/regent/passwords/app",
        "--version-file=/dev/termination-log",
    ];
    let (state, log) = (format!("{VOLUME}/state/fencer"), format!("{VOLUME}/data.log"));
    let fencer = [REGENT_BINARY, "fencer", "container", "--state-dir", &state, "--log", &log];
    let agent = [REGENT_BINARY, "agent", "--container", "--config", AGENT_CONFIG_PATH];
    let version = format!("cat {VOLUME}/data/PG_VERSION >/dev/termination-log || true");
    let init = if inputs.awaits_source { &["sh", "-c", &version] } else { &init[..] };
    let mut init = restricted_container("init", &inputs.image, init, &mounts);
    let mut postgres = restricted_container("postgres", &inputs.image, &fencer, &mounts);
    let mut agent = restricted_container("agent", &inputs.image, &agent, &mounts);
    postgres["resources"] = resources(inputs.resources.as_ref(), "250m", "256Mi");
    postgres["ports"] = json!([{ "name": "postgres", "containerPort": POSTGRES_PORT }]);
    init["resources"] = postgres["resources"].clone();
    let probe = |path, period_s, failures| {
        json!({
            "httpGet": { "path": path, "port": "agent" },
            "periodSeconds": period_s, "timeoutSeconds": period_s, "failureThreshold": failures,
        })
    };
    agent["resources"] = resources(inputs.agent_resources.as_ref(), "100m", "64Mi");
    agent["ports"] = json!([{ "name": "agent", "containerPort": AGENT_PORT }]);
    agent["env"] = json!([{ "name": "PGHOST", "value": "/run/regent" }]);
    agent["readinessProbe"] = probe("/readiness", 2, 3);
    agent["livenessProbe"] = probe("/liveness", 10, 12);
    // Deleting a pod changes the instance's Service, after which kube-proxy applies no change for a
    // second. The primary keeps serving during that second, so that `-rw` can follow the switchover
    // immediately.
    for it in [&mut postgres, &mut agent] {
        it["lifecycle"] = json!({ "preStop": { "exec": { "command": ["sleep", "1"] } } });
    }
    [init, postgres, agent]
}

pub fn stateful_set(
    owner: PostgresManifestBuilder<'_>,
    record: &ServiceRecord,
    member: &InstanceRecord,
) -> Value {
    let InstanceRecord { name, build, .. } = member;
    let secret = |name, of| {
        let source = json!({ "secretName": of, "defaultMode": SECRET_FILE_MODE });
        json!({ "name": name, "secret": source })
    };
    let mut volumes = vec![
        json!({ "name": "regent", "emptyDir": {} }),
        json!({ "name": "tmp", "emptyDir": {} }),
        json!({ "name": "run", "emptyDir": { "medium": "Memory" } }),
        json!({ "name": "shm", "emptyDir": { "medium": "Memory" } }),
        json!({ "name": "config", "configMap": { "name": name } }),
        secret("tls", format!("{name}-tls")),
        secret("passwords", owner.child_name("passwords")),
    ];
    for (volume, claim) in ["data", "wal"].iter().zip(record.claim_names(name)) {
        volumes.push(json!({ "name": volume, "persistentVolumeClaim": { "claimName": claim } }));
    }
    let mut labels = owner.labels("postgres");
    labels[INSTANCE_LABEL] = json!(name);
    labels[ROLE_LABEL] = "standby".into();
    let [init, postgres, agent] = containers(record, member);
    let mut pod = template(
        labels,
        &[install_sidecar(&build.regent_image), init],
        &[postgres, agent],
        volumes.into(),
    );
    pod["metadata"]["annotations"] = json!({
        INPUTS_DIGEST_ANNOTATION: build.pod.digest(),
        REGENT_IMAGE_ANNOTATION: build.regent_image,
        // Make `kubectl exec` use the agent's container, because fencing kills every process in the
        // container `postgres`.
        "kubectl.kubernetes.io/default-container": "agent",
    });
    pod["spec"]["terminationGracePeriodSeconds"] = TERMINATION_GRACE_S.into();
    pod["spec"]["tolerations"] = workload::unreachable_node_tolerations();
    pod["spec"]["affinity"] = workload::anti_affinity(owner.selector("postgres"));
    build.pod.template.merge_into(&mut pod);
    add_sidecars(&mut pod, build);
    workload::stateful_set(owner.metadata(name, "postgres"), json!({ INSTANCE_LABEL: name }), pod)
}

/// Adds the containers of `spec.sidecars` to the pod. They get none of the variables or mounts of
/// `podTemplate`, which may contain backup credentials.
fn add_sidecars(pod: &mut Value, build: &InstanceBuild) {
    let Some(all) = pod["spec"]["containers"].as_array_mut() else { return };
    for FreeFormObject(given) in build.pod.sidecars.iter().flatten() {
        let mut one = json!({
            "image": build.pod.image,
            "securityContext": workload::container_security(),
            "terminationMessagePolicy": "FallbackToLogsOnError",
        });
        given.as_object().into_iter().flatten().for_each(|(key, it)| one[key] = it.clone());
        all.push(one);
    }
}

/// The inputs of an agent's configuration file that are not stored in the operator's record of the
/// service.
pub struct AgentConfigInputs<'a> {
    pub coordinator_endpoints: &'a [String],
    pub trust_domain: &'a str,
    pub claims: &'a [&'a Value],
    pub fence_budget_ms: Option<u64>,
    pub backup_every_ms: Option<i64>,
}

pub fn config_map(
    owner: PostgresManifestBuilder<'_>,
    member: &InstanceRecord,
    inputs: &AgentConfigInputs<'_>,
) -> Value {
    let [cert, key, ca] =
        ["tls.crt", "tls.key", "ca.crt"].map(|it| format!("/etc/regent/tls/{it}"));
    let backup = |program| json!({ "program": program, "every_ms": inputs.backup_every_ms });
    let file = object::without_nulls(json!({
        "service": owner.name(),
        "instance": member.name,
        "nodes": inputs.coordinator_endpoints,
        "state_dir": format!("{VOLUME}/state"),
        "volume_id": inputs.claims.iter().map(|it| object::uid(it)).collect::<Vec<_>>().join("+"),
        "fencer": "container",
        "fence_budget_ms": inputs.fence_budget_ms,
        "tls": { "cert": cert, "key": key, "ca": ca, "trust_domain": inputs.trust_domain },
        "http": { "address": format!("0.0.0.0:{AGENT_PORT}") },
        "postgres": {
            "data_dir": format!("{VOLUME}/data"),
            "wal_dir": (inputs.claims.len() > 1).then(|| format!("{WAL_VOLUME}/wal")),
            "wal_level": member.build.pod.has_logical_wal.then_some("logical"),
            "listen_host": "*",
            "port": POSTGRES_PORT,
            "socket_dir": "/run/regent",
            "passfile": "/run/regent/pgpass",
            "passfile_source": "/etc/regent/passwords/pgpass",
            "secrets_dir": "/etc/regent/secrets",
            // Pods have no fixed address range, so replication is protected by TLS and passwords
            // instead.
            "peers": ["all"],
            "client_hba": ["host all all all scram-sha-256", LOCAL_HBA_LINE],
            "tls": { "cert": cert, "key": key, "ca": ca },
        },
        "backup": member.build.pod.backup_program.as_ref().map(backup),
    }));
    // The ConfigMap is deleted together with its claim, so that a later claim of the same name
    // cannot start with this `volume_id`.
    let mut metadata = owner.metadata_without_owner(&member.name);
    let claim = inputs.claims.iter().take(1).map(|it| {
        json!({ "apiVersion": "v1", "kind": it["kind"], "name": member.name, "uid": object::uid(it) })
    });
    metadata["ownerReferences"] = claim.collect();
    let uid = member.build.pod.template.run_as_user.unwrap_or(UID.into());
    json!({ "metadata": metadata, "data": {
        "agent.toml": toml::to_string(&file).expect("TOML has each of these types"),
        // `initdb` needs a name for its user id, and the id of `postgres` differs between images.
        "passwd": format!("root:x:0:0::/root:/bin/sh\npostgres:x:{uid}:{uid}::/tmp:/bin/sh\n"),
    }})
}

/// Builds the merge patch that switches a running pod to another version of Regent.
pub fn agent_upgrade_patch(pod: &Value, regent_image: &str) -> Value {
    let mut inits = object::array_at(pod, "/spec/initContainers").to_vec();
    let mut replaced = Value::Null;
    for it in inits.iter_mut().filter(|it| it["name"] == "install") {
        it["image"] = regent_image.into();
        replaced =
            json!(super::facts::container_status(pod, "install").map(|it| &it["containerID"]));
    }
    let annotations =
        json!({ REGENT_IMAGE_ANNOTATION: regent_image, REPLACED_SIDECAR_ANNOTATION: replaced });
    json!({
        "metadata": { "resourceVersion": pod["metadata"]["resourceVersion"], "annotations": annotations },
        "spec": { "initContainers": inits },
    })
}
