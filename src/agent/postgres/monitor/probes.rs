//! Background probes of the local server: its replication state, test commits, test writes to the
//! WAL disk, and client sessions. Each probe runs in its own task, so a hung server never blocks
//! the agent's main loop.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::idle_polling::IDLE_TEST_PROBE_INTERVAL;
use regent_core::agent::{CommitWaitCause, HealthProbeResult};
use regent_core::id::Revision;
use regent_core::role::observe::InstanceGauges;
use regent_core::time::ClockReading;
use regent_engine::{DatabaseCapabilities, SyncCommitError};
use tokio::net::unix::pipe;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::guard::FencerHandle;
use crate::report::TaskReport;
use crate::ticker::{Ticker, duration_from_micros};

/// Copies the measurement in `report`, if it has one, into `gauges`.
pub fn update_gauges(gauges: &mut InstanceGauges, report: &TaskReport) {
    match *report {
        TaskReport::Canary(begun, _, has_returned) => {
            gauges.commit_us = has_returned.then(|| regent_fencer::clock::now().since(begun).0);
        }
        TaskReport::Bundle(hash) => gauges.ca_bundle_hash = hash,
        TaskReport::CertificateEnd(at) => gauges.certificate_expires_at = Some(at),
        TaskReport::DataBytes(bytes) => gauges.data_bytes = bytes,
        TaskReport::FailoverSlots(has_slots) => gauges.has_failover_slots = has_slots,
        TaskReport::Felt(HealthProbeResult::Idle) => gauges.commit_us = None,
        TaskReport::Felt(HealthProbeResult::Written(bytes)) => {
            gauges.min_free_bytes = (bytes != u64::MAX).then_some(bytes);
        }
        _ => {}
    }
}

/// Queries the server's state before each report, and on request. Publishes on `pauses` whether WAL
/// replay may be paused.
///
/// A standby is the first to notice that its primary is gone, because its walreceiver exits. While
/// the walreceiver streams, the kernel notifies the agent of that exit. At all other times the
/// standby is polled more often.
pub async fn poll_server_state(
    engine: Arc<dyn DatabaseCapabilities>,
    guard: FencerHandle,
    ticker: Ticker,
    poll_now: Arc<Notify>,
    pauses: watch::Sender<bool>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    const SESSION_SCAN_TIMEOUT: Duration = Duration::from_millis(500);
    /// Number of consecutive routine polls that must show a streaming walreceiver before the agent
    /// relies on the kernel to report its exit.
    const STABLE_AFTER_POLLS: u64 = 20;
    let fast = Duration::from_millis(10);
    let standby = ticker.busy_interval().min(Duration::from_millis(50));
    let (mut next, mut quiet_polls, mut end) = (ticker.next_tick(), 0, None::<pipe::Receiver>);
    loop {
        let ended = async { end.as_ref()?.readable().await.ok() };
        quiet_polls = tokio::select! {
            () = sleep_until(next) => quiet_polls + 1,
            () = poll_now.notified() => ticker.idle_report_interval().map_or(0, |_| quiet_polls + 1),
            Some(()) = ended => 0,
        };
        let asked = regent_fencer::clock::now();
        let seen = engine.observe(SESSION_SCAN_TIMEOUT).await;
        let receiver = seen.as_ref().ok().and_then(|seen| seen.receiver.as_ref());
        match receiver.filter(|it| quiet_polls > 0 && it.status == "streaming") {
            None => (quiet_polls, end) = (0, None),
            Some(receiver) if end.is_none() && quiet_polls % STABLE_AFTER_POLLS == 0 => {
                if let Some(postmaster) = guard.postmaster_pid().await {
                    end = crate::postgres::monitor::children::watch_exit(
                        guard.pid_namespace(),
                        postmaster,
                        receiver.pid,
                    )
                    .await;
                }
            }
            Some(_) => {}
        }
        // Poll a starting server often, because a failover may be waiting for it.
        next = match &seen {
            Err(_) => Instant::now() + fast,
            Ok(seen) if seen.in_recovery && end.is_none() => Instant::now() + standby,
            Ok(_) => ticker.next_report_tick(),
        };
        let may_pause = seen.as_ref().map_or(true, |seen| seen.replay_paused);
        pauses.send_if_modified(|previous| std::mem::replace(previous, may_pause) != may_pause);
        if reports
            .send(TaskReport::Seen(asked, seen.map(Box::new).map_err(|error| error.to_string())))
            .is_err()
        {
            return;
        }
    }
}

/// Runs synchronous test commits while there is a set of synchronous standbys to confirm. If a
/// commit hangs, reports what the server says it is waiting for.
pub async fn run_test_commits(
    engine: Arc<dyn DatabaseCapabilities>,
    ticker: Ticker,
    mut requested: watch::Receiver<Option<Revision>>,
    suspect: Arc<Notify>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    const STANDBY_WRITE_INTERVAL: Duration = Duration::from_millis(300);
    const SESSION_SCAN_TIMEOUT: Duration = Duration::from_secs(5);
    // Start time of the first of consecutive unfinished commits. A commit that timed out is still
    // waiting in the server.
    let mut oldest = None;
    loop {
        let set = *requested.borrow_and_update();
        if set.is_none() {
            oldest = None;
            let sent = reports.send(TaskReport::Felt(HealthProbeResult::Idle));
            if sent.is_err() || requested.changed().await.is_err() {
                return;
            }
            continue;
        }
        let begun = regent_fencer::clock::now();
        let since = *oldest.get_or_insert(begun);
        let outcome = tokio::select! {
            biased;
            outcome = engine.commit_canary(SESSION_SCAN_TIMEOUT) => outcome,
            () = report_commit_wait(engine.as_ref(), since, &suspect, &reports) => return,
        };
        let feeling = match &outcome {
            Err(SyncCommitError::TimedOut | SyncCommitError::StillWaiting) => None,
            Err(SyncCommitError::Sql(error)) if error.login_rejection().is_none() => None,
            Err(SyncCommitError::Sql(error)) => {
                Some(HealthProbeResult::Failed(error.server_message()))
            }
            Ok(_) | Err(SyncCommitError::Warned { .. }) => Some(HealthProbeResult::Returned),
        };
        if let Some(feeling) = feeling {
            oldest = None;
            if reports.send(TaskReport::Felt(feeling)).is_err() {
                return;
            }
        }
        // If the set of synchronous standbys changed during the commit, the commit confirms no set.
        let set = set.filter(|_| *requested.borrow() == set);
        if reports.send(TaskReport::Canary(begun, set, outcome.is_ok())).is_err() {
            return;
        }
        let soon = if ticker.is_idle() {
            ticker.last_tick_within(STANDBY_WRITE_INTERVAL)
        } else {
            Instant::now() + STANDBY_WRITE_INTERVAL
        };
        if timeout_at(
            ticker.last_tick_within(duration_from_micros(IDLE_TEST_PROBE_INTERVAL)),
            ticker.wait_for_frequent_commits(),
        )
        .await
        .is_ok()
        {
            sleep_until(soon).await;
        }
    }
}

/// Runs asynchronous commits while they are requested. When all witness standbys have flushed such
/// a commit, it counts as a quorum confirmation under the witness confirmation rule (K7).
pub async fn run_async_commits(
    engine: Arc<dyn DatabaseCapabilities>,
    mut requested: watch::Receiver<bool>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    const STANDBY_WRITE_INTERVAL: Duration = Duration::from_millis(150);
    const SESSION_SCAN_TIMEOUT: Duration = Duration::from_secs(2);
    while requested.wait_for(|it| *it).await.is_ok() {
        let begun = regent_fencer::clock::now();
        // Ignore failures, because other probes report a server that cannot commit.
        if engine.commit_locally(SESSION_SCAN_TIMEOUT).await.is_ok()
            && reports.send(TaskReport::Nudged(begun)).is_err()
        {
            return;
        }
        tokio::time::sleep(STANDBY_WRITE_INTERVAL).await;
    }
}

/// Repeatedly reports what the commit that began at `since` is waiting for. Returns when the agent
/// stops reading `reports`.
async fn report_commit_wait(
    engine: &dyn DatabaseCapabilities,
    since: ClockReading,
    suspect: &Notify,
    reports: &mpsc::UnboundedSender<TaskReport>,
) {
    // A commit takes tens of milliseconds on a healthy disk with standbys in another zone.
    const SLOW_COMMIT_THRESHOLD: Duration = Duration::from_millis(200);
    const SESSION_SCAN_TIMEOUT: Duration = Duration::from_millis(300);
    loop {
        tokio::time::sleep(SLOW_COMMIT_THRESHOLD).await;
        suspect.notify_one();
        let cause = match engine.waits(SESSION_SCAN_TIMEOUT).await {
            Ok(Some(cause)) => cause,
            // The commit has no session yet, or the server does not answer this query either.
            Ok(None) | Err(_) => CommitWaitCause::Unknown,
        };
        if reports.send(TaskReport::Felt(HealthProbeResult::Waits(since, cause))).is_err() {
            return;
        }
    }
}

/// Makes small test writes to the WAL disk while the server runs: periodically, and immediately
/// when another probe is slow. A primary writes at every tick, because its test commits may be
/// infrequent.
pub async fn probe_wal_disk(
    engine: Arc<dyn DatabaseCapabilities>,
    guard: FencerHandle,
    ticker: Ticker,
    leads: watch::Receiver<Option<Revision>>,
    suspect: Arc<Notify>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    const STANDBY_WRITE_INTERVAL: Duration = Duration::from_millis(1_000);
    const SLOW_WRITE_THRESHOLD: Duration = Duration::from_millis(200);
    loop {
        let is_primary = leads.borrow().is_some();
        let next = if is_primary {
            ticker.next_tick()
        } else {
            ticker.last_tick_within(STANDBY_WRITE_INTERVAL)
        };
        let _ = timeout_at(next, suspect.notified()).await;
        if !guard.is_server_running() {
            continue;
        }
        let begun = regent_fencer::clock::now();
        let writing = engine.touch_disk();
        tokio::pin!(writing);
        let written = loop {
            match tokio::time::timeout(SLOW_WRITE_THRESHOLD, &mut writing).await {
                Ok(written) => break written,
                Err(_)
                    if reports
                        .send(TaskReport::Felt(HealthProbeResult::Writes(begun)))
                        .is_err() =>
                {
                    return;
                }
                Err(_) => {}
            }
        };
        // A failed write says nothing about disk latency, and a server that cannot write reports
        // that itself.
        let free_bytes = written.unwrap_or(u64::MAX);
        if reports.send(TaskReport::Felt(HealthProbeResult::Written(free_bytes))).is_err() {
            return;
        }
    }
}

/// Reports client sessions that lower `synchronous_commit`, while this instance runs with a set of
/// synchronous standbys.
pub async fn monitor_sync_commit_overrides(
    engine: Arc<dyn DatabaseCapabilities>,
    guard: FencerHandle,
    ticker: Ticker,
    mut requested: watch::Receiver<Option<Revision>>,
    reports: mpsc::UnboundedSender<TaskReport>,
) {
    const SESSION_SCAN_TIMEOUT: Duration = Duration::from_millis(1_000);
    loop {
        if requested.borrow_and_update().is_none() {
            if requested.changed().await.is_err() {
                return;
            }
            continue;
        }
        let scan_result = engine.lowered(guard.postmaster_pid().await, SESSION_SCAN_TIMEOUT).await;
        // Ignore failures, because other probes report an unresponsive server.
        if let Ok(lowered) = scan_result
            && reports.send(TaskReport::Sessions(lowered)).is_err()
        {
            return;
        }
        sleep_until(ticker.next_report_tick()).await;
    }
}
