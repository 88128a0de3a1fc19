//! The one-screen summary of the failover demo: when each step happened after the kill, and what
//! happened to the client's rows.

use std::fmt;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use regent_lab::writer::WriteOutcomeCounts;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

/// Summary of the failover demo. Times are in milliseconds after the kill, unless a field says
/// otherwise.
pub struct DemoReport {
    /// Describes how the client reached the primary, such as "through HAProxy".
    pub route_description: &'static str,
    /// Name of the primary before the kill.
    pub old_primary: String,
    /// Name of the primary after the failover.
    pub new_primary: String,
    /// Time from the kill until the new primary acknowledged the client's first row.
    pub first_write_ms: u128,
    /// Time from the restart of the old primary's agent until that instance streamed as a standby.
    pub rejoined_ms: u128,
    /// Longest time during which no write was acknowledged.
    pub pause_ms: u128,
    /// The failover as the coordinators recorded it, or `None` if they recorded none.
    pub operation: Option<RecordedFailover>,
    /// Number of the client's rows, by outcome.
    pub rows: WriteOutcomeCounts,
    /// Number of rows that were committed although the client got no response.
    pub unknown_but_committed: u64,
    /// Number of acknowledged rows that are missing.
    pub lost: usize,
}

/// A failover as the coordinators recorded it, with times in milliseconds after the kill.
pub struct RecordedFailover {
    verdict: String,
    reason: String,
    fencing_proof: ProofText,
    completeness_proof: ProofText,
    detected_ms: Option<i128>,
    fenced_ms: Option<i128>,
    promoted_ms: Option<i128>,
}

/// One of a failover's safety proofs, worded for the audit log and for the screen.
struct ProofText {
    /// The proof as the audit log records it. The JSON output uses this wording because it never
    /// changes.
    recorded: String,
    /// The proof as a sentence for the text output.
    sentence: String,
}

impl ProofText {
    fn new(recorded: &str, reason: Option<&v1::Reason>) -> Self {
        let sentence = reason.map_or(recorded, |reason| &reason.text);
        Self { recorded: recorded.to_owned(), sentence: sentence.to_owned() }
    }
}

/// Breaks the explanation of a step into lines, so that the report fits 80 columns.
fn wrap_explanation(explanation: &str) -> String {
    const INDENT: usize = 34;
    const WIDTH: usize = 80 - INDENT;
    let mut lines: Vec<String> = Vec::new();
    for word in explanation.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= WIDTH => *line += &format!(" {word}"),
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join(&format!("\n{}", " ".repeat(INDENT)))
}

impl RecordedFailover {
    /// Extracts the proofs and phase times from `operation`, with times relative to `kill`.
    pub fn from_operation(operation: &v1::Operation, kill: KillTime) -> Self {
        let at = |phase: &str| {
            let began = operation.history.iter().find(|began| began.phase == phase);
            began.map(|began| kill.ms_until_timestamp(began.at_ms))
        };
        Self {
            verdict: operation.verdict.clone(),
            reason: operation.reason.clone(),
            fencing_proof: ProofText::new(&operation.out, operation.out_proof.as_ref()),
            completeness_proof: ProofText::new(
                &operation.complete,
                operation.complete_proof.as_ref(),
            ),
            detected_ms: at("fence"),
            fenced_ms: at("promote"),
            promoted_ms: at("repair"),
        }
    }
}

impl DemoReport {
    /// True if the coordinators recorded a proof that the old primary was fenced.
    pub fn has_fencing_proof(&self) -> bool {
        self.operation.as_ref().is_some_and(|failover| !failover.fencing_proof.recorded.is_empty())
    }

    pub fn to_json(&self) -> Value {
        let failover = self.operation.as_ref();
        json!({
            "through": self.route_description,
            "from": self.old_primary,
            "to": self.new_primary,
            "verdict": failover.map(|failover| &failover.verdict),
            "detected_ms": failover.and_then(|failover| failover.detected_ms),
            "fenced_ms": failover.and_then(|failover| failover.fenced_ms),
            "out": failover.map(|failover| &failover.fencing_proof.recorded),
            "promoted_ms": failover.and_then(|failover| failover.promoted_ms),
            "complete": failover.map(|failover| &failover.completeness_proof.recorded),
            "first_write_ms": self.first_write_ms,
            "longest_pause_ms": self.pause_ms,
            "rejoined_ms": self.rejoined_ms,
            "acked": self.rows.acked,
            "lost": self.lost,
            "refused": self.rows.failed,
            "unknown": self.rows.unknown,
            "unknown_and_there": self.unknown_but_committed,
        })
    }
}

impl fmt::Display for DemoReport {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (old, new) = (&self.old_primary, &self.new_primary);
        writeln!(to, "\nTime since {old} was killed")?;
        if let Some(failover) = &self.operation {
            let mut step = |what: &str, ms: Option<i128>, how: String| {
                let ms = ms.map_or_else(|| "never".to_owned(), |ms| format!("{ms} ms"));
                writeln!(to, "  {what:<20}{ms:>9}   {}", wrap_explanation(&how))
            };
            step(
                "detected",
                failover.detected_ms,
                format!("{}: {}", failover.verdict, failover.reason),
            )?;
            step(
                "old primary fenced",
                failover.fenced_ms,
                failover.fencing_proof.sentence.clone(),
            )?;
            step(
                "promoted",
                failover.promoted_ms,
                format!("{new}: {}", failover.completeness_proof.sentence),
            )?;
        } else {
            writeln!(to, "  the coordinators recorded no failover")?;
        }
        let first = format!("{} ms", self.first_write_ms);
        writeln!(to, "  {:<20}{first:>9}   {new}, {}", "first write", self.route_description)?;
        let back = format!("{} ms", self.rejoined_ms);
        writeln!(
            to,
            "  {:<20}{back:>9}   {old} as a standby (time since its restart)",
            "rejoined"
        )?;
        writeln!(to, "Rows that the client wrote")?;
        writeln!(to, "  {:<20}{:>6}", "acknowledged", self.rows.acked)?;
        writeln!(to, "  {:<20}{:>6}", "of those, lost", self.lost)?;
        writeln!(to, "  {:<20}{:>6}", "refused", self.rows.failed)?;
        let there = format!("no reply; {} of them were committed", self.unknown_but_committed);
        writeln!(to, "  {:<20}{:>6}      {there}", "unknown", self.rows.unknown)?;
        write!(to, "  {:<20}{:>6} ms", "longest pause", self.pause_ms)
    }
}

/// Time of the kill on two clocks: the monotonic clock for the demo's own measurements, and the
/// wall clock for the coordinators' timestamps.
#[derive(Clone, Copy)]
pub(crate) struct KillTime {
    pub(crate) at: Instant,
    pub(crate) wall: SystemTime,
}

impl KillTime {
    /// Milliseconds from the kill to `at`.
    pub(crate) fn ms_until(&self, at: Instant) -> u128 {
        at.saturating_duration_since(self.at).as_millis()
    }

    /// Returns the milliseconds from the kill to the Unix timestamp `at_ms`. The result is negative
    /// for a time before the kill.
    pub(crate) fn ms_until_timestamp(&self, at_ms: u64) -> i128 {
        let kill = self.wall.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        i128::from(at_ms) - i128::try_from(kill).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> DemoReport {
        let text = "it has the most WAL of the standbys that could hold the last commit".to_owned();
        let most_wal = v1::Reason { text, ..Default::default() };
        let failover = RecordedFailover {
            verdict: "PrimaryHostSilent".into(),
            reason: "its agent is silent".into(),
            fencing_proof: ProofText::new("its replication quorum was revoked", None),
            completeness_proof: ProofText::new(
                "it holds the maximum of enough recruits",
                Some(&most_wal),
            ),
            detected_ms: Some(114),
            fenced_ms: Some(295),
            promoted_ms: None,
        };
        DemoReport {
            route_description: "through HAProxy",
            old_primary: "pg1".into(),
            new_primary: "pg2".into(),
            first_write_ms: 783,
            rejoined_ms: 2_984,
            pause_ms: 733,
            operation: Some(failover),
            rows: WriteOutcomeCounts { acked: 1_145, failed: 0, unknown: 1 },
            unknown_but_committed: 0,
            lost: 0,
        }
    }

    #[test]
    fn a_report_fits_a_terminal_of_eighty_columns_and_says_what_never_came() {
        let text = report().to_string();
        assert!(text.lines().all(|line| line.len() <= 80), "{text}");
        for line in
            ["old primary fenced     295 ms   its replication", "promoted                never"]
        {
            assert!(text.contains(line), "{line}: {text}");
        }
    }

    #[test]
    fn the_screen_has_the_readable_proof_and_the_json_has_the_recorded_one() {
        let text = report().to_string();
        assert!(text.contains("pg2: it has the most WAL") && !text.contains("recruits"), "{text}");
        assert_eq!(report().to_json()["complete"], "it holds the maximum of enough recruits");
    }

    #[test]
    fn a_failover_that_names_no_proof_is_not_proven() {
        let mut unproven = report();
        assert!(unproven.has_fencing_proof());
        unproven.operation = None;
        assert!(!unproven.has_fencing_proof());
        assert_eq!(unproven.to_json()["out"], Value::Null);
    }
}
