//! The coordinator's Prometheus metrics.
//!
//! `table` declares every metric, and `types` defines the metric and label types. Labels on the
//! request path are resolved at startup, so an update costs only an atomic addition.

mod renamed;
mod table;
mod types;

pub use table::{MetricRow, Metrics, metric_table};
pub use types::{
    BuildLabel, CaBundleLabel, CallOutcomeLabel, Counter, FloatGauge, Gauge, Histogram, KindLabel,
    LabelEnum, OutcomeCounters, ProblemLabels, ProposalOutcomeLabel, RaftFsyncHistogram,
    ReceiverLabel, RefusalLabels, RenewalBatchSizeHistogram, ServiceLabel,
};

pub(crate) use renamed::successor;
pub(crate) use types::set_counter;
