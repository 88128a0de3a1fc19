//! Calls the role hook, a user-supplied program that is notified whether this instance accepts
//! writes (docs/hooks.md).
//!
//! The hook gets the same information as the health checks. No step of the agent waits for it, and
//! no safety rule depends on it.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::agent::PrimaryRouteValidity;
use serde_json::json;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::config::AgentConfig;
use crate::status::StatusPage;
use crate::ticker::{Ticker, duration_from_micros};

/// A restarted agent needs a moment to find that its server is the primary. It waits this long
/// before it reports `writes: false`, so that a restart does not make the hook remove a virtual IP
/// address.
const STARTUP_GRACE: Duration = Duration::from_secs(2);
/// Delay before a failed hook call is retried.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// Calls the hook for as long as the agent runs. `changed` is notified whenever the status page
/// changes.
pub async fn run(
    config: AgentConfig<()>,
    page: Arc<Mutex<StatusPage>>,
    changed: Arc<Notify>,
    ticker: Ticker,
) {
    let hooks = &config.hooks;
    let writes = || {
        let reported = page.lock().status_at(regent_fencer::clock::now());
        reported.open && reported.run == "primary"
    };
    // Permission to write can also expire without any event. Timers do not count time spent
    // suspended, so wait at most one tick.
    let news = |writes: bool| {
        let (naming, now) = (page.lock().writable_validity, regent_fencer::clock::now());
        let mut at = ticker.next_tick();
        if let PrimaryRouteValidity::Until(until) = naming
            && writes
        {
            at = at.min(Instant::now() + duration_from_micros(until.since(now)));
        }
        timeout_at(at, changed.notified())
    };
    let call = |writes: bool| {
        let facts = json!({
            "service": config.service,
            "instance": config.instance,
            "writes": writes,
            "epoch": page.lock().published.epoch,
            "repeat_ms": hooks.repeat_ms,
        });
        let timeout = Duration::from_millis(hooks.timeout_ms);
        async move { regent_rpc::hook::run(&hooks.role, &facts, timeout).await.map(drop) }
    };
    let repeat = (hooks.repeat_ms > 0).then(|| Duration::from_millis(hooks.repeat_ms));
    call_on_change(writes, news, call, repeat).await;
}

/// Calls the hook whenever the result of `writes` changes. `news` takes the last result, and
/// completes when the result may have changed.
async fn call_on_change<News: Future, Call: Future<Output = Result<(), String>>>(
    writes: impl Fn() -> bool,
    news: impl Fn(bool) -> News,
    call: impl Fn(bool) -> Call,
    repeat: Option<Duration>,
) {
    let (writes, news) = (&writes, &news);
    let change_from = |reported: bool| async move {
        while writes() == reported {
            news(reported).await;
        }
    };
    let _ = tokio::time::timeout(STARTUP_GRACE, change_from(false)).await;
    loop {
        let now = writes();
        // A change aborts a call that is still running, so that an old call never acts after a
        // newer one.
        tokio::select! {
            () = change_from(now) => {}
            () = call_with_retries(now, &call, repeat.filter(|_| now)) => change_from(now).await,
        }
    }
}

/// Calls the hook until it succeeds. With `repeat`, keeps calling it at that interval and never
/// returns.
async fn call_with_retries<Call: Future<Output = Result<(), String>>>(
    writes: bool,
    call: &impl Fn(bool) -> Call,
    repeat: Option<Duration>,
) {
    let mut before = None;
    loop {
        let began = Instant::now();
        let outcome = call(writes).await;
        match &outcome {
            _ if before.as_ref() == Some(&outcome) => {}
            Ok(()) => tracing::info!(writes, "ran the role hook"),
            Err(why) => tracing::error!(writes, %why, "the role hook failed; trying again"),
        }
        let pause = if outcome.is_ok() { repeat } else { Some(RETRY_AFTER) };
        let Some(pause) = pause else { return };
        before = Some(outcome);
        tokio::time::sleep_until(began + pause).await;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::ops::Range;

    use tokio::time::sleep;

    use super::*;

    /// The calls that ended within 8 s, each with its beginning in tenths of a second.
    async fn calls(
        writing_ms: Range<u128>,
        repeat_ms: Option<u64>,
        hook: impl AsyncFn(usize) -> Result<(), String>,
    ) -> Vec<(u128, bool)> {
        let (start, ended, count) = (Instant::now(), RefCell::new(Vec::new()), RefCell::new(0));
        let call = async |writes| {
            let at = start.elapsed().as_millis() / 100;
            let outcome = hook(count.replace_with(|count| *count + 1)).await;
            ended.borrow_mut().push((at, writes));
            outcome
        };
        let writes = || writing_ms.contains(&start.elapsed().as_millis());
        let news = |_| sleep(Duration::from_millis(20));
        let all = call_on_change(writes, news, call, repeat_ms.map(Duration::from_millis));
        tokio::time::timeout(Duration::from_secs(8), all).await.expect_err("it never ends");
        ended.into_inner()
    }

    #[tokio::test(start_paused = true)]
    async fn the_hook_hears_each_change_and_only_a_primary_repeats_it() {
        let found = calls(3_000..5_500, None, async |_| Ok(())).await;
        assert_eq!(found, [(20, false), (30, true), (55, false)]);
        let found = calls(3_000..5_500, Some(1_000), async |_| Ok(())).await;
        assert_eq!(found, [(20, false), (30, true), (40, true), (50, true), (55, false)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_restart_of_the_agent_of_a_primary_denies_nothing() {
        assert_eq!(calls(400..9_000, None, async |_| Ok(())).await, [(4, true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_call_is_tried_again_and_a_change_ends_one_that_hangs() {
        let fails = async |nth| if nth < 2 { Err("no".to_owned()) } else { Ok(()) };
        assert_eq!(calls(0..9_000, None, fails).await, [(0, true), (10, true), (20, true)]);
        let hangs = async |nth| {
            sleep(Duration::from_secs(if nth == 0 { 2 } else { 0 })).await;
            Ok(())
        };
        assert_eq!(calls(0..500, None, hangs).await, [(5, false)]);
    }
}
