//! Refusals of this agent's start, counted so that the log does not repeat them.

use std::time::{Duration, Instant};

/// A refusal that lasts is told at once, then once in this time.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Refusals of one start in a row.
#[derive(Debug, Default)]
pub struct StartRefusals {
    /// How many.
    pub count: u64,
    last_logged: Option<(String, Instant)>,
}

impl StartRefusals {
    /// Counts one more; whether people have to be told of it again.
    pub fn record_and_should_log(&mut self, why: &str) -> bool {
        self.count += 1;
        let known = self
            .last_logged
            .as_ref()
            .is_some_and(|(logged_reason, at)| logged_reason == why && at.elapsed() < LOG_INTERVAL);
        if !known {
            self.last_logged = Some((why.to_owned(), Instant::now()));
        }
        !known
    }
}
