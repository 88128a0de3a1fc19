//! Collects the current symptoms, from which alerts are made, for all services and coordinators.
//! Severities come from the problems in the health summaries. A symptom without evidence counts as
//! unknown rather than absent, so that missing reports do not resolve an alert.

use std::collections::{BTreeMap, BTreeSet};

use super::AlertInfoByCoordinator;
use super::wording;
use crate::alert::AlertSeverity::{self, Critical, Info, Warning};
use crate::alert::{AlertKind, Symptom};
use crate::decide::doctor::{Advice, ClusterRisk, DoctorFinding, examine_voters};
use crate::decide::roles::LeaderView;
use crate::decide::summary::{
    Code, HealthProblem, HealthSummarizer, InstanceState, ProblemSeverity, ServiceSummary,
    WriteAvailability,
};
use crate::decide::voters::Voter;
use crate::id::{InstanceName, Revision};
use crate::reason::ReasonField as _;
use crate::role::FencingProof;
use crate::spec::ServiceSpec;
use crate::state::approvals::ApprovalRequest;
use crate::state::version::OPEN_PROBLEMS_LEVEL;

/// The severity and text of a symptom that is currently present.
pub(super) struct SymptomDetails {
    pub severity: AlertSeverity,
    /// A sentence that describes the symptom, starting with the affected service or coordinator.
    pub description: String,
    /// The operator's next step.
    pub next_step: String,
}

/// The symptoms that are present or unknown at one moment, across the whole cluster.
pub(super) struct SymptomScan<'a> {
    pub view: &'a LeaderView<'a>,
    pub summaries: BTreeMap<String, ServiceSummary>,
    pub present: BTreeMap<Symptom, SymptomDetails>,
    unknown: BTreeSet<Symptom>,
    /// The services whose failover waits for approval.
    pub awaiting_approval: BTreeSet<String>,
}

fn symptom(kind: AlertKind, subject: &impl ToString) -> Symptom {
    Symptom { kind, subject: subject.to_string(), operation: None, part: String::new() }
}

pub(super) fn approval_symptom(request: &ApprovalRequest<'_>) -> Symptom {
    Symptom { operation: Some(request.id()), ..symptom(AlertKind::Approval, request.service) }
}

fn alert_severity(problem: &HealthProblem) -> AlertSeverity {
    match problem.severity {
        _ if problem.is_planned => Info,
        ProblemSeverity::Ok => Info,
        ProblemSeverity::Warning | ProblemSeverity::Unknown => Warning,
        ProblemSeverity::Critical => Critical,
    }
}

fn next_step_for(problem: &HealthProblem, service: &str) -> String {
    if problem.next.is_empty() {
        format!("regent status {service}")
    } else {
        problem.next.to_string()
    }
}

impl<'a> SymptomScan<'a> {
    /// Collects all current symptoms. Operations that ended before revision `since` are not
    /// announced. `active` contains the symptoms of open alerts.
    pub fn collect(
        view: &'a LeaderView<'a>,
        summaries: &HealthSummarizer,
        members: &AlertInfoByCoordinator,
        since: Revision,
        active: &BTreeSet<&Symptom>,
    ) -> Self {
        let (present, unknown, awaiting_approval) = Default::default();
        let mut scan =
            Self { view, summaries: BTreeMap::new(), present, unknown, awaiting_approval };
        scan.scan_approvals();
        let services = view.state.services();
        for summary in summaries.summarize_all(view, services.values().map(AsRef::as_ref)) {
            let spec = &services[&summary.service].spec;
            // A service that has never had a primary does not count as down.
            let record = view.state.records().get(&spec.name);
            if record.is_some_and(|it| it.since.is_some())
                || view.state.role_operations_of(&spec.name).any(|(_, it)| it.from.is_some())
            {
                scan.scan_writes(spec, &summary, active);
                scan.scan_region_lag(spec, &summary);
                scan.scan_other_problems(&summary, active);
            }
            scan.scan_failovers(&summary, since, active);
            scan.scan_persistent_problems(&summary);
            scan.set_approval_severities(&summary);
            scan.summaries.insert(spec.name.to_string(), summary);
        }
        scan.scan_coordinators(members);
        scan
    }

    pub fn is_absent(&self, symptom: &Symptom) -> bool {
        !self.present.contains_key(symptom) && !self.unknown.contains(symptom)
    }

    pub fn severity(&self, symptoms: &[Symptom]) -> AlertSeverity {
        symptoms.iter().filter_map(|it| Some(self.present.get(it)?.severity)).max().unwrap_or(Info)
    }

    fn add(
        &mut self,
        symptom: Symptom,
        severity: AlertSeverity,
        description: String,
        next_step: String,
    ) {
        self.present.insert(symptom, SymptomDetails { severity, description, next_step });
    }

    /// Adds `problem` as the symptom `key`. If several problems map to one symptom, the most urgent
    /// is kept.
    fn add_problem(&mut self, key: Symptom, service: &str, problem: &HealthProblem) {
        if self.present.get(&key).is_none_or(|it| it.severity < alert_severity(problem)) {
            self.add(
                key,
                alert_severity(problem),
                format!("{service}: {}", problem.what),
                next_step_for(problem, service),
            );
        }
    }

    fn scan_writes(
        &mut self,
        spec: &ServiceSpec,
        summary: &ServiceSummary,
        active: &BTreeSet<&Symptom>,
    ) {
        let Some(cause) = summary.problems.first().filter(|_| !summary.writes.is_as_declared())
        else {
            return;
        };
        let (name, why) = (&spec.name, &cause.what);
        let [outage, untested] =
            [AlertKind::Outage, AlertKind::WritesUnknown].map(|it| symptom(it, name));
        self.unknown.extend([outage.clone(), untested.clone()]);
        let next = summary.problems.iter().find(|it| !it.next.is_empty());
        let next = next.map_or_else(|| format!("regent status {name}"), |it| it.next.to_string());
        let writes = if summary.writes == WriteAvailability::Down { "takes" } else { "may take" };
        let asks = if self.awaiting_approval.contains(name.as_str()) {
            ", and its failover NEEDS APPROVAL"
        } else {
            ""
        };
        let fact = format!("{name} {writes} no writes{asks}: {why}");
        let is_silent = summary.instances.iter().all(|it| it.state == InstanceState::Silent);
        if summary.writes == WriteAvailability::Down
            || is_silent && cause.severity != ProblemSeverity::Unknown
        {
            self.add(outage, alert_severity(cause), fact, next);
        } else if !active.contains(&outage) {
            self.add(untested, alert_severity(cause), fact, next);
        }
    }

    /// Adds the symptoms that map directly from a problem in the health summary.
    fn scan_other_problems(&mut self, summary: &ServiceSummary, active: &BTreeSet<&Symptom>) {
        use AlertKind::{Backup, ClientsRefused, Degraded, Unprotected};
        let (name, kinds) =
            (summary.service.as_str(), [Unprotected, ClientsRefused, Backup, Degraded]);
        // An outage has its own alert, and it hides the reports on which these other symptoms
        // depend.
        if !summary.writes.is_as_declared() {
            let own = active.iter().filter(|it| it.subject == name && kinds.contains(&it.kind));
            return self.unknown.extend(own.map(|it| (*it).clone()));
        }
        for problem in &summary.problems {
            let Some(kind) = problem.code.alert_kind().filter(|it| kinds.contains(it)) else {
                continue;
            };
            let key = Symptom { part: problem.code.as_str().to_owned(), ..symptom(kind, &name) };
            self.add_problem(key, name, problem);
        }
    }

    fn set_approval_severities(&mut self, summary: &ServiceSummary) {
        for problem in summary.problems.iter().filter(|it| it.code == Code::ApprovalWaits) {
            let is_its =
                |it: &Symptom| it.kind == AlertKind::Approval && it.operation == problem.operation;
            for (_, sign) in self.present.iter_mut().filter(|(it, _)| is_its(it)) {
                sign.severity = alert_severity(problem);
            }
        }
    }

    /// Adds a symptom if coordinators are down and one more failure would end the majority. A
    /// complete cluster of one or two coordinators has no spare by choice, so it raises none.
    pub fn check_coordinator_redundancy(&mut self, voters: &[Voter]) {
        let is_short = |it: &ClusterRisk| match it {
            ClusterRisk::NoSpareNode { up_count, voter_count } => up_count < voter_count,
            _ => false,
        };
        if let Some(risk) = examine_voters(voters).into_iter().find(is_short) {
            let Advice { description, fix } = DoctorFinding::Cluster(risk).advice("");
            self.add(
                symptom(AlertKind::NoSpareNode, &"the coordinators"),
                Warning,
                description,
                fix,
            );
        }
    }

    /// Adds a symptom for each failover that has not been announced. The symptom then lasts until
    /// the old primary is back and the failover's problems are closed.
    fn scan_failovers(
        &mut self,
        summary: &ServiceSummary,
        since: Revision,
        active: &BTreeSet<&Symptom>,
    ) {
        let (state, name) = (self.view.state, &summary.service);
        for (id, row) in state.role_operations_of(name).filter(|(_, it)| !it.kind.is_switchover()) {
            let (Some(from), Some(to)) = (&row.from, &row.to) else { continue };
            let key = Symptom { operation: Some(id), ..symptom(AlertKind::Failover, name) };
            let is_news = !state.notification_outbox().has_reported_failover(&key)
                && row.history.last().is_some_and(|(_, changed, _)| *changed > since);
            let old = summary.instances.iter().find(|it| it.name == *from);
            let is_back = summary.primary.as_ref() == Some(from)
                || old.is_none_or(|it| it.state.is_working_standby());
            let open = summary
                .problems
                .iter()
                .find(|it| it.operation == Some(id) && it.code.alert_kind() == Some(key.kind));
            let is_over = open.is_none() && is_back && summary.writes == WriteAvailability::Ok;
            if is_news || active.contains(&key) && !is_over {
                let is_drill = state.is_caused_by_drill(name, id, row);
                // Below this feature level, the replicated state stores no problems for a failover,
                // so use only the failover's recorded proofs.
                let is_unproven = match state.feature_level() >= OPEN_PROBLEMS_LEVEL {
                    true => old.is_some_and(|it| it.is_old_primary),
                    false => row.out == Some(FencingProof::Approved),
                };
                let severity = match open {
                    _ if is_drill => Info,
                    Some(problem) => alert_severity(problem),
                    None if state.feature_level() < OPEN_PROBLEMS_LEVEL
                        && (is_unproven || row.loss.ms != Some(0)) =>
                    {
                        Critical
                    }
                    None => Warning,
                };
                let fact =
                    wording::describe_failover(summary, (from, to), row, (is_drill, is_unproven));
                let next = open.map(|it| format!(", then {}", it.next)).unwrap_or_default();
                self.add(key, severity, fact, format!("regent report {id}{next}"));
            }
        }
    }

    /// Adds a symptom for each region whose replication lag is a problem in the health summary. A
    /// lag that is not measured yet counts as unknown, so it resolves no alert.
    fn scan_region_lag(&mut self, spec: &ServiceSpec, summary: &ServiceSummary) {
        let name = &summary.service;
        for (region, lag) in summary.regions.iter().filter(|_| spec.policy.placement.rpo_ms > 0) {
            let key = Symptom { part: region.clone(), ..symptom(AlertKind::Lag, name) };
            let is_measured =
                summary.writes == WriteAvailability::Ok && lag.is_some_and(|it| !it.is_lower_bound);
            if !is_measured {
                self.unknown.insert(key.clone());
            }
            let is_its = |it: &&HealthProblem| {
                it.code.alert_kind() == Some(key.kind)
                    && it.what.field("region") == Some(&region.value())
            };
            if let Some(problem) = summary
                .problems
                .iter()
                .find(is_its)
                .filter(|_| summary.writes == WriteAvailability::Ok)
            {
                self.add_problem(key, name.as_str(), problem);
            }
        }
    }

    /// Adds the symptoms that stay visible during an outage: WAL archive faults, expiring
    /// certificates, repeated failures and failed drills.
    fn scan_persistent_problems(&mut self, summary: &ServiceSummary) {
        let name = &summary.service;
        let archive = symptom(AlertKind::Archive, name);
        let certificate = |instance: &InstanceName| Symptom {
            part: instance.to_string(),
            ..symptom(AlertKind::Certificate, name)
        };
        if summary.writes != WriteAvailability::Ok {
            self.unknown.insert(archive.clone());
        }
        let silent = summary.instances.iter().filter(|it| it.state == InstanceState::Silent);
        self.unknown.extend(silent.map(|it| certificate(&it.name)));
        for problem in &summary.problems {
            let key = match (problem.code.alert_kind(), &problem.instance) {
                (Some(AlertKind::Archive), _) => archive.clone(),
                (Some(AlertKind::Certificate), Some(instance)) => certificate(instance),
                (Some(kind @ (AlertKind::RepeatedFailure | AlertKind::DrillFailed)), _) => {
                    symptom(kind, name)
                }
                _ => continue,
            };
            self.add_problem(key, name.as_str(), problem);
        }
    }

    fn scan_approvals(&mut self) {
        for request in self.view.state.approval_requests().filter(|it| it.is_open) {
            let ApprovalRequest { service, kind, approval, .. } = &request;
            let votes = approval.terms.iter().flat_map(|it| &it.votes);
            let waits = match Vec::from_iter(votes.map(|it| it.by.to_string())).join(" and ") {
                none if none.is_empty() => "waits for approval".to_owned(),
                given => format!("has the approval of {given}, and waits for another approver"),
            };
            let fact = format!("{service}: a {kind} request {waits}. {}", approval.question);
            let next = format!("regent approvals show {service}");
            if *kind == "failover" {
                self.awaiting_approval.insert(service.to_string());
            }
            self.add(approval_symptom(&request), Warning, fact, next);
        }
    }

    fn scan_coordinators(&mut self, members: &AlertInfoByCoordinator) {
        for (node, facts) in members {
            let key = symptom(AlertKind::Certificate, &format!("node {node}"));
            match facts {
                None => _ = self.unknown.insert(key),
                Some(facts) if facts.expiring_certificates.is_empty() => {}
                Some(facts) => {
                    let fact =
                        format!("coordinator {node}: {}", facts.expiring_certificates.join("; "));
                    self.add(key, Warning, fact, "regent doctor".to_owned());
                }
            }
        }
    }
}
