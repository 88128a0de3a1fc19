//! Builds the Kubernetes objects of the connection pooler: PgBouncer with `regent pgbouncer-sync`
//! as a sidecar. PgBouncer connects to the instances' own addresses, so a change of primary depends
//! on neither the API server nor kube-proxy.

use regent_core::id::ServiceName;
use regent_core::route::pgbouncer;
use serde_json::{Value, json};

use super::manifests::{POSTGRES_PORT, PostgresManifestBuilder};
use super::pod::{self, INPUTS_DIGEST_ANNOTATION, SECRET_FILE_MODE};
use super::record::ServiceRecord;
use super::resource::Pooler;
use crate::object::{
    COMPONENT_LABEL, ZONE_LABEL, annotation, secret_data, short_json_digest, without_nulls,
};

/// Pod annotation that holds the version of the pooler's Secret.
pub const SECRET_VERSION_ANNOTATION: &str = "regent.example.org/users";
const DATABASES_FILE: &str = "/run/regent/databases.ini";
const MAX_SESSIONS: u32 = 1000;

pub fn secret(
    owner: PostgresManifestBuilder<'_>,
    service: &ServiceName,
    record: &ServiceRecord,
    password: &str,
) -> Value {
    let config = |prepared_statements| {
        let plan = pgbouncer::PgBouncerOptions {
            service: service.clone(),
            listen: format!("*:{POSTGRES_PORT}"),
            databases: DATABASES_FILE.to_owned(),
            users: "/etc/regent/config/users".to_owned(),
            socket: Some("/run/regent".to_owned()),
            max_sessions: MAX_SESSIONS,
            prepared_statements,
            tolerated_pause_ms: None,
        };
        pgbouncer::render(&plan)
            + "client_tls_sslmode = prefer\n\
               client_tls_cert_file = /etc/regent/tls/tls.crt\n\
               client_tls_key_file = /etc/regent/tls/tls.key\n\
               server_tls_sslmode = verify-full\n\
               server_tls_ca_file = /etc/regent/tls/ca.crt\n"
    };
    let data = secret_data(&[
        ("pgbouncer.ini", &config(pgbouncer::DEFAULT_MAX_PREPARED_STATEMENTS)),
        ("before-1.21.ini", &config(0)),
        (
            "users",
            &format!("\"{}\" \"{}\"\n", record.bootstrap.owner, password.replace('"', "\"\"")),
        ),
    ]);
    json!({ "metadata": owner.metadata(&owner.child_name("pooler"), "pooler"), "data": data })
}

pub fn service(owner: PostgresManifestBuilder<'_>) -> Value {
    let mut service = owner.routed_service("pooler");
    service["metadata"]["labels"][COMPONENT_LABEL] = "pooler".into();
    service["spec"]["selector"] = owner.selector("pooler");
    service
}

/// Builds the PodDisruptionBudget that lets a drain evict only one pooler pod at a time.
pub fn disruption_budget(owner: PostgresManifestBuilder<'_>) -> Value {
    json!({ "metadata": owner.metadata(&owner.child_name("pooler"), "pooler"), "spec": {
        "maxUnavailable": 1,
        "unhealthyPodEvictionPolicy": "AlwaysAllow",
        "selector": { "matchLabels": owner.selector("pooler") },
    }})
}

/// Shell script that starts PgBouncer. PgBouncer rereads its certificates only on reload, so a
/// background loop sends SIGHUP when they change. Kubernetes expands `$$` to `$`.
const SCRIPT: &str = r#"
PATH=$PATH:/usr/sbin file=pgbouncer.ini
case `pgbouncer --version` in "PgBouncer 1.1"[0-9].* | "PgBouncer 1.20."*) file=before-1.21.ini ;; esac
old=`readlink /etc/regent/*/..data`
while sleep 5; do
  new=`readlink /etc/regent/*/..data`
  [ "$new" = "$old" ] || kill -HUP $$$$
  old=$new
done &
exec pgbouncer /etc/regent/config/$file
"#;

/// Builds the pooler's Deployment. The pod template of the existing Deployment (`present`) is kept
/// while its inputs are unchanged, so that upgrading the operator restarts no pod.
pub fn deployment(
    owner: PostgresManifestBuilder<'_>,
    record: &ServiceRecord,
    pooler: &Pooler,
    nodes: &[String],
    present: Option<&Value>,
) -> Value {
    let (name, build) = (owner.child_name("pooler"), &record.target);
    let mounts =
        [("run", "/run/regent"), ("config", "/etc/regent/config"), ("tls", "/etc/regent/tls")];
    let command = [
        "regent",
        "pgbouncer-sync",
        owner.name(),
        &format!("--database={}", record.bootstrap.database),
        &format!("--databases-file={DATABASES_FILE}"),
        &format!("--admin=host=/run/regent port={POSTGRES_PORT} user=pgbouncer"),
        &format!("--endpoints={}", nodes.join(",")),
        "--cert=/etc/regent/tls/tls.crt",
        "--key=/etc/regent/tls/tls.key",
        "--ca=/etc/regent/tls/ca.crt",
    ];
    let sync = pod::sidecar_awaiting_file(
        pod::restricted_container("sync", &build.regent_image, &command, &mounts),
        DATABASES_FILE,
    );
    let image = pooler.image.as_ref().unwrap_or(&build.regent_image);
    let mut bouncer = pod::restricted_container("pgbouncer", image, &["sh", "-c", SCRIPT], &mounts);
    bouncer["readinessProbe"] =
        json!({ "tcpSocket": { "port": POSTGRES_PORT }, "periodSeconds": 5 });
    if let Some(resources) = &pooler.resources {
        bouncer["resources"] = json!(resources);
    }
    let volumes = json!([
        { "name": "run", "emptyDir": { "medium": "Memory" } },
        { "name": "config", "secret": { "secretName": name, "defaultMode": SECRET_FILE_MODE } },
        { "name": "tls", "secret": { "secretName": format!("{name}-tls"), "defaultMode": SECRET_FILE_MODE } },
    ]);
    let mut template = pod::template(owner.labels("pooler"), &[sync], &[bouncer], volumes);
    let selector = json!({ "matchLabels": owner.selector("pooler") });
    let apart = ["kubernetes.io/hostname", ZONE_LABEL].map(|key| {
        json!({ "weight": 100, "podAffinityTerm": { "labelSelector": selector, "topologyKey": key } })
    });
    // The anti-affinity is only preferred, so that there can be more pooler pods than Kubernetes
    // nodes.
    template["spec"]["affinity"]["podAntiAffinity"] =
        json!({ "preferredDuringSchedulingIgnoredDuringExecution": apart });
    let placement = build.pod.template.placement();
    placement.merge_into(&mut template);
    let mut inputs = vec![json!(image), json!(build.regent_image), json!(placement)];
    inputs.extend(build.pod.awaits_source.then(|| json!(record.bootstrap)));
    inputs.extend(pooler.resources.as_ref().map(|it| json!(it)));
    let inputs = short_json_digest(&without_nulls(inputs.into()));
    template["metadata"]["annotations"][INPUTS_DIGEST_ANNOTATION] = json!(inputs);
    let kept = present
        .map(|it| &it["spec"]["template"])
        .filter(|it| annotation(it, INPUTS_DIGEST_ANNOTATION) == inputs);
    json!({ "metadata": owner.metadata(&name, "pooler"), "spec": {
        "replicas": pooler.instances,
        "selector": selector,
        "template": kept.unwrap_or(&template),
    }})
}
