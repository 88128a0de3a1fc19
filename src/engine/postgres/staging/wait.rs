//! Waits for the server on a staged copy to reach a condition. WAL replay can take days, so the
//! main timeout measures time without progress instead of total time. A stalled wait shows the
//! server's last error, and includes that error if it gives up.

use std::time::Duration;

use tokio::time::Instant;

use super::error::refused;
use super::server::{POLL_INTERVAL, StagedServer};
use crate::capability::{CutoverPhaseError, ProgressCallback};

/// A server that keeps repeating an error for this long is not expected to recover. PostgreSQL
/// retries streaming every five seconds.
const REPEATED_ERROR_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time without progress. It is long because a server may be syncing a large directory, or
/// waiting for three slow attempts to fetch WAL.
pub(super) const NO_PROGRESS_TIMEOUT: Duration = Duration::from_secs(3600);
/// Overall time limit for a copy that makes progress but never catches up. The backup tool has the
/// same limit.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Time without progress after which the stall is reported.
const REPORT_STALL_AFTER: Duration = Duration::from_secs(5);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The result of polling a staged server once.
#[derive(Clone, Debug, Default)]
pub(super) struct StagedServerStatus {
    /// True if the awaited condition holds.
    pub is_condition_met: bool,
    /// Opaque text that changes whenever the server makes progress.
    pub progress_marker: String,
    /// The error of the agent's query, if that query failed although the server accepts
    /// connections.
    pub query_error: Option<String>,
    /// The last error or warning in the server log.
    pub last_logged_problem: Option<String>,
    /// File offset of the last error in the server log, which distinguishes a repeated error from
    /// an old one.
    pub last_error_offset: Option<u64>,
}

impl StagedServerStatus {
    /// Returns `text` followed by the last error.
    fn with_last_error(&self, text: &str) -> String {
        let error = self.query_error.as_deref().or(self.last_logged_problem.as_deref());
        format!("{text}; last error: {}", error.unwrap_or("none"))
    }
}

/// Tracks how long a staged server has made no progress.
struct StallTracker {
    last_status: StagedServerStatus,
    last_progress_at: Instant,
    /// Time of the first error since the server last made progress.
    failing_since: Option<Instant>,
}

impl StallTracker {
    fn begin(now: Instant) -> Self {
        Self {
            last_status: StagedServerStatus::default(),
            last_progress_at: now,
            failing_since: None,
        }
    }

    /// Records a poll result, and returns a message if the server is stalled. The message is
    /// returned as an error if the wait must be abandoned.
    fn observe(
        &mut self,
        status: StagedServerStatus,
        now: Instant,
    ) -> Result<Option<String>, String> {
        if status.progress_marker != self.last_status.progress_marker {
            (self.last_progress_at, self.failing_since) = (now, None);
        }
        let fails = status.query_error.is_some()
            || status.last_error_offset > self.last_status.last_error_offset;
        let stalled = now - self.last_progress_at;
        let text = status
            .with_last_error(&format!("the copy has not progressed for {} s", stalled.as_secs()));
        self.last_status = status;
        if stalled >= NO_PROGRESS_TIMEOUT
            || fails && now - *self.failing_since.get_or_insert(now) >= REPEATED_ERROR_TIMEOUT
        {
            return Err(text);
        }
        Ok((stalled >= REPORT_STALL_AFTER).then_some(text))
    }
}

impl StagedServer {
    /// Waits until the server accepts connections and the SQL expression `condition` is true. Only
    /// stalls are reported to `progress`.
    pub async fn wait_until(
        &mut self,
        condition: &str,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        self.wait_with_callback(condition, |_, stall| stall.into_iter().for_each(progress)).await
    }

    /// Like `Self::wait_until`, but fails with the message `late` after `limit`. Used while clients
    /// are waiting.
    pub async fn wait_with_timeout(
        &mut self,
        limit: Duration,
        condition: &str,
        late: &str,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        let waited = tokio::time::timeout(limit, self.wait_until(condition, progress)).await;
        waited.unwrap_or_else(|_| Err(refused(format!("{late}: {}", self.recent_errors()))))
    }

    /// Like `Self::wait_until`, but calls `on_poll` after each unsuccessful poll, passing the stall
    /// message if there is one.
    pub async fn wait_with_callback(
        &mut self,
        condition: &str,
        on_poll: impl Fn(&Self, Option<String>),
    ) -> Result<(), CutoverPhaseError> {
        let begun = Instant::now();
        let (mut stall, mut pause) = (StallTracker::begin(begun), POLL_INTERVAL);
        loop {
            let status = self.poll_status(condition).await?;
            if status.is_condition_met {
                return Ok(());
            }
            if begun.elapsed() > TOTAL_TIMEOUT {
                return Err(refused(
                    status.with_last_error("the copy has not caught up within a week"),
                ));
            }
            on_poll(self, stall.observe(status, Instant::now()).map_err(refused)?);
            tokio::time::sleep(pause).await;
            pause = (pause * 5 / 4).min(MAX_POLL_INTERVAL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second at which a wait ends, with the first text that it has shown and its last one.
    fn ends(status: impl Fn(u64) -> StagedServerStatus) -> Option<(u64, String, String)> {
        let begun = Instant::now();
        let (mut stall, mut shown) = (StallTracker::begin(begun), None);
        (0..2 * NO_PROGRESS_TIMEOUT.as_secs()).find_map(|second| {
            match stall.observe(status(second), begun + Duration::from_secs(second)) {
                Ok(text) => shown = shown.take().or(text),
                Err(why) => return Some((second, shown.take()?, why)),
            }
            None
        })
    }

    #[test]
    fn a_login_that_fails_is_shown_at_once_and_ends_the_wait_within_a_minute() {
        let failure = Some("permission denied".to_owned());
        let (second, shown, why) = ends(|_| StagedServerStatus {
            query_error: failure.clone(),
            ..StagedServerStatus::default()
        })
        .expect("an end");
        assert_eq!(shown, "the copy has not progressed for 5 s; last error: permission denied");
        assert!(second == 60 && why.ends_with("permission denied"), "{second}: {why}");
    }

    #[test]
    fn a_repeated_error_ends_a_wait_and_an_old_one_does_not() {
        let status = |error_at| StagedServerStatus {
            last_logged_problem: Some("FATAL: could not connect to the primary server".to_owned()),
            last_error_offset: Some(error_at),
            ..StagedServerStatus::default()
        };
        let (second, _, why) = ends(|second| status(second / 5)).expect("an end");
        assert!(second == 60 && why.contains("could not connect"), "{second}: {why}");
        assert_eq!(ends(|_| status(7)).map(|it| it.0), Some(NO_PROGRESS_TIMEOUT.as_secs()));
        let progresses = |second: u64| StagedServerStatus {
            progress_marker: (second / 50).to_string(),
            ..status(second)
        };
        assert_eq!(ends(progresses), None);
    }
}
