//! How long a router waits for a health check, by its distance from the agents.
//!
//! TCP decides the limits. A connection needs one round trip, and its request another one. If one of the
//! first two packets is lost, the kernel sends it again after a second. It repeats a lost request after
//! 200 ms, or after three round trips if that is longer.

/// Milliseconds that a router may need for a session to an instance. A second is not enough: with one
/// packet of 200 lost, one session of 100 would fail.
pub const CONNECT_TIMEOUT_MS: u64 = 3_000;
/// The shortest time in which a kernel repeats a lost request, and the agent's work.
const MIN_RESPONSE_TIMEOUT_MS: u64 = 250;
/// The longest distance that counts: no place on earth is farther away.
const MAX_ROUND_TRIP_MS: u32 = 1_000;

/// Milliseconds from a router to the farthest agent and back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoundTrip(pub u32);

impl RoundTrip {
    /// Within a region: checks need no allowance.
    pub const NEAR: Self = Self(5);

    /// The farthest of these, in microseconds, rounded up so that two measurements give the same
    /// configuration. `None`: nothing was measured.
    pub fn farthest(measured_us: impl IntoIterator<Item = u64>) -> Option<Self> {
        let ms = measured_us.into_iter().max()?.div_ceil(1_000);
        let step = if ms <= 50 { 5 } else { 20 };
        let ms = ms.next_multiple_of(step).min(u64::from(MAX_ROUND_TRIP_MS));
        Some(Self(u32::try_from(ms).unwrap_or(MAX_ROUND_TRIP_MS)))
    }

    /// Milliseconds for the connection of a check. One round trip is enough, unless a queue is full.
    pub fn check_connect_ms(self) -> u64 {
        if self <= Self::NEAR { 0 } else { u64::from(self.0) * 2 + 10 }
    }

    /// Milliseconds for the answer to a check, so that one lost packet does no harm.
    pub fn check_timeout_ms(self) -> u64 {
        if self <= Self::NEAR {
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
            let (far, ms) = (RoundTrip(ms), u64::from(ms));
            // RFC 6298: smoothed round trip and four times its variance, which is a half at first.
            let repeated = (3 * ms).max(200);
            assert!(far.check_timeout_ms() >= repeated + ms, "{far:?}");
            assert!(far <= RoundTrip::NEAR || far.check_connect_ms() > ms, "{far:?}");
        }
    }

    #[test]
    fn two_measurements_of_one_line_give_one_distance() {
        let far = |us: &[u64]| RoundTrip::farthest(us.iter().copied());
        assert_eq!(far(&[]), None);
        assert_eq!(far(&[150, 900]), Some(RoundTrip::NEAR));
        assert_eq!(
            (far(&[100, 120_300]), far(&[123_900])),
            (Some(RoundTrip(140)), Some(RoundTrip(140)))
        );
        assert_eq!(far(&[9_000_000]), Some(RoundTrip(1_000)));
    }
}
