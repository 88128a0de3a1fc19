//! C9: does this machine's clock run like those of its peers? Decided from pairs of exchanges, with
//! the round trip as the bound of what each can prove.
//!
//! ```text
//! me    S1 ─────── R1 ................... S2 ─────── R2
//! peer        P1                               P2
//! ```
//! Between P1 and P2 at least `S2 − R1` and at most `R2 − S1` passed on my clock. What the peer's
//! clock shows beyond that window is *proven* difference; inside it nothing is claimed, so a slow
//! network never looks like a bad clock.
//!
//! A pause cannot be seen from inside; a node that differs from a majority of its peers is itself
//! the odd one and proposes no expiry until it agrees again *and* its timers were started anew
//! ([`NodeClock::restart`](super::NodeClock::restart)).

use std::collections::BTreeMap;

use crate::id::{NodeId, Nonce};
use crate::limits::{CLOCK_DRIFT_ALARM_PPM, MAX_CLOCK_DRIFT_PPM, PAUSE_MARGIN_MS};
use crate::time::{ClockReading, Micros};

/// Rates are compared over at least this long; shorter ones drown in the round trip.
const MIN_RATE_WINDOW: Micros = Micros::from_ms(5_000);
/// After this long the reference for the rate is taken anew, so that a change shows soon.
const MAX_RATE_WINDOW: Micros = Micros::from_ms(60_000);

/// One exchange of readings with a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClockExchange {
    /// My clock before the request left.
    pub sent: ClockReading,
    /// My clock after the answer came.
    pub received: ClockReading,
    /// The peer's clock, read in between.
    pub peer: ClockReading,
    /// Which start of the peer: a restarted one is not compared with its former self.
    pub nonce: Nonce,
}

/// Proven difference of two clocks over the time between two exchanges.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ClockDivergence {
    min_difference: Micros,
    /// The longest that can have passed on my clock.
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
    /// Where the running rate window began.
    window_start: ClockExchange,
    /// Difference since the exchange before the last one.
    last_divergence: Micros,
    /// The one before that. A pause between two peers' answers of one round shows with one of them
    /// now and with the other a round later: a jump counts until both must have seen it.
    previous_divergence: Micros,
    /// The largest such difference in the running window. A rate shows in every step, a pause in
    /// one: without this one, a pause within the margin does not look like a rate beyond rho.
    largest_divergence: Micros,
    /// Proven rate difference of the running window, or of the one before while it is short.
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
    step > Micros::from_ms(PAUSE_MARGIN_MS)
}

/// What C9 says.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkewVerdict {
    /// No majority of the peers contradicts this clock.
    Agrees,
    /// A majority does: propose no expiry; a client's lease is over.
    Differs {
        /// How many peers contradict.
        disagreeing: usize,
        /// Of how many.
        peers: usize,
    },
}

/// This machine's clock compared with its peers' (for a node: the other voters; for a client: the
/// nodes).
#[derive(Clone, Debug, Default)]
pub struct SkewDetector {
    peers: BTreeMap<NodeId, Option<PeerClockHistory>>,
}

impl SkewDetector {
    /// Nothing compared yet.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the peers to compare with. What is known of a peer that stays is kept.
    pub fn set_peers(&mut self, peers: impl IntoIterator<Item = NodeId>) {
        let mut old = std::mem::take(&mut self.peers);
        self.peers = peers.into_iter().map(|id| (id, old.remove(&id).flatten())).collect();
    }

    /// An exchange with `peer` was completed. Exchanges with one peer are made one after the other.
    /// An exchange with a node that is no peer is ignored.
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
            // A jump is not a rate: the window starts after it.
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

    /// Whether a majority of the peers contradicts this clock, as of the last exchange with each. A
    /// peer that never answered counts as not contradicting. So a node that is alone does not
    /// abstain, but it cannot commit an expiry either.
    pub fn verdict(&self) -> SkewVerdict {
        let disagreeing = self.peers.values().flatten().filter(|peer| peer.is_skewed()).count();
        let peers = self.peers.len();
        if 2 * disagreeing > peers {
            SkewVerdict::Differs { disagreeing, peers }
        } else {
            SkewVerdict::Agrees
        }
    }

    /// Whether this machine must abstain (C9).
    pub fn is_clock_untrusted(&self) -> bool {
        self.verdict() != SkewVerdict::Agrees
    }

    /// The highest proven rate difference to any peer, in parts per million; for a metric.
    pub fn max_drift_ppm(&self) -> u64 {
        self.peers.values().flatten().map(|peer| peer.drift_ppm).max().unwrap_or(0)
    }

    /// Whether an operator should look at the clocks (0.2 %), long before leases are in danger.
    pub fn is_drift_alarming(&self) -> bool {
        self.max_drift_ppm() > CLOCK_DRIFT_ALARM_PPM
    }
}

#[cfg(test)]
#[path = "skew_tests.rs"]
mod tests;
