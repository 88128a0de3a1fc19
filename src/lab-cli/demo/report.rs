//! What the demo comes to, on one screen: when what happened after the kill, and what became of the
//! client's rows.

use std::fmt;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use regent_lab::writer::WriteCounts;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

/// All of it; times are milliseconds after the kill.
pub struct DemoReport {
    /// How the client came in.
    pub route_description: &'static str,
    /// The primary before the kill.
    pub old_primary: String,
    /// The primary after it.
    pub new_primary: String,
    /// The first row that the new primary acknowledged to the client.
    pub first_write_ms: u128,
    /// From the start of the old primary's agent until it streams.
    pub rejoined_ms: u128,
    /// The longest time without an acknowledgement.
    pub pause_ms: u128,
    /// What the nodes wrote down; `None`: they tell of no role change.
    pub operation: Option<RecordedFailover>,
    /// The client's rows.
    pub rows: WriteCounts,
    /// Of the rows without an answer.
    pub unknown_but_committed: u64,
    /// Acknowledged, and not there.
    pub lost: usize,
}

/// A role change, as the nodes wrote it down.
pub struct RecordedFailover {
    verdict: String,
    reason: String,
    fencing_proof: ProofText,
    completeness_proof: ProofText,
    detected_ms: Option<i128>,
    fenced_ms: Option<i128>,
    promoted_ms: Option<i128>,
}

/// One proof of a failover, in two wordings.
struct ProofText {
    /// As the audit log records it. This wording never changes, so the JSON output has it.
    recorded: String,
    /// For the screen.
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
    /// Reads an operation.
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
    /// Whether the nodes named the proof by which the old primary was out.
    pub fn has_fencing_proof(&self) -> bool {
        self.operation.as_ref().is_some_and(|failover| !failover.fencing_proof.recorded.is_empty())
    }

    /// For programs.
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

/// The kill: both clocks, for what is measured here and what the nodes wrote down.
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

    /// The same, for an instant of the machine's wall clock; negative: before the kill.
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
            rows: WriteCounts { acked: 1_145, failed: 0, unknown: 1 },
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
