//! Writes this site's beats, and judges by the other site's whether its changes arrive (protocol.md P12).

use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::sync::LazyLock;
use std::time::Duration;

use regent_core::role::{HolderInstant, MachineBoot};
use regent_core::site::judge::{BEAT_EVERY_MS, is_stalled, reportable};
use regent_core::site::{Beat, Hearing, Stream};
use regent_engine::{Lane, SiteError};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use super::Member;
use crate::local::millis;

/// After a failure, and while the database is no site yet.
const AGAIN: Duration = Duration::from_millis(500);
/// Without a beat for so long, the agent looks for sessions that block the apply worker.
const BLOCKED_AFTER: Duration = Duration::from_secs(1);
/// A stream that an error has stopped is stalled after this time. The agent has started it again by then.
const FAILED_AFTER: Duration = Duration::from_secs(2);
/// Each new reason of a stall is an entry of the log, so it changes no more often than this.
const EXPLAIN_EVERY: Duration = Duration::from_secs(10);
/// The end of the server's log that is searched for the worker's error.
const LOG_TAIL_BYTES: u64 = 16 * 1024;

/// The present instant, on the clock that renewals use.
pub(super) fn now() -> Beat {
    static BOOT: LazyLock<MachineBoot> = LazyLock::new(|| {
        regent_fencer::machine_boot(&regent_fencer::clock::boot_id().unwrap_or_default())
    });
    Beat { boot: *BOOT, at: HolderInstant(regent_fencer::clock::now().boottime_us) }
}

impl Member {
    pub(super) async fn beat(&self, database: &str) {
        self.known.lock().beaten = Some(Instant::now());
        loop {
            // The loop of orders reports what is wrong with the database.
            if let Err(error) = self.keep_beating(database).await {
                tracing::debug!(%error, "cannot write the heartbeat for the other site");
            }
            sleep(AGAIN).await;
        }
    }

    async fn keep_beating(&self, database: &str) -> Result<(), SiteError> {
        let Some(session) = self.site.open(database, Lane::Beats).await? else { return Ok(()) };
        let (mut beats, mut explained) = (interval(Duration::from_millis(BEAT_EVERY_MS)), None);
        beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.known.lock().pulse = session.beat(now()).await?;
        loop {
            beats.tick().await;
            let pulse = session.beat(now()).await?;
            let Some(order) = self.order() else { return Ok(()) };
            let hears = order.hearing != Hearing::Nothing;
            let (is_new, silent, attached, was) = {
                let mut known = self.known.lock();
                let is_new = std::mem::replace(&mut known.pulse, pulse).beat != pulse.beat;
                if is_new || !hears {
                    known.beaten = Some(Instant::now());
                }
                (
                    is_new,
                    known.beaten.map_or(Duration::ZERO, |at| at.elapsed()),
                    known.attached,
                    known.stream.clone(),
                )
            };
            let blocker = if silent >= BLOCKED_AFTER { session.unblock().await? } else { None };
            let is_due = !matches!(was, Some(Stream::Stalled { beat, .. }) if beat == pulse.beat)
                || explained.is_none_or(|at: Instant| at.elapsed() >= EXPLAIN_EVERY);
            let stopped = self.known.lock().stopped;
            let has_failed =
                silent >= FAILED_AFTER && stopped.is_some_and(|at| at.elapsed() < silent);
            let stream = match attached {
                _ if !hears => None,
                Some((source, _)) if is_new => Some(Stream::Flows { source }),
                _ if is_due && (has_failed || is_stalled(millis(silent), order.is_alone)) => {
                    explained = Some(Instant::now());
                    Some(Stream::Stalled { beat: pulse.beat, why: self.why_stalled(blocker).await })
                }
                _ => continue,
            };
            if stream != was {
                self.note(|known| known.stream = stream);
            }
        }
    }

    async fn why_stalled(&self, blocker: Option<String>) -> String {
        let (says, log) = (self.known.lock().stream_says.clone(), self.log.clone());
        let why = match blocker.or(Some(says).filter(|it| !it.is_empty())) {
            Some(why) => Some(why),
            None => regent_tasks::spawn_blocking(move || worker_error(&tail(&log)?))
                .await
                .ok()
                .flatten(),
        };
        reportable(why.as_deref().unwrap_or(
            "no heartbeat arrives from the other site; a large transaction may be delaying it",
        ))
    }
}

fn tail(log: &Path) -> Option<String> {
    let (mut file, mut bytes) = (std::fs::File::open(log).ok()?, Vec::new());
    file.seek(SeekFrom::Start(file.metadata().ok()?.len().saturating_sub(LOG_TAIL_BYTES))).ok()?;
    file.take(LOG_TAIL_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// The error after which the server last disabled the subscription. Its detail is left out, because that can
/// have the values of a row.
fn worker_error(log: &str) -> Option<String> {
    let before = &log[..log.rfind("\"regent_in\" has been disabled because of an error")?];
    let error = before[before.rfind("ERROR:")? + "ERROR:".len()..].lines().next()?;
    Some(format!("the server's log says: {}", error.trim()))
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
    }
}
