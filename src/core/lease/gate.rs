//! Decides which lease renewals a coordinator forwards to the Raft log, under the stale renewal
//! rule (C5).
//!
//! A renewal is rejected if it was queued for more than half its TTL, or if its client has
//! evidently stopped receiving acknowledgements. This protects liveness, not safety. Over a link
//! that has failed in one direction, a client's renewals would keep arriving. The coordinators
//! would keep its leases alive long after the client had stopped acting on them, and no other
//! client could take over.
//!
//! There is one gate per session and client stream. On a healthy link, the gate must cost at most
//! one resend.

use crate::id::RenewalNumber;
use crate::time::{ClockReading, Micros};

/// Number of recent acknowledgements that the gate remembers until they are two renewal intervals
/// old. At most one is recorded per half interval, so four cover two intervals however often the
/// client renews.
const MAX_RECENT_ACKS: usize = 4;

/// Whether a coordinator forwards a lease renewal, or why it does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RenewalGateVerdict {
    /// Forward the renewal to the Raft log.
    Pass,
    /// The renewal was queued for more than half its TTL. The coordinator replies `RESEND`.
    TooOld,
    /// The client has not seen an acknowledgement that was sent over two renewal intervals ago, so
    /// the link appears to work in one direction only. The coordinator replies `RESEND`.
    HalfDead,
}

/// Returns true if a renewal has been queued for more than half its TTL, and so must not extend a
/// lease, under the stale renewal rule (C5). Every queue checks this before forwarding a renewal,
/// including the Raft leader's.
pub fn is_renewal_too_old(received: ClockReading, now: ClockReading, ttl_ms: u64) -> bool {
    now.since(received) > Micros(Micros::from_ms(ttl_ms).0 / 2)
}

#[derive(Clone, Copy, Debug, Default)]
struct SentAck {
    number: RenewalNumber,
    sent_at_us: u64,
}

/// Filters the lease renewals of one session on one client stream. A new stream gets a new gate,
/// because messages lost on the old stream say nothing about the new one.
#[derive(Clone, Debug)]
pub struct RenewalGate {
    ttl_ms: u64,
    renew_interval_us: u64,
    /// When this coordinator last replied to a renewal of this session. `None` if it has not yet
    /// replied on this stream.
    last_reply_at_us: Option<u64>,
    /// The newest recorded acknowledgement that was sent over two renewal intervals ago. A client
    /// on a working link must have seen it by now.
    min_expected_ack: RenewalNumber,
    recent_acks: [SentAck; MAX_RECENT_ACKS],
    recent_count: usize,
}

impl RenewalGate {
    /// Creates the gate for a session on a newly opened stream.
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

    /// Decides whether to forward a renewal at `now`. `acked` is the newest acknowledgement that
    /// the client says it has seen, and `received` is when the renewal was read from the stream.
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

    /// Records that the acknowledgement of renewal `number` is being sent on this stream.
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

    /// Records that a `RESEND` reply, rather than an acknowledgement, is being sent on this stream.
    pub fn record_resend_sent(&mut self, now: ClockReading) {
        self.age_out_acks(now);
        self.last_reply_at_us = Some(now.boottime_us);
    }

    /// Marks acknowledgements that are over two renewal intervals old as ones that the client must
    /// have seen.
    ///
    /// If this coordinator has itself sent no reply for that long (because it was frozen, or had no
    /// Raft leader), it forgets all acknowledgements instead, so that the client is not blamed for
    /// the silence.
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
