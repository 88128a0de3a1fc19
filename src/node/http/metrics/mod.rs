//! What a node counts and measures, as Prometheus scrapes it.
//!
//! `table` declares every metric, `types` is what they are made of. Whatever is written on the
//! way of a request costs an atomic addition: labels are looked up when the node starts.

mod renamed;
mod table;
mod types;

pub use table::{MetricRow, Metrics, metric_table};
pub use types::{
    BuildLabel, CaBundleLabel, CallOutcomeLabel, Counter, FlushHistogram, Gauge, GaugeF, Histogram,
    KindLabel, LabelEnum, OutcomeCounters, ProblemLabels, ProposalOutcomeLabel, ReceiverLabel,
    RefusalLabels, RenewalHistogram, ServiceLabel,
};

pub(crate) use renamed::successor;
pub(crate) use types::set_counter;
