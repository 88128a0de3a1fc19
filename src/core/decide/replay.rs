//! Estimates from a standby's reports how fast it replays its WAL backlog, and detects stalled
//! replay.

use crate::role::observe::{InstanceStatusReport, ServerRunState};
use crate::time::ClockReading;

/// Lag at which a standby is reported as lagging, and commits that wait for it stall. It equals
/// four WAL segments.
pub(super) const LAGGING_BYTES: u64 = 64 << 20;
/// Smallest backlog used to measure the replay rate. Anything less is just WAL in transit.
const MIN_BACKLOG_BYTES: u64 = 1 << 20;
/// Shortest measurement that yields a replay rate.
const MIN_MEASUREMENT_MS: u64 = 1_000;
/// The replay rate is averaged over the last one or two periods of this length, because a single
/// WAL record can take many seconds to replay.
const RATE_PERIOD_MS: u64 = 30_000;

/// A replay that has not advanced for this long, although there is WAL to replay, has stalled.
const STALLED_AFTER_MS: u64 = 2_000;

/// How long a standby needs for the WAL that it has received and not replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplayTime {
    /// Estimated milliseconds at the standby's recent replay rate.
    Ms(u64),
    /// The replay has stalled, or the backlog is large and no rate has been measured yet.
    Unknown,
}

/// Detects stalled replay, by remembering when the replay position of a standby with a backlog last
/// advanced.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayStallDetector {
    replayed: ReplaySample,
    received: u64,
    pub has_stalled: bool,
}

impl ReplayStallDetector {
    /// Returns the detector's state after the report `seen`, or `None` if the instance has no
    /// replay backlog.
    pub fn after_report(
        before: Option<&Self>,
        seen: &InstanceStatusReport,
        heard: ClockReading,
    ) -> Option<Self> {
        let is_behind = seen.run_state == ServerRunState::Standby
            && seen.replay_lag_bytes > 0
            && !seen.is_delayed_standby();
        let received = seen.position.filter(|_| is_behind)?.end.0;
        let replayed = received.saturating_sub(seen.replay_lag_bytes);
        let Some(before) = before.filter(|it| replayed <= it.replayed.0) else {
            return Some(Self { replayed: (replayed, heard), received, has_stalled: false });
        };
        // The WAL of an idle stream can end inside a record, which cannot be replayed.
        let has_work = received > before.received || seen.replay_lag_bytes >= MIN_BACKLOG_BYTES;
        let has_stalled = has_work && heard.since(before.replayed.1).as_ms() >= STALLED_AFTER_MS;
        Some(Self { has_stalled, ..*before })
    }
}

/// A replayed LSN, and the time at which it was reported.
type ReplaySample = (u64, ClockReading);

/// Samples of one standby's replay position since its backlog appeared, from which the replay rate
/// is estimated.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayRate {
    older: ReplaySample,
    newer: ReplaySample,
    last: ReplaySample,
}

impl ReplayRate {
    /// Returns the samples after adding the report `seen`, or `None` if the instance has no
    /// significant replay backlog.
    pub fn after_report(
        before: Option<&Self>,
        seen: &InstanceStatusReport,
        heard: ClockReading,
    ) -> Option<Self> {
        let is_behind = seen.run_state == ServerRunState::Standby
            && seen.replay_lag_bytes >= MIN_BACKLOG_BYTES
            && !seen.is_delayed_standby();
        let end = seen.position.filter(|_| is_behind)?.end;
        let last = (end.0.saturating_sub(seen.replay_lag_bytes), heard);
        Some(match before {
            None => Self { older: last, newer: last, last },
            Some(it) if heard.since(it.newer.1).as_ms() >= RATE_PERIOD_MS => {
                Self { older: it.newer, newer: last, last }
            }
            Some(it) => Self { last, ..*it },
        })
    }

    /// Estimates the time needed to replay `bytes` of WAL. Returns `None` if no rate has been
    /// measured yet, or replay has made no progress.
    pub fn estimate_ms(&self, bytes: u64) -> Option<u64> {
        let (done, ms) =
            (self.last.0.saturating_sub(self.older.0), self.last.1.since(self.older.1).as_ms());
        bytes.saturating_mul(ms).checked_div(done).filter(|_| ms >= MIN_MEASUREMENT_MS)
    }
}
