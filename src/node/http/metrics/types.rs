//! The metric and label types of the coordinator's Prometheus metrics.
//!
//! Label values come from fixed sets in the code, or from declared names such as services. Callers
//! cannot choose them freely, so a hostile client cannot grow the registry.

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
use regent_raft::store::stats::{FLUSH_BUCKET_BOUNDS_US, LogStats};
use regent_rpc::convert::status::{Refused as Details, rule};
use tonic::{Code, Status};

/// A counter that only increases.
pub type Counter = RawCounter<u64, AtomicU64>;
/// An integer gauge.
pub type Gauge = RawGauge<i64, AtomicI64>;
/// A floating-point gauge.
pub type FloatGauge = RawGauge<f64, AtomicU64>;
pub type Histogram = RawHistogram;

/// A single label, `kind`, whose values come from a fixed set in the code.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct KindLabel {
    pub kind: &'static str,
}

/// The labels of an open problem.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ProblemLabels {
    pub service: String,
    /// Machine-readable code of the problem.
    pub code: &'static str,
    pub severity: &'static str,
    /// The affected database instance, if there is exactly one. The label is not called `instance`,
    /// because Prometheus sets that one.
    pub subject: String,
    /// "true" if the problem is planned, as in a maintenance window, and otherwise "false".
    pub planned: &'static str,
}

/// The label of a series for one service.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ServiceLabel {
    pub service: String,
}

/// The label of a series for one receiver of notifications.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct ReceiverLabel {
    /// The receiver's name in the coordinators' configuration.
    pub receiver: String,
}

/// Labels of a refused call.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct RefusalLabels {
    /// The caller's role.
    pub role: &'static str,
    /// The permission that the call required.
    pub verb: &'static str,
}

/// Label that identifies the bundle of trusted CA certificates.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct CaBundleLabel {
    /// SHA-256 of the file `tls.ca`, in hex.
    pub sha256: String,
}

/// Labels of the build.
#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
pub struct BuildLabel {
    /// Crate version.
    pub version: &'static str,
}

/// A metric type that the `metrics!` table can construct. Histograms supply their buckets through
/// this trait.
pub(super) trait DeclaredMetric {
    /// The Prometheus metric type: `counter`, `gauge` or `histogram`.
    const KIND: &'static str;
    /// Creates the metric with a value of zero.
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
impl DeclaredMetric for FloatGauge {
    const KIND: &'static str = "gauge";
    fn new_metric() -> Self {
        Self::default()
    }
}
impl DeclaredMetric for Histogram {
    const KIND: &'static str = "histogram";
    fn new_metric() -> Self {
        // The buckets for fsync times also suit commits and round trips.
        Self::new(FLUSH_BUCKET_BOUNDS_US.map(seconds))
    }
}
impl<L: Clone + Eq + std::hash::Hash> DeclaredMetric for Family<L, Counter> {
    const KIND: &'static str = "counter";
    fn new_metric() -> Self {
        Self::default()
    }
}
impl<L: Clone + Eq + std::hash::Hash> DeclaredMetric for Family<L, FloatGauge> {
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

/// An enum whose variants are the values of one metric label.
pub trait LabelEnum: Copy + 'static {
    /// All label values, indexed by [`LabelEnum::label_index`].
    const ALL: &'static [&'static str];
    /// Returns this value's index in [`LabelEnum::ALL`].
    fn label_index(self) -> usize;
}

/// Outcome of a Raft proposal, as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProposalOutcomeLabel {
    /// The entry was applied and took effect.
    Done,
    /// The entry was applied, but the state machine rejected the command.
    Rejected,
    /// Not proposed, because there was no leader that a quorum had confirmed.
    NoLeader,
    /// Timed out. The entry may still be applied.
    Unknown,
    /// Not proposed, because too many requests were in progress.
    Overloaded,
    /// The leader cannot write to its disk.
    Storage,
    /// Any other failure. The coordinator's log has the details.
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
    /// Classifies the result of a proposal.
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

    /// True if the entry was committed and applied, even if its command was rejected.
    pub fn is_applied(self) -> bool {
        matches!(self, Self::Done | Self::Rejected)
    }
}

/// Outcome of a client call, as a metric label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallOutcomeLabel {
    /// The call succeeded, or its stream was opened.
    Ok,
    /// The call was refused, for example as invalid, outdated, not permitted or over a limit.
    Refused,
    /// The coordinator could not serve the call: no leader, a timeout or a bug.
    Error,
    /// The caller disconnected before the response.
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

/// One counter per value of a label. The counters are resolved at startup, so counting is a single
/// atomic addition.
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
    /// Increments the counter for `label`.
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

/// Histogram of the number of lease renewals per batch.
#[derive(Clone, Debug)]
pub struct RenewalBatchSizeHistogram(Histogram);

impl RenewalBatchSizeHistogram {
    /// Counts one batch of `count` renewals.
    pub fn observe(&self, count: usize) {
        self.0.observe(u32::try_from(count).map_or(f64::from(u32::MAX), f64::from));
    }
}

impl DeclaredMetric for RenewalBatchSizeHistogram {
    const KIND: &'static str = "histogram";
    fn new_metric() -> Self {
        // Buckets are powers of four from 1 to 16,384, which covers the limit of 10,000 renewals
        // per entry.
        Self(Histogram::new((0..8).map(|step| f64::from(1_u32 << (2 * step)))))
    }
}

impl EncodeMetric for RenewalBatchSizeHistogram {
    fn encode(&self, encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        self.0.encode(encoder)
    }
    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Histogram of Raft log fsync times. The Raft log counts these itself, so this type only exports
/// the latest copy of its counts.
#[derive(Clone, Debug)]
pub struct RaftFsyncHistogram(Arc<RwLock<LogStats>>);

impl RaftFsyncHistogram {
    /// Replaces the exported counts with `figures`.
    pub fn set_counts(&self, figures: LogStats) {
        *self.0.write() = figures;
    }
}

impl DeclaredMetric for RaftFsyncHistogram {
    const KIND: &'static str = "histogram";
    fn new_metric() -> Self {
        Self(Arc::default())
    }
}

impl EncodeMetric for RaftFsyncHistogram {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> Result<(), fmt::Error> {
        let figures = *self.0.read();
        let bounds = FLUSH_BUCKET_BOUNDS_US.into_iter().map(seconds).chain([f64::INFINITY]);
        let classes: Vec<(f64, u64)> = bounds.zip(figures.flushes).collect();
        let (sum, count) = (seconds(figures.flush_us), figures.flush_count());
        encoder.encode_histogram::<NoLabelSet>(sum, count, &classes, None)
    }
    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}

/// Sets a counter to a value that is counted elsewhere.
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
