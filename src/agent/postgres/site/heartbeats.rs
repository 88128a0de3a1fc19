//! Writes the heartbeats of this site (one half of an active-active pair), and uses the other
//! site's heartbeats to detect whether its changes arrive. See the heartbeat loss bound (P12).

use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use regent_core::role::{LeaseHolderInstant, MachineBoot};
use regent_core::site::checks::{
    HEARTBEAT_INTERVAL_MS, is_replication_stalled, sanitize_report_text,
};
use regent_core::site::{SiteHeartbeat, SiteReplicationState, SubscriptionState};
use regent_engine::{SiteError, SiteSessionPurpose, hide_row_value};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::SiteMember;
use crate::local::millis;

/// Retry delay after a failure, or while the database is not set up as a site yet.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// After this long without a heartbeat, the agent checks for sessions that block the apply worker.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// If an error has stopped the subscription, it is reported as stalled after this long without a
/// heartbeat. The agent has restarted it by then.
const FAILED_AFTER: Duration = Duration::from_secs(2);
/// Minimum interval between updates of a stall's reason, because each update is a Raft log entry.
const STALL_REASON_INTERVAL: Duration = Duration::from_secs(10);
/// How much of the end of the server log is searched for the apply worker's error.
const LOG_TAIL_BYTES: u64 = 16 * 1024;

/// Returns a heartbeat for the current instant, on the same clock that lease renewals use.
pub(super) fn now() -> SiteHeartbeat {
    static BOOT: LazyLock<MachineBoot> = LazyLock::new(|| {
        regent_fencer::short_boot_id(&regent_fencer::clock::boot_id().unwrap_or_default())
    });
    SiteHeartbeat { boot: *BOOT, at: LeaseHolderInstant(regent_fencer::clock::now().boottime_us) }
}

impl SiteMember {
    pub(super) async fn run_heartbeats(&self, database: &str) {
        self.findings.lock().last_heartbeat_at = Some(Instant::now());
        loop {
            // Log only at debug level, because the `orders` loop reports problems with the
            // database.
            if let Err(error) = self.write_heartbeats(database).await {
                tracing::debug!(%error, "cannot write the heartbeat for the other site");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn write_heartbeats(&self, database: &str) -> Result<(), SiteError> {
        let Some(session) = self.site.open(database, SiteSessionPurpose::Heartbeats).await? else {
            return Ok(());
        };
        let (mut ticks, mut explained) =
            (interval(Duration::from_millis(HEARTBEAT_INTERVAL_MS)), None);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.findings.lock().heartbeats = session.commit_heartbeat(now()).await?;
        loop {
            ticks.tick().await;
            let pulse = session.commit_heartbeat(now()).await?;
            let Some(order) = self.order() else { return Ok(()) };
            let hears = order.subscription != SubscriptionState::Nothing;
            let (is_new, silent, attached, was) = {
                let mut known = self.findings.lock();
                let is_new =
                    std::mem::replace(&mut known.heartbeats, pulse).heartbeat != pulse.heartbeat;
                if is_new || !hears {
                    known.last_heartbeat_at = Some(Instant::now());
                }
                (
                    is_new,
                    known.last_heartbeat_at.map_or(Duration::ZERO, |at| at.elapsed()),
                    known.attached,
                    known.stream.clone(),
                )
            };
            let blocker = if silent >= BLOCKED_AFTER { session.unblock().await? } else { None };
            let is_due = !matches!(
                was,
                Some(SiteReplicationState::Stalled { heartbeat, .. }) if heartbeat == pulse.heartbeat
            ) || explained
                .is_none_or(|at: Instant| at.elapsed() >= STALL_REASON_INTERVAL);
            let stopped = self.findings.lock().stopped_at;
            let has_failed =
                silent >= FAILED_AFTER && stopped.is_some_and(|at| at.elapsed() < silent);
            let stream = match attached {
                _ if !hears => None,
                Some((source, _)) if is_new => Some(SiteReplicationState::Flows { source }),
                _ if is_due
                    && (has_failed || is_replication_stalled(millis(silent), order.is_alone)) =>
                {
                    explained = Some(Instant::now());
                    Some(SiteReplicationState::Stalled {
                        heartbeat: pulse.heartbeat,
                        why: self.stall_reason(blocker).await,
                    })
                }
                _ => continue,
            };
            if stream != was {
                self.update_findings(|known| known.stream = stream);
            }
        }
    }

    async fn stall_reason(&self, blocker: Option<String>) -> String {
        let (says, log) = (self.findings.lock().stream_detail.clone(), self.log_path.clone());
        let why = match blocker.or(Some(says).filter(|it| !it.is_empty())) {
            Some(why) => Some(why),
            None => regent_tasks::spawn_blocking(move || worker_error(&read_log_tail(&log)?))
                .await
                .ok()
                .flatten(),
        };
        sanitize_report_text(why.as_deref().unwrap_or(
            "no heartbeat arrives from the other site; a large transaction may be delaying it",
        ))
    }
}

fn read_log_tail(log: &Path) -> Option<String> {
    let (mut file, mut bytes) = (std::fs::File::open(log).ok()?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata().ok()?.len().saturating_sub(LOG_TAIL_BYTES))).ok()?;
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Extracts the error after which the server last disabled the subscription. Row values are
/// omitted, including the error's detail, because the result is written to the audit log.
fn worker_error(log: &str) -> Option<String> {
    let before = &log[..log.rfind("\"regent_in\" has been disabled because of an error")?];
    // A row in a DETAIL, CONTEXT or continuation line can itself contain "ERROR:".
    let error = before.lines().rev().filter(|line| !line.starts_with('\t')).find_map(|line| {
        let (prefix, message) = line.split_once(":  ")?;
        prefix.ends_with("ERROR").then_some(message)
    })?;
    Some(format!("the server's log says: {}", hide_row_value(error.trim())))
}

#[cfg(test)]
mod tests {
    use super::worker_error;

    #[test]
    fn the_error_of_the_worker_is_quoted_without_the_row() {
        let log = "[7] ERROR:  duplicate key value violates unique constraint \"users_email\"\n\
                   [7] DETAIL:  Key (email)=(ann@example.org) already exists.\n\
                   [7] LOG:  subscription \"regent_in\" has been disabled because of an error\n\
                   [9] ERROR:  an error of a client\n";
        let said =
            "the server's log says: duplicate key value violates unique constraint \"users_email\"";
        assert_eq!(worker_error(log).as_deref(), Some(said));
        assert_eq!(worker_error("[9] ERROR:  an error of a client\n"), None);

        let log = "[7] ERROR:  invalid input syntax for type integer: \"ann@example.org\"\n\
                   [7] DETAIL:  Failing row contains (1, ERROR:  declined, ann@example.org).\n\
                   [7] LOG:  subscription \"regent_in\" has been disabled because of an error\n";
        let said = "the server's log says: invalid input syntax for type integer: \"...\"";
        assert_eq!(worker_error(log).as_deref(), Some(said));
    }
}
