//! Looks after a service's WAL archive. The primary's agent monitors archiving, reports what can be
//! restored, and takes a backup when the archive has a gap. A standby's agent reports when its
//! server reads WAL from the archive.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::ServerRunState;
use regent_engine::{ArchiveScan, Archiver, ServerProcess};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use crate::postgres::cutover::CutoverInput;
use crate::report::TaskReport;
use crate::step_error::failed;
use crate::ticker::Ticker;

/// The interval for checking PostgreSQL's archiver and for retrying after failures.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after a role change, so that a new primary first serves the reconnecting clients.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// The interval between scans of the archive. A slow archive is scanned less often.
const SCAN_INTERVAL: Duration = Duration::from_secs(60);
/// The interval for checking whether `regent agent backup` has taken a new backup.
const NEW_BACKUP_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval between backups that a gap in the archive triggers, and the longest backoff after a
/// failed backup.
const BACKUP_RETRY_INTERVAL: Duration = Duration::from_secs(600);
/// After this long, the last WAL of the data that a restore replaced is reported as not archived,
/// even if the backup program still hangs.
const REPLACED_WAL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a switchover waits to learn whether the archive contains the next timeline.
const TIMELINE_PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const SCAN_TIMEOUT: Duration = Duration::from_secs(20);

/// Reports archiving failures on a primary, regardless of who configured archiving. With a backup
/// program, it also prepares the archive each time this instance becomes primary.
pub(crate) async fn maintain_archive(
    engine: Arc<dyn Archiver>,
    server: Arc<dyn ServerProcess>,
    has_program: bool,
    ticker: Ticker,
    mut situation: watch::Receiver<CutoverInput>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    let tell =
        |detail| drop(reports.send(TaskReport::Condition(ConditionKind::ArchiveFails, detail)));
    loop {
        let run = situation.borrow().serves_as;
        let work = async {
            sleep(SETTLE_DELAY).await;
            match run {
                Some(ServerRunState::Primary) => {
                    if has_program {
                        prepare(&*engine, &*server, tell).await;
                    }
                    watch_archive(&*engine, has_program, &ticker, &reports, tell).await;
                }
                // The primary may have changed since the restore, and only this host has the
                // replaced data's last WAL.
                Some(_) if has_program => archive_replaced_wal(&*engine, tell).await,
                _ => {}
            }
            std::future::pending().await
        };
        tokio::select! {
            () = work => {}
            changed = situation.wait_for(|now| now.serves_as != run) => if changed.is_err() {
                return;
            }
        }
        tell(None);
        if run == Some(ServerRunState::Primary) {
            report_findings(&reports, &ArchiveScan::default(), None);
            let _ = reports.send(TaskReport::Restorable(None));
        }
    }
}

/// Prepares the archive, retrying until that succeeds, and gives PostgreSQL time to retry
/// archiving.
async fn prepare(engine: &dyn Archiver, server: &dyn ServerProcess, tell: impl Fn(Option<String>)) {
    loop {
        match engine.prepare_archive().await {
            Ok(added) => break tracing::info!(added, "the archive is ready"),
            Err(error) => tell(Some(failed("")(error).reason)),
        }
        sleep(POLL_INTERVAL).await;
    }
    // A new service writes WAL before its archive exists. After three failures PostgreSQL's archiver sleeps
    // for a minute, and a reload wakes it.
    let fails = async || matches!(engine.archive_trouble().await, Ok(Some(_)));
    if fails().await && server.reload().await.is_ok() {
        let until = Instant::now() + POLL_INTERVAL;
        while Instant::now() < until && fails().await {
            sleep(SETTLE_DELAY).await;
        }
    }
}

/// Monitors the archiver and the archive while this instance is primary. Never returns.
async fn watch_archive(
    engine: &dyn Archiver,
    has_program: bool,
    ticker: &Ticker,
    reports: &mpsc::UnboundedSender<TaskReport>,
    tell: impl Fn(Option<String>),
) {
    let (unlisted, kept) = (Mutex::new(None), Mutex::new(None));
    let archiver = async {
        loop {
            if let Ok(trouble) = engine.archive_trouble().await {
                tell(trouble.or_else(|| unlisted.lock().clone()).or_else(|| kept.lock().clone()));
            }
            ticker.sleep_aligned(POLL_INTERVAL).await;
        }
    };
    let ((gap, gaps), failure) = (watch::channel(false), Mutex::new(None));
    let archive = async {
        if has_program {
            tokio::join!(
                archive_replaced_wal(engine, |why| *kept.lock() = why),
                scan_archive_loop(engine, ticker, reports, (&unlisted, &failure), gap),
                close_gaps(engine, gaps, &failure)
            );
        }
    };
    tokio::join!(archiver, archive);
}

/// Retries until the archive has the last WAL of the data that a restore replaced. Without that
/// WAL, a later restore could follow the history of the staged copy, violating the exact recovery
/// target rule (R7).
async fn archive_replaced_wal(engine: &dyn Archiver, tell: impl Fn(Option<String>)) {
    let lacks = |why: &str| {
        tell(Some(format!("cannot archive the last WAL written before the restore: {why}")));
    };
    loop {
        let mut attempt = engine.archive_kept();
        let result = match timeout(REPLACED_WAL_TIMEOUT, &mut attempt).await {
            Ok(result) => result,
            Err(_) => {
                lacks("the backup program has not finished");
                attempt.await
            }
        };
        match result {
            Ok(0) => break,
            Ok(added) => {
                break tracing::info!(added, "archived the last WAL written before the restore");
            }
            Err(error) => lacks(&failed("")(error).reason),
        }
        sleep(POLL_INTERVAL).await;
    }
    tell(None);
}

/// Reports the conditions found by a scan of the archive. `failure` is the error of the agent's
/// last backup, if it failed.
fn report_findings(
    reports: &mpsc::UnboundedSender<TaskReport>,
    found: &ArchiveScan,
    failure: Option<String>,
) {
    let gap = match &found.gap {
        Some(name) => Some(format!(
            "the archive lacks {name}, so you cannot restore to any later point in time"
        )),
        None => found.lacks_backup.then(|| "the current data has no base backup yet".to_owned()),
    };
    let remedy = failure.map_or("the agent is taking a new backup".to_owned(), |why| {
        format!("the backup failed: {why}")
    });
    for (kind, detail) in [
        (ConditionKind::ArchiveGap, gap.map(|gap| format!("{gap}; {remedy}"))),
        (ConditionKind::BackupDamaged, found.damage.clone()),
        (ConditionKind::ArchiveUnreadable, found.unreadable.clone()),
        (ConditionKind::ArchiveForeign, found.foreign.clone()),
    ] {
        let _ = reports.send(TaskReport::Condition(kind, detail));
    }
}

/// Periodically scans the archive, and reports its problems and what can be restored. If the
/// archive cannot be listed, the error is stored in `unlisted`.
async fn scan_archive_loop(
    engine: &dyn Archiver,
    ticker: &Ticker,
    reports: &mpsc::UnboundedSender<TaskReport>,
    (unlisted, failure): (&Mutex<Option<String>>, &Mutex<Option<String>>),
    has_gap: watch::Sender<bool>,
) {
    let needs_backup = |it: &ArchiveScan| it.gap.is_some() || it.lacks_backup;
    loop {
        let (backup, begun) = (engine.last_backup().await, Instant::now());
        let found = engine.scan_archive().await.map_err(|error| failed("")(error).reason);
        // Keep scanning often until the data directory has recorded its archive, because until then
        // another host could start one.
        let is_settled = found
            .as_ref()
            .is_ok_and(|it| it.is_recorded && !needs_backup(it) && it.unreadable.is_none());
        let next = Instant::now()
            + (if is_settled { SCAN_INTERVAL } else { POLL_INTERVAL }).max(begun.elapsed() * 20);
        *unlisted.lock() = found.as_ref().err().cloned();
        if let Ok(found) = found {
            has_gap.send_replace(needs_backup(&found));
            report_findings(reports, &found, failure.lock().clone());
            let _ = reports.send(TaskReport::Restorable(Some(found.restorable)));
        }
        while Instant::now() < next && engine.last_backup().await == backup {
            ticker.sleep_aligned(NEW_BACKUP_POLL_INTERVAL).await;
        }
    }
}

/// Before a switchover, reports any timeline that has appeared in the archive since the last scan,
/// so that the promotion skips its number (unique timeline rule, D9). A slow or unavailable archive
/// must not prevent the switchover.
pub(crate) async fn report_new_timelines(
    engine: &dyn Archiver,
    reports: &mpsc::UnboundedSender<TaskReport>,
) {
    if timeout(TIMELINE_PROBE_TIMEOUT, engine.has_next_timeline()).await != Ok(true) {
        return;
    }
    let Ok(Ok(found)) = timeout(SCAN_TIMEOUT, engine.scan_archive()).await else {
        tracing::warn!(
            "the WAL archive contains a later timeline than this server's, but the archive cannot \
             be listed to check it; continuing the switchover"
        );
        return;
    };
    let _ = reports.send(TaskReport::Condition(ConditionKind::ArchiveForeign, found.foreign));
    let _ = reports.send(TaskReport::Restorable(Some(found.restorable)));
}

/// Takes a backup whenever the current data cannot be restored from the archive. The last error is
/// stored in `failure`.
async fn close_gaps(
    engine: &dyn Archiver,
    mut has_gap: watch::Receiver<bool>,
    failure: &Mutex<Option<String>>,
) {
    let mut backoff = POLL_INTERVAL;
    while has_gap.wait_for(|has_gap| *has_gap).await.is_ok() {
        tracing::warn!(
            "the current data cannot be restored from the backups and WAL in the archive; taking \
             a new backup"
        );
        let error = engine.back_up().await.err().map(|error| failed("")(error).reason);
        let pause = if let Some(error) = &error {
            tracing::warn!(error, "the backup failed; trying again");
            backoff
        } else {
            tracing::info!("took a backup of the current data");
            BACKUP_RETRY_INTERVAL
        };
        (*failure.lock(), backoff) = (error, (pause * 2).min(BACKUP_RETRY_INTERVAL));
        let closed = async { has_gap.wait_for(|has_gap| !has_gap).await.is_ok() };
        if timeout(pause, closed).await.is_ok() {
            (*failure.lock(), backoff) = (None, POLL_INTERVAL);
        }
    }
}

/// Reports a condition while this standby reads WAL from the archive, and clears it once the
/// standby streams.
pub(crate) async fn watch_restores(
    engine: Arc<dyn Archiver>,
    ticker: Ticker,
    situation: watch::Receiver<CutoverInput>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    const WHY: &str = "the primary has removed WAL that this standby needs, so the standby waits for \
        restore_command; if the archive lacks that WAL too, use `regent reinit`";
    loop {
        // Only a standby that does not stream begins to read the archive.
        let is_idle = situation.borrow().serves_as.is_some();
        ticker
            .sleep_longer_if_idle(SETTLE_DELAY, if is_idle { POLL_INTERVAL } else { SETTLE_DELAY })
            .await;
        let streams = situation.borrow().serves_as.is_some();
        if let Ok(reads) = engine.reads_archive(streams).await {
            let detail = reads.then(|| WHY.to_owned());
            let _ = reports.send(TaskReport::Condition(ConditionKind::ReadsArchive, detail));
        }
    }
}
