//! Detects that a standby is deliberately delaying WAL replay. Such a standby is healthy even if it
//! does not stream, because after a restart or a failover PostgreSQL connects upstream only once it
//! has replayed all its local WAL.

use std::sync::Arc;
use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_engine::HealthProbes;
use tokio::sync::mpsc;

use crate::report::TaskReport;
use crate::ticker::Ticker;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of consecutive polls without a replay wait after which the standby no longer counts
/// as delayed. One poll is not enough, because replay also makes progress between its waits.
const POLLS_UNTIL_CLEARED: u32 = 12;

/// Reports the `ReplayDelayed` condition for as long as the agent runs.
pub(crate) async fn watch(
    engine: Arc<dyn HealthProbes>,
    ticker: Ticker,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let mut left = 0_u32;
    loop {
        ticker.sleep_aligned(POLL_INTERVAL).await;
        let (was, delay) = (left, engine.waits_for_delay(POLL_INTERVAL).await);
        left = if delay { POLLS_UNTIL_CLEARED } else { left.saturating_sub(1) };
        if delay || (was, left) == (1, 0) {
            let detail = delay.then(|| {
                "this standby delays WAL replay on purpose, as its declaration specifies".to_owned()
            });
            let _ = reports.send(TaskReport::Condition(ConditionKind::ReplayDelayed, detail));
        }
    }
}
