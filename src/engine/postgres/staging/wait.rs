//! Each wait for a staged server. A replay can take days, so the bound is the time without progress. A wait
//! shows its last error meanwhile, and fails with that error.

use std::time::Duration;

use tokio::time::Instant;

use super::error::refused;
use super::server::{LOOK, Server};
use crate::capability::{Progress, StageError};

/// A server that repeats an error for so long will not recover. It tries its stream every five seconds.
const FAILING_LIMIT: Duration = Duration::from_secs(60);
/// A server can be silent for long: it syncs a large directory, or waits for three slow tries of a fetch.
pub(super) const SILENT_LIMIT: Duration = Duration::from_secs(3600);
/// The bound of a copy that progresses and never arrives. The backup program has the same one.
const WHOLE_LIMIT: Duration = Duration::from_secs(7 * 24 * 3600);
/// After so long without progress, the wait says so.
const TELL_AFTER: Duration = Duration::from_secs(5);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);

/// One look at a server.
#[derive(Clone, Debug, Default)]
pub(super) struct Sight {
    /// The wait is over.
    pub is_there: bool,
    /// A text that changes with the server's progress.
    pub sign: String,
    /// The server takes sessions, and the agent's has failed for this reason.
    pub failure: Option<String>,
    /// The last error or warning in its log.
    pub logged: Option<String>,
    /// The offset of the last error in its log. It tells a repeated error from an old one.
    pub error_at: Option<u64>,
}

impl Sight {
    /// `text`, followed by the last error.
    fn after(&self, text: &str) -> String {
        let error = self.failure.as_deref().or(self.logged.as_deref());
        format!("{text}; last error: {}", error.unwrap_or("none"))
    }
}

/// The time since a server has last progressed.
struct Stall {
    last: Sight,
    since: Instant,
    /// The first failure of that time.
    fails_since: Option<Instant>,
}

impl Stall {
    fn begin(now: Instant) -> Self {
        Self { last: Sight::default(), since: now, fails_since: None }
    }

    /// Returns the text of a stall, if there is one. That text is an error when the wait must end.
    fn see(&mut self, sight: Sight, now: Instant) -> Result<Option<String>, String> {
        if sight.sign != self.last.sign {
            (self.since, self.fails_since) = (now, None);
        }
        let fails = sight.failure.is_some() || sight.error_at > self.last.error_at;
        let stalled = now - self.since;
        let text = sight.after(&format!("the copy has not progressed for {} s", stalled.as_secs()));
        self.last = sight;
        if stalled >= SILENT_LIMIT
            || fails && now - *self.fails_since.get_or_insert(now) >= FAILING_LIMIT
        {
            return Err(text);
        }
        Ok((stalled >= TELL_AFTER).then_some(text))
    }
}

impl Server {
    /// Waits until it takes sessions, and `condition` is true in SQL. Only a stall is told.
    pub async fn until(
        &mut self,
        condition: &str,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        self.wait(condition, |_, stall| stall.into_iter().for_each(progress)).await
    }

    /// The same, while clients wait. After `limit` it fails with the sentence `late`.
    pub async fn within(
        &mut self,
        limit: Duration,
        condition: &str,
        late: &str,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        let waited = tokio::time::timeout(limit, self.until(condition, progress)).await;
        waited.unwrap_or_else(|_| Err(refused(format!("{late}: {}", self.errors()))))
    }

    /// As [`Self::until`]. `tell` is called after each look, with the text of a stall.
    pub async fn wait(
        &mut self,
        condition: &str,
        tell: impl Fn(&Self, Option<String>),
    ) -> Result<(), StageError> {
        let begun = Instant::now();
        let (mut stall, mut pause) = (Stall::begin(begun), LOOK);
        loop {
            let sight = self.look(condition).await?;
            if sight.is_there {
                return Ok(());
            }
            if begun.elapsed() > WHOLE_LIMIT {
                return Err(refused(sight.after("the copy has not caught up within a week")));
            }
            tell(self, stall.see(sight, Instant::now()).map_err(refused)?);
            tokio::time::sleep(pause).await;
            pause = (pause * 5 / 4).min(LONGEST_PAUSE);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second at which a wait ends, with the first text that it has shown and its last one.
    fn ends(sight: impl Fn(u64) -> Sight) -> Option<(u64, String, String)> {
        let begun = Instant::now();
        let (mut stall, mut shown) = (Stall::begin(begun), None);
        (0..2 * SILENT_LIMIT.as_secs()).find_map(|second| {
            match stall.see(sight(second), begun + Duration::from_secs(second)) {
                Ok(text) => shown = shown.take().or(text),
                Err(why) => return Some((second, shown.take()?, why)),
            }
            None
        })
    }

    #[test]
    fn a_login_that_fails_is_shown_at_once_and_ends_the_wait_within_a_minute() {
        let failure = Some("permission denied".to_owned());
        let (second, shown, why) =
            ends(|_| Sight { failure: failure.clone(), ..Sight::default() }).expect("an end");
        assert_eq!(shown, "the copy has not progressed for 5 s; last error: permission denied");
        assert!(second == 60 && why.ends_with("permission denied"), "{second}: {why}");
    }

    #[test]
    fn a_repeated_error_ends_a_wait_and_an_old_one_does_not() {
        let sight = |error_at| Sight {
            logged: Some("FATAL: could not connect to the primary server".to_owned()),
            error_at: Some(error_at),
            ..Sight::default()
        };
        let (second, _, why) = ends(|second| sight(second / 5)).expect("an end");
        assert!(second == 60 && why.contains("could not connect"), "{second}: {why}");
        assert_eq!(ends(|_| sight(7)).map(|it| it.0), Some(SILENT_LIMIT.as_secs()));
        let progresses = |second: u64| Sight { sign: (second / 50).to_string(), ..sight(second) };
        assert_eq!(ends(progresses), None);
    }
}
