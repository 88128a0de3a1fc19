//! HAProxy's agent-check. HAProxy connects and says which side it asks for (`agent-send`). The
//! agent answers with one line and closes the connection.
//!
//! The grammar has traps:
//!
//! - `#` begins a description only as a word of its own.
//! - HAProxy does not read a line without an end.
//! - `ready` would undo what an operator set by hand, so the agent never says it.
//! - If the agent does not answer, HAProxy changes nothing. So `agent-check` also needs `check`.

use regent_core::route::fitness::{Fitness, MAX_READ_LAG_BYTES};
use regent_core::spec::ReadWeights;

use crate::status::Published;

/// Which side of the routes is asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// Whether the instance takes writes.
    Write,
    /// Whether the instance takes reads.
    Read,
}

impl Side {
    /// From the line that HAProxy was told to send.
    pub fn parse(line: &str) -> Option<Self> {
        match line.trim() {
            "write" => Some(Self::Write),
            "read" => Some(Self::Read),
            _ => None,
        }
    }
}

/// The line that is answered.
pub fn answer(side: Side, now: &Published) -> String {
    let (role, epoch) = (now.run, &now.epoch);
    match side {
        Side::Write if now.open && role == "primary" => "up 100%\n".to_owned(),
        Side::Write => format!("down #{role}, takes no writes, epoch={epoch}\n"),
        // No new sessions; those that are there stay, for a burst of writes is soon over.
        Side::Read if now.takes_reads && now.lag_bytes > MAX_READ_LAG_BYTES => "up 0%\n".to_owned(),
        Side::Read if now.takes_reads => {
            let fit = Fitness { lag_bytes: now.lag_bytes, ..Fitness::default() };
            let declared = now.read_weight.unwrap_or(ReadWeights::FULL);
            format!("up {}%\n", ReadWeights::lowered(declared, fit.weight()))
        }
        Side::Read => format!("down #{role}, takes no reads\n"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_is_up_for_writes_and_a_standby_for_reads_by_its_lag() {
        let primary = Published { run: "primary", open: true, ..Published::default() };
        assert_eq!(answer(Side::Write, &primary), "up 100%\n");
        assert_eq!(answer(Side::Read, &primary), "down #primary, takes no reads\n");
        let fenced = Published { open: false, epoch: "1.35".into(), ..primary };
        assert_eq!(answer(Side::Write, &fenced), "down #primary, takes no writes, epoch=1.35\n");
        let standby = Published { run: "standby", takes_reads: true, ..Published::default() };
        assert_eq!(answer(Side::Read, &standby), "up 100%\n");
        let lags = Published { lag_bytes: 4 << 20, ..standby.clone() };
        assert_eq!(answer(Side::Read, &lags), "up 50%\n");
        let canary = Published { read_weight: Some(10), ..lags };
        assert_eq!(answer(Side::Read, &canary), "up 5%\n");
        let behind = Published { lag_bytes: 309 << 20, ..standby.clone() };
        assert_eq!(answer(Side::Read, &behind), "up 0%\n");
        let alone = Published { takes_reads: false, ..standby };
        assert!(answer(Side::Read, &alone).starts_with("down #"));
    }

    #[test]
    fn what_is_asked_is_one_of_two_words() {
        assert_eq!(Side::parse("write\n"), Some(Side::Write));
        assert_eq!(Side::parse("read\r\n"), Some(Side::Read));
        assert_eq!(Side::parse("writes"), None);
    }
}
