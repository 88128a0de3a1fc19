//! Lists a service's problems other than the cause of an outage, each with the operator's next
//! step.

use std::collections::BTreeMap;

use super::evidence::HealthEvidence;
use super::margins::{LastDrills, last_drills};
use super::value::{HealthProblem, InstanceState, ServiceSummary, WriteAvailability};
use crate::backup::DEFAULT_AGE_LIMIT_MS;
use crate::calendar::TimeSpan;
use crate::decide::catalog::{Code, ProblemSeverity};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::{AgentLossOutcome, ServerRunState};
use crate::role::{FencerGuarantee, SyncSet};
use crate::spec::ReplicationMode;
use crate::state::ReplicatedState;
use crate::state::approvals::{ApprovalRequest, ApprovalSubject};
use crate::state::audit::AuditRecord;
use crate::state::drills::DrillOutcome;
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::version::DISASTER_RECOVERY_LEVEL;
use crate::state::windows::WindowKind;

/// Age at which a gap in the WAL archive becomes critical. Before then, the agent should have
/// repaired it by taking a backup.
const ARCHIVE_GAP_CRITICAL_MS: u64 = 3_600_000;

/// A standby that streams and is this far behind, in receiving or in replay, slows a failover.
const LAGGING_BYTES: u64 = 64 << 20;
/// Delay at which the WAL archive is reported as behind. A primary archives a segment every minute,
/// but its agent rarely lists a large archive.
const ARCHIVE_BEHIND_MS: u64 = 3_600_000;
/// Number of recent audit records searched for refused agents. A refused agent retries within
/// seconds, so its refusal is always recent.
const AUDIT_RECORDS_SEARCHED: usize = 200;

/// This many outages within [`REPEATED_WITHIN_MS`] are a repeated failure.
const REPEATED_COUNT: usize = 3;
const REPEATED_WITHIN_MS: u64 = 3_600_000;
/// Shortest outage without a failover that counts toward a repeated failure. Shorter ones are
/// usually stalls of a busy disk.
const MIN_COUNTED_OUTAGE_MS: u64 = 2_000;

/// An index of open approval requests, drills and refused agents. It is built once for all
/// services, because that takes a scan of the whole state.
pub(super) struct ActivityIndex<'a> {
    requests: BTreeMap<&'a str, Vec<ApprovalRequest<'a>>>,
    drills: BTreeMap<&'a ServiceName, Revision>,
    last_drills: LastDrills<'a>,
    /// The newest refusal of each identity.
    refusals: BTreeMap<&'a str, &'a AuditRecord>,
}

impl<'a> ActivityIndex<'a> {
    pub fn of(state: &'a ReplicatedState) -> Self {
        let mut requests = BTreeMap::<_, Vec<_>>::new();
        for request in state.approval_requests().filter(|it| it.is_open) {
            // A takeover request of an active-active pair is shown under the service that was lost.
            let site = request.from.filter(|_| request.subject == ApprovalSubject::Takeover);
            requests.entry(site.unwrap_or(request.service.as_str())).or_default().push(request);
        }
        let mut refusals = BTreeMap::new();
        for record in state.recent_audit_log().records().rev().take(AUDIT_RECORDS_SEARCHED) {
            // Ignore refused role commands: an agent that the coordinators accept can still send
            // one too late.
            if matches!(record.outcome.code(), Some("refused" | "refused_times"))
                && !record.what.starts_with("role.")
            {
                refusals.entry(record.who.as_str()).or_insert(&**record);
            }
        }
        let drills = state.drills().iter().filter(|(_, row)| row.is_active());
        let drills = drills.map(|(id, row)| (&row.plan.service, *id)).collect();
        Self { requests, drills, last_drills: last_drills(state), refusals }
    }
}

pub(super) fn describe_condition(instance: &InstanceName, found: &InstanceCondition) -> Reason {
    reason!(health_condition, instance, kind = found.kind.as_str(), detail = found.detail)
}

impl HealthEvidence<'_> {
    /// Appends the service's other problems after the cause of any outage, in the order in which an
    /// operator needs them.
    pub fn add_problems(&self, summary: &mut ServiceSummary, open: &ActivityIndex<'_>) {
        let mut found = self.post_failover_problems();
        found.extend(self.operation_problems(summary.writes, open));
        found.extend(self.protection_problems(summary));
        let refused = self.refused_agents(open);
        if self.has_heard_all
            && (summary.primary.is_some() || summary.writes == WriteAvailability::Follows)
        {
            found.extend(self.standby_problems(summary, &refused));
        }
        found.extend(refused);
        let passwords =
            Vec::from_iter(self.external_primary_reports().map(|(_, it)| it.passwords_checksum));
        if passwords.windows(2).any(|two| two[0] != two[1]) {
            found.push(HealthProblem::new(
                Code::PassfilesDiffer,
                reason!(passfiles_differ),
                Reason::NONE,
            ));
        }
        found.extend(self.condition_problems(summary));
        found.extend(self.logical_slot_problems(summary));
        found.extend(self.backup_problems(summary));
        found.extend(self.safety_margin_problems(&open.last_drills));
        found.extend(self.repeated_failures());
        found.extend(self.last_failover());
        found.retain(|it| summary.problems.iter().all(|cause| cause.what != it.what));
        summary.problems.extend(found);
    }

    /// During a maintenance window, marks the problems that maintenance explains as planned and
    /// lowers them to at most a warning, so that they page nobody.
    pub fn downgrade_planned_problems(&self, problems: &mut [HealthProblem]) {
        let is_planned = self.view.state.windows().values().any(|row| {
            row.spec.kind == WindowKind::Maintenance
                && self
                    .primary_spec()
                    .is_some_and(|it| row.spec.selector.matches(self.spec, &it.name))
                && !row.open_periods_within(TimeSpan::starting_at(self.view.wall, 1)).is_empty()
        });
        for it in problems.iter_mut().filter(|it| is_planned && it.code.is_excused_by_maintenance())
        {
            (it.is_planned, it.severity) = (true, it.severity.min(ProblemSeverity::Warning));
        }
    }

    fn condition_problems(&self, summary: &ServiceSummary) -> Vec<HealthProblem> {
        let mut found = Vec::new();
        // An unreachable host is reported once as its own problem, not again for each instance that
        // cannot reach it.
        let all_report = summary.instances.iter().all(|it| it.state != InstanceState::Silent);
        for one in &self.spec.instances {
            let is_primary = summary.primary.as_ref() == Some(&one.name);
            for held in self.recent_report(&one.name).into_iter().flat_map(|seen| &seen.conditions)
            {
                let code = Code::Condition(held.kind);
                let severity = match held.kind {
                    ConditionKind::PeerUnreachable if !all_report => continue,
                    ConditionKind::ArchiveGap if held.since_ms >= ARCHIVE_GAP_CRITICAL_MS => {
                        ProblemSeverity::Critical
                    }
                    ConditionKind::ConnectionsFull if !is_primary => ProblemSeverity::Warning,
                    _ => code.severity(),
                };
                let problem = HealthProblem::new(
                    code,
                    describe_condition(&one.name, held),
                    self.condition_next_step(held.kind),
                );
                let since = Some(self.wall_time_ago(held.since_ms));
                found.push(HealthProblem { severity, since, ..problem.for_instance(&one.name) });
            }
        }
        found
    }

    fn repeated_failures(&self) -> Option<HealthProblem> {
        let (service, now) = (&self.spec.name, self.view.wall);
        let count = (self.view.state.records().get(service)?.outages.iter().rev())
            .take_while(|it| now.0.saturating_sub(it.span.until.0) < REPEATED_WITHIN_MS)
            .filter(|it| it.planned_ms == 0 && !it.is_intended())
            .filter(|it| it.operation.is_some() || it.span.length_ms() >= MIN_COUNTED_OUTAGE_MS)
            .count();
        (count >= REPEATED_COUNT).then(|| {
            let (what, next) =
                (reason!(health_failures_repeated, count), reason!(next_slo_report, service));
            HealthProblem::new(Code::FailuresRepeated, what, next)
        })
    }

    /// Returns the operator's next step for a condition. Most conditions need none, because their
    /// detail text includes the fix.
    fn condition_next_step(&self, kind: ConditionKind) -> Reason {
        match kind {
            ConditionKind::DiskFull => self.low_disk_space_remedy(),
            ConditionKind::ArchiveFails => reason!(next_repair_archive),
            ConditionKind::ArchiveUnreadable => reason!(next_repair_repository),
            ConditionKind::ArchiveForeign => reason!(next_stop_foreign_writer),
            ConditionKind::BackupDamaged => reason!(next_replace_damaged, service = self.spec.name),
            ConditionKind::DiscardedData => reason!(next_read_discarded),
            ConditionKind::CertificateExpires => reason!(next_renew_certificate),
            _ => Reason::NONE,
        }
    }

    pub fn low_disk_space_remedy(&self) -> Reason {
        if self.is_postgres() { reason!(next_make_room) } else { reason!(next_free_disk) }
    }

    fn backup_problems(&self, summary: &ServiceSummary) -> Vec<HealthProblem> {
        let Some(restorable) = &summary.restorable else { return Vec::new() };
        let service = &self.spec.name;
        let back_up = |code, what| HealthProblem::new(code, what, reason!(next_back_up, service));
        let (Some(backup), Some((_, until))) =
            (restorable.newest_backup, restorable.windows.last())
        else {
            // After a gap in the archive, the agent takes a backup itself, and the `ArchiveGap`
            // condition already reports that.
            let has_gap =
                self.primary_report().and_then(|it| it.condition(ConditionKind::ArchiveGap));
            let missing = back_up(Code::BackupMissing, reason!(health_backup_missing));
            return Vec::from_iter(has_gap.is_none().then_some(missing));
        };
        let [backup_ms, archive_ms] =
            [backup, *until].map(|at| self.view.wall.0.saturating_sub(at.0));
        let limit_ms = restorable.backup_age_limit_ms.unwrap_or(DEFAULT_AGE_LIMIT_MS);
        let old = match backup_ms / 3_600_000 {
            ..2 => reason!(health_backup_old_minutes, minutes = backup_ms / 60_000),
            hours => reason!(health_backup_old, hours = hours),
        };
        let old = back_up(Code::BackupOld, old);
        let behind = reason!(health_archive_behind, minutes = archive_ms / 60_000);
        let behind = HealthProblem::new(Code::ArchiveBehind, behind, reason!(next_check_archiver));
        let all = [(backup_ms > limit_ms, old), (archive_ms > ARCHIVE_BEHIND_MS, behind)];
        all.into_iter().filter_map(|(holds, problem)| holds.then_some(problem)).collect()
    }

    /// Returns a problem for each agent that the coordinators have refused since its last report.
    /// The hosts of these agents are running.
    fn refused_agents(&self, open: &ActivityIndex<'_>) -> Vec<HealthProblem> {
        let service = &self.spec.name;
        let refused = |instance: &InstanceName| {
            let record = open.refusals.get(&*format!("agent/{service}/{instance}"))?;
            let last = self.view.facts.latest_report(service, instance);
            let heard_at = last.map(|fact| self.wall_time_ago(fact.age(self.view.now).as_ms()));
            let is_news =
                heard_at < Some(record.at) && self.silent_quarantine_message(instance).is_none();
            let why = if record.why.is_empty() { &record.outcome } else { &record.why };
            let what = reason!(health_agent_refused, instance, why);
            let next = reason!(next_read_agent_log, instance);
            is_news
                .then(|| HealthProblem::new(Code::AgentRefused, what, next).for_instance(instance))
        };
        let silent = self
            .spec
            .instances
            .iter()
            .map(|it| &it.name)
            .filter(|it| self.recent_report(it).is_none());
        // The cause of the outage already reports an expired certificate of the primary's agent.
        let is_standby =
            |name: &&InstanceName| self.primary_spec().is_none_or(|it| it.name != **name);
        let expired = |name| self.expired_certificate_problem(Some(name).filter(is_standby)?);
        let audited = |name| (!open.refusals.is_empty()).then_some(name).and_then(refused);
        silent.filter_map(|name| expired(name).or_else(|| audited(name))).collect()
    }

    fn operation_problems(
        &self,
        writes: WriteAvailability,
        open: &ActivityIndex<'_>,
    ) -> Vec<HealthProblem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        let requests = open.requests.get(service.as_str()).map_or(&[][..], Vec::as_slice);
        for request in requests {
            let terms = request.approval.terms.as_ref();
            let have = terms.map_or(0, |it| it.votes.len());
            let (kind, need) = (request.kind, terms.map_or(1, |it| it.rules.needed));
            let candidate = self.spec.instance(&request.approval.candidate);
            let what = match (request.subject, candidate) {
                (ApprovalSubject::RoleChange(_), Some(it)) => {
                    let (to, region) = (&it.name, &it.locality.region);
                    reason!(health_failover_asks, to, region, have, need)
                }
                _ => reason!(health_asks, kind, have, need),
            };
            let next = self
                .approval_request_remedy()
                .filter(|_| matches!(request.subject, ApprovalSubject::RoleChange(_)));
            let next =
                next.unwrap_or_else(|| reason!(next_approvals_show, service = request.service));
            let mut problem = HealthProblem::new(Code::ApprovalWaits, what, next);
            let promotes = matches!(
                request.subject,
                ApprovalSubject::RoleChange(_)
                    | ApprovalSubject::Takeover
                    | ApprovalSubject::Source
            );
            if promotes && !writes.is_as_declared() {
                problem.severity = ProblemSeverity::Critical;
            }
            found.push(HealthProblem { operation: Some(request.id()), ..problem });
        }
        let asks = requests.iter().any(|it| matches!(it.subject, ApprovalSubject::RoleChange(_)));
        if let Some(row) = self.pending_role_change().filter(|_| !asks) {
            let answer = row.approval.as_ref().and_then(|it| it.answer.as_ref());
            let waits = |what| {
                let next = self.approval_request_remedy();
                let next = next.unwrap_or_else(|| reason!(next_approvals_show, service));
                HealthProblem::new(Code::RoleChangeWaits, what, next)
            };
            found.push(match (answer.filter(|_| row.to.is_none()), self.long_replay_problem()) {
                (Some(answer), _) if answer.granted => waits(reason!(health_awaits_proof)),
                (Some(answer), _) => waits(reason!(health_denied, by = answer.by)),
                (None, Some(problem)) => problem,
                (None, None) => HealthProblem::new(
                    Code::RoleChange,
                    reason!(health_role_change, kind = row.kind.name()),
                    reason!(next_wait_or_explain, service, kind = row.kind.name()),
                ),
            });
        }
        let work = self.view.state.maintenance().get(service).and_then(|row| row.running_task());
        if let Some((work, why)) = work.and_then(|it| Some((it, it.waits_for.as_ref()?))) {
            let what = reason!(health_work_waits, kind = work.kind.name(), id = work.id, why);
            found.push(HealthProblem::new(Code::WorkWaits, what, reason!(next_end_wait, service)));
        }
        found.extend(open.drills.get(service).map(|id| self.drill_problem(*id)));
        found
    }

    fn drill_problem(&self, id: Revision) -> HealthProblem {
        let outcome = self.view.state.drills().get(&id).and_then(|row| row.outcome.as_ref());
        let what = match (Vec::from_iter(self.stopped_by_drill()), outcome) {
            (instances, _) if !instances.is_empty() => {
                reason!(health_drill_keeps_down, id, instances)
            }
            (_, Some((DrillOutcome::Aborted | DrillOutcome::Interrupted, why))) => {
                reason!(health_drill_stopped, id, why)
            }
            _ => reason!(health_drill, id),
        };
        HealthProblem::new(Code::Drill, what, reason!(next_drill_show, id))
    }

    fn protection_problems(&self, summary: &ServiceSummary) -> Vec<HealthProblem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        let mut add = |code, what, next| found.push(HealthProblem::new(code, what, next));
        if self.service.quarantine.is_some() {
            add(
                Code::ServiceQuarantined,
                reason!(health_quarantined),
                reason!(next_services_show, service),
            );
        }
        let Some(role) = self.role else { return found };
        if let Some(pause) = &role.paused {
            let (by, why) = (&pause.by, &pause.reason);
            let what = match self.primary_agent_loss_outcome() {
                Some(AgentLossOutcome::KeepsRunning) => reason!(health_paused_disarmed, by, why),
                Some(_) => reason!(health_paused_armed, by, why),
                None => reason!(health_paused, by, why),
            };
            add(Code::Paused, what, reason!(next_resume, service));
        }
        if let Some(freeze) = self.view.state.active_freeze(service, self.view.wall) {
            add(Code::Frozen, reason!(health_frozen, freeze), Reason::NONE);
        }
        if role.set.as_ref().is_some_and(SyncSet::is_degraded) {
            add(Code::CommitsUnprotected, reason!(health_unprotected), reason!(next_start_standby));
        }
        let tampered = self.primary_report().map_or("", |seen| &seen.sync_commit_tampering);
        if !tampered.is_empty() && self.spec.policy.mode == ReplicationMode::Quorum {
            add(Code::CommitsUnprotected, reason!(health_tampered, how = tampered), Reason::NONE);
        }
        let rpo_ms = self.spec.policy.placement.rpo_ms;
        for (region, lag) in summary.regions.iter().filter(|_| rpo_ms > 0) {
            if let Some(lag) = lag.filter(|lag| lag.ms > rpo_ms) {
                let what = reason!(health_region_behind, region, lag_ms = lag.ms, rpo_ms);
                add(Code::RpoExceeded, what, reason!(next_check_link, region));
            } else if lag.is_none()
                && self.has_heard_all
                && summary.is_missing_lag_unexplained(region)
            {
                let what = reason!(health_region_unknown, region, rpo_ms);
                add(Code::RpoUnknown, what, reason!(next_check_link, region));
            }
        }
        if let Some((why, next)) = self.why_rpo_unproven(summary.writes) {
            add(Code::RpoUnproven, reason!(health_rpo_unproven, rpo_ms, why), next);
        }
        let closed = self
            .spec
            .instances
            .iter()
            .filter(|it| self.view.state.is_in_evacuated_area(&it.locality));
        let instances: Vec<_> = closed.map(|it| &it.name).collect();
        if !instances.is_empty() {
            add(Code::Evacuated, reason!(health_evacuated, instances), Reason::NONE);
        }
        found
    }

    fn stopped_by_drill(&self) -> impl Iterator<Item = &InstanceName> {
        let both = self.view.state.extras().get(&self.spec.name).zip(self.role);
        let names = self.spec.instances.iter().map(|one| &one.name);
        names.filter(move |name| {
            both.is_some_and(|(it, role)| it.is_stopped_by_drill(self.spec, role, name))
        })
    }

    /// Returns why the primary's last lease renewal does not guarantee the declared hard RPO, and
    /// the operator's next step.
    fn why_rpo_unproven(&self, writes: WriteAvailability) -> Option<(Reason, Reason)> {
        let (service, state) = (&self.spec.name, self.view.state);
        self.spec.policy.placement.hard_rpo_ms()?;
        let case = FailoverEvidence::of(state, service, None)
            .filter(|case| case.promised_hard_rpo().is_none())?;
        let primary = case.role.holder.as_ref()?;
        let Some(seen) = self.primary_report() else {
            let may_commit = case.has_renewed_in_pause() && writes == WriteAvailability::Unknown;
            let next = reason!(next_check_agent, instance = primary);
            return may_commit.then(|| (reason!(rpo_without_agent, primary), next));
        };
        let blocks = seen.condition(ConditionKind::RpoBlocks).is_some();
        if writes != WriteAvailability::Ok && !blocks {
            return None;
        }
        let extras = state.extras().get(service).cloned().unwrap_or_default();
        Some(if extras.rpo_lifted.is_some() {
            (reason!(rpo_lifted), reason!(next_start_remote_standby))
        } else if case.role.paused.is_some() {
            (reason!(service_paused), reason!(next_resume, service))
        } else if !seen.sync_commit_tampering.is_empty() {
            (seen.sync_commit_tampering.as_str().into(), Reason::NONE)
        } else if !extras.agent_supports_level(primary, DISASTER_RECOVERY_LEVEL) {
            (reason!(agent_knows_no_block, primary), Reason::NONE)
        } else if case.last_renewal()?.report.armed == FencerGuarantee::Weak {
            (reason!(health_fencer_weak, instance = primary), reason!(next_arm_fencer))
        } else if blocks {
            (reason!(rpo_passed), Reason::NONE)
        } else {
            // Not a problem: either the next renewal guarantees the RPO, or commits are blocked by
            // then.
            return None;
        })
    }

    fn standby_problems(
        &self,
        summary: &ServiceSummary,
        refused: &[HealthProblem],
    ) -> Vec<HealthProblem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        let (mut silent, mut idle, mut lagging) = (Vec::new(), Vec::new(), Vec::new());
        for it in summary.instances.iter().filter(|it| Some(&it.name) != summary.primary.as_ref()) {
            let instance = &it.name;
            let bytes =
                it.lag.map_or(0, |lag| lag.bytes).saturating_add(it.replay_bytes.unwrap_or(0));
            match (it.state, self.silent_quarantine_message(instance)) {
                (_, Some(what)) => {
                    // While no primary is running, the quarantined instance may have the last copy
                    // of the data, so do not suggest replacing it.
                    let next = match self
                        .primary_report()
                        .is_some_and(|it| it.run_state == ServerRunState::Primary)
                    {
                        true if self.is_postgres() => {
                            reason!(next_clone_quarantined, service, instance)
                        }
                        // The data directory belongs to the driver, and may hold lost writes.
                        true => reason!(next_reset_quarantined, instance),
                        false => reason!(next_explain, service),
                    };
                    found.push(
                        HealthProblem::new(Code::InstanceQuarantined, what, next)
                            .for_instance(instance),
                    );
                }
                // The problem `drill_runs` already lists this instance.
                _ if self.stopped_by_drill().any(|it| it == instance) => {}
                _ if refused.iter().any(|it| it.instance.as_ref() == Some(instance)) => {}
                (InstanceState::Silent, _) if self.is_acknowledging_without_agent(instance) => {
                    let (what, next) = (
                        reason!(health_only_agent_silent, instance),
                        reason!(next_read_agent_log, instance),
                    );
                    found.push(
                        HealthProblem::new(Code::AgentSilent, what, next).for_instance(instance),
                    );
                }
                (InstanceState::Silent, _) if it.is_old_primary => {}
                (InstanceState::Silent, _) => silent.push(instance),
                (InstanceState::Streaming, _) if bytes >= LAGGING_BYTES => lagging.push(instance),
                (InstanceState::Streaming | InstanceState::Delayed | InstanceState::Ready, _) => {}
                // During an outage, a standby is expected not to stream.
                (InstanceState::Runs(ServerRunState::Standby), _)
                    if !summary.writes.is_as_declared() => {}
                (state, _) => idle
                    .push((instance, reason!(health_instance, instance, state = state.as_str()))),
            }
        }
        let (idle, states): (Vec<_>, Vec<_>) = idle.into_iter().unzip();
        let mut add = |code, all: &[&InstanceName], what, next| match all {
            [] => {}
            [one] => found.push(HealthProblem::new(code, what, next).for_instance(one)),
            _ => found.push(HealthProblem::new(code, what, next)),
        };
        let (check, explain) =
            (reason!(next_check_hosts, instances = silent), reason!(next_explain, service));
        add(Code::StandbySilent, &silent, reason!(health_silent, instances = silent), check);
        add(
            Code::StandbyIdle,
            &idle,
            reason!(health_not_replicating, instances = states),
            explain.clone(),
        );
        let what = reason!(health_lagging, instances = lagging, mib = LAGGING_BYTES >> 20);
        add(Code::StandbyLagging, &lagging, what, explain);
        found
    }
}
