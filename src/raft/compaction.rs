//! Background maintenance that each coordinator runs several times per second. It takes Raft
//! snapshots, purges old log entries, finishes interrupted membership changes, and gives up
//! leadership when the disk is full.

use std::sync::Weak;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;

use crate::api::ConsensusError;
use crate::consensus::{Consensus, ConsensusInner, from_fatal_error};
use crate::runtime::next_aligned_instant;

/// Interval between maintenance rounds. A snapshot that is due may be delayed this long.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A joint configuration that lasts this long is treated as an interrupted membership change. A
/// normal change takes only a few round trips.
const JOINT_CONFIG_TIMEOUT: Duration = Duration::from_secs(2);

/// A snapshot is requested again if none has appeared after this long.
const SNAPSHOT_RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
struct CompactionState {
    joint_since: Option<Instant>,
    /// When a snapshot was last requested, and the last index of the newest snapshot at that time.
    snapshot_requested: Option<(Instant, Option<u64>)>,
    had_disk_problem: bool,
    purged_index: Option<u64>,
}

/// Runs the maintenance rounds until Raft stops.
pub(crate) async fn run(inner: Weak<ConsensusInner>, origin: Instant) {
    let mut memory = CompactionState::default();
    loop {
        tokio::time::sleep_until(next_aligned_instant(origin, CHECK_INTERVAL)).await;
        let Some(inner) = inner.upgrade() else { return };
        if stop_if_log_failed(&inner).await {
            return;
        }
        check_disk(&inner, &mut memory).await;
        compact(&inner, &mut memory).await;
        finish_interrupted_change(&inner, &mut memory).await;
    }
}

/// Stops Raft permanently and returns true if the log has failed, because the disk contents are
/// uncertain until a restart reads them again. openraft itself would notice the failure only when
/// it next waits for a write.
async fn stop_if_log_failed(inner: &ConsensusInner) -> bool {
    let failed = inner.log.fatal_error();
    if failed.is_empty() || inner.raft.metrics().borrow_watched().running_state.is_err() {
        return false;
    }
    tracing::error!("the Raft log has failed; stopping this coordinator: {failed}");
    *inner.machine.stop_reason.lock() = failed;
    if let Err(error) = inner.raft.shutdown().await {
        tracing::warn!("Raft did not shut down cleanly: {error}");
    }
    true
}

/// Prevents a coordinator that cannot write its log from campaigning, and transfers leadership away
/// if it is the leader.
async fn check_disk(inner: &ConsensusInner, memory: &mut CompactionState) {
    let problem = inner.log.storage_problem();
    inner.update_campaigning();
    if problem.is_empty() {
        if std::mem::take(&mut memory.had_disk_problem) {
            tracing::info!("the Raft log can be written again");
        }
        return;
    }
    if !memory.had_disk_problem {
        memory.had_disk_problem = true;
        tracing::error!(
            "cannot write the Raft log, so this coordinator cannot acknowledge new entries: \
             {problem}"
        );
    }
    let leads = inner.raft.server_metrics().borrow_watched().state.is_leader();
    let successor = inner.best_successor().filter(|_| leads);
    if let Some(to) = successor {
        tracing::warn!(%to, "the leader cannot write its Raft log; transferring leadership");
        if let Err(error) = inner.raft.trigger().transfer_leader(to.0).await {
            tracing::warn!(
                "this coordinator cannot write its Raft log, and could not transfer leadership to \
                 another coordinator: {error}"
            );
        }
    }
}

/// Takes a snapshot when enough entries have accumulated, and purges the log up to the previous
/// snapshot at most. If the newest snapshot is damaged, the previous snapshot and the remaining log
/// still contain the whole state.
async fn compact(inner: &ConsensusInner, memory: &mut CompactionState) {
    let snapshot = inner.raft.metrics().borrow_watched().snapshot.map(|id| id.index());
    let (entries, bytes) = inner.log.size_above(snapshot);
    let config = &inner.config;
    let due = entries >= config.snapshot_after_entries || bytes >= config.snapshot_after_bytes;
    let asked = memory
        .snapshot_requested
        .is_some_and(|(at, was)| was == snapshot && at.elapsed() < SNAPSHOT_RETRY_INTERVAL);
    if due && !asked {
        memory.snapshot_requested = Some((Instant::now(), snapshot));
        if let Err(error) = inner.raft.trigger().snapshot().await {
            tracing::warn!(
                "cannot start a Raft snapshot, which is needed to remove old Raft log entries \
                 from disk: {error}"
            );
        }
    } else if !due {
        memory.snapshot_requested = None;
    }
    let Some(snapshot) = snapshot else { return };
    // Use `try_lock`, because the lock is held while a snapshot is written and this task must not
    // wait for the disk.
    let Some(fallback) = inner.machine.snapshots.try_lock().and_then(|it| it.fallback) else {
        return;
    };
    let target = inner
        .log
        .purge_target(snapshot, config.keep_entries, config.keep_bytes)
        .map(|target| target.min(fallback.index()));
    if target.is_some() && target > memory.purged_index {
        memory.purged_index = target;
        if let Err(error) = inner.raft.trigger().purge_log(target.unwrap_or(0)).await {
            tracing::warn!(
                "cannot remove old entries from the Raft log to free disk space: {error}"
            );
        }
    }
}

/// Finishes a membership change that was interrupted in its joint configuration.
async fn finish_interrupted_change(inner: &ConsensusInner, memory: &mut CompactionState) {
    let (leads, joint) = {
        let metrics = inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let joint = metrics.membership_config.get_joint_config().len() > 1;
        (metrics.state.is_leader(), joint)
    };
    if !leads || !joint {
        memory.joint_since = None;
        return;
    }
    let since = *memory.joint_since.get_or_insert_with(Instant::now);
    if since.elapsed() < JOINT_CONFIG_TIMEOUT {
        return;
    }
    // If the lock is held, the change is still running and was not interrupted.
    let Ok(_guard) = inner.membership_lock.try_lock() else { return };
    memory.joint_since = None;
    match inner.finish_joint_locked().await {
        Ok(()) => tracing::info!("finished an interrupted change to the list of coordinators"),
        Err(error) => tracing::warn!(
            "cannot finish an interrupted change to the list of coordinators: {error}"
        ),
    }
}

impl Consensus {
    /// Takes a snapshot now and waits until it is on disk.
    ///
    /// # Errors
    /// [`ConsensusError::Unknown`] if this takes longer than `snapshot_timeout` (one minute by
    /// default).
    pub async fn snapshot_now(&self) -> Result<(), ConsensusError> {
        let inner = &self.inner;
        let mut metrics = inner.raft.metrics();
        let due = metrics.borrow_watched().last_applied;
        inner.raft.trigger().snapshot().await.map_err(from_fatal_error)?;
        let saved = async {
            while metrics.borrow_watched().snapshot < due {
                if metrics.changed().await.is_err() {
                    return Err(ConsensusError::Stopped("shut down".into()));
                }
            }
            Ok(())
        };
        tokio::time::timeout(inner.config.snapshot_timeout, saved)
            .await
            .unwrap_or(Err(ConsensusError::Unknown))
    }
}
