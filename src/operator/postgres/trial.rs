//! Tests new images and pod settings in a pod without data, before any instance receives them.
//!
//! The test detects an image that cannot be pulled, cannot run Regent, or lacks the data's major
//! version or the backup program. It also detects a `podTemplate` with which no pod starts. It does
//! not detect resource requests that no Kubernetes node can satisfy. The test pod has no sidecars,
//! so the module `admission` checks the real pod.

use serde_json::{Value, json};

use super::facts::{container_status, pod_failure};
use super::manifests::PostgresManifestBuilder;
use super::plan::PlanItem;
use super::pod::{self, INPUTS_DIGEST_ANNOTATION, REGENT_BINARY};
use super::record::InstanceBuild;
use crate::object::{annotation, short_json_digest, string_at};
use crate::workload;

/// Seconds that the test pod may take to start, including pulling both images.
const START_TIMEOUT_S: i64 = 300;

/// Shell script that checks the image. Its arguments are the path of the `regent` binary, the
/// required PostgreSQL major versions and the backup program.
const SCRIPT: &str = r#"
"$1" --version >/dev/null || exit
[ -z "$3" ] || [ -x "$3" ] || { echo "spec.backup.program: the image has no $3"; exit 1; }
for major in $2; do
  for program in postgres /usr/lib/postgresql/*/bin/postgres /usr/pgsql-*/bin/postgres \
    /opt/postgresql/*/bin/postgres; do
    case `"$program" --version 2>/dev/null` in *"(PostgreSQL) $major"[!0-9]*) continue 2 ;; esac
  done
  echo "spec.image: the image lacks PostgreSQL $major, the major version of the data or of kept data." \
    "An upgrade needs spec.upgrade, and both versions until its step discard"
  exit 1
done
"#;

pub fn stateful_set(
    owner: PostgresManifestBuilder<'_>,
    build: &InstanceBuild,
    majors: &[u32],
) -> Value {
    let versions: String = majors.iter().map(|it| format!("{it} ")).collect();
    let program = build.pod.backup_program.iter().flatten().next().map_or("", String::as_str);
    let command = ["sh", "-c", SCRIPT, "check", REGENT_BINARY, &versions, program];
    let mounts = [("regent", "/regent")];
    let install = ["regent", "internal", "install", "/regent", "--stay"];
    let inits = [
        pod::restricted_container("install", &build.regent_image, &install[..4], &mounts),
        pod::restricted_container("check", &build.pod.image, &command, &mounts),
    ];
    let idle = pod::restricted_container("idle", &build.regent_image, &install, &mounts);
    let volumes = json!([{ "name": "regent", "emptyDir": {} }]);
    let mut template = pod::template(owner.labels("trial"), &inits, &[idle], volumes);
    template["metadata"]["annotations"][INPUTS_DIGEST_ANNOTATION] =
        short_json_digest(&json!([build, majors])).into();
    template["spec"]["terminationGracePeriodSeconds"] = 1.into();
    build.pod.template.merge_into(&mut template);
    // Drop the anti-affinity, because every Kubernetes node may already run an instance.
    template["spec"]["affinity"]["podAntiAffinity"] = Value::Null;
    let metadata = owner.metadata(&owner.child_name("trial"), "trial");
    workload::stateful_set(metadata, owner.selector("trial"), template)
}

/// True if the pod or pod template was created to test this build and these major versions.
pub fn is_for_build(pod: &Value, build: &InstanceBuild, majors: &[u32]) -> bool {
    annotation(pod, INPUTS_DIGEST_ANNOTATION) == short_json_digest(&json!([build, majors]))
}

/// Returns `None` if the build has passed the test, a wait while the test runs, or a stall if it
/// has failed.
pub fn build_test_outcome(
    set: &Value,
    pod: Option<&Value>,
    (build, majors): (&InstanceBuild, &[u32]),
    now: jiff::Timestamp,
) -> Option<PlanItem> {
    let pod = pod.filter(|it| is_for_build(it, build, majors));
    let check = pod.and_then(|it| container_status(it, "check"));
    if check.is_some_and(|it| it["state"]["terminated"]["exitCode"] == 0) {
        return None;
    }
    let began = string_at(set, "/metadata/creationTimestamp").parse().unwrap_or(now);
    let late = "its pod does not start; see the events of the StatefulSet and of the pod";
    let late = (now.duration_since(began).as_secs() > START_TIMEOUT_S).then(|| late.to_owned());
    Some(match pod.and_then(pod_failure).or(late) {
        Some(why) => PlanItem::Stall(
            "ImageUnusable",
            format!(
                "a test pod with the image {} failed, so no instance was changed: {why}. Correct \
                 spec.image, spec.regentImage or spec.podTemplate",
                build.pod.image
            ),
        ),
        None => {
            PlanItem::Wait(format!("testing the image {} in a pod without data", build.pod.image))
        }
    })
}
