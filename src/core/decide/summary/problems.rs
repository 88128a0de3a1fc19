//! The problems of a service beside the cause of an outage, each with the operator's next step.

use std::collections::BTreeMap;

use super::evidence::Evidence;
use super::value::{InstanceState, Problem, ServiceSummary, Severity, Writes};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::SyncSet;
use crate::role::condition::{Condition, ConditionKind};
use crate::role::observe::Run;
use crate::spec::Mode;
use crate::state::State;
use crate::state::approvals::{ApprovalRequest, Subject};

/// Conditions that describe a declared or a passing state.
const REMARKS: [ConditionKind; 3] =
    [ConditionKind::ReplayDelayed, ConditionKind::SettingOverridden, ConditionKind::Copying];
/// A standby that streams and is this far behind, in receiving or in replay, slows a failover.
const LAGGING_BYTES: u64 = 64 << 20;

/// Open approval requests and drills by service. Finding them takes one pass over all rows.
pub(super) struct OpenWork<'a> {
    requests: BTreeMap<&'a str, Vec<ApprovalRequest<'a>>>,
    drills: BTreeMap<&'a ServiceName, Revision>,
}

impl<'a> OpenWork<'a> {
    pub fn of(state: &'a State) -> Self {
        let mut requests = BTreeMap::<_, Vec<_>>::new();
        for request in state.approval_requests().filter(|it| it.is_open) {
            // The request of a pair is shown with its lost site.
            let site = request.from.filter(|_| request.subject == Subject::Takeover);
            requests.entry(site.unwrap_or(request.service.as_str())).or_default().push(request);
        }
        let drills = state.drills().iter().filter(|(_, row)| row.is_active());
        Self { requests, drills: drills.map(|(id, row)| (&row.plan.service, *id)).collect() }
    }
}

pub(super) fn condition(instance: &InstanceName, found: &Condition) -> Reason {
    reason!(health_condition, instance, kind = found.kind.as_str(), detail = found.detail)
}

fn warning(what: Reason, next: Reason) -> Problem {
    Problem { severity: Severity::Warning, what, next }
}

fn remark(what: Reason, next: Reason) -> Problem {
    Problem { severity: Severity::Ok, what, next }
}

impl Evidence<'_> {
    /// Adds to the cause of an outage, in the order in which an operator needs them.
    pub fn add_problems(&self, summary: &mut ServiceSummary, open: &OpenWork<'_>) {
        let mut found = self.operations(open);
        found.extend(self.protection(summary));
        if self.has_heard_all && summary.primary.is_some() {
            found.extend(self.standbys(summary));
        }
        for one in &self.spec.instances {
            for held in self.report(&one.name).into_iter().flat_map(|seen| &seen.conditions) {
                let problem = if REMARKS.contains(&held.kind) { remark } else { warning };
                found.push(problem(condition(&one.name, held), Reason::NONE));
            }
        }
        found.retain(|it| summary.problems.iter().all(|cause| cause.what != it.what));
        summary.problems.extend(found);
    }

    fn operations(&self, open: &OpenWork<'_>) -> Vec<Problem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        let requests = open.requests.get(service.as_str()).map_or(&[][..], Vec::as_slice);
        for request in requests {
            let terms = request.approval.terms.as_ref();
            let have = terms.map_or(0, |it| it.votes.len());
            let (kind, need) = (request.kind, terms.map_or(1, |it| it.rules.needed));
            let candidate = self.spec.instance(&request.approval.candidate);
            let what = match (request.subject, candidate) {
                (Subject::RoleChange(_), Some(it)) => {
                    let (to, region) = (&it.name, &it.locality.region);
                    reason!(health_failover_asks, to, region, have, need)
                }
                _ => reason!(health_asks, kind, have, need),
            };
            found.push(warning(what, reason!(next_approvals_show, service = request.service)));
        }
        let asks = requests.iter().any(|it| matches!(it.subject, Subject::RoleChange(_)));
        if let Some(row) = self.role_change().filter(|_| !asks) {
            let answer = row.approval.as_ref().and_then(|it| it.answer.as_ref());
            let next = reason!(next_approvals_show, service);
            found.push(match answer.filter(|_| row.to.is_none()) {
                Some(answer) if answer.granted => warning(reason!(health_awaits_proof), next),
                Some(answer) => warning(reason!(health_denied, by = answer.by), next),
                None => remark(
                    reason!(health_role_change, kind = row.kind.name()),
                    reason!(next_wait_or_explain, service),
                ),
            });
        }
        let work = self.view.state.upkeep().get(service).and_then(|row| row.open_work());
        if let Some((work, why)) = work.and_then(|it| Some((it, it.waits_for.as_ref()?))) {
            let what = reason!(health_work_waits, kind = work.kind.name(), id = work.id, why);
            found.push(warning(what, reason!(next_end_wait, service)));
        }
        if let Some(id) = open.drills.get(service) {
            found.push(remark(reason!(health_drill, id), reason!(next_drill_show, id)));
        }
        found
    }

    fn protection(&self, summary: &ServiceSummary) -> Vec<Problem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        if self.service.quarantine.is_some() {
            found.push(warning(reason!(health_quarantined), reason!(next_services_show, service)));
        }
        let Some(role) = self.role else { return found };
        if let Some(pause) = &role.paused {
            let what = reason!(health_paused, by = pause.by, why = pause.reason);
            found.push(warning(what, reason!(next_resume, service)));
        }
        if let Some(freeze) = self.view.state.freeze_of(service, self.view.wall) {
            found.push(remark(reason!(health_frozen, freeze), Reason::NONE));
        }
        if role.set.as_ref().is_some_and(SyncSet::is_degraded) {
            found.push(warning(reason!(health_unprotected), reason!(next_start_standby)));
        }
        let tampered = self.primary_report().map_or("", |seen| &seen.tampered);
        if !tampered.is_empty() && self.spec.policy.mode == Mode::Quorum {
            found.push(warning(reason!(health_tampered, how = tampered), Reason::NONE));
        }
        let rpo_ms = self.spec.policy.placement.rpo_ms;
        for (region, lag) in summary.regions.iter().filter(|_| rpo_ms > 0) {
            if let Some(lag) = lag.filter(|lag| lag.ms > rpo_ms) {
                let what = reason!(health_region_behind, region, lag_ms = lag.ms, rpo_ms);
                found.push(warning(what, reason!(next_check_link, region)));
            }
        }
        let closed =
            self.spec.instances.iter().filter(|it| self.view.state.is_closed(&it.locality));
        let instances: Vec<_> = closed.map(|it| &it.name).collect();
        if !instances.is_empty() {
            found.push(remark(reason!(health_evacuated, instances), Reason::NONE));
        }
        found
    }

    fn standbys(&self, summary: &ServiceSummary) -> Vec<Problem> {
        let (service, mut found) = (&self.spec.name, Vec::new());
        let (mut silent, mut idle, mut lagging) = (Vec::new(), Vec::new(), Vec::new());
        for it in summary.instances.iter().filter(|it| Some(&it.name) != summary.primary.as_ref()) {
            let bytes =
                it.lag.map_or(0, |lag| lag.bytes).saturating_add(it.replay_bytes.unwrap_or(0));
            match it.state {
                InstanceState::Silent => match self.silent_quarantine(&it.name) {
                    // Without a primary that runs, its data may be the last copy.
                    Some(what)
                        if self.primary_report().is_some_and(|it| it.run == Run::Primary) =>
                    {
                        found.push(warning(
                            what,
                            reason!(next_clone_quarantined, service, instance = it.name),
                        ));
                    }
                    Some(what) => found.push(warning(what, reason!(next_explain, service))),
                    None => silent.push(&it.name),
                },
                InstanceState::Streaming if bytes >= LAGGING_BYTES => lagging.push(&it.name),
                InstanceState::Streaming | InstanceState::Delayed => {}
                // That follows from the outage.
                InstanceState::Runs(Run::Standby) if summary.writes != Writes::Ok => {}
                state => {
                    idle.push(reason!(health_instance, instance = it.name, state = state.as_str()))
                }
            }
        }
        if !silent.is_empty() {
            let next = reason!(next_check_hosts, instances = silent);
            found.push(warning(reason!(health_silent, instances = silent), next));
        }
        if !idle.is_empty() {
            let what = reason!(health_not_replicating, instances = idle);
            found.push(warning(what, reason!(next_explain, service)));
        }
        if !lagging.is_empty() {
            let what = reason!(health_lagging, instances = lagging, mib = LAGGING_BYTES >> 20);
            found.push(warning(what, reason!(next_explain, service)));
        }
        found
    }
}
