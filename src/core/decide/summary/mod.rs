//! Builds the health summary of a service: whether it accepts writes, what a failure would lose,
//! and what an operator must do (docs/status.md). Status screens, alerts and metrics all show the
//! summary's list of problems.
//!
//! A summary is based on the agents' recent measurements, never on an old report. No failover
//! decision depends on it.

mod evidence;
mod failovers;
mod lag;
mod logical_slots;
mod margins;
mod moves;
mod problems;
mod remedy;
mod replicas;
mod value;
mod writes;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use self::evidence::HealthEvidence;
pub use self::evidence::MAX_REPORT_AGE_MS;
pub(super) use self::failovers::approximate_duration;
use self::lag::WalHistory;
pub use self::margins::weak_fencer_problem;
pub(super) use self::margins::{free_bytes, last_drills};
pub use self::moves::evacuation_or_failback_outcome;
use self::problems::ActivityIndex;
use self::replicas::ReplayProgress;
pub use self::value::{
    DataLossExposure, HealthProblem, InstanceState, InstanceSummary, ServiceSummary,
    StandbyReceiveLag, WriteAvailability,
};
pub use self::writes::MAX_TEST_COMMIT_AGE_MS;
pub use super::catalog::{Code, ProblemSeverity};
use super::health::LeaderTenure;
use super::roles::LeaderView;
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::spec::TopologyKind;
use crate::state::service::DeclaredService;
use crate::time::{ClockReading, WallMs};

/// Interval at which the leader records which problems exist, so that it can tell when each began.
const PROBLEM_SCAN_INTERVAL_MS: u64 = 10_000;
/// A large fleet is scanned for problems in this many parts. The leader of such a fleet takes two
/// samples per second, so all parts fit into `PROBLEM_SCAN_INTERVAL_MS`.
const SCANS_PER_FLEET: usize = 16;
/// A fleet of up to this many services is scanned at once.
const MIN_SERVICES_PER_SCAN: usize = 32;
/// How long the leader's proposals must keep being refused before that is shown as a problem, since
/// a single refusal may be a lost race. The problem clears after the same time without a refusal.
const REFUSAL_WINDOW_MS: u64 = 2_000;

/// Builds health summaries, and keeps the samples needed for durations and lags in the Raft
/// leader's memory. A new leader starts without samples, so it shows lower bounds.
#[derive(Clone, Debug, Default)]
pub struct HealthSummarizer {
    term: Option<u64>,
    tenure: LeaderTenure,
    has_heard_all: bool,
    services: BTreeMap<ServiceName, ServiceHealthHistory>,
}

#[derive(Clone, Debug, Default)]
struct ServiceHealthHistory {
    period: Option<AvailabilityPeriod>,
    /// Time of the last successful test commit on a primary that was accepting writes.
    committed_at: Option<WallMs>,
    wal: WalHistory,
    replay: ReplayProgress,
    /// When this leader first saw each problem.
    problems: BTreeMap<(Code, Option<InstanceName>), WallMs>,
    problems_scanned_at: Option<ClockReading>,
    /// A problem that the leader ran into itself and that no agent reports, with its first and
    /// latest occurrence.
    recurring_problem: Option<(HealthProblem, ClockReading, ClockReading)>,
}

/// A period during which a service was continuously known to accept writes, or continuously not.
#[derive(Clone, Copy, Debug)]
struct AvailabilityPeriod {
    is_ok: bool,
    since: WallMs,
    /// True if this leader saw the period begin. Otherwise the period may have begun before
    /// `since`.
    is_exact: bool,
}

impl ServiceHealthHistory {
    fn current_period(
        &self,
        writes: WriteAvailability,
        evidence: &HealthEvidence<'_>,
    ) -> AvailabilityPeriod {
        let (is_ok, now) = (writes.is_as_declared(), evidence.view.wall);
        match self.period {
            Some(period) if period.is_ok == is_ok => period,
            before if is_ok => AvailabilityPeriod { is_ok, since: now, is_exact: before.is_some() },
            _ => {
                let since =
                    self.committed_at.or_else(|| evidence.failover_start_time()).unwrap_or(now);
                AvailabilityPeriod { is_ok, since, is_exact: self.committed_at.is_some() }
            }
        }
    }
}

impl HealthSummarizer {
    /// Samples the health of each service. The precision of durations and lags depends on how often
    /// this is called.
    pub fn sample(&mut self, view: &LeaderView<'_>) {
        if self.term != view.term {
            *self = Self { term: view.term, ..Self::default() };
        }
        self.has_heard_all = self.tenure.is_warmed_up(view);
        let roles = view.state.roles();
        self.services.retain(|name, _| roles.contains_key(name));
        for service in roles.keys().filter_map(|name| view.state.services().get(name)) {
            let evidence = HealthEvidence::new(view, service, self.has_heard_all);
            let memory = self.services.entry(service.spec.name.clone()).or_default();
            let (writes, _) = evidence.diagnose_writes();
            if writes.is_as_declared() || self.has_heard_all {
                memory.period = Some(memory.current_period(writes, &evidence));
            }
            if let (WriteAvailability::Ok, Some(age_ms)) = (writes, evidence.last_healthy_age_ms())
            {
                memory.committed_at =
                    memory.committed_at.max(Some(WallMs(view.wall.0.saturating_sub(age_ms))));
            }
            evidence.sample_wal(&mut memory.wal);
            evidence.sample_replay(&mut memory.replay);
        }
        self.scan_problems(view);
    }

    /// Records the problems of the services that were scanned longest ago. A large fleet is scanned
    /// in parts, because the leader can neither apply log entries nor accept reports during a scan.
    fn scan_problems(&mut self, view: &LeaderView<'_>) {
        let age_ms = |memory: &ServiceHealthHistory| {
            memory.problems_scanned_at.map_or(u64::MAX, |at| view.now.since(at).as_ms())
        };
        let limit = MIN_SERVICES_PER_SCAN.max(self.services.len().div_ceil(SCANS_PER_FLEET));
        let mut due = Vec::from_iter(
            self.services
                .iter_mut()
                .filter(|(_, memory)| age_ms(memory) >= PROBLEM_SCAN_INTERVAL_MS),
        );
        if due.is_empty() {
            return;
        }
        due.sort_by_key(|(_, memory)| Reverse(age_ms(memory)));
        let mut services = Vec::new();
        for (name, memory) in due.into_iter().take(limit) {
            memory.problems_scanned_at = Some(view.now);
            services.extend(view.state.services().get(name).map(AsRef::as_ref));
        }
        for summary in Vec::from_iter(self.summarize_all(view, services.into_iter())) {
            let Some(memory) = self.services.get_mut(&summary.service) else { continue };
            let since = |it: HealthProblem| Some(((it.code, it.instance), it.since?));
            memory.problems = summary.problems.into_iter().filter_map(since).collect();
        }
    }

    /// Records that the state machine refused one of the leader's proposals about this service's
    /// primary role.
    pub fn record_refused_proposal(
        &mut self,
        service: &ServiceName,
        why: Reason,
        now: ClockReading,
    ) {
        let (what, next) = (reason!(health_proposal_refused, why), reason!(next_explain, service));
        self.record_recurring_problem(
            service,
            HealthProblem::new(Code::ProposalRefused, what, next),
            now,
        );
    }

    /// Records one occurrence of a problem that the leader ran into. The summary lists the problem
    /// while it keeps recurring.
    pub(super) fn record_recurring_problem(
        &mut self,
        service: &ServiceName,
        problem: HealthProblem,
        now: ClockReading,
    ) {
        let met = &mut self.services.entry(service.clone()).or_default().recurring_problem;
        let lasting = met.take().filter(|(.., last)| now.since(*last).as_ms() < REFUSAL_WINDOW_MS);
        *met = Some((problem, lasting.map_or(now, |(_, first, _)| first), now));
    }

    /// Returns the summaries of `services`, skipping those that by design have no primary.
    pub fn summarize_all<'a>(
        &'a self,
        view: &'a LeaderView<'a>,
        services: impl Iterator<Item = &'a DeclaredService> + 'a,
    ) -> impl Iterator<Item = ServiceSummary> + 'a {
        let open = ActivityIndex::of(view.state);
        let services = services.filter(|it| it.spec.topology == TopologyKind::ActivePassive);
        services.map(move |service| self.summarize(view, service, &open))
    }

    fn summarize(
        &self,
        view: &LeaderView<'_>,
        service: &DeclaredService,
        open: &ActivityIndex<'_>,
    ) -> ServiceSummary {
        let (name, is_of_term) = (&service.spec.name, self.term == view.term);
        let evidence = HealthEvidence::new(view, service, is_of_term && self.has_heard_all);
        let mut memory =
            self.services.get(name).filter(|_| is_of_term).cloned().unwrap_or_default();
        let (writes, cause) = evidence.diagnose_writes();
        evidence.sample_wal(&mut memory.wal);
        // If only the primary's agent is down, the primary may have written a lot of WAL since the
        // last report.
        let runs_unseen =
            writes == WriteAvailability::Unknown && evidence.primary_report().is_none();
        if runs_unseen {
            memory.wal = WalHistory::default();
        }
        let period = memory.current_period(writes, &evidence);
        let instances = evidence.instance_summaries(&memory.wal);
        let mut summary = ServiceSummary {
            service: name.clone(),
            engine: evidence.engine(),
            writes,
            since: period.since,
            is_since_exact: period.is_exact,
            primary: evidence.primary_spec().map(|it| it.name.clone()),
            regions: evidence.lag_by_region(&instances),
            primary_loss: evidence.data_loss_if_primary_fails(&instances, runs_unseen),
            region_loss: evidence.data_loss_if_region_fails(&instances, runs_unseen),
            restorable: evidence.primary_report().and_then(|it| it.restore_windows.clone()),
            instances,
            problems: Vec::from_iter(
                cause.map(|it| HealthProblem { since: Some(period.since), ..it }),
            ),
        };
        if let Some((problem, first, last)) = &memory.recurring_problem
            && last.since(*first).as_ms() >= REFUSAL_WINDOW_MS
            && view.now.since(*last).as_ms() < REFUSAL_WINDOW_MS
        {
            summary.problems.push(problem.clone());
        }
        evidence.add_problems(&mut summary, open);
        summary.problems.extend(evidence.stuck_replay(&memory.replay));
        summary.problems.sort_by_key(|it| it.severity == ProblemSeverity::Ok);
        if !writes.is_as_declared() {
            summary
                .problems
                .iter_mut()
                .skip(1)
                .for_each(|it| it.is_minor = !it.is_relevant_to_outage());
        }
        evidence.downgrade_planned_problems(&mut summary.problems);
        for it in summary.problems.iter_mut().filter(|it| it.since.is_none()) {
            let noted = memory.problems.get(&(it.code, it.instance.clone()));
            it.since = Some(noted.copied().unwrap_or(view.wall));
        }
        summary
    }
}
