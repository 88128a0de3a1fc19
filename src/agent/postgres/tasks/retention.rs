//! Prevents replication slots from filling the WAL disk, by dropping the slots that
//! [`regent_core::agent::retention`] selects.
//!
//! This is a separate task, because the checkpoint that frees the WAL may be slow and must not
//! delay other slot maintenance.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::retention::{WalRetention, WalRetentionMonitor};
use regent_core::role::condition::ConditionKind;
use regent_engine::{DatabaseCapabilities, ServerChangeError, SqlError};
use regent_fencer::clock::now;
use tokio::sync::{mpsc, watch};

use crate::postgres::tasks::slots::{SlotTopology, format_error_chain};
use crate::report::TaskReport;
use crate::ticker::Ticker;

/// Interval between checks of the free space.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between checks while a slot is filling the disk.
const URGENT_CHECK_INTERVAL: Duration = Duration::from_millis(200);
const STATEMENT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long to wait for a checkpoint. After this time the checks resume while the checkpoint
/// continues.
const CHECKPOINT_WAIT: Duration = Duration::from_secs(5);
/// Free space required for a checkpoint, which writes some small files and crashes the server if it
/// cannot.
const CHECKPOINT_NEEDS_BYTES: u64 = 1 << 20;

/// Limits the WAL that slots retain, until the agent exits. `runs` is `Some` while the server
/// responds.
pub async fn limit_slot_retention(
    engine: Arc<dyn DatabaseCapabilities>,
    ticker: Ticker,
    runs: watch::Receiver<Option<SlotTopology>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let (mut watch, mut detail, mut logged_problem) =
        (WalRetentionMonitor::default(), None, String::new());
    while !reports.is_closed() {
        match watch.is_urgent() {
            true => tokio::time::sleep(URGENT_CHECK_INTERVAL).await,
            false => ticker.sleep_aligned(CHECK_INTERVAL).await,
        }
        if runs.borrow().is_none() {
            watch = WalRetentionMonitor::default();
        } else {
            let failure = check_disk(engine.as_ref(), &mut watch).await.err();
            let problem = failure.map(|it| format_error_chain("slots", &it)).unwrap_or_default();
            if problem != logged_problem && !problem.is_empty() {
                tracing::warn!(
                    problem,
                    "the check that keeps replication slots from filling the disk has failed and \
                     will be repeated; watch the free space for WAL"
                );
            }
            logged_problem = problem;
        }
        if watch.condition_message() != detail {
            detail = watch.condition_message();
            let _ =
                reports.send(TaskReport::Condition(ConditionKind::SlotFillsDisk, detail.clone()));
        }
    }
}

async fn check_disk(
    engine: &dyn DatabaseCapabilities,
    watch: &mut WalRetentionMonitor,
) -> Result<(), ServerChangeError> {
    let (space, _) = engine.disk_space().await?;
    let retention = match watch.needs_slot_list(space) {
        true => engine.retention(STATEMENT_TIMEOUT).await?,
        false => WalRetention::default(),
    };
    let (mut gone, mut outcome) = (Vec::new(), Ok(()));
    for slot in watch.select_slots_to_drop(space, &retention, now()) {
        match engine.drop_inactive_slot(&slot.name, STATEMENT_TIMEOUT).await {
            Ok(false) => {}
            Ok(true) => gone.push(slot),
            Err(error) => outcome = Err(error),
        }
    }
    if let Some(detail) = watch.record_dropped(&gone, space, now()) {
        let slots = gone.iter().map(|it| it.name.as_str()).collect::<Vec<_>>().join(", ");
        tracing::warn!(
            slots,
            detail,
            "the disk is nearly full; dropped inactive replication slots to free their WAL"
        );
        // Only a checkpoint removes the WAL.
        if space.free >= CHECKPOINT_NEEDS_BYTES {
            match engine.checkpoint(CHECKPOINT_WAIT).await {
                Ok(()) | Err(SqlError::TimedOut(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    outcome
}
