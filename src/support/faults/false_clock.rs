//! A deliberately wrong clock for tests. From a given kernel reading onward, it has an offset and
//! runs at a different rate.

use regent_core::time::ClockReading;

const MILLION: i128 = 1_000_000;

/// A clock with an injected offset and rate error. The default value matches the kernel's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct InjectedClock {
    /// The kernel's reading when this clock was last adjusted.
    pub kernel: ClockReading,
    /// This clock's own reading when it was last adjusted.
    pub shown: ClockReading,
    /// How much faster this clock runs than the kernel's, in parts per million. Must be greater
    /// than -1,000,000.
    pub rate_ppm: i64,
    /// How far the wall clock is ahead of the real time, in milliseconds.
    pub wall_offset_ms: i64,
}

impl InjectedClock {
    /// Size of the encoded clock in its control file, in bytes.
    pub const ENCODED_BYTES: usize = 56;

    /// Returns this clock's reading at the moment when the kernel's clock reads `kernel`.
    pub fn reading_at(&self, kernel: ClockReading) -> ClockReading {
        let rate = MILLION + i128::from(self.rate_ppm);
        let one = |now, since, shown| scale(now, since, shown, rate, MILLION);
        ClockReading {
            boottime_us: one(kernel.boottime_us, self.kernel.boottime_us, self.shown.boottime_us),
            raw_us: one(kernel.raw_us, self.kernel.raw_us, self.shown.raw_us),
        }
    }

    /// Returns the kernel's `CLOCK_BOOTTIME`, in microseconds, at which this clock reads
    /// `shown_us`.
    pub fn to_kernel_boottime_us(&self, shown_us: u64) -> u64 {
        let rate = MILLION + i128::from(self.rate_ppm);
        scale(shown_us, self.shown.boottime_us, self.kernel.boottime_us, MILLION, rate)
    }

    /// Returns a clock that changes to `rate_ppm` at the kernel reading `kernel`, without a jump.
    #[must_use]
    pub fn with_rate(self, kernel: ClockReading, rate_ppm: i64) -> Self {
        Self { kernel, shown: self.reading_at(kernel), rate_ppm, ..self }
    }

    /// Encodes the clock, with a checksum, for its control file.
    pub fn encode(&self) -> [u8; Self::ENCODED_BYTES] {
        let Self { kernel, shown, rate_ppm, wall_offset_ms } = *self;
        let (rate, wall) = (rate_ppm.cast_unsigned(), wall_offset_ms.cast_unsigned());
        let words =
            [kernel.boottime_us, kernel.raw_us, shown.boottime_us, shown.raw_us, rate, wall];
        let mut bytes = [0; Self::ENCODED_BYTES];
        for (place, word) in
            bytes.as_chunks_mut::<8>().0.iter_mut().zip(words.into_iter().chain([checksum(&words)]))
        {
            *place = word.to_le_bytes();
        }
        bytes
    }

    /// Decodes the contents of the clock's control file. Returns `None` if the checksum is wrong.
    pub fn decode(bytes: [u8; Self::ENCODED_BYTES]) -> Option<Self> {
        let words: [u64; 7] = std::array::from_fn(|at| {
            u64::from_le_bytes(std::array::from_fn(|byte| bytes[8 * at + byte]))
        });
        (checksum(&words[..6]) == words[6]).then(|| Self {
            kernel: ClockReading { boottime_us: words[0], raw_us: words[1] },
            shown: ClockReading { boottime_us: words[2], raw_us: words[3] },
            rate_ppm: words[4].cast_signed(),
            wall_offset_ms: words[5].cast_signed(),
        })
    }
}

/// Computes `base + (now - since) * times / by`, clamped to the range of `u64`.
fn scale(now: u64, since: u64, base: u64, times: i128, by: i128) -> u64 {
    let value = i128::from(base) + (i128::from(now) - i128::from(since)) * times / by;
    u64::try_from(value.max(0)).unwrap_or(u64::MAX)
}

fn checksum(words: &[u64]) -> u64 {
    words.iter().fold(0, |sum: u64, word| sum.rotate_left(9).wrapping_add(*word))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(us: u64) -> ClockReading {
        ClockReading { boottime_us: us, raw_us: us }
    }

    #[test]
    fn a_change_of_rate_makes_no_jump_and_a_timer_fires_when_its_reading_is_shown() {
        let fast = InjectedClock::default().with_rate(at(5_000_000), 10_000);
        assert_eq!(fast.reading_at(at(5_000_000)), at(5_000_000));
        assert_eq!(fast.reading_at(at(6_000_000)), at(6_010_000));
        assert_eq!(fast.to_kernel_boottime_us(6_010_000), 6_000_000);
        let right = fast.with_rate(at(6_000_000), 0);
        assert_eq!(right.reading_at(at(7_000_000)), at(7_010_000));
    }

    #[test]
    fn a_torn_file_is_refused() {
        let clock = InjectedClock {
            wall_offset_ms: -7,
            ..InjectedClock::default().with_rate(at(9), -5_000)
        };
        let mut bytes = clock.encode();
        assert_eq!(InjectedClock::decode(bytes), Some(clock));
        bytes[..24].copy_from_slice(&InjectedClock::default().encode()[..24]);
        assert_eq!(InjectedClock::decode(bytes), None);
    }
}
