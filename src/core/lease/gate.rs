//! C5: which renewals a node passes on. One gate per session on one client stream.
//!
//! This guards liveness, not safety. Over a link that is dead in one direction, renewals of a
//! client could still arrive. The client would keep its leases in the log while its own clock (C1)
//! has long run out, and no other client could take over.
//!
//! The gate must not hold up a sound link for more than one resend.

use crate::id::RenewalNumber;
use crate::time::{ClockReading, Micros};

/// Acknowledgements remembered until they are two intervals old. They are noted at most every half
/// interval, so four reach back two intervals whatever the client's pace.
const MAX_RECENT_ACKS: usize = 4;

/// What to do with a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalGateVerdict {
    /// Pass it on.
    Pass,
    /// It waited longer than ttl/2: answer RESEND.
    TooOld,
    /// The client has not seen what this node told it two intervals ago: answer RESEND.
    HalfDead,
}

/// Whether a renewal that was received at `received` extends nothing any more at `now` (first
/// sentence of C5). Every queue asks this when it hands renewals on, the leader's too.
pub fn is_renewal_too_old(received: ClockReading, now: ClockReading, ttl_ms: u64) -> bool {
    now.since(received) > Micros(Micros::from_ms(ttl_ms).0 / 2)
}

#[derive(Clone, Copy, Debug, Default)]
struct SentAck {
    number: RenewalNumber,
    sent_at_us: u64,
}

/// The gate of one session on one stream. A new stream gets a new gate: what went lost on the old
/// one says nothing about this one.
#[derive(Clone, Debug)]
pub struct RenewalGate {
    ttl_ms: u64,
    renew_interval_us: u64,
    /// When this node last said anything on this session; `None`: not yet on this stream.
    last_reply_at_us: Option<u64>,
    /// Newest acknowledgement that is more than two intervals old.
    min_expected_ack: RenewalNumber,
    recent_acks: [SentAck; MAX_RECENT_ACKS],
    recent_count: usize,
}

impl RenewalGate {
    /// A gate for a session on a stream just opened.
    pub fn new(ttl_ms: u64, renew_interval_ms: u64) -> Self {
        Self {
            ttl_ms,
            renew_interval_us: Micros::from_ms(renew_interval_ms.max(1)).0,
            last_reply_at_us: None,
            min_expected_ack: RenewalNumber(0),
            recent_acks: [SentAck::default(); MAX_RECENT_ACKS],
            recent_count: 0,
        }
    }

    /// Judges a renewal that names `acked` as the newest acknowledgement its client has seen, was
    /// read from the stream at `received`, and would be passed on at `now`.
    pub fn check_renewal(
        &mut self,
        acked: RenewalNumber,
        received: ClockReading,
        now: ClockReading,
    ) -> RenewalGateVerdict {
        if is_renewal_too_old(received, now, self.ttl_ms) {
            return RenewalGateVerdict::TooOld;
        }
        self.age_out_acks(now);
        if acked < self.min_expected_ack {
            RenewalGateVerdict::HalfDead
        } else {
            RenewalGateVerdict::Pass
        }
    }

    /// The acknowledgement of `number` goes out on this stream.
    pub fn record_ack_sent(&mut self, number: RenewalNumber, now: ClockReading) {
        self.age_out_acks(now);
        let sent_at_us = now.boottime_us;
        let newest = self.recent_count.checked_sub(1).map(|last| self.recent_acks[last].sent_at_us);
        let spaced =
            newest.is_none_or(|at| sent_at_us.saturating_sub(at) >= self.renew_interval_us / 2);
        if spaced && self.recent_count < MAX_RECENT_ACKS {
            self.recent_acks[self.recent_count] = SentAck { number, sent_at_us };
            self.recent_count += 1;
        }
        self.last_reply_at_us = Some(sent_at_us);
    }

    /// Another answer than an acknowledgement (RESEND) goes out on this stream.
    pub fn record_resend_sent(&mut self, now: ClockReading) {
        self.age_out_acks(now);
        self.last_reply_at_us = Some(now.boottime_us);
    }

    /// Moves acknowledgements over two intervals old into the floor; forgets everything when this
    /// node itself was silent for that long (it was frozen, or had no leader): the client cannot
    /// have seen what was not said.
    fn age_out_acks(&mut self, now: ClockReading) {
        let now_us = now.boottime_us;
        let old = |at: u64| now_us.saturating_sub(at) > 2 * self.renew_interval_us;
        if self.last_reply_at_us.is_none_or(old) {
            self.min_expected_ack = RenewalNumber(0);
            self.recent_count = 0;
            return;
        }
        let gone = self.recent_acks[..self.recent_count]
            .iter()
            .take_while(|ack| old(ack.sent_at_us))
            .count();
        if gone > 0 {
            self.min_expected_ack = self.min_expected_ack.max(self.recent_acks[gone - 1].number);
            self.recent_acks.copy_within(gone..self.recent_count, 0);
            self.recent_count -= gone;
        }
    }
}

#[cfg(test)]
#[path = "gate_tests.rs"]
mod tests;
