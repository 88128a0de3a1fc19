//! The archive of a service: the primary's agent keeps it whole, and a standby's reports when it reads it.

use std::sync::Arc;
use std::time::Duration;

use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::Run;
use regent_engine::Archiver;
use tokio::sync::{mpsc, watch};

use crate::cutover::Situation;
use crate::report::Report;
use crate::step_error::failed;

/// Between two looks at the archiver.
const LOOK: Duration = Duration::from_secs(10);
/// A new primary first serves the clients that come back.
const SETTLE: Duration = Duration::from_secs(1);

/// Reports when archiving fails on a primary, whoever has set it up. With a backup program, it first prepares
/// the archive each time that this instance becomes primary.
pub(crate) async fn keep(
    engine: Arc<dyn Archiver>,
    has_program: bool,
    mut situation: watch::Receiver<Situation>,
    reports: mpsc::UnboundedSender<Report>,
) {
    let tell = |detail| drop(reports.send(Report::Condition(ConditionKind::ArchiveFails, detail)));
    let is_primary = |now: &Situation| now.serves_as == Some(Run::Primary);
    while situation.wait_for(is_primary).await.is_ok() {
        let work = async {
            tokio::time::sleep(SETTLE).await;
            let mut is_ready = !has_program;
            while !is_ready {
                match engine.prepare_archive().await {
                    Ok(count) => {
                        tracing::info!(added = count, "the archive is ready");
                        is_ready = true;
                    }
                    Err(error) => {
                        tell(Some(failed("")(error).why));
                        tokio::time::sleep(LOOK).await;
                    }
                }
            }
            loop {
                if let Ok(trouble) = engine.archive_trouble().await {
                    tell(trouble);
                }
                tokio::time::sleep(LOOK).await;
            }
        };
        tokio::select! {
            () = work => {}
            _ = situation.wait_for(|now| !is_primary(now)) => tell(None),
        }
    }
}

/// Reports a standby that reads the archive, and ends that when the standby streams.
pub(crate) async fn watch_restores(
    engine: Arc<dyn Archiver>,
    situation: watch::Receiver<Situation>,
    reports: mpsc::UnboundedSender<Report>,
) {
    const WHY: &str = "the primary has removed WAL that this standby needs, so the standby waits for \
        restore_command; if the archive lacks that WAL too, use `regent reinit`";
    loop {
        tokio::time::sleep(SETTLE).await;
        let streams = situation.borrow().serves_as.is_some();
        if let Ok(reads) = engine.reads_archive(streams).await {
            let detail = reads.then(|| WHY.to_owned());
            let _ = reports.send(Report::Condition(ConditionKind::ReadsArchive, detail));
        }
    }
}
