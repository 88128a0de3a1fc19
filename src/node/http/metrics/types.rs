//! What metrics are made of: counters, gauges, distributions, and labels from closed sets.
//!
//! Labels are closed sets of the code, never names that clients choose: a hostile client must not
//! be able to grow the registry.

use std::fmt::{self, Debug};
use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::RwLock;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::counter::Counter as RawCounter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge as RawGauge;
use prometheus_client::metrics::histogram::Histogram as RawHistogram;
use prometheus_client::metrics::{MetricType, TypedMetric};
use regent_core::reply::Reply;
use regent_raft::store::stats::{FLUSH_BOUNDS_US, LogStats};
use regent_rpc::convert::status::{Refused as Details, rule};
use tonic::{Code, Status};

/// A number that only rises.
pub type Counter = RawCounter<u64, AtomicU64>;
/// A whole number that moves both ways.
pub type Gauge = RawGauge<i64, AtomicI64>;
/// A fractional number that moves both ways.
pub type GaugeF = RawGauge<f64, AtomicU64>;
/// A distribution.
pub type Histogram = RawHistogram;

/// One label with values from a closed set of the code.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct KindLabel {
    /// Which of the set.
    pub kind: &'static str,
}

/// The labels of an open problem.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ProblemLabels {
    /// Its service.
    pub service: String,
    /// Its code.
    pub code: &'static str,
    /// Its severity.
    pub severity: &'static str,
    /// The database instance that it is about, if there is just one. Prometheus takes the name `instance`.
    pub subject: String,
    /// "true" or "false".
    pub planned: &'static str,
}

/// The label of a series for one service.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ServiceLabel {
    /// Its name.
    pub service: String,
}

/// The label of a series for one receiver of notifications.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ReceiverLabel {
    /// Its name in the nodes' configuration.
    pub receiver: String,
}

/// Labels of a refused call.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct RefusalLabels {
    /// The caller's role.
    pub role: &'static str,
    /// What it tried.
    pub verb: &'static str,
}

/// Label of the trusted authorities.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct CaBundleLabel {
    /// Of the file `tls.ca`, in hex.
    pub sha256: String,
}

/// Labels of the build.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct BuildLabel {
    /// Crate version.
    pub version: &'static str,
}

/// Makes one metric; the types that need buckets differ from those that need nothing.
pub(super) trait DeclaredMetric {
    /// As the table names it.
    const KIND: &'static str;
    /// The metric at zero.
    fn new_metric() -> Self;
}

impl DeclaredMetric for Counter {
    const KIND: &'static str = "counter";
    fn new_metric() -> Self {
        Self::default()
    }
}
impl DeclaredMetric for Gauge {
    const KIND: &'static str = "gauge";
    fn new_metric() -> Self {
        Self::default()
    }
}
impl DeclaredMetric for GaugeF {
    const KIND: &'static str = "gauge";
    fn new_metric() -> Self {
        Self::default()
    }
}
impl DeclaredMetric for Histogram {
    const KIND: &'static str = "histogram";
    fn new_metric() -> Self {
        // The classes of flushes serve commits and round trips too.
        Self::new(FLUSH_BOUNDS_US.map(seconds))
    }
}
impl<L: Clone + Eq + std::hash::Hash> DeclaredMetric for Family<L, Counter> {
    const KIND: &'static str = "counter";
    fn new_metric() -> Self {
        Self::default()
    }
}
impl<L: Clone + Eq + std::hash::Hash> DeclaredMetric for Family<L, GaugeF> {
    const KIND: &'static str = "gauge";
    fn new_metric() -> Self {
        Self::default()
    }
}
impl<L: Clone + Eq + std::hash::Hash> DeclaredMetric for Family<L, Gauge> {
    const KIND: &'static str = "gauge";
    fn new_metric() -> Self {
        Self::default()
    }
}

fn seconds(us: u64) -> f64 {
    us as f64 / 1_000_000.0
}

/// The values of a label, as an enum.
pub trait LabelEnum: Copy + 'static {
    /// All of them, in the order of [`Label::place`].
    const ALL: &'static [&'static str];
    /// Which of [`Label::ALL`].
    fn label_index(self) -> usize;
}

/// What became of a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalOutcomeLabel {
    /// Applied, and it did what it says.
    Done,
    /// Applied, and the state machine said no.
    Rejected,
    /// There was no leader, or no quorum confirmed one: the proposal was not done.
    NoLeader,
    /// No answer in time: it may still be done.
    Unknown,
    /// Too much was under way: it was not done.
    Overloaded,
    /// The leader's disk does not take writes.
    Storage,
    /// Anything else; the log says what.
    Failed,
}

impl LabelEnum for ProposalOutcomeLabel {
    const ALL: &'static [&'static str] =
        &["done", "rejected", "no_leader", "unknown", "overloaded", "storage", "failed"];
    fn label_index(self) -> usize {
        self as usize
    }
}

impl ProposalOutcomeLabel {
    /// What `outcome` was.
    pub fn of(outcome: &Result<Reply, Status>) -> Self {
        let status = match outcome {
            Ok(Reply::Rejected(_)) => return Self::Rejected,
            Ok(_) => return Self::Done,
            Err(status) => status,
        };
        let details = Details::from_status(status);
        match details.as_ref().map(|details| details.rule.as_str()) {
            Some(rule::NOT_LEADER) => Self::NoLeader,
            Some(rule::OUTCOME_UNKNOWN) => Self::Unknown,
            Some(rule::OVERLOADED) => Self::Overloaded,
            Some(rule::STORAGE) => Self::Storage,
            _ => Self::Failed,
        }
    }

    /// Whether it went through the log.
    pub fn is_applied(self) -> bool {
        matches!(self, Self::Done | Self::Rejected)
    }
}

/// How a call was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcomeLabel {
    /// As asked; of a stream: it was begun.
    Ok,
    /// The caller was told no: wrong, too late, not allowed, too much.
    Refused,
    /// The node could not: no leader, no answer in time, a bug.
    Error,
    /// The caller went away before there was an answer.
    Abandoned,
}

impl LabelEnum for CallOutcomeLabel {
    const ALL: &'static [&'static str] = &["ok", "refused", "error", "abandoned"];
    fn label_index(self) -> usize {
        self as usize
    }
}

impl From<Code> for CallOutcomeLabel {
    fn from(code: Code) -> Self {
        match code {
            Code::Ok => Self::Ok,
            Code::Unknown
            | Code::DeadlineExceeded
            | Code::Internal
            | Code::Unavailable
            | Code::DataLoss => Self::Error,
            _ => Self::Refused,
        }
    }
}

/// Counters by the values of one label, looked up once: counting is one addition.
#[derive(Debug)]
pub struct OutcomeCounters<L> {
    family: Family<KindLabel, Counter>,
    counters: Arc<[Counter]>,
    label: PhantomData<fn(L)>,
}

impl<L> Clone for OutcomeCounters<L> {
    fn clone(&self) -> Self {
        let (family, counters) = (self.family.clone(), self.counters.clone());
        Self { family, counters, label: PhantomData }
    }
}

impl<L: LabelEnum> OutcomeCounters<L> {
    /// Counts one.
    pub fn inc(&self, label: L) {
        self.counters[label.label_index()].inc();
    }
}

impl<L: LabelEnum> DeclaredMetric for OutcomeCounters<L> {
    const KIND: &'static str = "counter";
    fn new_metric() -> Self {
        let family = Family::<KindLabel, Counter>::default();
        let counter = |kind: &&'static str| family.get_or_create_owned(&KindLabel { kind });
        let counters = L::ALL.iter().map(counter).collect();
        Self { family, counters, label: PhantomData }
    }
}

impl<L: LabelEnum + Debug> EncodeMetric for OutcomeCounters<L> {
    fn encode(&self, encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        self.family.encode(encoder)
    }
    fn metric_type(&self) -> MetricType {
        Counter::TYPE
    }
}

/// A distribution of batch sizes.
#[derive(Clone, Debug)]
pub struct RenewalHistogram(Histogram);

impl RenewalHistogram {
    /// Counts one batch of `count` renewals.
    pub fn observe(&self, count: usize) {
        self.0.observe(u32::try_from(count).map_or(f64::from(u32::MAX), f64::from));
    }
}

impl DeclaredMetric for RenewalHistogram {
    const KIND: &'static str = "histogram";
    fn new_metric() -> Self {
        // 1 to 16,384 renewals, by four: beyond an entry's bound of 10,000 there is nothing.
        Self(Histogram::new((0..8).map(|step| f64::from(1_u32 << (2 * step)))))
    }
}

impl EncodeMetric for RenewalHistogram {
    fn encode(&self, encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        self.0.encode(encoder)
    }
    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// The log's own distribution of flush times, shown as it was read last: the log counts by itself,
/// and nothing is observed twice.
#[derive(Clone, Debug)]
pub struct FlushHistogram(Arc<RwLock<LogStats>>);

impl FlushHistogram {
    /// Shows `figures` from now on.
    pub fn set_counts(&self, figures: LogStats) {
        *self.0.write() = figures;
    }
}

impl DeclaredMetric for FlushHistogram {
    const KIND: &'static str = "histogram";
    fn new_metric() -> Self {
        Self(Arc::default())
    }
}

impl EncodeMetric for FlushHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let figures = *self.0.read();
        let bounds = FLUSH_BOUNDS_US.into_iter().map(seconds).chain([f64::INFINITY]);
        let classes: Vec<(f64, u64)> = bounds.zip(figures.flushes).collect();
        let (sum, count) = (seconds(figures.flush_us), figures.flush_count());
        encoder.encode_histogram::<NoLabelSet>(sum, count, &classes, None)
    }
    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Shows a number that is counted elsewhere.
pub(crate) fn set_counter(counter: &Counter, value: u64) {
    counter.inner().store(value, Ordering::Relaxed);
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    use regent_rpc::convert::status;

    #[test]
    fn each_outcome_of_a_proposal_has_its_name() {
        let wait = Duration::from_millis(1);
        let of = |status: Status| {
            ProposalOutcomeLabel::ALL[ProposalOutcomeLabel::of(&Err(status)).label_index()]
        };
        assert_eq!(of(status::not_leader(None, wait)), "no_leader");
        assert_eq!(of(status::outcome_unknown("?")), "unknown");
        assert_eq!(of(status::overloaded("full", wait)), "overloaded");
        assert_eq!(of(status::unavailable(rule::STORAGE, "full", wait)), "storage");
        assert_eq!(of(Status::internal("a bug")), "failed");
    }

    #[test]
    fn a_call_that_the_node_could_not_answer_is_an_error_and_one_it_would_not_is_refused() {
        assert_eq!(CallOutcomeLabel::from(Code::Ok), CallOutcomeLabel::Ok);
        for code in [Code::PermissionDenied, Code::NotFound, Code::ResourceExhausted] {
            assert_eq!(CallOutcomeLabel::from(code), CallOutcomeLabel::Refused);
        }
        for code in [Code::Unavailable, Code::Internal, Code::DeadlineExceeded] {
            assert_eq!(CallOutcomeLabel::from(code), CallOutcomeLabel::Error);
        }
    }
}
