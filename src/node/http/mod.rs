//! The node's HTTP port: metrics for Prometheus, liveness and readiness for the tools that restart
//! nodes or route to them.
//!
//! It reads, it never changes anything, and nothing waits for it. It is served over the same mTLS
//! as every other port; plaintext is possible on loopback (see [`server::Plaintext`]), and on the
//! separate port of `monitor`.

pub mod health;
pub mod metrics;
pub(crate) mod monitor;
pub mod process;
pub mod server;

pub use health::{CoordinatorHealth, Readiness};
pub use metrics::{MetricRow, Metrics, metric_table};
