//! Detects whether this machine's clock has jumped or drifted relative to its peers, for the clock
//! skew rule (C9).
//!
//! A machine cannot notice by itself that its clock was paused, so it compares the time between two
//! request-response exchanges with the time that a peer measured:
//!
//! ```text
//! local   S1 ─────── R1 ................... S2 ─────── R2
//! peer          P1                               P2
//! ```
//!
//! Between the peer's readings P1 and P2, at least `S2 − R1` and at most `R2 − S1` passed on the
//! local clock. Only the amount by which the peer's interval lies outside this range counts as a
//! difference, so a slow network never looks like a bad clock.
//!
//! A coordinator that disagrees with a majority of its peers assumes that its own clock is wrong.
//! It proposes no lease expiry until its clock agrees again *and* its timers have been restarted
//! with [`CoordinatorLeaseTimers::restart_timers`](super::CoordinatorLeaseTimers::restart_timers).

use std::collections::BTreeMap;

use crate::id::{NodeId, Nonce};
use crate::limits::{CLOCK_DRIFT_ALARM_PPM, CLOCK_PAUSE_MARGIN_MS, MAX_CLOCK_DRIFT_PPM};
use crate::time::{ClockReading, Micros};

/// Minimum interval over which clock rates are compared. Over a shorter interval, the round-trip
/// time hides the difference.
const MIN_RATE_WINDOW: Micros = Micros::from_ms(5_000);
/// Interval after which the measurement of the clock rate starts over, so that a change in rate
/// shows up quickly.
const MAX_RATE_WINDOW: Micros = Micros::from_ms(60_000);

/// The clock readings from one request to a peer and its response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockExchange {
    /// The local clock, read before the request was sent.
    pub sent: ClockReading,
    /// The local clock, read after the response arrived.
    pub received: ClockReading,
    /// The peer's clock, read while it handled the request.
    pub peer: ClockReading,
    /// Identifies the run of the peer's process. Readings from before and after a restart of the
    /// peer are not compared.
    pub nonce: Nonce,
}

/// A lower bound on how far two clocks diverged between two exchanges, after allowing for network
/// delay.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ClockDivergence {
    min_difference: Micros,
    /// The longest time that can have passed on the local clock between the two exchanges.
    max_elapsed: Micros,
}

impl ClockDivergence {
    fn between(a: &ClockExchange, b: &ClockExchange) -> Self {
        let peer = b.peer.since(a.peer);
        let least = b.sent.since(a.received);
        let most = b.received.since(a.sent);
        let min_difference = peer.saturating_sub(most).max(least.saturating_sub(peer));
        Self { min_difference, max_elapsed: most }
    }

    fn drift_ppm(self) -> u64 {
        let ppm =
            u128::from(self.min_difference.0) * 1_000_000 / u128::from(self.max_elapsed.0.max(1));
        u64::try_from(ppm).unwrap_or(u64::MAX)
    }
}

#[derive(Clone, Copy, Debug)]
struct PeerClockHistory {
    last_exchange: ClockExchange,
    /// The exchange at which the current measurement of the clock rate began.
    window_start: ClockExchange,
    /// How far the clocks diverged between the last two exchanges.
    last_divergence: Micros,
    /// How far the clocks diverged in the interval before the last one.
    ///
    /// A local pause between two peers' responses shows up with one peer now, and with the other a
    /// round later. A jump therefore counts for two rounds, so that both peers report it at the
    /// same time.
    previous_divergence: Micros,
    /// The largest divergence between two consecutive exchanges in the current rate measurement.
    ///
    /// Drift shows in every interval, whereas a pause shows in only one. This value is subtracted
    /// so that a tolerated pause is not mistaken for excessive drift.
    largest_divergence: Micros,
    /// Lower bound on the difference in clock rate, in parts per million. While the current
    /// measurement is too short, this is the result of the previous one.
    drift_ppm: u64,
}

impl PeerClockHistory {
    fn is_skewed(&self) -> bool {
        is_jump(self.last_divergence)
            || is_jump(self.previous_divergence)
            || self.drift_ppm > MAX_CLOCK_DRIFT_PPM
    }
}

fn is_jump(step: Micros) -> bool {
    step > Micros::from_ms(CLOCK_PAUSE_MARGIN_MS)
}

/// Whether this machine's clock agrees with its peers, under the clock skew rule (C9).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkewVerdict {
    /// At most half of the peers disagree with the local clock.
    Agrees,
    /// A majority of the peers disagree with the local clock. A coordinator must then propose no
    /// lease expiry, and a client must end its lease.
    Differs {
        /// Number of peers that disagree with the local clock.
        disagreeing: usize,
        /// Total number of peers.
        peers: usize,
    },
}

/// Compares this machine's clock with those of its peers. A coordinator's peers are the other Raft
/// voters, and a client's peers are the coordinators.
#[derive(Clone, Debug, Default)]
pub struct SkewDetector {
    peers: BTreeMap<NodeId, Option<PeerClockHistory>>,
}

impl SkewDetector {
    /// Creates a detector with no peers.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the peers to compare clocks with. Measurements for peers that remain are kept.
    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = NodeId>) {
        let mut old = std::mem::take(&mut self.peers);
        self.peers = peers.into_iter().map(|id| (id, old.remove(&id).flatten())).collect();
    }

    /// Records a completed exchange of clock readings with `peer`. Exchanges with one peer must not
    /// overlap. An exchange with a coordinator that is not a configured peer is ignored.
    pub fn record_exchange(&mut self, peer: NodeId, exchange: ClockExchange) {
        let Some(known) = self.peers.get_mut(&peer) else { return };
        let fresh = PeerClockHistory {
            last_exchange: exchange,
            window_start: exchange,
            last_divergence: Micros(0),
            previous_divergence: Micros(0),
            largest_divergence: Micros(0),
            drift_ppm: 0,
        };
        let Some(before) =
            known.as_ref().filter(|known| known.last_exchange.nonce == exchange.nonce)
        else {
            *known = Some(fresh);
            return;
        };
        let last_divergence =
            ClockDivergence::between(&before.last_exchange, &exchange).min_difference;
        let previous_divergence = before.last_divergence;
        if is_jump(last_divergence) {
            // A clock jump is not drift, so start a new rate measurement after it.
            *known = Some(PeerClockHistory { last_divergence, previous_divergence, ..fresh });
            return;
        }
        let mut window = ClockDivergence::between(&before.window_start, &exchange);
        let largest_divergence = before.largest_divergence.max(last_divergence);
        window.min_difference = window.min_difference.saturating_sub(largest_divergence);
        let drift_ppm = if window.max_elapsed >= MIN_RATE_WINDOW {
            window.drift_ppm()
        } else {
            before.drift_ppm
        };
        *known = Some(if window.max_elapsed >= MAX_RATE_WINDOW {
            PeerClockHistory { last_divergence, previous_divergence, drift_ppm, ..fresh }
        } else {
            PeerClockHistory {
                last_exchange: exchange,
                last_divergence,
                previous_divergence,
                largest_divergence,
                drift_ppm,
                ..*before
            }
        });
    }

    /// Returns whether a majority of the peers disagree with the local clock, as of the last
    /// exchange with each.
    ///
    /// A peer that has never answered counts as agreeing. An isolated coordinator may therefore
    /// trust its clock, which is safe because it cannot commit a lease expiry without a quorum.
    pub fn verdict(&self) -> SkewVerdict {
        let disagreeing = self.peers.values().flatten().filter(|peer| peer.is_skewed()).count();
        let peers = self.peers.len();
        if 2 * disagreeing > peers {
            SkewVerdict::Differs { disagreeing, peers }
        } else {
            SkewVerdict::Agrees
        }
    }

    /// Returns true if a majority of the peers disagree with the local clock, so that the clock
    /// skew rule (C9) forbids using it for leases.
    pub fn is_clock_untrusted(&self) -> bool {
        self.verdict() != SkewVerdict::Agrees
    }

    /// Returns the largest measured difference in clock rate from any peer, in parts per million.
    /// It is exported as a metric.
    pub fn max_drift_ppm(&self) -> u64 {
        self.peers.values().flatten().map(|peer| peer.drift_ppm).max().unwrap_or(0)
    }

    /// Returns true if the drift from some peer exceeds 0.2%. This warns operators long before the
    /// drift endangers leases.
    pub fn is_drift_alarming(&self) -> bool {
        self.max_drift_ppm() > CLOCK_DRIFT_ALARM_PPM
    }
}

#[cfg(test)]
#[path = "skew_tests.rs"]
mod tests;
