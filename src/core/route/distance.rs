//! Derives a router's health check timeouts from its round-trip time to the agents.
//!
//! The timeouts follow from TCP's behavior. Connecting takes one round trip, and the request takes
//! another. The kernel retransmits a lost handshake packet after one second, and a lost request
//! after 200 ms or three round trips, whichever is longer.

/// A router's timeout for connecting to an instance. One second is not enough: if one packet in 200
/// is lost, one connection in 100 would fail.
pub const CONNECT_TIMEOUT_MS: u64 = 3_000;
/// The kernel's minimum retransmission timeout, plus time for the agent to respond.
const MIN_RESPONSE_TIMEOUT_MS: u64 = 250;
/// The cap on a measured round trip. No place on earth is farther away.
const MAX_ROUND_TRIP_MS: u32 = 1_000;

/// Milliseconds from a router to the farthest agent and back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RouterRoundTripTime(pub u32);

impl RouterRoundTripTime {
    /// A round trip within one region, for which health checks need no extra time.
    pub const SAME_REGION: Self = Self(5);

    /// Returns the longest of the measured round trips, rounded up so that repeated measurements
    /// yield the same configuration. Returns `None` if there are no measurements.
    pub fn farthest(measured_us: impl IntoIterator<Item = u64>) -> Option<Self> {
        let ms = measured_us.into_iter().max()?.div_ceil(1_000);
        let step = if ms <= 50 { 5 } else { 20 };
        let ms = ms.next_multiple_of(step).min(u64::from(MAX_ROUND_TRIP_MS));
        Some(Self(u32::try_from(ms).unwrap_or(MAX_ROUND_TRIP_MS)))
    }

    /// Returns the time to allow for connecting a health check. One round trip is enough, unless a
    /// queue is full.
    pub fn health_check_connect_ms(self) -> u64 {
        if self <= Self::SAME_REGION { 0 } else { u64::from(self.0) * 2 + 10 }
    }

    /// Returns the time to allow for a health check's response, long enough to tolerate one lost
    /// packet.
    pub fn health_check_timeout_ms(self) -> u64 {
        if self <= Self::SAME_REGION {
            MIN_RESPONSE_TIMEOUT_MS
        } else {
            MIN_RESPONSE_TIMEOUT_MS.max(u64::from(self.0) * 4) + u64::from(self.0)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_outlasts_one_lost_packet_at_every_distance() {
        for ms in [0, 1, 5, 6, 20, 120, 300, 1_000] {
            let (far, ms) = (RouterRoundTripTime(ms), u64::from(ms));
            // RFC 6298: smoothed round trip and four times its variance, which is a half at first.
            let repeated = (3 * ms).max(200);
            assert!(far.health_check_timeout_ms() >= repeated + ms, "{far:?}");
            assert!(
                far <= RouterRoundTripTime::SAME_REGION || far.health_check_connect_ms() > ms,
                "{far:?}"
            );
        }
    }

    #[test]
    fn two_measurements_of_one_line_give_one_distance() {
        let far = |us: &[u64]| RouterRoundTripTime::farthest(us.iter().copied());
        assert_eq!(far(&[]), None);
        assert_eq!(far(&[150, 900]), Some(RouterRoundTripTime::SAME_REGION));
        assert_eq!(
            (far(&[100, 120_300]), far(&[123_900])),
            (Some(RouterRoundTripTime(140)), Some(RouterRoundTripTime(140)))
        );
        assert_eq!(far(&[9_000_000]), Some(RouterRoundTripTime(1_000)));
    }
}
