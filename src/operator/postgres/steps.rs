//! Executes the steps that the plan has chosen for a `Postgres` resource. Each step is idempotent
//! and emits a Kubernetes event.

use std::time::{Duration, Instant};

use futures::TryFutureExt as _;
use futures::future::BoxFuture;
use regent_core::command::Expect;
use regent_core::id::Revision;
use regent_core::role::MaintenanceKind;
use regent_core::spec::ReplicationMode;
use regent_rpc::client::{CallError, CallErrorKind, RoleChangeRequest};
use regent_rpc::convert::common::epoch_from_proto;
use regent_rpc::pb::v1;
use serde_json::json;

use super::declaration::Declaration;
use super::deletion::set_finalizer;
use super::facts::{ReportedServiceState, find_by_name};
use super::memory::{DeclarationAttempt, OperationRequest, RETRY_DELAY, ReconcileState};
use super::plan::{PAUSE_UNTIL_ARMED, PlanItem, PlanStep};
use super::reconcile::Reconciliation;
use super::record::{self, RetireReason, ServiceRecord};
use super::status::CHANGE_NEEDS_APPROVAL;
use super::{pod, trial};
use crate::error::{Error, Result};
use crate::{api, certificates, object};

/// Timeout for declaring a service. It is long because each agent first has PostgreSQL validate the
/// new settings.
const DECLARE_TIMEOUT: Duration = Duration::from_secs(20);
/// Upper limit of the exponential backoff between requests. The backoff is needed because each
/// failed switchover may briefly interrupt clients.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
const MIN_RETRY_DELAY: Duration = Duration::from_secs(4);

/// Converts a refusal by the coordinators into a status message. Transient failures and conflicts
/// are returned as errors.
fn refusal_message(error: CallError) -> Result<String> {
    if error.is_transient() || error.kind() == CallErrorKind::Conflict {
        return Err(error.into());
    }
    let with_path = |line: &str| {
        let is_field = ["policy.", "postgresql."].iter().any(|it| line.starts_with(it));
        format!("{}{line}", if is_field { "spec." } else { "" })
    };
    let message = error.status.message().lines().map(with_path).collect::<Vec<_>>().join(". ");
    let hint = error.refused.as_ref().map(|it| &it.hint).filter(|it| !message.contains(*it));
    let hint = hint.map(|it| format!("; {it}")).unwrap_or_default();
    Ok(message + &hint)
}

impl Reconciliation<'_> {
    /// Stores `record` in the passwords Secret if it has changed. Fails if another operator process
    /// has modified the Secret since it was read.
    pub async fn save_record(&mut self, record: ServiceRecord) -> Result<()> {
        if record != self.record {
            let patch = json!({ "metadata": {
                "resourceVersion": self.passwords["metadata"]["resourceVersion"],
                "annotations": { record::SERVICE_RECORD_ANNOTATION: record.to_json() },
            }});
            self.passwords =
                self.kube.patch(api::SECRET, object::name(&self.passwords), patch).await?;
            self.record = record;
        }
        Ok(())
    }

    /// Applies the first declaration in `candidates` that the coordinators accept. Each is sent as
    /// a dry run first, so that a refusal writes no Raft log entry.
    pub async fn apply_declaration(
        &self,
        candidates: Vec<(Declaration, bool)>,
        nodes: &ReportedServiceState,
        memory: &mut ReconcileState,
    ) -> Result<DeclarationAttempt> {
        let revisions = (nodes.revision, nodes.role.changed);
        let holds = |it: &DeclarationAttempt| {
            let is_recent = it.revisions == revisions && it.at.elapsed() < RETRY_DELAY;
            it.candidates == candidates
                && it.revisions.0 == revisions.0
                && (it.is_complete || is_recent)
        };
        if let Some(last) = memory.last_declaration.clone().filter(holds) {
            return Ok(last);
        }
        let client = self.link.client.with_timeout(DECLARE_TIMEOUT);
        let expect = if nodes.declared.is_some() {
            Expect::Revision(Revision(nodes.revision))
        } else {
            Expect::Absent
        };
        let at = Instant::now();
        let mut done = DeclarationAttempt {
            candidates,
            revisions,
            at,
            refusal: None,
            is_complete: true,
            matches_resource: false,
        };
        for ((spec, settings), is_desired) in &done.candidates {
            match client.declare_service(spec, Some(settings), expect, true).await {
                Ok(tried) if tried.changed => {
                    let answer =
                        client.declare_service(spec, Some(settings), expect, false).await?;
                    done.revisions.0 = answer.service.unwrap_or_default().changed;
                    memory.changed_at = Some(Instant::now());
                    if nodes.declared.is_none()
                        && !self.has_restored_volumes(nodes)
                        && spec.policy.mode == ReplicationMode::Lease
                    {
                        client.pause(&self.service, PAUSE_UNTIL_ARMED).await?;
                    }
                    let message = format!(
                        "applied the service's declaration as revision {}",
                        done.revisions.0
                    );
                    self.kube.record_event(self.owner.0, false, "Declared", &message).await?;
                }
                Ok(_) => {}
                Err(error) => {
                    // A refusal to remove an instance is temporary, because a retired instance
                    // leaves the set of synchronous standbys automatically.
                    let passes = error.kind() == CallErrorKind::Refused
                        && nodes.spec().is_some_and(|it| {
                            it.instances.iter().any(|it| spec.instance(&it.name).is_none())
                        });
                    let fix = regent_core::reason!(fix_allow_policy).to_string();
                    let is_guarded = error.refused.as_ref().is_some_and(|it| it.hint == fix);
                    let why = PlanItem::Stall(
                        if is_guarded { CHANGE_NEEDS_APPROVAL } else { "Refused" },
                        refusal_message(error)?,
                    );
                    done.refusal = done.refusal.take().or((!passes).then_some(why));
                    done.is_complete = false;
                    continue;
                }
            }
            done.matches_resource = *is_desired;
            break;
        }
        Ok(memory.last_declaration.insert(done).clone())
    }

    /// Tests the resource's images and pod settings, first with a dry run and then in a test pod,
    /// and makes them the rollout target. The tests are skipped while the service has no data.
    /// Returns `None` once the target is stored.
    pub async fn test_and_adopt_build(&mut self) -> Result<Option<PlanItem>> {
        let (name, ServiceRecord { major, kept_major, is_started, .. }) =
            (self.owner.child_name("trial"), &self.record);
        let target = self.record.target.updated_from_spec(self.spec, *is_started);
        let majors = Vec::from_iter([*major, *kept_major].into_iter().flatten());
        if (*is_started || major.is_some()) && target != self.record.target {
            if let Some(refusal) = self.check_build_admitted(&target).await? {
                return Ok(Some(refusal));
            }
            if find_by_name(&self.objects.stateful_sets, &name)
                .is_some_and(|it| !trial::is_for_build(&it["spec"]["template"], &target, &majors))
            {
                self.remove(&[api::STATEFUL_SET], &name).await?;
            }
            let set = self
                .kube
                .apply(api::STATEFUL_SET, trial::stateful_set(self.owner, &target, &majors))
                .await?;
            if let Some(next) = trial::build_test_outcome(
                &set,
                self.objects.pod(&name),
                (&target, &majors),
                jiff::Timestamp::now(),
            ) {
                return Ok(Some(next));
            }
        }
        self.save_record(ServiceRecord { target, ..self.record.clone() }).await?;
        self.remove(&[api::STATEFUL_SET], &name).await.map(|()| None)
    }

    /// Executes `step`, and returns the wait or stall to show in the resource's status.
    pub async fn execute_step(
        &mut self,
        step: PlanStep,
        nodes: &ReportedServiceState,
        memory: &mut ReconcileState,
    ) -> Result<PlanItem> {
        let mut record = self.record.clone();
        let pod = |name: &str| {
            self.objects.pod(name).ok_or_else(|| Error::other(format!("{name} has no pod")))
        };
        let (reason, message) = match &step {
            PlanStep::Add => {
                ("InstanceAdded", format!("adding {}", record.add_instance(self.owner.name())))
            }
            PlanStep::Retire(names, cause) => {
                for member in record.members.iter_mut().filter(|it| names.contains(&it.name)) {
                    member.retired = Some(*cause);
                }
                let why = match cause {
                    RetireReason::Surplus => "spec.instances was reduced",
                    RetireReason::ClaimDeleted => "its PersistentVolumeClaim was deleted",
                    RetireReason::Quarantined => {
                        "it is quarantined (Regent no longer trusts its \
                        data); its PersistentVolumeClaim is kept"
                    }
                };
                ("InstanceRetired", format!("stopping {}: {why}", names.join(", ")))
            }
            PlanStep::Forget(name) => {
                self.delete_instance_objects(name).await?;
                record.members.retain(|it| it.name != *name);
                ("InstanceRemoved", format!("removed {name}"))
            }
            PlanStep::Assign(name) => {
                for member in record.members.iter_mut().filter(|it| it.name == *name) {
                    member.build = self.record.target.clone();
                }
                ("InstanceUpdated", format!("updating the StatefulSet of {name}"))
            }
            PlanStep::ReplacePod(name) => {
                if let Some(refusal) = self.check_next_pod_admitted(name).await? {
                    return Ok(refusal);
                }
                self.kube.delete(api::POD, pod(name)?).await?;
                ("PodReplaced", format!("replacing the pod of {name}"))
            }
            PlanStep::UpgradeAgent(name) => {
                let (pod, image) = (pod(name)?, &record.target.regent_image);
                self.kube
                    .patch(api::POD, object::name(pod), pod::agent_upgrade_patch(pod, image))
                    .await?;
                memory.changed_at = Some(Instant::now());
                (
                    "AgentUpgraded",
                    format!("updating the agent of {name} to the binary from {image}"),
                )
            }
            PlanStep::Pause(reason) => {
                self.link.client.pause(&self.service, reason).await?;
                ("ServicePaused", (*reason).to_owned())
            }
            PlanStep::Resume => {
                self.link
                    .client
                    .resume(&self.service, "the operator's pause has no cause any more")
                    .await?;
                (
                    "ServiceResumed",
                    "resuming automatic failover, which the operator had paused".to_owned(),
                )
            }
            _ => return self.request_operation(&step, nodes, memory).await,
        };
        self.save_record(record).await?;
        self.kube.record_event(self.owner.0, false, reason, &message).await?;
        Ok(PlanItem::Wait(message))
    }

    /// Executes a step that the coordinators carry out, such as a switchover or a restart, by
    /// sending them a request.
    async fn request_operation(
        &self,
        step: &PlanStep,
        nodes: &ReportedServiceState,
        memory: &mut ReconcileState,
    ) -> Result<PlanItem> {
        let (client, service) = (&self.link.client, &self.service);
        let make_request = |to: &str, reason: &String| {
            let (service, seen) = (service.clone(), nodes.role.epoch.map(epoch_from_proto));
            RoleChangeRequest { service, to: to.parse().ok(), reason: reason.clone(), seen }
        };
        let (what, call): (String, BoxFuture<'_, _>) = match step {
            PlanStep::Switchover { to, reason } => (
                format!("a switchover to {to}: {reason}"),
                Box::pin(
                    async move { client.switchover(&make_request(to, reason)).await.map(drop) },
                ),
            ),
            PlanStep::AskForRecovery(reason) => (
                format!("approval of an unknown data loss: {reason}"),
                Box::pin(async move { client.failover(&make_request("", reason)).await.map(drop) }),
            ),
            PlanStep::Restart { instances, reason } => {
                let names: Vec<_> = instances.iter().filter_map(|it| it.parse().ok()).collect();
                let kind = MaintenanceKind::Restart { in_place: false };
                let call =
                    async move { client.begin_work(service, kind, &names, reason).await.map(drop) };
                (format!("a restart: {reason}"), Box::pin(call))
            }
            PlanStep::Cutover { goal, depth, reason } => {
                let make_request = v1::BeginCutoverRequest {
                    request: None,
                    service: service.to_string(),
                    goal: Some(goal.clone()),
                    depth: (*depth).into(),
                    reason: reason.clone(),
                };
                (
                    format!("a cutover: {reason}"),
                    Box::pin(client.begin_cutover(make_request).map_ok(drop)),
                )
            }
            PlanStep::AbortCutover(id) => {
                let call = client.abort_cutover(service, *id, "the resource asks for it no more");
                (format!("the abort of cutover {id}"), Box::pin(call.map_ok(drop)))
            }
            PlanStep::TakeOver { prepare } => {
                let call = client.take_over(service, *prepare, "spec.source.primary.takeover");
                let what = if *prepare { "the approval of a takeover" } else { "a takeover" };
                (what.to_owned(), Box::pin(call.map_ok(drop)))
            }
            other => {
                return Err(Error::other(format!(
                    "internal error: {other:?} is not a request to the coordinators"
                )));
            }
        };
        self.call_with_backoff(step, &what, call, memory).await
    }

    async fn call_with_backoff(
        &self,
        step: &PlanStep,
        what: &str,
        call: impl Future<Output = Result<(), CallError>>,
        memory: &mut ReconcileState,
    ) -> Result<PlanItem> {
        let message = format!("requesting {what}");
        // Retry a takeover sooner, because clients cannot write from the shutdown of the external
        // primary until the next attempt.
        let longest =
            if matches!(step, PlanStep::TakeOver { .. }) { RETRY_DELAY } else { MAX_RETRY_DELAY };
        let last = memory.last_request.as_ref().filter(|it| it.step == *step);
        if last.is_none_or(|it| it.retry_at <= Instant::now()) {
            let refusal = call.await.err().map(refusal_message).transpose()?;
            let (retry_delay, is_begun) = (
                last.map_or(MIN_RETRY_DELAY, |it| longest.min(it.retry_delay * 2)),
                refusal.is_none(),
            );
            memory.last_request = Some(OperationRequest {
                step: step.clone(),
                retry_at: Instant::now() + retry_delay,
                retry_delay,
                refusal,
            });
            if is_begun {
                self.kube.record_event(self.owner.0, false, "OperationBegun", &message).await?;
            }
        }
        Ok(match memory.last_request.as_ref().and_then(|it| it.refusal.as_ref()) {
            Some(why) => {
                PlanItem::Stall("Refused", format!("the coordinators refused {what}: {why}"))
            }
            None => PlanItem::Wait(message),
        })
    }

    /// Deletes the Kubernetes objects of a retired instance, and also its volumes after a
    /// scale-down. This is safe because the coordinators have accepted its removal, so other
    /// instances have every commit that it acknowledged.
    async fn delete_instance_objects(&self, name: &str) -> Result<()> {
        self.remove(&[api::STATEFUL_SET, api::CONFIG_MAP, api::SERVICE], name).await?;
        certificates::remove(self.kube, &self.link.coordinator, &format!("{name}-tls")).await?;
        let is_surplus = self
            .record
            .members
            .iter()
            .any(|it| it.name == name && it.retired == Some(RetireReason::Surplus));
        for claim in self.record.claim_names(name) {
            let Some(claim) = find_by_name(&self.objects.claims, &claim) else { continue };
            set_finalizer(self.kube, api::PERSISTENT_VOLUME_CLAIM, claim, false).await?;
            if is_surplus {
                self.kube.delete(api::PERSISTENT_VOLUME_CLAIM, claim).await?;
            }
        }
        Ok(())
    }
}
