//! What a primary does for an announced switchover: it writes out what a stop would have to write,
//! while it serves.
//!
//! The checkpoint must never keep the agent from anything, so it runs beside the steps. An agent
//! that gets another order meanwhile, or loses its right, acts on that at once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::id::Revision;
use regent_engine::{Archiver, Engine, SqlError};
use tokio::sync::{mpsc, watch};

use crate::report::TaskReport;

/// Bound on one checkpoint; the leader has given the switchover up by then.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// What was written meanwhile is a checkpoint more, unless the last one was as short as this.
const SHORT_CHECKPOINT: Duration = Duration::from_millis(500);
/// A primary that is written to faster than its disk takes it has no short one.
const MAX_CHECKPOINTS: usize = 3;
/// After one that failed.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Checkpoints for each switchover that is announced. With a backup program, it also looks at the `archive`.
pub async fn prepare_switchovers(
    engine: Arc<dyn Engine>,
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
                crate::backups::report_new_timelines(archive.as_ref(), &reports).await;
            }
            checkpoint_until_short(engine.as_ref()).await
        };
        let written = tokio::select! {
            written = prepare => written,
            changed = announced.changed() => match changed {
                Ok(()) => continue,
                Err(_) => return,
            },
        };
        match written {
            Ok(()) if reports.send(TaskReport::Prepared(operation)).is_err() => return,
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
