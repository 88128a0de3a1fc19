//! Measures the host's CPU utilization. The report of a late recovery includes it, because all
//! simulated machines share the same CPUs.

/// The columns of `/proc/stat` that do not overlap.
const COLUMNS: usize = 8;

/// The ticks of all processors since the boot.
#[derive(Clone, Copy, Debug)]
pub struct Ticks {
    all: u64,
    idle: u64,
    stolen: u64,
}

impl Ticks {
    /// `None`: the kernel does not show them.
    pub fn now() -> Option<Self> {
        Self::parse(&std::fs::read_to_string("/proc/stat").ok()?)
    }

    fn parse(stat: &str) -> Option<Self> {
        let words = stat.strip_prefix("cpu ")?.split_whitespace().take(COLUMNS);
        let ticks: Vec<u64> = words.map_while(|word| word.parse().ok()).collect();
        let [_, _, _, idle, waiting, _, _, stolen] = ticks[..] else { return None };
        Some(Self { all: ticks.iter().sum(), idle: idle + waiting, stolen })
    }

    /// The shares from these ticks to `later` ones, in words.
    pub fn until(self, later: Self) -> String {
        let all = later.all.saturating_sub(self.all).max(1);
        format!(
            " (CPU time: {} % idle, {} % taken by the host)",
            100 * later.idle.saturating_sub(self.idle) / all,
            100 * later.stolen.saturating_sub(self.stolen) / all
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_shares_are_those_between_two_readings() {
        let first = Ticks::parse("cpu  100 0 100 900 0 0 0 7 0 0\ncpu0 1 2").expect("ticks");
        let later = Ticks::parse("cpu  200 0 140 906 4 0 0 57 80 0\ncpu0 1 2").expect("ticks");
        assert_eq!(first.until(later), " (CPU time: 5 % idle, 25 % taken by the host)");
        assert!(Ticks::parse("cpu  1 2 3 4\ncpu0 1 2 3 4").is_none());
        assert!(Ticks::now().is_some());
    }
}
