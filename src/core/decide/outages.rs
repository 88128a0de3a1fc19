//! The leader notes when a service takes no writes, and records each such time when it is over.
//!
//! A role change can be shorter than the time between two looks, so its times come from its operation. A new
//! leader knows the beginning of an outage only from there.

use std::collections::BTreeMap;

use super::Decision;
use super::health::{Health, Tenure};
use super::roles::View;
use super::roles::verdict::{self, Verdict};
use crate::calendar::Span;
use crate::command::{Command, ServiceCommand};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::role::condition::{Condition, ConditionKind};
use crate::role::observe::Run;
use crate::role::{FenceKind, Phase};
use crate::state::recovery::Outage;
use crate::state::role::row::Operation;
use crate::state::version::{DRILLS_LEVEL, MEASURES_LEVEL};
use crate::time::WallMs;

/// What keeps a primary that runs from taking writes.
const BLOCK: [ConditionKind; 4] = [
    ConditionKind::DiskStalled,
    ConditionKind::RpoBlocks,
    ConditionKind::CommitsWait,
    ConditionKind::WritesRefused,
];

/// The leader's memory between looks.
#[derive(Clone, Debug, Default)]
pub struct Outages {
    tenure: Tenure,
    services: BTreeMap<ServiceName, Watched>,
}

#[derive(Clone, Debug, Default)]
struct Watched {
    /// When a primary last reported that it is well.
    well_at: Option<WallMs>,
    /// Since when the leader knows that none is, the primary then, and why.
    down: Option<(WallMs, InstanceName, &'static str)>,
    /// The newest operation that was looked at.
    counted: Option<Revision>,
}

impl Outages {
    /// What to propose now.
    pub fn decide(&mut self, view: &View<'_>) -> Decision {
        let mut decision = Decision::default();
        if !self.tenure.has_heard_all(view) || view.state.cluster().feature_level < DRILLS_LEVEL {
            self.services.clear();
            return decision;
        }
        if self.services.len() > view.state.roles().len() {
            self.services.retain(|name, _| view.state.roles().contains_key(name));
        }
        for name in view.state.roles().keys() {
            let Ok(health) = Health::of(view, name) else { continue };
            super::admissions::record(&health, &mut decision);
            super::losses::close(&health, &mut decision);
            if view.state.level() >= MEASURES_LEVEL {
                let is_new = view.state.records().get(name).is_none_or(|row| row.since.is_none());
                if is_new && health.role.promoted.is_some() {
                    let text = format!(
                        "{name}: the service has a primary; recording its outages from now on"
                    );
                    decision
                        .propose(Command::Service(name.clone(), ServiceCommand::BeginRecord), text);
                }
                super::losses::record(&health, &mut decision);
            }
            for outage in self.services.entry(name.clone()).or_default().look(&health) {
                let text = format!(
                    "{name}: the service accepted no writes for {} ms ({}); recording the outage",
                    outage.span.length_ms(),
                    outage.cause
                );
                decision.propose(
                    Command::Service(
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

/// Why a service takes no writes. A primary whose agent alone is silent counts as taking them.
fn trouble(health: &Health<'_>) -> Option<&'static str> {
    let Health { view, spec, role, primary } = health;
    if view.state.cutovers().get(&spec.name).is_some_and(|it| it.stops_writes()) {
        return Some("cutover");
    }
    let (found, seen) = (
        verdict::of(spec, &spec.name, primary, view.facts, view.now).verdict,
        health.seen(primary),
    );
    if found.calls_for_failover()
        || found == Verdict::PrimaryStopped
        || found == Verdict::NotEnoughObservers && role.lease.is_none()
    {
        return Some(found.as_str());
    }
    if !role.routes_open || seen.is_some_and(|seen| seen.run != Run::Primary) {
        return Some(Verdict::PrimaryRestarting.as_str());
    }
    let stops_clients = |found: &Condition| !found.is_of_own_commit;
    BLOCK
        .into_iter()
        .find(|kind| seen.is_some_and(|seen| seen.condition(*kind).is_some_and(stops_clients)))
        .map(ConditionKind::as_str)
}

impl Watched {
    fn look(&mut self, health: &Health<'_>) -> Vec<Outage> {
        let Health { view, spec, role, primary } = *health;
        if let Some(cause) = trouble(health) {
            // The time before the first primary is no outage.
            if self.well_at.is_some() || role.promoted.is_some() {
                self.down.get_or_insert_with(|| (view.wall, primary.clone(), cause));
            }
            return Vec::new();
        }
        let fact = view.facts.of(&spec.name, primary);
        let Some(fact) = fact.filter(|fact| verdict::is_fresh(fact, view.now)) else {
            // The standbys vouch for a primary whose agent has been silent for longer than a detection takes.
            if self.down.is_none() {
                self.well_at = self
                    .well_at
                    .map(|at| at.max(WallMs(view.wall.0.saturating_sub(SEEN_WITHIN_MS))));
            }
            return Vec::new();
        };
        let mut over = self.role_changes(health);
        if let Some((detected_at, from, cause)) = self.down.take() {
            let span = Span { from: self.well_at.unwrap_or(detected_at), until: view.wall };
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
            // The new primary's commits may have waited for a standby.
            if let Some(last) =
                over.last_mut().filter(|last| view.wall.0 > last.span.until.0 + SEEN_WITHIN_MS)
            {
                last.span.until = view.wall;
            }
        }
        over.iter_mut().for_each(|it| it.span.from = it.span.from.min(it.detected_at));
        if fact.observation.probe.is_answered() {
            self.well_at = Some(WallMs(view.wall.0.saturating_sub(fact.age(view.now).as_ms())));
        }
        over
    }

    /// The role changes that are through, and not recorded.
    fn role_changes(&mut self, health: &Health<'_>) -> Vec<Outage> {
        let (state, name) = (health.view.state, &health.spec.name);
        if self.counted == health.role.operation {
            return Vec::new();
        }
        let recorded =
            state.records().get(name).and_then(|row| row.outages.back()).map(|it| it.span.until);
        let (before, mut over) = (self.counted, Vec::new());
        for (id, row) in state
            .operations_of(name)
            .filter(|(id, row)| Some(*id) > before && !row.phase.is_before_fence())
        {
            self.counted = Some(id);
            let Some(mut outage) =
                of_operation(id, row).filter(|it| Some(it.span.until) > recorded)
            else {
                continue;
            };
            if !row.kind.is_planned() {
                outage.span.from = outage.span.from.min(self.well_at.unwrap_or(outage.span.from));
            }
            if state.is_of_drill(name, id, row) {
                "drill".clone_into(&mut outage.cause);
            }
            over.push(outage);
        }
        over
    }
}

/// The leader sees within this time that a primary has gone, or that a new one is well.
const SEEN_WITHIN_MS: u64 = 1_000;

/// The verdict of the first automatic failover of an outage. An operator or a second failure may have begun
/// the operation that ended the outage.
fn first_verdict<'a>(health: &Health<'a>, detected_at: WallMs) -> Option<&'a str> {
    health.view.state.operations_of(&health.spec.name).find_map(|(_, row)| {
        let FenceKind::Failover { verdict, .. } = &row.kind else { return None };
        let is_of_outage = row.history.first()?.2.0 + SEEN_WITHIN_MS >= detected_at.0;
        (is_of_outage && verdict != "operator").then_some(verdict.as_str())
    })
}

fn of_operation(id: Revision, row: &Operation) -> Option<Outage> {
    let first = |phases: &[Phase]| {
        row.history.iter().find(|(phase, ..)| phases.contains(phase)).map(|(.., at)| *at)
    };
    let (from, cause) = match &row.kind {
        FenceKind::Switchover { .. } => (first(&[Phase::Drain, Phase::Fence])?, "switchover"),
        FenceKind::Failover { verdict, .. } => {
            (first(&[Phase::Prepare, Phase::Fence])?, verdict.as_str())
        }
    };
    Some(Outage {
        span: Span { from, until: first(&[Phase::Repair])? },
        detected_at: from,
        from: row.from.clone()?,
        cause: cause.to_owned(),
        operation: Some(id),
        lost_ms: row.loss.ms,
        planned_ms: 0,
        approval_ms: None,
    })
}
