//! C9 for a holder: is this machine's clock one that a lease can be counted with?
//!
//! A pause by a hypervisor cannot be seen from inside, and neither can a clock that runs slow: both
//! make a lease last longer here than at the nodes. So now and then every node of the keep-alive is
//! asked what its clock shows, and a clock that a majority of the voters contradicts ends the
//! leases. A clock that went back, or of another boot, is none at all: this process was restored or
//! moved.
//!
//! This must only ever end leases. What it cannot prove (too few nodes answer, an old node tells
//! nothing) leaves them to C1.

use std::collections::HashMap;

use regent_core::agent::idle_polling::STANDBY_IDLE_INTERVAL;
use regent_core::id::{NodeId, Nonce};
use regent_core::lease::SkewDetector;
use regent_core::lease::holder::VoidReason;
use regent_core::lease::skew::{ClockExchange, SkewVerdict};
use regent_core::limits::{MAX_CLOCK_DRIFT_PPM, PAUSE_MARGIN_MS};
use regent_core::time::{ClockReading, Micros};

use crate::clock::Clock;
use crate::pb::v1;

/// Shortest time between two rounds: nodes compare themselves as often.
const MIN_PROBE_INTERVAL: Micros = Micros::from_ms(1_000);
/// Rounds per ttl: a pause is found while most of the lease is still to come, and the questions
/// are few beside the renewals.
const ROUNDS_PER_TTL: u64 = 4;
/// The same for a client that holds nothing.
const NO_LEASE_PROBE_INTERVAL: Micros = Micros::from_ms(1_500);
/// The same for a resting agent whose lapse proves nothing (Q7). A new grant, policy or sync set wakes it,
/// and it then begins a round.
const IDLE_AGENT_PROBE_INTERVAL: Micros = Micros::from_ms(9_000);
// A rate within rho must not add up to a jump between two rounds, even if the second one is late.
const _: () = assert!(
    (IDLE_AGENT_PROBE_INTERVAL.0 + 2 * STANDBY_IDLE_INTERVAL.0) / 1_000 * MAX_CLOCK_DRIFT_PPM
        <= PAUSE_MARGIN_MS * 1_000_000
);
/// A round waits so long for renewals whose message it can share, and at rest for one more report.
const MAX_PROBE_DELAY: Micros = Micros::from_ms(400);

/// How much a client depends on its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClockReliance {
    /// It holds a lease, or may get one at any time.
    MayHold,
    /// Its only session idles.
    Idles,
    /// It is the resting agent of a standby.
    Rests,
    /// It is the resting agent of a primary whose lapse cannot come to prove anything.
    ProvesNothing,
}

/// What the keeper does when a round may begin.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProbeContext {
    /// The shortest ttl of its sessions.
    pub ttl_ms: u64,
    pub activity: ClockReliance,
    /// It is about to send renewals.
    pub is_sending_renewals: bool,
}

/// What is known of this machine's clock.
pub(super) struct ClockSkewMonitor {
    skew: SkewDetector,
    boot_id: Option<String>,
    /// The newest reading of the one task that asks.
    latest: ClockReading,
    round: u64,
    last_round: Option<ClockReading>,
    /// By stream: which round it was asked in, and when.
    pending_probes: HashMap<u64, (u64, ClockReading)>,
    /// Found wrong by itself, without any node.
    clock_changed: bool,
    /// The activity at the keeper's last turn.
    activity: ClockReliance,
}

impl ClockSkewMonitor {
    pub fn new(clock: &dyn Clock) -> Self {
        Self {
            skew: SkewDetector::new(),
            boot_id: clock.boot(),
            latest: clock.now(),
            round: 0,
            last_round: None,
            pending_probes: HashMap::new(),
            clock_changed: false,
            activity: ClockReliance::MayHold,
        }
    }

    /// Whether a rest ends with `activity`. A round is then due at once.
    pub fn ends_idle_polling(&self, activity: ClockReliance) -> bool {
        self.activity == ClockReliance::Rests && activity != ClockReliance::Rests
    }

    /// Begins a round if one is due; its number, for [`Clocks::ask`].
    pub fn begin_round(&mut self, clock: &dyn Clock, moment: ProbeContext) -> Option<u64> {
        let now = clock.now();
        let back = now.boottime_us < self.latest.boottime_us || now.raw_us < self.latest.raw_us;
        self.clock_changed |= back;
        self.latest = now;
        if self.ends_idle_polling(moment.activity) {
            self.last_round = None;
        }
        self.activity = moment.activity;
        let least = match moment.activity {
            ClockReliance::MayHold => MIN_PROBE_INTERVAL,
            ClockReliance::Idles => NO_LEASE_PROBE_INTERVAL,
            ClockReliance::Rests | ClockReliance::ProvesNothing => IDLE_AGENT_PROBE_INTERVAL,
        };
        let interval = least.max(Micros::from_ms(moment.ttl_ms / ROUNDS_PER_TTL));
        let waits = if least == IDLE_AGENT_PROBE_INTERVAL {
            STANDBY_IDLE_INTERVAL
        } else {
            MAX_PROBE_DELAY
        };
        let interval =
            if moment.is_sending_renewals { interval } else { interval.saturating_add(waits) };
        if self.last_round.is_some_and(|last| now.since(last) < interval) {
            return None;
        }
        let boot = clock.boot();
        self.clock_changed |= self.boot_id.is_some() && boot.is_some() && boot != self.boot_id;
        self.last_round = Some(now);
        self.round += 1;
        Some(self.round)
    }

    /// A stream is about to be asked in this round; `now` was read before.
    pub fn record_probe_sent(&mut self, stream: u64, round: u64, now: ClockReading) {
        self.pending_probes.insert(stream, (round, now));
    }

    /// A stream is gone, and with it its answer.
    pub fn forget(&mut self, stream: u64) {
        self.pending_probes.remove(&stream);
    }

    /// What a node's clock showed.
    pub fn record_probe_reply(
        &mut self,
        stream: u64,
        reply: &v1::NodeClock,
        received: ClockReading,
    ) {
        let Some((round, sent)) = self.pending_probes.get(&stream).copied() else { return };
        if round != reply.probe {
            return;
        }
        self.pending_probes.remove(&stream);
        self.skew.set_peers(reply.voters.iter().map(|id| NodeId(*id)));
        let peer = ClockReading { boottime_us: reply.boottime_us, raw_us: reply.raw_us };
        let exchange = ClockExchange { sent, received, peer, nonce: Nonce(reply.nonce) };
        self.skew.record_exchange(NodeId(reply.node), exchange);
    }

    /// Why no lease may be counted with this clock now, if so. A clock that was changed is taken
    /// as a new one from here on: sessions opened after this are counted with it.
    pub fn take_distrust_reason(&mut self, clock: &dyn Clock) -> Option<VoidReason> {
        if std::mem::take(&mut self.clock_changed) {
            self.boot_id = clock.boot();
            self.skew = SkewDetector::new();
            self.pending_probes.clear();
            return Some(VoidReason::ClockChanged);
        }
        let differs = self.skew.verdict() != SkewVerdict::Agrees;
        differs.then_some(VoidReason::ClockDiffers)
    }
}
