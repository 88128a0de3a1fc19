//! The coordinator's read-only HTTP port, which serves Prometheus metrics, liveness and readiness.
//!
//! It uses the same mTLS as the other ports. Plaintext is possible on loopback (see
//! [`server::PlaintextHandshake`]), and on the separate port of `monitor`.

pub mod health;
pub mod metrics;
pub(crate) mod monitor;
pub mod process;
pub mod server;

pub use health::{CoordinatorHealth, Readiness};
pub use metrics::{MetricRow, Metrics, metric_table};
