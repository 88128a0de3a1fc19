//! Periodically measures the size of the data directory, so that `regent doctor` can tell whether a
//! clone would fit on the disk.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_engine::DatabaseCapabilities;
use tokio::sync::{mpsc, watch};

use crate::postgres::tasks::slots::SlotTopology;
use crate::report::TaskReport;

const MEASURE_INTERVAL: Duration = Duration::from_secs(60);
/// The delay before measuring, so that a server that has just started first serves the reconnecting
/// clients.
const SETTLE_DELAY: Duration = Duration::from_secs(2);

/// Reports the data size until the agent exits. `runs` has a value while the server responds.
pub async fn monitor_data_size(
    engine: Arc<dyn DatabaseCapabilities>,
    mut runs: watch::Receiver<Option<SlotTopology>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    while runs.wait_for(Option::is_some).await.is_ok() {
        tokio::time::sleep(SETTLE_DELAY).await;
        let begun = Instant::now();
        let _ = reports.send(TaskReport::DataBytes(engine.data_bytes().await));
        // Measure large directories less often, because listing a million files takes seconds.
        tokio::time::sleep(MEASURE_INTERVAL.max(begun.elapsed() * 1_000)).await;
    }
}
