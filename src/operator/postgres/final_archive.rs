//! Finds out whether the primary of a stopped or deleted service has archived its last WAL.
//!
//! The agent leaves the answer in its container's termination message. A finalizer keeps the
//! terminated pod until the operator has read that message.

use serde_json::Value;

use super::facts::{ServiceObjects, container_status};
use super::manifests::FINALIZER;
use super::record::StoppedPrimary;
use crate::api::{self, KubeClient};
use crate::condition::{Condition, WAL_ARCHIVED};
use crate::error::Result;
use crate::object::{
    INSTANCE_LABEL, has_finalizer, is_deleted, is_in_grace_period, label, string_at,
};

/// Keeps the primary's pod after it has terminated. Kubernetes allows that only until the pod's
/// deletion begins.
pub async fn hold_pod(kube: &KubeClient, pod: &Value) -> Result<()> {
    if !is_deleted(pod) {
        kube.set_finalizer((api::POD, pod), FINALIZER, true).await?;
    }
    Ok(())
}

/// Returns the held pod, unless `may_wait` is true and its agent may still report.
pub fn pod_to_release(objects: &ServiceObjects, may_wait: bool) -> Option<&Value> {
    let may_report = |pod| may_wait && agent_exit(pod).is_none() && is_in_grace_period(pod);
    objects.pods.iter().find(|pod| has_finalizer(pod, FINALIZER) && !may_report(pod))
}

pub async fn release_pod(kube: &KubeClient, pod: &Value) -> Result<()> {
    kube.set_finalizer((api::POD, pod), FINALIZER, false).await.map(drop)
}

fn agent_exit(pod: &Value) -> Option<&Value> {
    container_status(pod, "agent")?.pointer("/state/terminated").filter(|_| is_deleted(pod))
}

/// Returns the report of the pod's agent, or `None` if it has left none.
pub fn report_of(pod: &Value) -> Option<StoppedPrimary> {
    let report = serde_json::from_str(string_at(agent_exit(pod)?, "/message")).ok()?;
    Some(StoppedPrimary { instance: label(pod, INSTANCE_LABEL).to_owned(), report })
}

/// Describes a report as a condition. `primary` is the instance that now has the primary role, if
/// that is known: if a standby was promoted during the stop, it may have later commits. `restart`
/// says how to start the service again.
pub fn condition(
    stopped: Option<&StoppedPrimary>,
    primary: Option<&str>,
    restart: &str,
) -> Condition {
    let advice = format!(
        "The volumes still have all commits. Before you delete them or restore from the archive, \
         {restart}, make sure that BackedUp is true, and stop the database again"
    );
    let unknown = |why: &str| {
        let what = "it is unknown whether the archive has the newest commits";
        (None, "LastWalUnknown", format!("{what}, because {why}. {advice}"))
    };
    let (is_archived, reason, message) = match stopped {
        None => unknown(
            "the primary was down, could not check the archive in time, or has an agent older than \
             Regent 0.4.0",
        ),
        Some(StoppedPrimary { report, .. }) if !report.is_archived => (
            Some(false),
            "LastWalMissing",
            format!("the archive cannot restore all commits: {}. {advice}", report.detail),
        ),
        Some(StoppedPrimary { instance, .. }) if primary != Some(instance) => unknown(&format!(
            "the coordinators do not confirm that {instance} was the last primary"
        )),
        Some(it) => (Some(true), "LastWalArchived", it.report.detail.clone()),
    };
    Condition::new(WAL_ARCHIVED, is_archived, reason, message)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn held_pod(deleted_at: &str, agent_state: Value) -> ServiceObjects {
        let pod = json!({
            "metadata": {
                "finalizers": [FINALIZER], "deletionTimestamp": deleted_at,
                "labels": { INSTANCE_LABEL: "db-1" },
            },
            "status": { "containerStatuses": [{ "name": "agent", "state": agent_state }] },
        });
        ServiceObjects { pods: vec![pod], ..ServiceObjects::default() }
    }

    #[test]
    fn a_pod_is_held_until_its_agent_exits_and_only_a_report_counts_as_archived() {
        let (future, past) = ("2999-01-01T00:00:00Z", "2001-01-01T00:00:00Z");
        let status = |objects: &ServiceObjects, may_wait| {
            let pod = pod_to_release(objects, may_wait)?;
            Some(condition(report_of(pod).as_ref(), Some("db-1"), "").status)
        };
        let running = json!({ "running": {} });
        assert_eq!(status(&held_pod(future, running.clone()), true), None);
        assert_eq!(status(&held_pod(future, running.clone()), false).as_deref(), Some("Unknown"));
        assert_eq!(status(&held_pod(past, running), true).as_deref(), Some("Unknown"));
        for (message, expected) in [
            (r#"{"is_archived":true,"detail":""}"#, "True"),
            (r#"{"is_archived":false,"detail":""}"#, "False"),
            ("the last lines of a log", "Unknown"),
        ] {
            let exited = held_pod(future, json!({ "terminated": { "message": message } }));
            assert_eq!(status(&exited, true).as_deref(), Some(expected));
        }
    }
}
