//! Decides which standbys serve reads. The Raft leader makes this decision from the agents'
//! reports, with hysteresis:
//!
//! - A definite fact (the instance is no longer a standby) takes effect immediately.
//! - A possibly transient fault (lag, a broken stream, a slow login) takes effect only after it has
//!   persisted.
//! - An excluded standby returns after it has been healthy for a while.
//! - Missing reports change nothing (fail-static), because a standby whose agent is silent may
//!   serve as well as before. While the coordinators are unreachable, the last decision stays in
//!   effect.
//! - For an instance without an earlier decision, the first definite observation takes effect
//!   immediately. A transient fault must persist even then, so that a newly started leader does not
//!   overturn what the other coordinators know.

use serde::{Deserialize, Serialize};

use crate::agent::STREAM_SILENT_MS;
use crate::decide::facts::InstanceReportState;
use crate::role::Lsn;
use crate::role::condition::ConditionKind;
use crate::role::observe::{InstanceStatusReport, ServerRunState, WalReceiverStatus};
use crate::time::{ClockReading, Micros};

/// A standby that lags by more than this (one WAL segment) stops serving reads.
pub const MAX_READ_LAG_BYTES: u64 = 16 << 20;
/// An excluded standby serves reads again only when its lag is at most this.
const READMIT_LAG_BYTES: u64 = MAX_READ_LAG_BYTES / 2;
/// How long a possibly transient fault must last before a standby is excluded from reads.
const EXCLUDE_AFTER: Micros = Micros::from_ms(2_000);
/// How long an excluded standby must be healthy before it serves reads again.
const READMIT_AFTER: Micros = Micros::from_ms(1_000);
/// A lag below this is reported as 0, because it changes constantly and no router needs it.
const MIN_REPORTED_LAG_BYTES: u64 = 64 << 10;
/// Older reports are ignored. This is ten times an agent's reporting interval.
const MAX_REPORT_AGE: Micros = Micros::from_ms(2_000);

/// Whether one instance should serve reads, as the Raft leader announces it to all coordinators.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadFitness {
    /// True if the instance is a standby that serves reads.
    pub reads: bool,
    /// The standby's replay lag, rounded up to a power of two. 0 means less than 64 KiB.
    pub lag_bytes: u64,
    /// The address at which the instance's agent answers health checks. Empty if the agent has not
    /// reported one.
    pub check: String,
}

impl ReadFitness {
    /// Returns the `host:port` at which the agent answers health checks, or an empty string if it
    /// is unknown. If the agent reported only a port, the host is taken from the instance's
    /// `address`.
    pub fn health_check_address(&self, address: &str) -> String {
        match (self.check.strip_prefix(':'), address.rsplit_once(':')) {
            (Some(port), Some((host, _))) => format!("{host}:{port}"),
            _ => self.check.clone(),
        }
    }

    /// Returns the standby's load-balancing weight, as a percentage of an up-to-date standby's
    /// weight.
    pub fn weight(&self) -> u32 {
        match self.lag_bytes {
            0..=0x10_0000 => 100,
            0x10_0001..=READMIT_LAG_BYTES => 50,
            _ => 10,
        }
    }
}

/// An instance's ability to serve reads according to a single report, before hysteresis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadHealth {
    Well,
    /// The standby has a fault that may be transient.
    Poor,
    /// The instance is not a standby, has paused or delayed replay, or would refuse the
    /// application.
    Not,
}

/// The Raft leader's hysteresis state for deciding whether one instance serves reads.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadFitnessTracker {
    /// The current decision, or `None` if none has been made yet.
    fitness: Option<ReadFitness>,
    /// Since when the reports have contradicted the current decision.
    differs_since: Option<ClockReading>,
}

impl ReadFitnessTracker {
    /// Creates a tracker that continues from the previous Raft leader's last decision, if that is
    /// known.
    pub fn resume(fitness: Option<ReadFitness>) -> Self {
        Self { fitness, differs_since: None }
    }

    /// Returns the current decision, or `None` if none has been made yet.
    pub fn fitness(&self) -> Option<&ReadFitness> {
        self.fitness.as_ref()
    }

    /// Updates the decision from the instance's latest report, and returns true if it changed.
    /// `head` is the end of WAL that the primary last reported.
    pub fn update(
        &mut self,
        fact: Option<&InstanceReportState>,
        head: Option<Lsn>,
        now: ClockReading,
    ) -> bool {
        let Some(fact) =
            fact.filter(|fact| fact.disconnected_at.is_none() && fact.age(now) <= MAX_REPORT_AGE)
        else {
            self.differs_since = None;
            return false;
        };
        let seen = &fact.observation;
        let lag = lag(seen, head);
        let health =
            classify_health(seen, lag, self.fitness.as_ref().is_some_and(|fitness| fitness.reads));
        let Some(reads) = self.apply_hysteresis(health, now) else { return false };
        let before = self.fitness.clone();
        let fitness = self.fitness.get_or_insert_default();
        fitness.reads = reads;
        if !seen.health_check_address.is_empty() {
            fitness.check.clone_from(&seen.health_check_address);
        }
        fitness.lag_bytes = match health {
            ReadHealth::Not => 0,
            _ => round_lag(lag),
        };
        self.fitness != before
    }

    /// Returns whether the instance should serve reads after hysteresis, or `None` if that cannot
    /// be decided yet.
    fn apply_hysteresis(&mut self, health: ReadHealth, now: ClockReading) -> Option<bool> {
        let counted = self.fitness.as_ref().map(|fitness| fitness.reads);
        let patience = match (counted, health) {
            (Some(true), ReadHealth::Well) | (Some(false), ReadHealth::Poor | ReadHealth::Not) => {
                self.differs_since = None;
                return counted;
            }
            (None, ReadHealth::Well) | (None | Some(true), ReadHealth::Not) => Micros(0),
            (None | Some(true), ReadHealth::Poor) => EXCLUDE_AFTER,
            (Some(false), ReadHealth::Well) => READMIT_AFTER,
        };
        let since = *self.differs_since.get_or_insert(now);
        if now.since(since) < patience {
            return counted;
        }
        self.differs_since = None;
        Some(health == ReadHealth::Well)
    }
}

/// Returns a standby's replay lag in bytes. Its own figure is not enough, because a standby that
/// receives no WAL sees no backlog. The primary's report is the older of the two, so any WAL up to
/// `head` that the standby lacks is certainly missing.
fn lag(seen: &InstanceStatusReport, head: Option<Lsn>) -> u64 {
    let missing = head.zip(seen.position).map_or(0, |(head, own)| head.0.saturating_sub(own.end.0));
    seen.total_lag_bytes().max(missing)
}

fn classify_health(seen: &InstanceStatusReport, lag: u64, counted: bool) -> ReadHealth {
    // A standby that is not replaying serves stale data however small its lag is. The lag alone
    // does not show this, because it stops growing after the last write.
    if seen.run_state != ServerRunState::Standby
        || seen.condition(ConditionKind::ReplayPaused).is_some()
        || seen.condition(ConditionKind::ApplicationRefused).is_some()
        || seen.is_delayed_standby()
    {
        return ReadHealth::Not;
    }
    let most = if counted { MAX_READ_LAG_BYTES } else { READMIT_LAG_BYTES };
    let brings = |receiver: &WalReceiverStatus| {
        receiver.is_streaming && receiver.silent_ms < STREAM_SILENT_MS
    };
    let streams = seen.receiver.as_ref().is_some_and(brings);
    match streams && seen.probe.is_answered() && lag <= most {
        true => ReadHealth::Well,
        false => ReadHealth::Poor,
    }
}

/// Rounds a lag up to a power of two. Otherwise every byte of lag would cause an update for every
/// router.
fn round_lag(bytes: u64) -> u64 {
    match bytes {
        0..MIN_REPORTED_LAG_BYTES => 0,
        some => some.checked_next_power_of_two().unwrap_or(u64::MAX),
    }
}

#[cfg(test)]
#[path = "tests/fitness.rs"]
mod tests;
