//! Counts how often the coordinators have refused this agent's start, and rate-limits the log lines
//! about it.

use std::time::{Duration, Instant};

/// A refusal is logged immediately, and then at this interval while its reason stays the same.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Consecutive refusals of this agent's start.
#[derive(Debug, Default)]
pub struct StartRefusals {
    pub count: u64,
    last_logged: Option<(String, Instant)>,
}

impl StartRefusals {
    /// Counts a refusal, and returns true if it should be logged.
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
