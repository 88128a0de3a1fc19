//! Chooses which progress lines `regent restart`, `reload` and `reinit` print while they wait.
//!
//! Most polls of the Raft leader return the same lines, so each line is normally printed once. A
//! persistent fault is repeated: if a new clone fails to start for the same reason as the old data,
//! the last line on the screen must be that reason, not the clone's percentage.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// A line with a counter, such as the size of a clone, is printed at most this often.
const COUNTER_PRINT_INTERVAL: Duration = Duration::from_secs(5);
/// After this time without output, a blocked operation prints the messages of its instances again.
const REPEAT_AFTER: Duration = Duration::from_secs(10);

/// Remembers which progress lines have been printed, in order to suppress repeats.
#[derive(Default)]
pub struct ProgressFilter {
    seen_lines: BTreeSet<String>,
    /// The last printed line without its digits, and when it was printed.
    last_printed: Option<(String, Instant)>,
}

impl ProgressFilter {
    /// Returns those of the current `lines` that should be printed now. A line about one of the
    /// `instances` starts with its name and a colon.
    pub fn lines_to_print(
        &mut self,
        lines: &[String],
        instances: &[String],
        is_blocked: bool,
        now: Instant,
    ) -> Vec<String> {
        let is_of_instance = |line: &&String| {
            line.split_once(": ").is_some_and(|(name, _)| instances.iter().any(|it| it == name))
        };
        let mut selected = Vec::new();
        for line in lines.iter().filter(|line| self.seen_lines.insert((*line).clone())) {
            let (subject, rest) = line.split_once(": ").unwrap_or_default();
            let shape = subject.to_owned() + &rest.replace(|c: char| c.is_ascii_digit(), "");
            let is_recent = |(last, at): &(String, Instant)| {
                *last == shape && now - *at < COUNTER_PRINT_INTERVAL
            };
            if !(is_of_instance(&line) && self.last_printed.as_ref().is_some_and(is_recent)) {
                selected.push(line.clone());
                self.last_printed = Some((shape, now));
            }
        }
        if is_blocked && self.last_printed.take_if(|(_, at)| now - *at >= REPEAT_AFTER).is_some() {
            let faults = lines.iter().filter(is_of_instance);
            selected.extend(faults.map(|line| format!("still waiting for {line}")));
        }
        selected
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAILS: &str = "pg2: PostgreSQL exits every time it is started";

    /// What is printed for polls at these seconds.
    fn printed(polls: &[(u64, &[&str])], is_blocked: bool) -> Vec<String> {
        let (mut progress, began) = (ProgressFilter::default(), Instant::now());
        let poll = |(second, lines): &(u64, &[&str])| {
            let lines: Vec<_> = lines.iter().map(|line| (*line).to_owned()).collect();
            let now = began + Duration::from_secs(*second);
            progress.lines_to_print(&lines, &["pg2".to_owned()], is_blocked, now)
        };
        polls.iter().flat_map(poll).collect()
    }

    #[test]
    fn a_fault_that_outlasts_the_clone_is_repeated_once() {
        let polls: [(u64, &[&str]); 5] = [
            (0, &[FAILS]),
            (1, &[FAILS, "pg2: 36 MiB"]),
            (5, &[FAILS]),
            (11, &[FAILS]),
            (30, &[FAILS]),
        ];
        let repeated = format!("still waiting for {FAILS}");
        assert_eq!(printed(&polls, true), [FAILS, "pg2: 36 MiB", &repeated]);
        assert_eq!(printed(&polls, false), [FAILS, "pg2: 36 MiB"]);
    }

    #[test]
    fn a_counter_is_not_printed_at_each_poll() {
        let polls: [(u64, &[&str]); 3] =
            [(0, &["pg2: 1 MiB"]), (0, &["pg2: 2 MiB"]), (60, &["pg2: 3 MiB"])];
        assert_eq!(printed(&polls, false), ["pg2: 1 MiB", "pg2: 3 MiB"]);
    }
}
