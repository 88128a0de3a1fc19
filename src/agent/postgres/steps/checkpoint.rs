//! Prepares a primary for an announced switchover by running checkpoints while it still serves
//! clients, so that the shutdown has little left to write.
//!
//! The checkpoints run in their own task, so that the agent can react immediately if its desired
//! role changes or its lease expires.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::id::Revision;
use regent_core::role::logical_slots::SWITCHOVER_SLOT_WAIT;
use regent_engine::{Archiver, DatabaseCapabilities, Engine, SqlError};
use tokio::sync::{mpsc, watch};

use crate::postgres::tasks::slots::report_logical_slots;
use crate::report::TaskReport;

/// Timeout of one checkpoint. By then the Raft leader has aborted the switchover.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// If a checkpoint takes longer than this, another one follows to write the pages that were dirtied
/// meanwhile.
const SHORT_CHECKPOINT: Duration = Duration::from_millis(500);
/// Limit on consecutive checkpoints, because none is ever short on a primary whose writes outrun
/// its disk.
const MAX_CHECKPOINTS: usize = 3;
/// Delay before a failed checkpoint is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Pause between checkpoints while the switchover may be waiting for copies of logical slots.
const REPEAT_INTERVAL: Duration = Duration::from_secs(3);

/// Runs checkpoints for each announced switchover. If a backup program is configured, it first
/// reports new timelines in the `archive`.
pub async fn prepare_switchovers(
    engine: Arc<dyn DatabaseCapabilities>,
    archive: Option<Arc<dyn Archiver>>,
    mut announced: watch::Receiver<Option<Revision>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    loop {
        let Some(operation) = *announced.borrow_and_update() else {
            if announced.changed().await.is_err() {
                return;
            }
            continue;
        };
        let prepare = async {
            // The checkpoint comes last, so that little is left to write at the stop.
            if let Some(archive) = &archive {
                crate::postgres::tasks::backups::report_new_timelines(archive.as_ref(), &reports)
                    .await;
            }
            keep_prepared(engine.as_ref(), operation, &reports).await
        };
        let written = tokio::select! {
            written = prepare => written,
            changed = announced.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
        };
        match written {
            Ok(()) => {
                if announced.changed().await.is_err() {
                    return;
                }
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    %operation,
                    "the checkpoint that prepares a switchover failed; trying again"
                );
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Runs the checkpoint and reports it. If the switchover may wait for logical slots, repeats that
/// for as long as the wait can last. Otherwise the pages that clients change during the wait would
/// have to be written in the outage.
async fn keep_prepared(
    engine: &dyn DatabaseCapabilities,
    operation: Revision,
    reports: &mpsc::UnboundedSender<TaskReport>,
) -> Result<(), SqlError> {
    let begun = regent_fencer::clock::now();
    loop {
        checkpoint_until_short(engine).await?;
        // The periodic sample could lack a slot that was created just before the switchover.
        let sample = report_logical_slots(engine, reports).await;
        let _ = reports.send(TaskReport::Prepared(operation));
        let may_wait = sample.is_none_or(|it| it.slots.iter().any(|slot| slot.is_synchronized));
        if !may_wait || regent_fencer::clock::now().since(begun) >= SWITCHOVER_SLOT_WAIT {
            return Ok(());
        }
        tokio::time::sleep(REPEAT_INTERVAL).await;
    }
}

async fn checkpoint_until_short(engine: &dyn Engine) -> Result<(), SqlError> {
    for _ in 0..MAX_CHECKPOINTS {
        let begun = Instant::now();
        engine.checkpoint(CHECKPOINT_TIMEOUT).await?;
        if begun.elapsed() < SHORT_CHECKPOINT {
            break;
        }
    }
    Ok(())
}
