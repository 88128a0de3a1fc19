//! HAProxy's agent-check protocol. HAProxy connects and sends `write` or `read` (configured with
//! `agent-send`). The agent answers with one line and closes the connection.
//!
//! The protocol has these pitfalls:
//!
//! - `#` begins a description only at the start of a separate word.
//! - HAProxy ignores a line without a newline.
//! - `ready` would undo a state that an operator set manually, so the agent never sends it.
//! - If the agent does not answer, HAProxy changes nothing, so `agent-check` must be combined with
//!   `check`.

use regent_core::route::fitness::{MAX_READ_LAG_BYTES, ReadFitness};
use regent_core::spec::ReadWeights;

use crate::status::PublishedStatus;

/// The kind of traffic that an agent-check asks about.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficKind {
    /// Asks whether the instance accepts writes.
    Write,
    /// Asks whether the instance accepts reads.
    Read,
}

impl TrafficKind {
    /// Parses the line that HAProxy sends. Returns `None` for anything but `write` or `read`.
    pub fn parse(line: &str) -> Option<Self> {
        match line.trim() {
            "write" => Some(Self::Write),
            "read" => Some(Self::Read),
            _ => None,
        }
    }
}

/// Returns the response line for an agent-check.
pub fn agent_check_response(side: TrafficKind, now: &PublishedStatus) -> String {
    let (role, epoch) = (now.run, &now.epoch);
    match side {
        TrafficKind::Write if now.open && role == "primary" => "up 100%\n".to_owned(),
        TrafficKind::Write => format!("down #{role}, takes no writes, epoch={epoch}\n"),
        // Weight 0 stops new sessions but keeps existing ones, because the burst of writes behind
        // the lag usually ends soon.
        TrafficKind::Read if now.takes_reads && now.lag_bytes > MAX_READ_LAG_BYTES => {
            "up 0%\n".to_owned()
        }
        TrafficKind::Read if now.takes_reads => {
            let fit = ReadFitness { lag_bytes: now.lag_bytes, ..ReadFitness::default() };
            let declared = now.read_weight.unwrap_or(ReadWeights::FULL);
            format!("up {}%\n", ReadWeights::scale_for_lag(declared, fit.weight()))
        }
        TrafficKind::Read => format!("down #{role}, takes no reads\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_is_up_for_writes_and_a_standby_for_reads_by_its_lag() {
        let primary = PublishedStatus { run: "primary", open: true, ..PublishedStatus::default() };
        assert_eq!(agent_check_response(TrafficKind::Write, &primary), "up 100%\n");
        assert_eq!(
            agent_check_response(TrafficKind::Read, &primary),
            "down #primary, takes no reads\n"
        );
        let fenced = PublishedStatus { open: false, epoch: "1.35".into(), ..primary };
        assert_eq!(
            agent_check_response(TrafficKind::Write, &fenced),
            "down #primary, takes no writes, epoch=1.35\n"
        );
        let standby =
            PublishedStatus { run: "standby", takes_reads: true, ..PublishedStatus::default() };
        assert_eq!(agent_check_response(TrafficKind::Read, &standby), "up 100%\n");
        let lags = PublishedStatus { lag_bytes: 4 << 20, ..standby.clone() };
        assert_eq!(agent_check_response(TrafficKind::Read, &lags), "up 50%\n");
        let canary = PublishedStatus { read_weight: Some(10), ..lags };
        assert_eq!(agent_check_response(TrafficKind::Read, &canary), "up 5%\n");
        let behind = PublishedStatus { lag_bytes: 309 << 20, ..standby.clone() };
        assert_eq!(agent_check_response(TrafficKind::Read, &behind), "up 0%\n");
        let alone = PublishedStatus { takes_reads: false, ..standby };
        assert!(agent_check_response(TrafficKind::Read, &alone).starts_with("down #"));
    }

    #[test]
    fn what_is_asked_is_one_of_two_words() {
        assert_eq!(TrafficKind::parse("write\n"), Some(TrafficKind::Write));
        assert_eq!(TrafficKind::parse("read\r\n"), Some(TrafficKind::Read));
        assert_eq!(TrafficKind::parse("writes"), None);
    }
}
