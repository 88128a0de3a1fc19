//! Polls a condition until it is true or a wall-clock time limit expires.

use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(10);

/// Waits until `holds` returns true.
///
/// # Panics
/// If that takes longer than `limit`. The message includes `what`.
pub async fn within(limit: Duration, what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let deadline = Instant::now() + limit;
    while !holds().await {
        assert!(Instant::now() < deadline, "timed out after {limit:?} waiting for: {what}");
        tokio::time::sleep(POLL).await;
    }
}

/// Waits until `find` returns a value, and returns that value.
///
/// # Panics
/// If that takes longer than `limit`. The message includes `what`.
pub async fn some_within<T>(
    limit: Duration,
    what: &str,
    mut find: impl AsyncFnMut() -> Option<T>,
) -> T {
    let mut found = None;
    within(limit, what, async || {
        found = find().await;
        found.is_some()
    })
    .await;
    found.expect("the wait ends only with a value")
}
