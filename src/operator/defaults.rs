//! Applies the Helm chart's defaults to each resource. They are merged into `podTemplate`, so a
//! change reaches the pods like any other change to that field.

use serde_json::{Value, json};

use crate::api::{KubeClient, NAMESPACE};
use crate::error::Result;
use crate::object::{annotation, array_at};

/// Namespace annotation with the range of user ids that OpenShift assigned, such as
/// `1000680000/10000`.
const UID_RANGE: &str = "openshift.io/sa.scc.uid-range";

#[derive(clap::Args, Default)]
pub struct Defaults {
    /// Image pull secret for all pods. Every namespace needs a Secret with this name
    #[arg(long = "image-pull-secret")]
    pull_secrets: Vec<String>,
    /// Run pods with the first user id that OpenShift assigns to their namespace
    #[arg(long)]
    openshift: bool,
}

impl Defaults {
    pub async fn fill_in(&self, kube: &KubeClient, resource: &mut Value) -> Result<()> {
        for name in &self.pull_secrets {
            let (list, entry) =
                (&mut resource["spec"]["podTemplate"]["imagePullSecrets"], json!({ "name": name }));
            if !array_at(list, "").contains(&entry) {
                *list = [array_at(list, ""), &[entry]].concat().into();
            }
        }
        if self.openshift && resource["spec"]["podTemplate"]["runAsUser"].is_null() {
            let namespace =
                kube.get_unwatched_cached(NAMESPACE, kube.namespace()).await?.unwrap_or_default();
            let first = annotation(&namespace, UID_RANGE).split(['/', '-']).next();
            if let Some(id) = first.and_then(|it| it.parse::<i64>().ok()) {
                resource["spec"]["podTemplate"]["runAsUser"] = id.into();
            }
        }
        Ok(())
    }
}
