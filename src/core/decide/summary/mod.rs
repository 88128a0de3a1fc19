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
use self::evidence::Evidence;
pub use self::evidence::RECENT_MS;
pub(super) use self::failovers::about;
use self::lag::WalHistory;
pub use self::margins::weak_fencer;
pub(super) use self::margins::{free_bytes, last_drills};
pub use self::moves::end_of_move;
use self::problems::OpenWork;
use self::replicas::Replay;
pub use self::value::{
    Exposure, InstanceState, InstanceSummary, Lag, Problem, ServiceSummary, Writes,
};
pub use self::writes::COMMIT_WITHIN_MS;
use super::health::Tenure;
use super::roles::View;
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::spec::TopologyKind;
use crate::state::service::Service;
use crate::time::{Reading, WallMs};

/// The leader notes this often which problems are there, for the time of their beginning.
const NOTE_EACH_MS: u64 = 10_000;
/// A proposal can lose a race once. A refusal that lasts this long is a problem, and ends after this time
/// without another one.
const REFUSED_MS: u64 = 2_000;

/// The leader's memory for durations and lags. A new leader begins without it, and shows lower bounds.
#[derive(Clone, Debug, Default)]
pub struct Summaries {
    term: Option<u64>,
    tenure: Tenure,
    has_heard_all: bool,
    noted_at: Option<Reading>,
    services: BTreeMap<ServiceName, Memory>,
}

#[derive(Clone, Debug, Default)]
struct Memory {
    period: Option<Period>,
    /// The last test commit of a primary that took writes.
    committed_at: Option<WallMs>,
    wal: WalHistory,
    replay: Replay,
    /// When this leader first saw each problem.
    problems: BTreeMap<(Code, Option<InstanceName>), WallMs>,
    /// A problem that no report shows, and the first and the last time that the leader met it.
    met: Option<(Problem, Reading, Reading)>,
}

/// A time in which a service has been known to take writes, or has not.
#[derive(Clone, Copy, Debug)]
struct Period {
    is_ok: bool,
    since: WallMs,
    /// This leader saw the period begin.
    is_exact: bool,
}

impl Memory {
    fn period_with(&self, writes: Writes, evidence: &Evidence<'_>) -> Period {
        let (is_ok, now) = (writes.is_as_declared(), evidence.view.wall);
        match self.period {
            Some(period) if period.is_ok == is_ok => period,
            before if is_ok => Period { is_ok, since: now, is_exact: before.is_some() },
            _ => {
                let since = self.committed_at.or_else(|| evidence.failover_began()).unwrap_or(now);
                Period { is_ok, since, is_exact: self.committed_at.is_some() }
            }
        }
    }
}

impl Summaries {
    /// Samples each service. Durations and lags are as exact as these calls are frequent.
    pub fn sample(&mut self, view: &View<'_>) {
        if self.term != view.term {
            *self = Self { term: view.term, ..Self::default() };
        }
        self.has_heard_all = self.tenure.has_heard_all(view);
        let roles = view.state.roles();
        self.services.retain(|name, _| roles.contains_key(name));
        for service in roles.keys().filter_map(|name| view.state.services().get(name)) {
            let evidence = Evidence::new(view, service, self.has_heard_all);
            let memory = self.services.entry(service.spec.name.clone()).or_default();
            let (writes, _) = evidence.writes();
            if writes.is_as_declared() || self.has_heard_all {
                memory.period = Some(memory.period_with(writes, &evidence));
            }
            if let (Writes::Ok, Some(age_ms)) = (writes, evidence.well_age_ms()) {
                memory.committed_at =
                    memory.committed_at.max(Some(WallMs(view.wall.0.saturating_sub(age_ms))));
            }
            evidence.sample_wal(&mut memory.wal);
            evidence.sample_replay(&mut memory.replay);
        }
        if self.noted_at.is_none_or(|at| view.now.since(at).as_ms() >= NOTE_EACH_MS) {
            self.noted_at = Some(view.now);
            let services = view.state.services().values().map(AsRef::as_ref);
            for summary in Vec::from_iter(self.of(view, services)) {
                let Some(memory) = self.services.get_mut(&summary.service) else { continue };
                let since = |it: Problem| Some(((it.code, it.instance), it.since?));
                memory.problems = summary.problems.into_iter().filter_map(since).collect();
            }
        }
    }

    /// The log has refused a proposal of the leader about the role of this service.
    pub fn refused(&mut self, service: &ServiceName, why: Reason, now: Reading) {
        let (what, next) = (reason!(health_proposal_refused, why), reason!(next_explain, service));
        self.meet(service, Problem::new(Code::ProposalRefused, what, next), now);
    }

    /// The list has this problem while the leader meets it again and again.
    pub(super) fn meet(&mut self, service: &ServiceName, problem: Problem, now: Reading) {
        let met = &mut self.services.entry(service.clone()).or_default().met;
        let lasting = met.take().filter(|(.., last)| now.since(*last).as_ms() < REFUSED_MS);
        *met = Some((problem, lasting.map_or(now, |(_, first, _)| first), now));
    }

    /// The summaries of these services, except those without a primary by design.
    pub fn of<'a>(
        &'a self,
        view: &'a View<'a>,
        services: impl Iterator<Item = &'a Service> + 'a,
    ) -> impl Iterator<Item = ServiceSummary> + 'a {
        let open = OpenWork::of(view.state);
        let services = services.filter(|it| it.spec.topology == TopologyKind::ActivePassive);
        services.map(move |service| self.summarize(view, service, &open))
    }

    fn summarize(&self, view: &View<'_>, service: &Service, open: &OpenWork<'_>) -> ServiceSummary {
        let (name, is_of_term) = (&service.spec.name, self.term == view.term);
        let evidence = Evidence::new(view, service, is_of_term && self.has_heard_all);
        let mut memory =
            self.services.get(name).filter(|_| is_of_term).cloned().unwrap_or_default();
        let (writes, cause) = evidence.writes();
        evidence.sample_wal(&mut memory.wal);
        // A primary whose agent alone is silent may have written much since its last report.
        let runs_unseen = writes == Writes::Unknown && evidence.primary_report().is_none();
        if runs_unseen {
            memory.wal = WalHistory::default();
        }
        let period = memory.period_with(writes, &evidence);
        let instances = evidence.instances(&memory.wal);
        let mut summary = ServiceSummary {
            service: name.clone(),
            engine: evidence.engine(),
            writes,
            since: period.since,
            is_since_exact: period.is_exact,
            primary: evidence.holder().map(|it| it.name.clone()),
            regions: evidence.regions(&instances),
            primary_loss: evidence.primary_loss(&instances, runs_unseen),
            region_loss: evidence.region_loss(&instances, runs_unseen),
            restorable: evidence.primary_report().and_then(|it| it.restorable.clone()),
            instances,
            problems: Vec::from_iter(cause.map(|it| Problem { since: Some(period.since), ..it })),
        };
        if let Some((problem, first, last)) = &memory.met
            && last.since(*first).as_ms() >= REFUSED_MS
            && view.now.since(*last).as_ms() < REFUSED_MS
        {
            summary.problems.push(problem.clone());
        }
        evidence.add_problems(&mut summary, open);
        summary.problems.extend(evidence.stuck_replay(&memory.replay));
        summary.problems.sort_by_key(|it| it.severity == Severity::Ok);
        if !writes.is_as_declared() {
            summary.problems.iter_mut().skip(1).for_each(|it| it.is_minor = !it.bears_on_outage());
        }
        evidence.allow_for_maintenance(&mut summary.problems);
        for it in summary.problems.iter_mut().filter(|it| it.since.is_none()) {
            let noted = memory.problems.get(&(it.code, it.instance.clone()));
            it.since = Some(noted.copied().unwrap_or(view.wall));
        }
        summary
    }
}
