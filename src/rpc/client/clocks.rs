//! Implements the clock skew rule (C9) for lease holders, by checking whether this machine's clock
//! can be trusted to time a lease.
//!
//! A hypervisor pause or a slow clock is invisible locally, but makes a lease last longer here than
//! on the coordinators. The client therefore probes the coordinators' clocks periodically, and ends
//! its leases if a majority of the voters disagrees. It also ends them if its clock went backwards
//! or the boot id changed, which means that the process was restored or migrated.
//!
//! This check can only end leases. If it is inconclusive, because too few coordinators answer or
//! they run an old release, the early holder expiry rule (C1) still applies.

use std::collections::HashMap;

use regent_core::agent::idle_polling::STANDBY_IDLE_INTERVAL;
use regent_core::id::{NodeId, Nonce};
use regent_core::lease::SkewDetector;
use regent_core::lease::holder::VoidReason;
use regent_core::lease::skew::{ClockExchange, SkewVerdict};
use regent_core::limits::{CLOCK_PAUSE_MARGIN_MS, MAX_CLOCK_DRIFT_PPM};
use regent_core::time::{ClockReading, Micros};

use crate::clock::Clock;
use crate::pb::v1;

/// Minimum interval between rounds of clock probes. Coordinators compare their own clocks at the
/// same rate.
const MIN_PROBE_INTERVAL: Micros = Micros::from_ms(1_000);
/// Number of probe rounds per lease TTL. This detects a pause early in the lease, and adds little
/// traffic to the renewals.
const ROUNDS_PER_TTL: u64 = 4;
/// Minimum probe interval for a client that holds no lease.
const NO_LEASE_PROBE_INTERVAL: Micros = Micros::from_ms(1_500);
/// Minimum probe interval for an idle agent whose lease expiry cannot count as a fencing proof,
/// under the idle clock check rule (Q7). A new grant, policy or set of synchronous standbys ends
/// idle polling, and probing speeds up again.
const IDLE_AGENT_PROBE_INTERVAL: Micros = Micros::from_ms(9_000);
// Drift within the allowed rate must not add up to an apparent clock jump between two rounds, even
// if the second round is late.
const _: () = assert!(
    (IDLE_AGENT_PROBE_INTERVAL.0 + 2 * STANDBY_IDLE_INTERVAL.0) / 1_000 * MAX_CLOCK_DRIFT_PPM
        <= CLOCK_PAUSE_MARGIN_MS * 1_000_000
);
/// How long a probe round may be delayed so that it can share a message with renewals. An idle
/// agent waits for its next report instead.
const MAX_PROBE_DELAY: Micros = Micros::from_ms(400);

/// How much a client currently depends on its clock, which determines how often it probes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClockReliance {
    /// The client holds a lease, or may be granted one at any time.
    MayHold,
    /// The client's only session is idle.
    Idles,
    /// The client is the idle agent of a standby.
    Rests,
    /// The client is the idle agent of a primary whose lease expiry can never count as a fencing
    /// proof.
    ProvesNothing,
}

/// The state of the renewer task, which determines whether a round of clock probes is due.
#[derive(Clone, Copy, Debug)]
pub(super) struct ProbeContext {
    /// The shortest TTL among the client's sessions.
    pub ttl_ms: u64,
    pub activity: ClockReliance,
    /// True if renewals are about to be sent, so that a probe can share their message.
    pub is_sending_renewals: bool,
}

/// Compares this machine's clock with the coordinators' clocks.
pub(super) struct ClockSkewMonitor {
    skew: SkewDetector,
    boot_id: Option<String>,
    /// The most recent local clock reading, used to detect a clock that goes backwards.
    latest: ClockReading,
    round: u64,
    last_round: Option<ClockReading>,
    /// The unanswered probe of each stream: its round number and when it was sent.
    pending_probes: HashMap<u64, (u64, ClockReading)>,
    /// True if the local clock went backwards or the boot id changed.
    clock_changed: bool,
    /// The activity when the renewer task last checked for a due round.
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

    /// True if changing to `activity` ends a standby agent's idle polling, which makes a probe
    /// round due immediately.
    pub fn ends_idle_polling(&self, activity: ClockReliance) -> bool {
        self.activity == ClockReliance::Rests && activity != ClockReliance::Rests
    }

    /// True if the client is an idle agent on whose clock no fencing proof depends.
    pub fn compares_rarely(&self) -> bool {
        matches!(self.activity, ClockReliance::Rests | ClockReliance::ProvesNothing)
    }

    /// Starts a probe round if one is due, and returns its number for
    /// [`ClockSkewMonitor::record_probe_sent`].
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

    /// Records that a probe is about to be sent on `stream`. `now` must have been read before
    /// sending.
    pub fn record_probe_sent(&mut self, stream: u64, round: u64, now: ClockReading) {
        self.pending_probes.insert(stream, (round, now));
    }

    /// Discards the pending probe of a stream that has closed.
    pub fn forget(&mut self, stream: u64) {
        self.pending_probes.remove(&stream);
    }

    /// Records a coordinator's reply to a clock probe.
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

    /// Returns the reason why this clock cannot be trusted to time a lease, or `None` if it can. A
    /// clock that changed is reported once and then treated as a new clock, which later sessions
    /// may use.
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
