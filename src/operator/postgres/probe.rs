//! Implements `spec.drills` (scheduled failover tests). Stores the schedules in the coordinators,
//! and manages the pod that executes them with `regent drill probe`.

use regent_rpc::convert::common::Freshness;
use serde_json::{Value, json};

use super::drills::schedule_changes;
use super::facts::{find_by_name, pod_failure};
use super::manifests::PostgresManifestBuilder;
use super::plan::PlanItem;
use super::pod::{self, SECRET_FILE_MODE};
use super::reconcile::{Reconciliation, owned_objects};
use super::record::ServiceRecord;
use crate::error::{Error, Result};
use crate::object::{COMPONENT_LABEL, label};
use crate::{api, certificates};

pub const PROBE_COMPONENT: &str = "probe";

/// Builds the Deployment of the drill probe, which logs in with the application's credentials and
/// always connects to the current primary.
fn deployment(
    owner: PostgresManifestBuilder<'_>,
    record: &ServiceRecord,
    nodes: &[String],
) -> Value {
    let (name, build) = (owner.child_name(PROBE_COMPONENT), &record.target);
    let command = [
        "regent",
        "drill",
        "probe",
        owner.name(),
        "--dsn-ca=/etc/regent/tls/ca.crt",
        &format!("--endpoints={}", nodes.join(",")),
        "--cert=/etc/regent/tls/tls.crt",
        "--key=/etc/regent/tls/tls.key",
        "--ca=/etc/regent/tls/ca.crt",
    ];
    let mut probe = pod::restricted_container(
        PROBE_COMPONENT,
        &build.regent_image,
        &command,
        &[("tls", "/etc/regent/tls")],
    );
    let from_secret = |(name, key)| {
        let source = json!({ "name": owner.child_name("app"), "key": key });
        json!({ "name": name, "valueFrom": { "secretKeyRef": source } })
    };
    let login = [("PGUSER", "username"), ("PGPASSWORD", "password"), ("PGDATABASE", "dbname")];
    probe["env"] = login.map(from_secret).into_iter().collect();
    let volumes = json!([
        { "name": "tls", "secret": { "secretName": format!("{name}-tls"), "defaultMode": SECRET_FILE_MODE } },
    ]);
    let mut template = pod::template(owner.labels(PROBE_COMPONENT), &[], &[probe], volumes);
    build.pod.template.placement().merge_into(&mut template);
    json!({ "metadata": owner.metadata(&name, PROBE_COMPONENT), "spec": {
        "replicas": 1,
        "selector": { "matchLabels": owner.selector(PROBE_COMPONENT) },
        "template": template,
    }})
}

impl Reconciliation<'_> {
    /// Reconciles the drill schedules and the probe's Deployment. The Deployment is created first
    /// and deleted last, so a service without it has no schedules to remove.
    pub async fn reconcile_drills(&self) -> Result<Option<PlanItem>> {
        let (name, desired) = (
            self.owner.child_name(PROBE_COMPONENT),
            self.spec.drills.as_deref().unwrap_or_default(),
        );
        if !desired.is_empty() {
            let mut deployment = deployment(self.owner, &self.record, &self.link.endpoints);
            // A container reads its environment only at startup, so a changed password must replace
            // the pod.
            deployment["spec"]["template"]["metadata"]["annotations"]
                [pod::INPUTS_DIGEST_ANNOTATION] =
                crate::object::short_json_digest(&self.passwords["data"]["pgpass"]).into();
            self.kube.apply(api::DEPLOYMENT, deployment).await?;
        } else if find_by_name(&owned_objects(self.kube, self.owner, api::DEPLOYMENT).await?, &name)
            .is_none()
        {
            return Ok(None);
        }
        if let Some(at) = (1..desired.len())
            .find(|at| desired[..*at].iter().any(|it| it.name == desired[*at].name))
        {
            return Err(Error::other(format!(
                "spec.drills[{at}].name: another drill has the same name; use a different name"
            )));
        }
        let client = &self.link.client;
        let all = client.list_windows(Freshness::Linearizable).await?.windows;
        let (new, old) = schedule_changes(self.owner.name(), desired, &all);
        for id in old {
            client.remove_window(id, "spec.drills has it no more").await?;
        }
        for spec in new {
            client.add_window(spec).await?;
        }
        if desired.is_empty() {
            certificates::remove(self.kube, &self.link.coordinator, &format!("{name}-tls")).await?;
            return self.remove(&[api::DEPLOYMENT], &name).await.map(|()| None);
        }
        let pods =
            self.objects.pods.iter().filter(|it| label(it, COMPONENT_LABEL) == PROBE_COMPONENT);
        Ok(pods
            .filter_map(pod_failure)
            .next()
            .map(|why| PlanItem::Stall("ProbeFails", format!("spec.drills: {why}"))))
    }
}
