//! Fuzzes Regent's hand-written parsers with seeded mutations of sample inputs. A normal test run
//! always tries the same few thousand inputs, while `make fuzz` sets [`SECONDS`] and tries new
//! inputs for that long. The mutations are not coverage-guided, so the samples must include every
//! variant of a format.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant, SystemTime};

/// The variable with the duration of a long run.
pub const SECONDS: &str = "REGENT_FUZZ_SECONDS";
const USUAL_INPUTS: u64 = 3_000;
const MAX_BYTES: usize = 1 << 16;
/// Texts at the edges of numbers, quoting and encodings.
const EDGES: [&str; 20] = [
    "0",
    "-1",
    "9223372036854775807",
    "18446744073709551616",
    "9999",
    "\"",
    "'",
    "\\",
    "\n",
    "\r\n",
    "\0",
    " ",
    "#",
    "=",
    ":",
    "[",
    "{",
    "ü",
    "\u{feff}",
    "\u{1f600}",
];

/// Random numbers of a seed (SplitMix64).
#[derive(Clone, Debug)]
pub struct Dice(u64);

impl Dice {
    /// The dice of this seed.
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// A number below `bound`, or 0 if that is 0.
    pub fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % bound.max(1) as u64) as usize
    }

    /// One of `items`.
    pub fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    fn span(&mut self, of: &[u8]) -> std::ops::Range<usize> {
        let (start, most) = (self.below(of.len() + 1), self.pick(&[2, 9, 200]));
        start..of.len().min(start + self.below(most))
    }

    fn mutated(&mut self, samples: &[&[u8]]) -> Vec<u8> {
        let mut input = self.pick(samples).to_vec();
        for _ in 0..self.pick(&[1, 1, 2, 3, 8]) {
            let (span, other) = (self.span(&input), self.pick(samples));
            let new = match self.below(8) {
                0 => Vec::new(),
                1 => input[span.clone()].repeat(self.pick(&[2, 3, 40])),
                2 | 3 => other[self.span(other)].to_vec(),
                4 => self.pick(&EDGES).into(),
                5 => vec![self.pick(&[0, 0x7f, 0x80, 0xff]); span.len()],
                _ => input[span.clone()].iter().map(|byte| byte ^ (1 << self.below(7))).collect(),
            };
            input.splice(span, new);
            input.truncate(MAX_BYTES);
        }
        input
    }
}

/// Calls `check` with the samples and with mutations of them.
///
/// # Panics
/// When `check` panics. The message has the input.
pub fn bytes(samples: &[&[u8]], mut check: impl FnMut(&[u8])) {
    let long =
        std::env::var(SECONDS).ok().map(|it| Duration::from_secs(it.parse().expect(SECONDS)));
    let clock = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    let mut dice = Dice::new(long.map_or(0, |_| clock.as_micros() as u64));
    let (begun, mut count) = (Instant::now(), 0);
    let mut unchanged = samples.iter().map(|it| it.to_vec());
    while long.map_or(count < USUAL_INPUTS, |long| begun.elapsed() < long) {
        let input = unchanged.next().unwrap_or_else(|| dice.mutated(samples));
        let passes = catch_unwind(AssertUnwindSafe(|| check(&input))).is_ok();
        assert!(passes, "input {count} fails: b\"{}\"", input.escape_ascii());
        count += 1;
    }
    eprintln!("fuzzed {count} inputs");
}

/// [`bytes`] for a reader of texts.
pub fn texts(samples: &[&str], mut check: impl FnMut(&str)) {
    let samples: Vec<_> = samples.iter().map(|it| it.as_bytes()).collect();
    bytes(&samples, |input| check(&String::from_utf8_lossy(input)));
}
