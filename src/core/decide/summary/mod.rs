//! The health summary of a service: does it take writes, what would a failure lose, and what must an
//! operator do (docs/status.md). Its problems are the one list that screens, alerts and metrics show.
//!
//! A summary rests on what agents have measured lately, and never on an old report. No decision reads it.

mod code;
mod evidence;
mod failovers;
mod lag;
mod margins;
mod moves;
mod problems;
mod remedy;
mod replicas;
mod value;
mod writes;

use std::collections::BTreeMap;

pub use self::code::{Code, Severity};
use self::evidence::HealthEvidence;
pub use self::evidence::MAX_REPORT_AGE_MS;
pub(super) use self::failovers::approximate_duration;
use self::lag::WalHistory;
pub use self::margins::weak_fencer_problem;
pub(super) use self::margins::{free_bytes, last_drills};
pub use self::moves::move_outcome;
use self::problems::ActivityIndex;
use self::replicas::ReplayProgress;
pub use self::value::{
    HealthProblem, InstanceState, InstanceSummary, Lag, LossExposure, ServiceSummary,
    WriteAvailability,
};
pub use self::writes::MAX_TEST_COMMIT_AGE_MS;
use super::health::LeaderTenure;
use super::roles::LeaderView;
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::spec::TopologyKind;
use crate::state::service::DeclaredService;
use crate::time::{ClockReading, WallMs};

/// The leader notes this often which problems are there, for the time of their beginning.
const PROBLEM_SCAN_INTERVAL_MS: u64 = 10_000;
/// A proposal can lose a race once. A refusal that lasts this long is a problem, and ends after this time
/// without another one.
const REFUSAL_WINDOW_MS: u64 = 2_000;

/// The leader's memory for durations and lags. A new leader begins without it, and shows lower bounds.
#[derive(Clone, Debug, Default)]
pub struct HealthSummarizer {
    term: Option<u64>,
    tenure: LeaderTenure,
    has_heard_all: bool,
    problems_scanned_at: Option<ClockReading>,
    services: BTreeMap<ServiceName, ServiceHealthHistory>,
}

#[derive(Clone, Debug, Default)]
struct ServiceHealthHistory {
    period: Option<AvailabilityPeriod>,
    /// The last test commit of a primary that took writes.
    committed_at: Option<WallMs>,
    wal: WalHistory,
    replay: ReplayProgress,
    /// When this leader first saw each problem.
    problems: BTreeMap<(Code, Option<InstanceName>), WallMs>,
    /// A problem that no report shows, and the first and the last time that the leader met it.
    recurring_problem: Option<(HealthProblem, ClockReading, ClockReading)>,
}

/// A time in which a service has been known to take writes, or has not.
#[derive(Clone, Copy, Debug)]
struct AvailabilityPeriod {
    is_ok: bool,
    since: WallMs,
    /// This leader saw the period begin.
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
                let since = self.committed_at.or_else(|| evidence.failover_began()).unwrap_or(now);
                AvailabilityPeriod { is_ok, since, is_exact: self.committed_at.is_some() }
            }
        }
    }
}

impl HealthSummarizer {
    /// Samples each service. Durations and lags are as exact as these calls are frequent.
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
        if self
            .problems_scanned_at
            .is_none_or(|at| view.now.since(at).as_ms() >= PROBLEM_SCAN_INTERVAL_MS)
        {
            self.problems_scanned_at = Some(view.now);
            let services = view.state.services().values().map(AsRef::as_ref);
            for summary in Vec::from_iter(self.summarize_all(view, services)) {
                let Some(memory) = self.services.get_mut(&summary.service) else { continue };
                let since = |it: HealthProblem| Some(((it.code, it.instance), it.since?));
                memory.problems = summary.problems.into_iter().filter_map(since).collect();
            }
        }
    }

    /// The log has refused a proposal of the leader about the role of this service.
    pub fn record_refusal(&mut self, service: &ServiceName, why: Reason, now: ClockReading) {
        let (what, next) = (reason!(health_proposal_refused, why), reason!(next_explain, service));
        self.record_recurring_problem(
            service,
            HealthProblem::new(Code::ProposalRefused, what, next),
            now,
        );
    }

    /// The list has this problem while the leader meets it again and again.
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

    /// The summaries of these services, except those without a primary by design.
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
        // A primary whose agent alone is silent may have written much since its last report.
        let runs_unseen =
            writes == WriteAvailability::Unknown && evidence.primary_report().is_none();
        if runs_unseen {
            memory.wal = WalHistory::default();
        }
        let period = memory.current_period(writes, &evidence);
        let instances = evidence.instances(&memory.wal);
        let mut summary = ServiceSummary {
            service: name.clone(),
            engine: evidence.engine(),
            writes,
            since: period.since,
            is_since_exact: period.is_exact,
            primary: evidence.primary_spec().map(|it| it.name.clone()),
            regions: evidence.lag_by_region(&instances),
            primary_loss: evidence.primary_loss(&instances, runs_unseen),
            region_loss: evidence.region_loss(&instances, runs_unseen),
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
        summary.problems.sort_by_key(|it| it.severity == Severity::Ok);
        if !writes.is_as_declared() {
            summary
                .problems
                .iter_mut()
                .skip(1)
                .for_each(|it| it.is_minor = !it.is_relevant_to_outage());
        }
        evidence.allow_for_maintenance(&mut summary.problems);
        for it in summary.problems.iter_mut().filter(|it| it.since.is_none()) {
            let noted = memory.problems.get(&(it.code, it.instance.clone()));
            it.since = Some(noted.copied().unwrap_or(view.wall));
        }
        summary
    }
}
