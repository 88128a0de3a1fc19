//! The rate at which a standby replays its backlog, from its reports.

use crate::role::observe::{Observation, ServerRunState};
use crate::time::ClockReading;

/// A standby that is this far behind is reported, and commits that wait for it stall: four segments.
pub(super) const LAGGING_BYTES: u64 = 64 << 20;
/// A smaller backlog is WAL on its way, and says nothing about the rate.
const MIN_BACKLOG_BYTES: u64 = 1 << 20;
/// A rate needs this much time.
const MIN_MEASUREMENT_MS: u64 = 1_000;
/// The rate is that of the last one or two such periods. One record can take PostgreSQL many seconds.
const RATE_PERIOD_MS: u64 = 30_000;

/// A replay that has not advanced for this long, although there is WAL to replay, has stalled.
const STALLED_AFTER_MS: u64 = 2_000;

/// How long a standby needs for the WAL that it has received and not replayed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReplayTime {
    /// So many milliseconds at its recent rate.
    Ms(u64),
    /// Its replay has stalled, or it has a large backlog and no rate yet.
    Unknown,
}

/// A standby that has a backlog of any size, since its replay last advanced.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayStallDetector {
    replayed: ReplaySample,
    received: u64,
    pub has_stalled: bool,
}

impl ReplayStallDetector {
    /// The state after this report; `None`: the instance has no backlog.
    pub fn after_report(
        before: Option<&Self>,
        seen: &Observation,
        heard: ClockReading,
    ) -> Option<Self> {
        let is_behind = seen.run_state == ServerRunState::Standby
            && seen.replay_lag_bytes > 0
            && !seen.is_delayed();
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

/// A replayed position, and when it was reported.
type ReplaySample = (u64, ClockReading);

/// The progress of one standby since it has had a backlog.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplayRate {
    older: ReplaySample,
    newer: ReplaySample,
    last: ReplaySample,
}

impl ReplayRate {
    /// The progress after this report; `None`: the instance has no backlog.
    pub fn after_report(
        before: Option<&Self>,
        seen: &Observation,
        heard: ClockReading,
    ) -> Option<Self> {
        let is_behind = seen.run_state == ServerRunState::Standby
            && seen.replay_lag_bytes >= MIN_BACKLOG_BYTES
            && !seen.is_delayed();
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

    /// The time for so many bytes; `None`: there is no rate yet, or no progress.
    pub fn estimate_ms(&self, bytes: u64) -> Option<u64> {
        let (done, ms) =
            (self.last.0.saturating_sub(self.older.0), self.last.1.since(self.older.1).as_ms());
        bytes.saturating_mul(ms).checked_div(done).filter(|_| ms >= MIN_MEASUREMENT_MS)
    }
}
