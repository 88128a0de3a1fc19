//! Which standbys take reads, as the leader judges it from what their agents say.
//!
//! The judgement has hysteresis:
//!
//! - A plain fact (no standby runs there any more) counts at once.
//! - A fault that may pass (a lag, a broken stream, a slow login) counts after it lasted.
//! - A standby that was out comes back after it was well for a while.
//! - Missing news changes nothing (fail-static). A standby that stopped reporting may serve as well
//!   as before. While the nodes are gone, the last judgement is all that there is.
//! - The first plain look at an instance counts at once if nothing was said of it before. A fault
//!   that may pass must last even then: a leader that has just been started must not take back what
//!   others know.

use serde::{Deserialize, Serialize};

use crate::agent::STREAM_SILENT_MS;
use crate::decide::facts::InstanceFact;
use crate::role::Lsn;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Observation, ServerRunState, WalReceiverStatus};
use crate::time::{ClockReading, Micros};

/// A standby that lags by more takes no more reads: one segment of WAL.
pub const MAX_READ_LAG_BYTES: u64 = 16 << 20;
/// It must be this near to take them again.
const READMIT_LAG_BYTES: u64 = MAX_READ_LAG_BYTES / 2;
/// What may pass counts after this long.
const EXCLUDE_AFTER: Micros = Micros::from_ms(2_000);
/// A standby that was out is back after so long without a fault.
const READMIT_AFTER: Micros = Micros::from_ms(1_000);
/// A smaller lag is told as 0: no router needs it, and it changes all the time.
const MIN_REPORTED_LAG_BYTES: u64 = 64 << 10;
/// An older report says nothing: ten intervals of an agent.
const MAX_REPORT_AGE: Micros = Micros::from_ms(2_000);

/// What is said of one instance to all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadFitness {
    /// It is a standby that takes reads.
    pub reads: bool,
    /// How far its replay is behind the primary, rounded up to a power of two; 0 is less than 64 KiB.
    pub lag_bytes: u64,
    /// Where its agent answers health checks, as it said it; empty: it has not.
    pub check: String,
}

impl ReadFitness {
    /// `host:port` where its agent answers health checks; empty: it has not said. `address`: the
    /// instance's own, whose host it is where it named none.
    pub fn health_check_address(&self, address: &str) -> String {
        match (self.check.strip_prefix(':'), address.rsplit_once(':')) {
            (Some(port), Some((host, _))) => format!("{host}:{port}"),
            _ => self.check.clone(),
        }
    }

    /// Share of the reads, in percent of a standby that is up to date.
    pub fn weight(&self) -> u32 {
        match self.lag_bytes {
            0..=0x10_0000 => 100,
            0x10_0001..=READMIT_LAG_BYTES => 50,
            _ => 10,
        }
    }
}

/// How an instance looks at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadHealth {
    Well,
    /// It may pass.
    Poor,
    /// It is no standby, replays nothing, or would refuse the application.
    Not,
}

/// The leader's memory of one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FitnessTracker {
    /// `None`: nothing was said of this instance yet.
    fitness: Option<ReadFitness>,
    /// Since when it looks otherwise than it is counted.
    differs_since: Option<ClockReading>,
}

impl FitnessTracker {
    /// One that goes on from what another leader said last, if that was heard.
    pub fn resume(fitness: Option<ReadFitness>) -> Self {
        Self { fitness, differs_since: None }
    }

    /// What is said of it.
    pub fn fitness(&self) -> Option<&ReadFitness> {
        self.fitness.as_ref()
    }

    /// Looks again; whether what is said of it has changed. `head`: where the WAL of the primary ends, as it
    /// said last.
    pub fn update(
        &mut self,
        fact: Option<&InstanceFact>,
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

    /// Whether it takes reads by now; `None`: that cannot be said yet.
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

/// How far its replay is behind the primary. A standby that receives nothing knows of nothing to replay, so
/// its own word is not enough. The primary's word is the older one of the two: what it had written by then is
/// missing for certain.
fn lag(seen: &Observation, head: Option<Lsn>) -> u64 {
    let missing = head.zip(seen.position).map_or(0, |(head, own)| head.0.saturating_sub(own.end.0));
    seen.total_lag_bytes().max(missing)
}

fn classify_health(seen: &Observation, lag: u64, counted: bool) -> ReadHealth {
    // A standby that replays nothing has old data, however near it is. The lag alone does not show
    // this: it stops growing after the last write.
    if seen.run_state != ServerRunState::Standby
        || seen.condition(ConditionKind::ReplayPaused).is_some()
        || seen.condition(ConditionKind::ApplicationRefused).is_some()
        || seen.is_delayed()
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

/// Every byte of lag would be a change for every router otherwise.
fn round_lag(bytes: u64) -> u64 {
    match bytes {
        0..MIN_REPORTED_LAG_BYTES => 0,
        some => some.checked_next_power_of_two().unwrap_or(u64::MAX),
    }
}

#[cfg(test)]
#[path = "tests/fitness.rs"]
mod tests;
