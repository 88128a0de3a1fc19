//! Measures the data directory, so that `regent doctor` can say whether a clone would fit the disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_engine::DatabaseCapabilities;
use tokio::sync::{mpsc, watch};

use crate::report::TaskReport;
use crate::slots::SlotTopology;

const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
/// A server that has just started first serves the clients that come back.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// Runs until the agent ends. `runs` has a value while the server answers.
pub async fn measure(
    engine: Arc<dyn DatabaseCapabilities>,
    mut runs: watch::Receiver<Option<SlotTopology>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    while runs.wait_for(Option::is_some).await.is_ok() {
        tokio::time::sleep(SETTLE_DELAY).await;
        let begun = Instant::now();
        let _ = reports.send(TaskReport::DataBytes(engine.data_bytes().await));
        // A million files take seconds to list.
        tokio::time::sleep(MEASURE_INTERVAL.max(begun.elapsed() * 1_000)).await;
    }
}
