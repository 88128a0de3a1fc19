//! A delayed standby that waits is well, although it may not stream: after a restart or a failover,
//! PostgreSQL connects to its upstream only when it has replayed all WAL that it has.

use std::sync::Arc;
use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_engine::Probes;
use tokio::sync::mpsc;

use crate::report::TaskReport;
use crate::ticker::Ticker;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Replay also works between its waits. After so many looks without a wait, the standby is not delayed.
const POLLS_UNTIL_CLEARED: u32 = 12;

/// Reports the condition while the agent runs.
pub(crate) async fn watch(
    engine: Arc<dyn Probes>,
    ticker: Ticker,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let mut left = 0_u32;
    loop {
        ticker.pause(POLL_INTERVAL).await;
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
