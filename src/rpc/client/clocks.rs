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

use regent_core::agent::calm::STANDBY_REST;
use regent_core::id::{NodeId, Nonce};
use regent_core::lease::Skew;
use regent_core::lease::holder::VoidReason;
use regent_core::lease::skew::{Exchange, SkewVerdict};
use regent_core::limits::{PAUSE_MARGIN_MS, RHO_PPM};
use regent_core::time::{Micros, Reading};

use crate::clock::Clock;
use crate::pb::v1;

/// Shortest time between two rounds: nodes compare themselves as often.
const LEAST_INTERVAL: Micros = Micros::from_ms(1_000);
/// Rounds per ttl: a pause is found while most of the lease is still to come, and the questions
/// are few beside the renewals.
const ROUNDS_PER_TTL: u64 = 4;
/// The same for a client that holds nothing.
const IDLE_INTERVAL: Micros = Micros::from_ms(1_500);
/// The same for a resting agent whose lapse proves nothing (Q7). A new grant, policy or sync set wakes it,
/// and it then begins a round.
const REST_INTERVAL: Micros = Micros::from_ms(9_000);
// A rate within rho must not add up to a jump between two rounds, even if the second one is late.
const _: () = assert!(
    (REST_INTERVAL.0 + 2 * STANDBY_REST.0) / 1_000 * RHO_PPM <= PAUSE_MARGIN_MS * 1_000_000
);
/// A round waits so long for renewals whose message it can share, and at rest for one more report.
const WAITS: Micros = Micros::from_ms(400);

/// How much a client depends on its clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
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
pub(super) struct Moment {
    /// The shortest ttl of its sessions.
    pub ttl_ms: u64,
    pub activity: Activity,
    /// It is about to send renewals.
    pub has_sent: bool,
}

/// What is known of this machine's clock.
pub(super) struct Clocks {
    skew: Skew,
    boot: Option<String>,
    /// The newest reading of the one task that asks.
    latest: Reading,
    round: u64,
    last_round: Option<Reading>,
    /// By stream: which round it was asked in, and when.
    asked: HashMap<u64, (u64, Reading)>,
    /// Found wrong by itself, without any node.
    changed: bool,
    /// The activity at the keeper's last turn.
    activity: Activity,
}

impl Clocks {
    pub fn new(clock: &dyn Clock) -> Self {
        Self {
            skew: Skew::new(),
            boot: clock.boot(),
            latest: clock.now(),
            round: 0,
            last_round: None,
            asked: HashMap::new(),
            changed: false,
            activity: Activity::MayHold,
        }
    }

    /// Whether a rest ends with `activity`. A round is then due at once.
    pub fn wakes(&self, activity: Activity) -> bool {
        self.activity == Activity::Rests && activity != Activity::Rests
    }

    /// Begins a round if one is due; its number, for [`Clocks::ask`].
    pub fn begin_round(&mut self, clock: &dyn Clock, moment: Moment) -> Option<u64> {
        let now = clock.now();
        let back = now.boottime_us < self.latest.boottime_us || now.raw_us < self.latest.raw_us;
        self.changed |= back;
        self.latest = now;
        if self.wakes(moment.activity) {
            self.last_round = None;
        }
        self.activity = moment.activity;
        let least = match moment.activity {
            Activity::MayHold => LEAST_INTERVAL,
            Activity::Idles => IDLE_INTERVAL,
            Activity::Rests | Activity::ProvesNothing => REST_INTERVAL,
        };
        let interval = least.max(Micros::from_ms(moment.ttl_ms / ROUNDS_PER_TTL));
        let waits = if least == REST_INTERVAL { STANDBY_REST } else { WAITS };
        let interval = if moment.has_sent { interval } else { interval.saturating_add(waits) };
        if self.last_round.is_some_and(|last| now.since(last) < interval) {
            return None;
        }
        let boot = clock.boot();
        self.changed |= self.boot.is_some() && boot.is_some() && boot != self.boot;
        self.last_round = Some(now);
        self.round += 1;
        Some(self.round)
    }

    /// A stream is about to be asked in this round; `now` was read before.
    pub fn ask(&mut self, stream: u64, round: u64, now: Reading) {
        self.asked.insert(stream, (round, now));
    }

    /// A stream is gone, and with it its answer.
    pub fn forget(&mut self, stream: u64) {
        self.asked.remove(&stream);
    }

    /// What a node's clock showed.
    pub fn heard(&mut self, stream: u64, told: &v1::NodeClock, received: Reading) {
        let Some((round, sent)) = self.asked.get(&stream).copied() else { return };
        if round != told.probe {
            return;
        }
        self.asked.remove(&stream);
        self.skew.set_peers(told.voters.iter().map(|id| NodeId(*id)));
        let peer = Reading { boottime_us: told.boottime_us, raw_us: told.raw_us };
        let exchange = Exchange { sent, received, peer, nonce: Nonce(told.nonce) };
        self.skew.exchanged(NodeId(told.node), exchange);
    }

    /// Why no lease may be counted with this clock now, if so. A clock that was changed is taken
    /// as a new one from here on: sessions opened after this are counted with it.
    pub fn verdict(&mut self, clock: &dyn Clock) -> Option<VoidReason> {
        if std::mem::take(&mut self.changed) {
            self.boot = clock.boot();
            self.skew = Skew::new();
            self.asked.clear();
            return Some(VoidReason::ClockChanged);
        }
        let differs = self.skew.verdict() != SkewVerdict::Agrees;
        differs.then_some(VoidReason::ClockDiffers)
    }
}
