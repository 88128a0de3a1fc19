//! Stops a primary that has no successor because its host is shutting down, and reports whether its
//! last WAL is in the archive.
//!
//! After a switchover, the next primary archives what its predecessor left. Here there is no next
//! primary, so the shutdown waits for the archiver for as long as the host allows.

use std::io::Write as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use regent_core::agent::host_shutdown::ARCHIVED_WITHIN;
use regent_core::backup::FinalArchiveReport;
use regent_engine::ServerProcess as _;
use regent_fencer::wire::StopMode;
use tokio::time::{Instant, sleep, timeout_at};

use super::StepExecutor;
use super::shutdown::SHUTDOWN_TIMEOUT;
use crate::guard::FencerRequestError;

/// The file whose content Kubernetes shows in the status of a terminated container.
const TERMINATION_MESSAGE_PATH: &str = "/dev/termination-log";
/// Time that the server has to exit once the agent no longer waits for its archiver.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after the archiver's deadline in which the archive must have been listed. The shutdown then
/// still ends within the 90 s that systemd and the Kubernetes operator allow.
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);
const ARCHIVER_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The progress of the host's shutdown. All clones share the same progress.
#[derive(Clone)]
pub struct HostShutdown {
    archive_deadline: Instant,
    /// Set when the final stop of a primary begins: whether that server was archiving WAL, or
    /// `None` if it did not respond.
    was_archiving: Arc<OnceLock<Option<bool>>>,
    is_in_container: bool,
}

impl HostShutdown {
    pub fn begin(is_in_container: bool) -> Self {
        let archive_deadline = Instant::now() + Duration::from_micros(ARCHIVED_WITHIN.0);
        Self { archive_deadline, was_archiving: Arc::default(), is_in_container }
    }
}

impl StepExecutor {
    /// Shuts the primary down cleanly. Only its archiver may extend the usual time limit. Returns
    /// true if the server is proven to have stopped.
    pub(super) async fn stop_last_primary(
        &self,
        shutdown: &HostShutdown,
    ) -> Result<bool, FencerRequestError> {
        let is_archiving = self.engine.is_archiving().await.ok();
        let _ = shutdown.was_archiving.set(is_archiving);
        let archiver_wait = shutdown.archive_deadline.saturating_duration_since(Instant::now());
        if is_archiving == Some(true) {
            tracing::info!(
                "no standby takes over, so the shutdown waits up to {} s for the last WAL to be \
                 archived",
                archiver_wait.as_secs()
            );
        }
        let enforce_usual_limit = async {
            sleep(SHUTDOWN_TIMEOUT).await;
            while self.guard.children().await.is_ok_and(|all| all.iter().any(|it| it.is_archiver()))
            {
                sleep(ARCHIVER_POLL_INTERVAL).await;
            }
            sleep(EXIT_TIMEOUT).await;
            self.guard.stop_server(StopMode::Kill, Duration::ZERO).await
        };
        let within = SHUTDOWN_TIMEOUT.max(archiver_wait + EXIT_TIMEOUT);
        tokio::select! {
            stopped = self.stop_primary(within, archiver_wait) => stopped,
            killed = enforce_usual_limit => killed,
        }
    }

    /// Logs whether the primary that [`Self::stop_last_primary`] has stopped archived all of its
    /// WAL. In a container, also leaves the result in the termination message. Does nothing after
    /// any other kind of stop.
    pub(crate) async fn report_final_archiving(&self) {
        let Some(shutdown) = &self.host_shutdown else { return };
        let Some(&was_archiving) = shutdown.was_archiving.get() else { return };
        let (clean_stop, unarchived) =
            tokio::join!(self.engine.clean_stop(), self.engine.unarchived_wal_files());
        let is_clean = clean_stop.ok().map(|it| it.is_some());
        let report = match assess_archiving(was_archiving, is_clean, unarchived.ok().as_deref()) {
            Some(report) if report.is_archived => self.confirm_in_archive(report, shutdown).await,
            other => other,
        };
        let Some(report) = report else {
            return tracing::warn!("cannot tell whether the last WAL has been archived");
        };
        if report.is_archived || was_archiving == Some(false) {
            tracing::info!("{}", report.detail);
        } else {
            tracing::warn!("the archive cannot restore all commits: {}", report.detail);
        }
        if shutdown.is_in_container
            && let Err(error) = write_termination_message(&report)
        {
            tracing::debug!(%error, "cannot write {TERMINATION_MESSAGE_PATH}");
        }
    }

    /// Returns `success` if the archive's listing confirms it, and `None` if there is no listing.
    async fn confirm_in_archive(
        &self,
        success: FinalArchiveReport,
        shutdown: &HostShutdown,
    ) -> Option<FinalArchiveReport> {
        let deadline = shutdown.archive_deadline + LISTING_TIMEOUT;
        match timeout_at(deadline, self.engine.final_restore_obstacle()).await.ok()? {
            Ok(None) => Some(success),
            Ok(Some(detail)) => Some(FinalArchiveReport { is_archived: false, detail }),
            Err(error) => {
                tracing::warn!(%error, "cannot check the contents of the archive");
                None
            }
        }
    }
}

/// Concludes from its own files whether a stopped primary has archived all of its WAL. Each `None`,
/// including the result, means unknown.
///
/// A clean shutdown completes the current segment if archiving is on, so every commit is then in a
/// file that is either archived or listed in `unarchived`.
fn assess_archiving(
    was_archiving: Option<bool>,
    is_clean: Option<bool>,
    unarchived: Option<&[String]>,
) -> Option<FinalArchiveReport> {
    let (is_archived, detail) = match (was_archiving, is_clean, unarchived) {
        (Some(false), ..) => (false, "PostgreSQL was not archiving WAL when it stopped".to_owned()),
        (.., Some([only])) => (false, format!("the WAL file {only} was not archived")),
        (.., Some(all @ [first, ..])) => {
            (false, format!("{} WAL files were not archived, beginning with {first}", all.len()))
        }
        (_, Some(false), _) => {
            let why = "PostgreSQL did not shut down cleanly, so its last WAL segment was not \
                archived";
            (false, why.to_owned())
        }
        (Some(true), Some(true), Some([])) => {
            (true, "PostgreSQL shut down cleanly, and archived its last WAL segment".to_owned())
        }
        _ => return None,
    };
    Some(FinalArchiveReport { is_archived, detail })
}

/// Fails if the file does not exist, because only the kubelet creates it.
fn write_termination_message(report: &FinalArchiveReport) -> std::io::Result<()> {
    let mut file =
        std::fs::File::options().write(true).truncate(true).open(TERMINATION_MESSAGE_PATH)?;
    file.write_all(&serde_json::to_vec(report)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wal_counts_as_archived_only_with_every_piece_of_evidence() {
        let (none, one) = (Some(&[][..]), ["000000010000000000000007".to_owned()]);
        for (was_archiving, is_clean, unarchived, expected) in [
            (Some(true), Some(true), none, Some(true)),
            (Some(true), Some(true), Some(&one[..]), Some(false)),
            (Some(true), Some(false), none, Some(false)),
            (Some(false), Some(true), none, Some(false)),
            (None, None, Some(&one[..]), Some(false)),
            (None, Some(true), none, None),
            (Some(true), None, none, None),
            (Some(true), Some(true), None, None),
        ] {
            let report = assess_archiving(was_archiving, is_clean, unarchived);
            assert_eq!(report.as_ref().map(|it| it.is_archived), expected, "{report:?}");
        }
    }
}
