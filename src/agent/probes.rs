//! What the agent feels without being asked, each in a task of its own: facts of the server,
//! own synchronous commits, sessions of clients. A hung server holds up these, never the loop.

use std::sync::Arc;
use std::time::Duration;

use regent_core::agent::calm::TEST_EVERY;
use regent_core::agent::{Cause, Feeling};
use regent_core::id::Revision;
use regent_core::role::observe::Gauges;
use regent_core::time::Reading;
use regent_engine::{CommitError, Database};
use tokio::net::unix::pipe;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::beat::{Beat, duration};
use crate::guard::Guard;
use crate::report::Report;

/// Keeps the measurements that a report carries.
pub fn measure(gauges: &mut Gauges, report: &Report) {
    match *report {
        Report::Canary(begun, _, has_returned) => {
            gauges.commit_us = has_returned.then(|| regent_fencer::clock::now().since(begun).0);
        }
        Report::Bundle(hash) => gauges.bundle = hash,
        Report::CertificateEnd(at) => gauges.certificate_end = Some(at),
        Report::DataBytes(bytes) => gauges.data_bytes = bytes,
        Report::FailoverSlots(has_slots) => gauges.has_failover_slots = has_slots,
        Report::Felt(Feeling::Idle) => gauges.commit_us = None,
        Report::Felt(Feeling::Written(bytes)) => {
            gauges.least_free_bytes = (bytes != u64::MAX).then_some(bytes);
        }
        _ => {}
    }
}

/// The engine's facts: before each report, and whenever a look is asked for. `pauses` says whether replay may
/// be paused.
///
/// A standby is the first to notice that its primary is gone, by the end of its walreceiver. While that
/// streams, the kernel tells of its end. At all other times a standby is looked at more often.
pub async fn observe(
    engine: Arc<dyn Database>,
    guard: Guard,
    beat: Beat,
    look: Arc<Notify>,
    pauses: watch::Sender<bool>,
    reports: mpsc::UnboundedSender<Report>,
) {
    const WITHIN: Duration = Duration::from_millis(500);
    /// Looks in a row, unasked and at a stream that flows, before the kernel takes over.
    const CALM_AFTER: u64 = 20;
    let fast = Duration::from_millis(10);
    let standby = beat.every().min(Duration::from_millis(50));
    let (mut next, mut calm, mut end) = (beat.next(), 0, None::<pipe::Receiver>);
    loop {
        let ended = async { end.as_ref()?.readable().await.ok() };
        calm = tokio::select! {
            () = sleep_until(next) => calm + 1,
            () = look.notified() => beat.rest().map_or(0, |_| calm + 1),
            Some(()) = ended => 0,
        };
        let asked = regent_fencer::clock::now();
        let seen = engine.observe(WITHIN).await;
        let receiver = seen.as_ref().ok().and_then(|seen| seen.receiver.as_ref());
        match receiver.filter(|it| calm > 0 && it.status == "streaming") {
            None => (calm, end) = (0, None),
            Some(receiver) if end.is_none() && calm % CALM_AFTER == 0 => {
                if let Some(postmaster) = guard.postmaster_pid().await {
                    end =
                        crate::children::end_of(guard.namespace(), postmaster, receiver.pid).await;
                }
            }
            Some(_) => {}
        }
        // A server that comes up is looked at often: each moment counts.
        next = match &seen {
            Err(_) => Instant::now() + fast,
            Ok(seen) if seen.in_recovery && end.is_none() => Instant::now() + standby,
            Ok(_) => beat.next_report(),
        };
        let may_pause = seen.as_ref().map_or(true, |seen| seen.replay_paused);
        pauses.send_if_modified(|said| std::mem::replace(said, may_pause) != may_pause);
        if reports
            .send(Report::Seen(asked, seen.map(Box::new).map_err(|error| error.to_string())))
            .is_err()
        {
            return;
        }
    }
}

/// Makes commits of the agent's own while there is a set to certify. If one does not return, the
/// agent reports what the server says that it waits for.
pub async fn certify(
    engine: Arc<dyn Database>,
    beat: Beat,
    mut wanted: watch::Receiver<Option<Revision>>,
    suspect: Arc<Notify>,
    reports: mpsc::UnboundedSender<Report>,
) {
    const EVERY: Duration = Duration::from_millis(300);
    const WITHIN: Duration = Duration::from_secs(5);
    // The first of those in a row that did not return: a commit that timed out goes on waiting.
    let mut oldest = None;
    loop {
        let set = *wanted.borrow_and_update();
        if set.is_none() {
            oldest = None;
            let told = reports.send(Report::Felt(Feeling::Idle));
            if told.is_err() || wanted.changed().await.is_err() {
                return;
            }
            continue;
        }
        let begun = regent_fencer::clock::now();
        let since = *oldest.get_or_insert(begun);
        let outcome = tokio::select! {
            biased;
            outcome = engine.canary(WITHIN) => outcome,
            () = explain(engine.as_ref(), since, &suspect, &reports) => return,
        };
        let feeling = match &outcome {
            Err(CommitError::TimedOut | CommitError::StillWaiting) => None,
            Err(CommitError::Sql(error)) if error.answer().is_none() => None,
            Err(CommitError::Sql(error)) => Some(Feeling::Failed(error.words())),
            Ok(_) | Err(CommitError::Warned { .. }) => Some(Feeling::Returned),
        };
        if let Some(feeling) = feeling {
            oldest = None;
            if reports.send(Report::Felt(feeling)).is_err() {
                return;
            }
        }
        // A set that changed meanwhile is not the one it returned under.
        let set = set.filter(|_| *wanted.borrow() == set);
        if reports.send(Report::Canary(begun, set, outcome.is_ok())).is_err() {
            return;
        }
        let soon = if beat.is_calm() { beat.within(EVERY) } else { Instant::now() + EVERY };
        if timeout_at(beat.within(duration(TEST_EVERY)), beat.commits_hurry()).await.is_ok() {
            sleep_until(soon).await;
        }
    }
}

/// Makes commits that wait for no standby, while they are wanted. Their flushes are certificates (K7).
pub async fn nudge(
    engine: Arc<dyn Database>,
    mut wanted: watch::Receiver<bool>,
    reports: mpsc::UnboundedSender<Report>,
) {
    const EVERY: Duration = Duration::from_millis(150);
    const WITHIN: Duration = Duration::from_secs(2);
    while wanted.wait_for(|it| *it).await.is_ok() {
        let begun = regent_fencer::clock::now();
        // Other probes tell of a server that cannot commit.
        if engine.nudge(WITHIN).await.is_ok() && reports.send(Report::Nudged(begun)).is_err() {
            return;
        }
        tokio::time::sleep(EVERY).await;
    }
}

/// Reports again and again what a commit waits for that began at `since`. Ends when the agent stops
/// listening to `reports`.
async fn explain(
    engine: &dyn Database,
    since: Reading,
    suspect: &Notify,
    reports: &mpsc::UnboundedSender<Report>,
) {
    // A commit on a sound disk with standbys in another zone takes some ten.
    const PATIENCE: Duration = Duration::from_millis(200);
    const WITHIN: Duration = Duration::from_millis(300);
    loop {
        tokio::time::sleep(PATIENCE).await;
        suspect.notify_one();
        let cause = match engine.waits(WITHIN).await {
            Ok(Some(cause)) => cause,
            // It has no session yet, or the server does not answer either.
            Ok(None) | Err(_) => Cause::Unknown,
        };
        if reports.send(Report::Felt(Feeling::Waits(since, cause))).is_err() {
            return;
        }
    }
}

/// Small writes to the disk of the WAL, while the server runs: now and then, and at once when another
/// sense is in doubt. A primary writes at each beat, because its test commits may be seldom.
pub async fn touch(
    engine: Arc<dyn Database>,
    guard: Guard,
    beat: Beat,
    leads: watch::Receiver<Option<Revision>>,
    suspect: Arc<Notify>,
    reports: mpsc::UnboundedSender<Report>,
) {
    const EVERY: Duration = Duration::from_millis(1_000);
    const LATE: Duration = Duration::from_millis(200);
    loop {
        let is_primary = leads.borrow().is_some();
        let next = if is_primary { beat.next() } else { beat.within(EVERY) };
        let _ = timeout_at(next, suspect.notified()).await;
        if !guard.is_running() {
            continue;
        }
        let begun = regent_fencer::clock::now();
        let writing = engine.touch_disk();
        tokio::pin!(writing);
        let written = loop {
            match tokio::time::timeout(LATE, &mut writing).await {
                Ok(written) => break written,
                Err(_) if reports.send(Report::Felt(Feeling::Writes(begun))).is_err() => return,
                Err(_) => {}
            }
        };
        // One that fails says nothing of its time; a server that cannot write says so itself.
        let free_bytes = written.unwrap_or(u64::MAX);
        if reports.send(Report::Felt(Feeling::Written(free_bytes))).is_err() {
            return;
        }
    }
}

/// Sessions of clients whose commits wait for less than they should, while there are such commits.
pub async fn sessions(
    engine: Arc<dyn Database>,
    guard: Guard,
    beat: Beat,
    mut wanted: watch::Receiver<Option<Revision>>,
    reports: mpsc::UnboundedSender<Report>,
) {
    const WITHIN: Duration = Duration::from_millis(1_000);
    loop {
        if wanted.borrow_and_update().is_none() {
            if wanted.changed().await.is_err() {
                return;
            }
            continue;
        }
        let looked = engine.lowered(guard.postmaster_pid().await, WITHIN).await;
        // A server that does not answer is told of by others.
        if let Ok(lowered) = looked
            && reports.send(Report::Sessions(lowered)).is_err()
        {
            return;
        }
        sleep_until(beat.next_report()).await;
    }
}
