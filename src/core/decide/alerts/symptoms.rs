//! The symptoms of all services and nodes at one look. The list of problems gives them their severities.
//! Missing evidence never makes a symptom absent.

use std::collections::{BTreeMap, BTreeSet};

use super::Members;
use super::wording;
use crate::alert::AlertSeverity::{self, Critical, Info, Warning};
use crate::alert::{AlertKind, Symptom};
use crate::decide::doctor::{Advice, ClusterRisk, Finding, examine_voters};
use crate::decide::roles::View;
use crate::decide::summary::{
    Code, InstanceState, Problem, ServiceSummary, Severity, Summaries, Writes,
};
use crate::decide::voters::Voter;
use crate::id::{InstanceName, Revision};
use crate::reason::Field as _;
use crate::role::OutProof;
use crate::spec::ServiceSpec;
use crate::state::approvals::ApprovalRequest;
use crate::state::version::PROBLEMS_LEVEL;

/// How a symptom shows at this look.
pub(super) struct Sign {
    pub severity: AlertSeverity,
    /// A sentence that begins with the subject.
    pub fact: String,
    /// The operator's next step.
    pub next: String,
}

pub(super) struct Survey<'a> {
    pub view: &'a View<'a>,
    pub summaries: BTreeMap<String, ServiceSummary>,
    pub present: BTreeMap<Symptom, Sign>,
    unknown: BTreeSet<Symptom>,
    /// The services whose failover waits for approval.
    pub asking: BTreeSet<String>,
}

fn symptom(kind: AlertKind, subject: &impl ToString) -> Symptom {
    Symptom { kind, subject: subject.to_string(), operation: None, part: String::new() }
}

pub(super) fn of_request(request: &ApprovalRequest<'_>) -> Symptom {
    Symptom { operation: Some(request.id()), ..symptom(AlertKind::Approval, request.service) }
}

fn urgency(problem: &Problem) -> AlertSeverity {
    match problem.severity {
        _ if problem.is_planned => Info,
        Severity::Ok => Info,
        Severity::Warning | Severity::Unknown => Warning,
        Severity::Critical => Critical,
    }
}

fn next_of(problem: &Problem, service: &str) -> String {
    if problem.next.is_empty() {
        format!("regent status {service}")
    } else {
        problem.next.to_string()
    }
}

impl<'a> Survey<'a> {
    /// Operations that ended before `since` are no news. `active` has the symptoms of open alerts.
    pub fn take(
        view: &'a View<'a>,
        summaries: &Summaries,
        members: &Members,
        since: Revision,
        active: &BTreeSet<&Symptom>,
    ) -> Self {
        let (present, unknown, asking) = Default::default();
        let mut survey = Self { view, summaries: BTreeMap::new(), present, unknown, asking };
        survey.approvals();
        let services = view.state.services();
        for summary in summaries.of(view, services.values().map(AsRef::as_ref)) {
            let spec = &services[&summary.service].spec;
            // A service is not down before its first primary.
            let record = view.state.records().get(&spec.name);
            if record.is_some_and(|it| it.since.is_some())
                || view.state.operations_of(&spec.name).any(|(_, it)| it.from.is_some())
            {
                survey.writes(spec, &summary, active);
                survey.lag(spec, &summary);
                survey.others(&summary, active);
            }
            survey.failovers(&summary, since, active);
            survey.lasting(&summary);
            survey.weigh_approvals(&summary);
            survey.summaries.insert(spec.name.to_string(), summary);
        }
        survey.nodes(members);
        survey
    }

    pub fn is_absent(&self, symptom: &Symptom) -> bool {
        !self.present.contains_key(symptom) && !self.unknown.contains(symptom)
    }

    pub fn severity(&self, symptoms: &[Symptom]) -> AlertSeverity {
        symptoms.iter().filter_map(|it| Some(self.present.get(it)?.severity)).max().unwrap_or(Info)
    }

    fn add(&mut self, symptom: Symptom, severity: AlertSeverity, fact: String, next: String) {
        self.present.insert(symptom, Sign { severity, fact, next });
    }

    /// Of several problems with one symptom, the most urgent one counts.
    fn list(&mut self, key: Symptom, service: &str, problem: &Problem) {
        if self.present.get(&key).is_none_or(|it| it.severity < urgency(problem)) {
            self.add(
                key,
                urgency(problem),
                format!("{service}: {}", problem.what),
                next_of(problem, service),
            );
        }
    }

    fn writes(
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
        let writes = if summary.writes == Writes::Down { "takes" } else { "may take" };
        let asks = if self.asking.contains(name.as_str()) {
            ", and its failover NEEDS APPROVAL"
        } else {
            ""
        };
        let fact = format!("{name} {writes} no writes{asks}: {why}");
        let is_silent = summary.instances.iter().all(|it| it.state == InstanceState::Silent);
        if summary.writes == Writes::Down || is_silent && cause.severity != Severity::Unknown {
            self.add(outage, urgency(cause), fact, next);
        } else if !active.contains(&outage) {
            self.add(untested, urgency(cause), fact, next);
        }
    }

    /// The problems whose alerts need no more than the list says.
    fn others(&mut self, summary: &ServiceSummary, active: &BTreeSet<&Symptom>) {
        use AlertKind::{Backup, ClientsRefused, Degraded, Unprotected};
        let (name, kinds) =
            (summary.service.as_str(), [Unprotected, ClientsRefused, Backup, Degraded]);
        // An outage has its own alert, and hides the reports that the others rest on.
        if !summary.writes.is_as_declared() {
            let own = active.iter().filter(|it| it.subject == name && kinds.contains(&it.kind));
            return self.unknown.extend(own.map(|it| (*it).clone()));
        }
        for problem in &summary.problems {
            let Some(kind) = problem.code.alert().filter(|it| kinds.contains(it)) else { continue };
            let key = Symptom { part: problem.code.as_str().to_owned(), ..symptom(kind, &name) };
            self.list(key, name, problem);
        }
    }

    fn weigh_approvals(&mut self, summary: &ServiceSummary) {
        for problem in summary.problems.iter().filter(|it| it.code == Code::ApprovalWaits) {
            let is_its =
                |it: &Symptom| it.kind == AlertKind::Approval && it.operation == problem.operation;
            for (_, sign) in self.present.iter_mut().filter(|(it, _)| is_its(it)) {
                sign.severity = urgency(problem);
            }
        }
    }

    /// A cluster of one or two nodes has no spare by choice.
    pub fn spare_node(&mut self, voters: &[Voter]) {
        let is_short = |it: &ClusterRisk| match it {
            ClusterRisk::NoSpareNode { up_count, voter_count } => up_count < voter_count,
            _ => false,
        };
        if let Some(risk) = examine_voters(voters).into_iter().find(is_short) {
            let Advice { what, fix } = Finding::Cluster(risk).advice("");
            self.add(symptom(AlertKind::NoSpareNode, &"the coordinators"), Warning, what, fix);
        }
    }

    /// A failover is a symptom until it is announced, and then until the old primary is back and none of its
    /// problems is open.
    fn failovers(
        &mut self,
        summary: &ServiceSummary,
        since: Revision,
        active: &BTreeSet<&Symptom>,
    ) {
        let (state, name) = (self.view.state, &summary.service);
        for (id, row) in state.operations_of(name).filter(|(_, it)| !it.kind.is_planned()) {
            let (Some(from), Some(to)) = (&row.from, &row.to) else { continue };
            let key = Symptom { operation: Some(id), ..symptom(AlertKind::Failover, name) };
            let is_news = !state.outbox().has_announced(&key)
                && row.history.last().is_some_and(|(_, changed, _)| *changed > since);
            let old = summary.instances.iter().find(|it| it.name == *from);
            let is_back = summary.primary.as_ref() == Some(from)
                || old.is_none_or(|it| it.state.replicates());
            let open = summary
                .problems
                .iter()
                .find(|it| it.operation == Some(id) && it.code.alert() == Some(key.kind));
            let is_over = open.is_none() && is_back && summary.writes == Writes::Ok;
            if is_news || active.contains(&key) && !is_over {
                let is_drill = state.is_of_drill(name, id, row);
                // Below that level the log keeps no problem of a failover, so its proofs alone count.
                let is_unproven = match state.level() >= PROBLEMS_LEVEL {
                    true => old.is_some_and(|it| it.is_old_primary),
                    false => row.out == Some(OutProof::Approved),
                };
                let severity = match open {
                    _ if is_drill => Info,
                    Some(problem) => urgency(problem),
                    None if state.level() < PROBLEMS_LEVEL
                        && (is_unproven || row.loss.ms != Some(0)) =>
                    {
                        Critical
                    }
                    None => Warning,
                };
                let fact = wording::failover(summary, (from, to), row, (is_drill, is_unproven));
                let next = open.map(|it| format!(", then {}", it.next)).unwrap_or_default();
                self.add(key, severity, fact, format!("regent report {id}{next}"));
            }
        }
    }

    /// The list says whether a region lags. A lag that is not measured yet resolves no alert.
    fn lag(&mut self, spec: &ServiceSpec, summary: &ServiceSummary) {
        let name = &summary.service;
        for (region, lag) in summary.regions.iter().filter(|_| spec.policy.placement.rpo_ms > 0) {
            let key = Symptom { part: region.clone(), ..symptom(AlertKind::Lag, name) };
            let is_measured =
                summary.writes == Writes::Ok && lag.is_some_and(|it| !it.is_lower_bound);
            if !is_measured {
                self.unknown.insert(key.clone());
            }
            let is_its = |it: &&Problem| {
                it.code.alert() == Some(key.kind)
                    && it.what.field("region") == Some(&region.value())
            };
            if let Some(problem) =
                summary.problems.iter().find(is_its).filter(|_| summary.writes == Writes::Ok)
            {
                self.list(key, name.as_str(), problem);
            }
        }
    }

    /// The problems that an outage does not hide.
    fn lasting(&mut self, summary: &ServiceSummary) {
        let name = &summary.service;
        let archive = symptom(AlertKind::Archive, name);
        let certificate = |instance: &InstanceName| Symptom {
            part: instance.to_string(),
            ..symptom(AlertKind::Certificate, name)
        };
        if summary.writes != Writes::Ok {
            self.unknown.insert(archive.clone());
        }
        let silent = summary.instances.iter().filter(|it| it.state == InstanceState::Silent);
        self.unknown.extend(silent.map(|it| certificate(&it.name)));
        for problem in &summary.problems {
            let key = match (problem.code.alert(), &problem.instance) {
                (Some(AlertKind::Archive), _) => archive.clone(),
                (Some(AlertKind::Certificate), Some(instance)) => certificate(instance),
                (Some(kind @ (AlertKind::RepeatedFailure | AlertKind::DrillFailed)), _) => {
                    symptom(kind, name)
                }
                _ => continue,
            };
            self.list(key, name.as_str(), problem);
        }
    }

    fn approvals(&mut self) {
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
                self.asking.insert(service.to_string());
            }
            self.add(of_request(&request), Warning, fact, next);
        }
    }

    fn nodes(&mut self, members: &Members) {
        for (node, facts) in members {
            let key = symptom(AlertKind::Certificate, &format!("node {node}"));
            match facts {
                None => _ = self.unknown.insert(key),
                Some(facts) if facts.expiring.is_empty() => {}
                Some(facts) => {
                    let fact = format!("coordinator {node}: {}", facts.expiring.join("; "));
                    self.add(key, Warning, fact, "regent doctor".to_owned());
                }
            }
        }
    }
}
