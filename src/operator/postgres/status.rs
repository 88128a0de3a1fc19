//! Computes the status and conditions of a `Postgres` resource. They reflect what the coordinators
//! currently report, and a condition is `Unknown` where the coordinators report nothing.

use regent_core::role::condition::ConditionKind;
use regent_core::spec::ReplicationMode;
use regent_rpc::convert::string_enums::{InstanceState::Quarantined, WriteAvailability};
use regent_rpc::pb::v1;
use serde_json::Value;

use super::advice::{describe_problem, in_manifest_terms};
use super::facts::{self, ObservedInstance, ReportedServiceState};
use super::final_archive;
use super::plan::{DATA_LOSS_UNKNOWN_REASON, PlanItem, RESTORED_VOLUMES_MARKER};
use super::record::ServiceRecord;
use super::resource::{Cutover, InstanceStatus, Operation, Spec, Status};
use super::service_check::{LoginResult, ServiceCheck};
use crate::condition::{self, Condition};
use crate::object::{array_at, string_at};

/// Condition reason for a declaration change that is waiting for approval.
pub const CHANGE_NEEDS_APPROVAL: &str = "ChangeGuarded";
const OUTAGE_STALL_AFTER_S: i64 = 120;

/// The findings of one reconciliation, from which the resource's status is computed.
#[derive(Default)]
pub struct ReconcileReport {
    pub record: Option<ServiceRecord>,
    /// The service's state at the coordinators, or `None` if they did not respond.
    pub nodes: Option<ReportedServiceState>,
    pub instances: Vec<ObservedInstance>,
    /// True if the `-rw` Service routes to the primary's pod.
    pub is_routed: bool,
    pub service_check: ServiceCheck,
    /// True if `spec.stopped` is set, and no pod is left to wait for.
    pub is_stop_complete: bool,
    /// The steps, waits and problems that are still outstanding.
    pub pending: Vec<PlanItem>,
}

impl ReconcileReport {
    pub fn status(&self, spec: &Spec) -> Status {
        let nodes = self.nodes.as_ref();
        let filled = |text: &String| Some(text.clone()).filter(|it| !it.is_empty());
        let serving_count = self.instances.iter().filter(|it| it.is_serving()).count();
        let instance = |it: &ObservedInstance| InstanceStatus {
            name: it.name.clone(),
            state: it.state.clone(),
            worker: it.locality.as_ref().map(|it| it.host.clone()),
            armed: it.is_armed,
        };
        Status {
            observed_generation: None,
            primary: nodes.and_then(|it| filled(&it.role.holder)),
            epoch: nodes
                .and_then(|it| it.role.epoch)
                .map(|it| format!("{}.{}", it.incarnation, it.revision)),
            writes: nodes.and_then(|it| filled(&it.health.writes)).unwrap_or("unknown".to_owned()),
            ready: nodes.map(|_| format!("{serving_count}/{}", spec.instances)),
            replicas: nodes.and_then(|_| {
                self.instances.iter().filter(|it| it.pod.is_some()).count().try_into().ok()
            }),
            image: self.record.as_ref().map(|it| it.target.pod.image.clone()),
            regent_image: self.record.as_ref().map(|it| it.target.regent_image.clone()),
            instances: self.instances.iter().map(instance).collect(),
            last_operation: nodes.and_then(|it| it.operation.clone()).map(|it| Operation {
                id: it.id.cast_signed(),
                kind: it.kind,
                phase: it.phase,
                from: it.from,
                to: it.to,
                out: it.out,
                complete: it.complete,
            }),
            last_cutover: nodes.and_then(|it| it.cutover.clone()).map(|it| Cutover {
                id: it.id.cast_signed(),
                title: it.title,
                state: it.state,
                notes: [it.notes, it.given_up].concat(),
            }),
            major_version: self.record.as_ref().and_then(|it| it.major).map(i64::from),
            last_backup: nodes.and_then(|it| {
                let at = it.health.restorable.as_ref()?.newest_backup_ms?.cast_signed();
                Some(format!("{:.0}", jiff::Timestamp::from_millisecond(at).ok()?))
            }),
            conditions: self.conditions(spec),
        }
    }

    fn conditions(&self, spec: &Spec) -> Vec<Condition> {
        let wait = self.pending.iter().find_map(|it| match it {
            PlanItem::Wait(message) => Some(("Progressing", message.as_str())),
            _ => None,
        });
        let silence = wait.map_or("the operator has not queried the coordinators", |it| it.1);
        let mut all = Vec::from(match &self.nodes {
            Some(nodes) => [
                self.ready_condition(nodes),
                self.protected_condition(nodes),
                self.armed_condition(),
                approval_condition(nodes, &self.pending),
                healthy_condition(&nodes.health, self.record.as_ref()),
            ],
            None => ["Ready", "Protected", "Armed", "ApprovalNeeded", "Healthy"]
                .map(|kind| Condition::new(kind, None, "NoAnswer", silence)),
        });
        all.extend(spec.backup.as_ref().map(|_| self.backup_condition()));
        if spec.stopped && self.instances.iter().all(|it| !it.is_serving()) {
            all = vec![Condition::new("Ready", false, "Stopped", "spec.stopped is set")];
            let report = self.record.as_ref().and_then(|it| it.final_archive.as_ref());
            if spec.backup.is_some() && (self.is_stop_complete || report.is_some()) {
                let primary = self.nodes.as_ref().map(|it| it.role.holder.as_str());
                all.push(final_archive::condition(report, primary, "set spec.stopped to false"));
            }
        }
        all.extend(self.pending.iter().find_map(|it| match it {
            PlanItem::Unapplied(why) => Some(Condition::new("Unapplied", true, "ValueKept", why)),
            _ => None,
        }));
        let stall = self.pending.iter().find_map(|it| match it {
            PlanItem::Stall(reason, message) => Some((*reason, message.as_str())),
            _ => None,
        });
        let pause = spec.paused.then_some((
            "Paused",
            "spec.paused is set, so the operator applies no \
                changes; automatic failover still works",
        ));
        // A stalled change also counts as reconciling, so that a client waiting for
        // `Reconciling=False` keeps waiting.
        for (kind, cause) in
            [("Reconciling", wait.or(stall)), ("Stalled", stall), ("Paused", pause)]
        {
            let (reason, message) = cause.unwrap_or(("AsExpected", ""));
            all.push(Condition::new(kind, cause.is_some(), reason, message));
        }
        for condition in &mut all {
            condition.message = in_manifest_terms(&condition.message);
        }
        all
    }

    fn ready_condition(&self, nodes: &ReportedServiceState) -> Condition {
        let primary = &nodes.role.holder;
        let (holds, reason, message) = match nodes.health.writes() {
            Some(WriteAvailability::Ok) if self.is_routed => match &self.service_check.login {
                Some(LoginResult::Fails(why)) => {
                    let what = "the credentials in the -app Secret cannot write through the -rw \
                        Service";
                    (Some(false), "LoginFails", format!("{what}: {why}"))
                }
                Some(LoginResult::Untried(why)) => {
                    let what = "accepts writes, but the operator cannot test the login in the \
                        -app Secret";
                    (Some(true), "TakesWrites", format!("{primary} {what}: {why}"))
                }
                _ => (Some(true), "TakesWrites", format!("{primary} accepts writes")),
            },
            Some(WriteAvailability::Ok) => {
                (Some(false), "NotRouted", format!("the -rw Service does not point to {primary}"))
            }
            _ if nodes.declared.is_none() => (
                Some(false),
                "NoPrimaryYet",
                "the service is not declared yet: the \
                    coordinators do not have its configuration"
                    .to_owned(),
            ),
            _ if nodes.follows_external_primary() => (
                Some(false),
                "Following",
                nodes
                    .problem_with_code("follows_source")
                    .map_or_else(|| nodes.describe_first_problem(), describe_problem),
            ),
            _ if !nodes.is_established => {
                (Some(false), "NoPrimaryYet", nodes.describe_first_problem())
            }
            Some(WriteAvailability::Down) => {
                (Some(false), "WritesDown", nodes.describe_first_problem())
            }
            // A quarantined agent sends no reports, so the coordinators cannot tell whether writes
            // succeed.
            _ => {
                match self.instances.iter().find(|it| it.is_primary && it.has_state(Quarantined)) {
                    Some(it) => (Some(false), "PrimaryQuarantined", it.describe()),
                    None => (None, "WritesUnknown", nodes.describe_first_problem()),
                }
            }
        };
        Condition::new("Ready", holds, reason, message)
    }

    fn protected_condition(&self, nodes: &ReportedServiceState) -> Condition {
        let is_lease_mode = nodes.spec().is_some_and(|it| it.policy.mode == ReplicationMode::Lease);
        let streams = self.instances.iter().any(|it| !it.is_primary && it.is_serving());
        let (holds, reason, message) =
            match nodes.health.primary_loss.as_ref().map(|it| it.kind.as_str()) {
                _ if !streams => (Some(false), "NoStandby", "no standby is known to be streaming"),
                Some("nothing") => (Some(true), "Synchronous", "every commit waits for a standby"),
                Some("about") if is_lease_mode => (
                    Some(true),
                    "Asynchronous",
                    "a failover can lose commits, up to policy.loss_bound",
                ),
                Some("about" | "no-standby") if !is_lease_mode && !nodes.role.unprotected => (
                    Some(false),
                    "SyncSetIncomplete",
                    "the standbys that are reporting may be missing the newest commits, so \
                     promoting one of them could lose data",
                ),
                Some("about" | "no-standby") => {
                    (Some(false), "Unprotected", "a failover can lose commits")
                }
                _ => (None, "NoReport", "it is unknown how much data a failover would lose"),
            };
        Condition::new("Protected", holds, reason, message)
    }

    fn armed_condition(&self) -> Condition {
        if let Some(why) = self.instances.iter().find_map(ObservedInstance::weak_fencing_reason) {
            Condition::new("Armed", false, "WeakInstances", why)
        } else if self.instances.is_empty() || self.instances.iter().any(|it| it.is_armed.is_none())
        {
            Condition::new("Armed", None, "NoReport", "some instances are not reporting")
        } else {
            Condition::new(
                "Armed",
                true,
                "KernelDeadline",
                "the kernel enforces fencing on every instance",
            )
        }
    }

    fn backup_condition(&self) -> Condition {
        let kinds = [
            ConditionKind::ArchiveFails,
            ConditionKind::ArchiveForeign,
            ConditionKind::ArchiveGap,
            ConditionKind::ArchiveUnreadable,
            ConditionKind::BackupDamaged,
        ];
        let problem =
            self.instances.iter().find_map(|it| kinds.iter().find_map(|kind| it.condition(*kind)));
        // Reapplying the same manifests after a disaster creates an empty database that conflicts
        // with the old archive, so explain how to restore it.
        if let Some(why) = problem.filter(|it| it.contains("--claim-archive")) {
            let fix = "To get the data of an existing archive, run `regent database restore`, \
                       or create the Postgres with spec.source.backup";
            return Condition::new("BackedUp", false, "ArchiveFails", format!("{why}. {fix}"));
        }
        let restorable = self.nodes.as_ref().and_then(|it| it.health.restorable.as_ref());
        let (holds, reason, message) = match (problem, restorable) {
            (Some(problem), _) => (Some(false), "ArchiveFails", problem),
            (_, None) => (
                None,
                "NoReport",
                "the primary has not reported the contents of the backup archive",
            ),
            (_, Some(it)) if it.windows.is_empty() => {
                (Some(false), "NoBackup", "no base backup yet")
            }
            _ => (Some(true), "Restorable", "the archive has a base backup and its WAL"),
        };
        Condition::new("BackedUp", holds, reason, message)
    }
}

/// Builds the `Healthy` condition from the most severe problem that the Raft leader reports. The
/// problem's code, in CamelCase, is the reason. A problem that is normal during a first start counts
/// only if there is no other, and has the reason `Starting`.
fn healthy_condition(health: &v1::ServiceHealth, record: Option<&ServiceRecord>) -> Condition {
    let problems = health.problems.iter().filter(|it| it.severity != "ok");
    let (expected, real): (Vec<_>, Vec<_>) =
        problems.partition(|it| record.is_some_and(|record| record.expects_problem(&it.code)));
    let worst = real.iter().find(|it| it.severity == health.severity).or(real.first());
    if let (None, Some(problem)) = (worst, expected.first()) {
        let message = match &*problem.code {
            "backup_missing" => "the first backup has not finished yet".to_owned(),
            _ => format!("the database has not started yet: {}", describe_problem(problem)),
        };
        return Condition::new("Healthy", false, condition::STARTING, message);
    }
    if health.severity.is_empty() {
        return Condition::new(
            "Healthy",
            None,
            "NoReport",
            "the coordinators have not assessed the service's health",
        );
    }
    let Some(worst) = worst else {
        return Condition::new(
            "Healthy",
            health.severity == "ok",
            "NoProblem",
            "no problems found",
        );
    };
    let message = format!("{}: {}", worst.severity, describe_problem(worst));
    Condition::new("Healthy", false, &facts::problem_code_to_reason(worst), message)
}

/// Returns a stall if the resource has been unexpectedly not ready for longer than
/// `OUTAGE_STALL_AFTER_S` seconds, regardless of what the plan is waiting for.
pub fn check_prolonged_outage(resource: &Value, now: jiff::Timestamp) -> Option<PlanItem> {
    let ready = array_at(resource, "/status/conditions").iter().find(|it| it["type"] == "Ready")?;
    let since = string_at(ready, "/lastTransitionTime").parse().ok()?;
    let is_out = ready["status"] != "True"
        && !condition::is_expected_unready_reason(string_at(ready, "/reason"));
    (is_out && now.duration_since(since).as_secs() > OUTAGE_STALL_AFTER_S)
        .then(|| PlanItem::Stall("NotReady", string_at(ready, "/message").to_owned()))
}

fn approval_condition(nodes: &ReportedServiceState, left: &[PlanItem]) -> Condition {
    let request = nodes.operation_in_progress().and_then(|it| it.approval.as_ref());
    let open = request
        .filter(|it| it.answer.is_none() && it.terms.iter().all(|it| it.withdrawn.is_empty()));
    // Coordinators of older releases send problems with an empty code.
    let listed =
        nodes.problem_with_code("approval_waits").or(open.and(nodes.problem_with_code("")));
    match listed.map(|problem| (problem, open)) {
        Some((_, Some(it))) => {
            let message =
                format!("{} See `regent approvals show {}`", it.question, nodes.role.service);
            if nodes
                .operation_in_progress()
                .is_some_and(|it| it.reason.contains(RESTORED_VOLUMES_MARKER))
            {
                let message = format!("the amount of data loss is unknown: {message}");
                return Condition::new("ApprovalNeeded", true, DATA_LOSS_UNKNOWN_REASON, message);
            }
            Condition::new("ApprovalNeeded", true, "FailoverWaits", message)
        }
        Some((problem, None)) => {
            Condition::new("ApprovalNeeded", true, "ApprovalWaits", describe_problem(problem))
        }
        None => match left.iter().find(|it| {
            matches!(it, PlanItem::Stall(CHANGE_NEEDS_APPROVAL | DATA_LOSS_UNKNOWN_REASON, _))
        }) {
            Some(PlanItem::Stall(reason, why)) => {
                Condition::new("ApprovalNeeded", true, reason, why)
            }
            _ => Condition::new("ApprovalNeeded", false, "AsExpected", ""),
        },
    }
}

#[cfg(test)]
mod tests {
    use regent_core::decide::summary::{Code, ProblemSeverity};

    use super::*;

    #[test]
    fn each_problem_code_is_the_reason_of_the_condition_unless_it_is_a_remark() {
        for code in Code::all() {
            let (severity, word) = (code.severity().to_string(), code.as_str());
            let problem = v1::service_health::Problem {
                severity: severity.clone(),
                code: word.into(),
                ..Default::default()
            };
            let health =
                v1::ServiceHealth { severity, problems: vec![problem], ..Default::default() };
            let shown = healthy_condition(&health, None);
            let expected = if code.severity() == ProblemSeverity::Ok {
                "noproblem".to_owned()
            } else {
                word.replace('_', "")
            };
            assert_eq!(
                (shown.status == "True", shown.reason.to_lowercase()),
                (code.severity() == ProblemSeverity::Ok, expected)
            );
        }
    }
}
