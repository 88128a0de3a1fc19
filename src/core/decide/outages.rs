//! Detects when a service accepts no writes, and records each outage in the Raft log after it ends.
//!
//! A failover or switchover can be shorter than the interval between two checks, so its times are
//! taken from its operation record. That record is also a new Raft leader's only source for when an
//! outage began.

use std::collections::BTreeMap;

use super::LeaderDecision;
use super::health::{LeaderTenure, ServiceHealth};
use super::roles::LeaderView;
use super::roles::verdict::{self, PrimaryHealthVerdict};
use crate::calendar::TimeSpan;
use crate::command::{ServiceCommand, StateCommand};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::role::observe::ServerRunState;
use crate::role::{FenceKind, RoleChangePhase};
use crate::state::recovery::Outage;
use crate::state::role::row::RoleOperation;
use crate::state::version::{DRILLS_LEVEL, LOSS_MEASUREMENT_LEVEL};
use crate::time::WallMs;

/// Conditions that prevent a running primary from accepting writes.
const WRITE_BLOCKING_CONDITIONS: [ConditionKind; 4] = [
    ConditionKind::DiskStalled,
    ConditionKind::RpoBlocks,
    ConditionKind::CommitsWait,
    ConditionKind::WritesRefused,
];

/// Tracks the outages of all services in the Raft leader's memory.
#[derive(Clone, Debug, Default)]
pub struct OutageTracker {
    tenure: LeaderTenure,
    services: BTreeMap<ServiceName, ServiceOutageState>,
}

#[derive(Clone, Debug, Default)]
struct ServiceOutageState {
    /// When a primary of the service last reported that it was healthy.
    last_healthy_at: Option<WallMs>,
    /// The ongoing outage, if any: when the leader detected it, the primary at that time, and the
    /// cause.
    ongoing_outage: Option<(WallMs, InstanceName, &'static str)>,
    /// Id of the newest operation that has been checked for an outage.
    last_checked_operation: Option<Revision>,
}

impl OutageTracker {
    /// Checks every service, and returns the commands that record finished outages and measured
    /// data loss.
    pub fn decide(&mut self, view: &LeaderView<'_>) -> LeaderDecision {
        let mut decision = LeaderDecision::default();
        if !self.tenure.is_warmed_up(view) || view.state.cluster_row().feature_level < DRILLS_LEVEL
        {
            self.services.clear();
            return decision;
        }
        if self.services.len() > view.state.roles().len() {
            self.services.retain(|name, _| view.state.roles().contains_key(name));
        }
        for name in view.state.roles().keys() {
            let Ok(health) = ServiceHealth::of(view, name) else { continue };
            super::admissions::propose_audit_records(&health, &mut decision);
            super::losses::close_resolved_problems(&health, &mut decision);
            if view.state.feature_level() >= LOSS_MEASUREMENT_LEVEL {
                let is_new = view.state.records().get(name).is_none_or(|row| row.since.is_none());
                if is_new && health.role.promoted.is_some() {
                    let text = format!(
                        "{name}: the service has a primary; recording its outages from now on"
                    );
                    decision.propose(
                        StateCommand::Service(name.clone(), ServiceCommand::BeginRecord),
                        text,
                    );
                }
                super::losses::record_losses(&health, &mut decision);
            }
            for outage in
                self.services.entry(name.clone()).or_default().collect_ended_outages(&health)
            {
                let text = format!(
                    "{name}: the service accepted no writes for {} ms ({}); recording the outage",
                    outage.span.length_ms(),
                    outage.cause
                );
                decision.propose(
                    StateCommand::Service(
                        name.clone(),
                        ServiceCommand::RecordOutage { outage: Box::new(outage) },
                    ),
                    text,
                );
            }
        }
        decision
    }
}

/// Returns why the service accepts no writes, or `None` if it accepts them. A primary is assumed to
/// accept writes if only its agent has stopped reporting.
fn outage_cause(health: &ServiceHealth<'_>) -> Option<&'static str> {
    let ServiceHealth { view, spec, role, primary } = health;
    if view.state.cutovers().get(&spec.name).is_some_and(|it| it.stops_writes()) {
        return Some("cutover");
    }
    let (found, seen) = (
        verdict::diagnose_primary(spec, &spec.name, primary, view.facts, view.now).verdict,
        health.fresh_report(primary),
    );
    if found.calls_for_failover()
        || found == PrimaryHealthVerdict::PrimaryStopped
        || found == PrimaryHealthVerdict::NotEnoughObservers && role.lease.is_none()
    {
        return Some(found.as_str());
    }
    if !role.routes_open || seen.is_some_and(|seen| seen.run_state != ServerRunState::Primary) {
        return Some(PrimaryHealthVerdict::PrimaryRestarting.as_str());
    }
    let stops_clients = |found: &InstanceCondition| !found.is_test_commit_locked;
    WRITE_BLOCKING_CONDITIONS
        .into_iter()
        .find(|kind| seen.is_some_and(|seen| seen.condition(*kind).is_some_and(stops_clients)))
        .map(ConditionKind::as_str)
}

impl ServiceOutageState {
    /// Updates the state from the service's current health, and returns the outages that have
    /// ended.
    fn collect_ended_outages(&mut self, health: &ServiceHealth<'_>) -> Vec<Outage> {
        let ServiceHealth { view, spec, role, primary } = *health;
        if let Some(cause) = outage_cause(health) {
            // The time before the service's first primary does not count as an outage.
            if self.last_healthy_at.is_some() || role.promoted.is_some() {
                self.ongoing_outage.get_or_insert_with(|| (view.wall, primary.clone(), cause));
            }
            return Vec::new();
        }
        let fact = view.facts.latest_report(&spec.name, primary);
        let Some(fact) = fact.filter(|fact| verdict::is_report_fresh(fact, view.now)) else {
            // The primary's agent is not reporting, but no failure was detected through the
            // standbys. So the primary was still healthy one detection interval ago.
            if self.ongoing_outage.is_none() {
                self.last_healthy_at = self
                    .last_healthy_at
                    .map(|at| at.max(WallMs(view.wall.0.saturating_sub(DETECTION_DELAY_MS))));
            }
            return Vec::new();
        };
        let mut over = self.role_change_outages(health);
        if let Some((detected_at, from, cause)) = self.ongoing_outage.take() {
            let span =
                TimeSpan { from: self.last_healthy_at.unwrap_or(detected_at), until: view.wall };
            let plain = Outage {
                span,
                detected_at,
                from,
                cause: cause.to_owned(),
                operation: None,
                lost_ms: Some(0),
                planned_ms: 0,
                approval_ms: None,
            };
            match &mut over[..] {
                [] => over.push(plain),
                [first, ..] if detected_at < first.detected_at => {
                    if !first.is_intended() {
                        first_verdict(health, detected_at)
                            .unwrap_or(cause)
                            .clone_into(&mut first.cause);
                    }
                    first.detected_at = detected_at;
                }
                _ => {}
            }
            // The outage can outlast the role change, because the new primary's commits may have
            // waited for a standby.
            if let Some(last) =
                over.last_mut().filter(|last| view.wall.0 > last.span.until.0 + DETECTION_DELAY_MS)
            {
                last.span.until = view.wall;
            }
        }
        over.iter_mut().for_each(|it| it.span.from = it.span.from.min(it.detected_at));
        if fact.observation.probe.is_answered() {
            self.last_healthy_at =
                Some(WallMs(view.wall.0.saturating_sub(fact.age(view.now).as_ms())));
        }
        over
    }

    /// Returns the outages of completed failovers and switchovers that are not yet recorded.
    fn role_change_outages(&mut self, health: &ServiceHealth<'_>) -> Vec<Outage> {
        let (state, name) = (health.view.state, &health.spec.name);
        if self.last_checked_operation == health.role.operation {
            return Vec::new();
        }
        let recorded =
            state.records().get(name).and_then(|row| row.outages.back()).map(|it| it.span.until);
        let (before, mut over) = (self.last_checked_operation, Vec::new());
        for (id, row) in state
            .role_operations_of(name)
            .filter(|(id, row)| Some(*id) > before && !row.phase.is_before_fence())
        {
            self.last_checked_operation = Some(id);
            let Some(mut outage) =
                outage_of_operation(id, row).filter(|it| Some(it.span.until) > recorded)
            else {
                continue;
            };
            if !row.kind.is_switchover() {
                outage.span.from =
                    outage.span.from.min(self.last_healthy_at.unwrap_or(outage.span.from));
            }
            if state.is_caused_by_drill(name, id, row) {
                "drill".clone_into(&mut outage.cause);
            }
            over.push(outage);
        }
        over
    }
}

/// Time within which the leader notices that a primary has failed, or that a new primary is
/// healthy.
const DETECTION_DELAY_MS: u64 = 1_000;

/// Returns the diagnosis that triggered the first automatic failover of an outage. The operation
/// that ended the outage may be a later one, started by an operator or by a second failure.
fn first_verdict<'a>(health: &ServiceHealth<'a>, detected_at: WallMs) -> Option<&'a str> {
    health.view.state.role_operations_of(&health.spec.name).find_map(|(_, row)| {
        let FenceKind::Failover { verdict, .. } = &row.kind else { return None };
        let is_of_outage = row.history.first()?.2.0 + DETECTION_DELAY_MS >= detected_at.0;
        (is_of_outage && verdict != "operator").then_some(verdict.as_str())
    })
}

fn outage_of_operation(id: Revision, row: &RoleOperation) -> Option<Outage> {
    let first = |phases: &[RoleChangePhase]| {
        row.history.iter().find(|(phase, ..)| phases.contains(phase)).map(|(.., at)| *at)
    };
    let (from, cause) = match &row.kind {
        FenceKind::Switchover { .. } => {
            (first(&[RoleChangePhase::Drain, RoleChangePhase::Fence])?, "switchover")
        }
        FenceKind::Failover { verdict, .. } => {
            (first(&[RoleChangePhase::Prepare, RoleChangePhase::Fence])?, verdict.as_str())
        }
    };
    Some(Outage {
        span: TimeSpan { from, until: first(&[RoleChangePhase::Repair])? },
        detected_at: from,
        from: row.from.clone()?,
        cause: cause.to_owned(),
        operation: Some(id),
        lost_ms: row.loss.ms,
        planned_ms: 0,
        approval_ms: None,
    })
}
