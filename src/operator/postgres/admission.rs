//! Tests with a server-side dry run whether the API server would admit the pod of an instance.
//!
//! A StatefulSet accepts a template whose pods Pod Security, a quota or an admission webhook will
//! refuse. Without the dry run, that would show only after the old pod has been deleted.

use serde_json::{Value, json};

use super::facts::{ObservedInstance, find_by_name};
use super::plan::PlanItem;
use super::pod;
use super::reconcile::Reconciliation;
use super::record::{InstanceBuild, InstanceRecord};
use crate::error::{Error, Result};
use crate::object::{name, uid};
use crate::{api, quota};

const POD_REFUSED: &str = "PodRefused";
const ADVICE: &str = "Correct spec.podTemplate, spec.sidecars or spec.resources, or the \
    namespace's quota or policy. A policy that admits pods only from certain users must also admit \
    the operator's service account, which makes the dry run";
/// Seconds after which a missing pod is investigated. Right after a deletion, a quota may still count
/// the old pod.
const MISSING_POD_GRACE_S: u64 = 10;

impl Reconciliation<'_> {
    /// Returns a stall if the instances' pods would be refused with the images and settings of
    /// `build`.
    pub async fn check_build_admitted(&self, build: &InstanceBuild) -> Result<Option<PlanItem>> {
        // Prefer an instance that has a pod, because its replacement needs no room in a quota.
        let members = self.record.active_members();
        let Some(member) = members.min_by_key(|it| self.objects.pod(&it.name).is_none()) else {
            return Ok(None);
        };
        let member = InstanceRecord { build: build.clone(), ..member.clone() };
        let set = pod::stateful_set(self.owner, &self.record, &member);
        Ok(self.refusal_of_pod(&set).await?.map(|why| {
            let what = "Kubernetes would refuse the changed pods, so no instance was changed";
            PlanItem::Stall(POD_REFUSED, format!("{what}: {why}. {ADVICE}"))
        }))
    }

    /// Returns a stall if the next pod of the instance's StatefulSet would be refused.
    pub async fn check_next_pod_admitted(&self, instance: &str) -> Result<Option<PlanItem>> {
        let Some(set) = find_by_name(&self.objects.stateful_sets, instance) else {
            return Ok(None);
        };
        let what = match self.objects.pod(instance) {
            Some(_) => {
                format!("{instance} keeps its pod, because Kubernetes would refuse a new one")
            }
            None => format!("{instance} has no pod, because Kubernetes refuses it"),
        };
        let refusal = self.refusal_of_pod(set).await?;
        Ok(refusal.map(|why| PlanItem::Stall(POD_REFUSED, format!("{what}: {why}. {ADVICE}"))))
    }

    /// Returns a stall with the reason why the first instance without a pod cannot get one.
    pub async fn check_missing_pods(&self, all: &[ObservedInstance]) -> Result<Option<PlanItem>> {
        match all
            .iter()
            .find(|it| it.pod.is_none() && !it.lacks_claim && it.state_age_s >= MISSING_POD_GRACE_S)
        {
            Some(instance) => self.check_next_pod_admitted(&instance.name).await,
            None => Ok(None),
        }
    }

    /// Returns the API server's reason for refusing the pod of `set` in place of its current one.
    async fn refusal_of_pod(&self, set: &Value) -> Result<Option<String>> {
        let stored = find_by_name(&self.objects.stateful_sets, name(set));
        let error = match self.kube.create_dry_run(api::POD, pod_of(set, stored)).await {
            // The API server finds the existing pod only after it has admitted the new one.
            Err(error) if !error.is_conflict() => error,
            _ => return Ok(None),
        };
        // Code 500 is the answer when a mandatory admission webhook is down.
        if !matches!(error.code(), Some(400 | 403 | 422 | 500)) {
            return Err(error);
        }
        let (why, trial) = (error.server_message(), self.owner.child_name("trial"));
        if why.contains("cannot create resource") {
            return Err(Error::other(format!(
                "the operator may not test pods with a dry run ({why}); upgrade the Helm chart, which \
                 grants that permission"
            )));
        }
        let leaving = [name(set), &trial].map(|it| self.objects.pod(it));
        let leaving: Vec<_> = leaving.into_iter().flatten().collect();
        Ok((!quota::fits_without(&why, &leaving)).then_some(why))
    }
}

/// Builds the pod that the StatefulSet controller would create from `set`. It includes the name and
/// the owner, because admission policies can depend on them.
fn pod_of(set: &Value, stored: Option<&Value>) -> Value {
    let (mut pod, pod_name) = (set["spec"]["template"].clone(), format!("{}-0", name(set)));
    pod["metadata"]["name"] = json!(pod_name);
    pod["metadata"]["labels"]["statefulset.kubernetes.io/pod-name"] = json!(pod_name);
    pod["metadata"]["ownerReferences"] = json!(stored.map(|it| json!([{
        "apiVersion": api::STATEFUL_SET.api_version, "kind": api::STATEFUL_SET.kind,
        "name": name(it), "uid": uid(it), "controller": true,
    }])));
    pod["spec"]["hostname"] = json!(pod_name);
    pod["spec"]["subdomain"] = set["spec"]["serviceName"].clone();
    pod
}
