//! Computes the verdict of a test run from its files alone.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::path::Path;

use regent_checkers::{Check, Finding, Workload};
use serde::{Deserialize, Serialize};

use crate::records::{self, FileError, Files, Run};
use crate::{ceilings, floors, page};

/// The file of the verdict.
pub const VERDICT: &str = "verdict.json";
/// The file of the page.
pub const PAGE: &str = "report.html";
/// Explains the word that gaps use.
pub const FLOOR: &str = "A floor is the least that a run must do to count as a pass.";
/// The count that is 1 if a checker has found all errors that were planted in a copy of its history.
const PLANTED: &str = "planted_found";

/// How a run ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// It met its floors, and no violation was found.
    Pass,
    /// A promise was broken.
    Violation,
    /// It proved too little.
    Void,
    /// The suite failed.
    Broken,
}

impl Outcome {
    /// The exit code of the suite.
    pub const fn exit_code(self) -> u8 {
        self as u8
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(match self {
            Self::Pass => "pass",
            Self::Violation => "violation",
            Self::Void => "void",
            Self::Broken => "broken",
        })
    }
}

/// What follows from the files of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Verdict {
    /// In one word.
    pub outcome: Outcome,
    /// Changes of the epoch under which writes were acknowledged.
    pub role_changes: u64,
    /// The faults with evidence, by family.
    pub hits: BTreeMap<String, u64>,
    /// The acknowledged operations of each workload.
    pub acknowledged: BTreeMap<Workload, u64>,
    /// Each reason why the run proves too little.
    pub gaps: Vec<String>,
    /// What each checker says.
    pub checks: Vec<Check>,
    /// What was run.
    pub run: Run,
}

impl Verdict {
    fn of(files: &Files, checks: Vec<Check>) -> Self {
        let run = files.run.clone();
        let mut gaps = run.gaps.clone();
        gaps.extend(floors::missed(files, &checks));
        for check in &checks {
            gaps.extend(check.gaps.iter().map(|gap| format!("{}: {gap}", check.workload.name())));
        }
        let role_changes = floors::of_append(&checks, "role_changes").unwrap_or(0);
        let hits = floors::hits(files);
        let count = |workload: &Workload| (*workload, files.acknowledged(*workload).count() as u64);
        let acknowledged = files.histories.keys().map(count).collect();
        let mut verdict =
            Self { outcome: Outcome::Pass, role_changes, hits, acknowledged, gaps, checks, run };
        verdict.outcome = match () {
            () if verdict.findings().next().is_some() => Outcome::Violation,
            () if !verdict.run.broken.is_empty() => Outcome::Broken,
            () if !verdict.gaps.is_empty() => Outcome::Void,
            () => Outcome::Pass,
        };
        verdict
    }

    /// Each broken promise, with the workload that shows it. `None`: the runner has found it.
    pub fn findings(&self) -> impl Iterator<Item = (Option<Workload>, &Finding)> {
        let of = |check: &Check| Some(check.workload);
        let checked =
            self.checks.iter().flat_map(move |it| it.findings.iter().map(move |one| (of(it), one)));
        checked.chain(self.run.findings.iter().map(|finding| (None, finding)))
    }

    /// The verdict for a terminal.
    pub fn text(&self) -> String {
        let mut text = String::new();
        let mut line = |head: &str, rest: &str| {
            let _ = writeln!(text, "{head:<10} {rest}");
        };
        for check in &self.checks {
            line(check.workload.name(), &counts_of(check));
        }
        let tried: Vec<_> = self.checks.iter().filter_map(finds_planted).collect();
        let (found, all) = (tried.iter().filter(|found| **found).count(), tried.len());
        line(
            "checkers",
            &format!("{found} of {all} found the errors planted in a copy of their history"),
        );
        line("faults", &counted(&self.hits));
        for (workload, finding) in self.findings() {
            let name = workload.map_or("cluster", Workload::name);
            let at = seconds(finding.time);
            line("VIOLATION", &format!("{name}/{} at {at} s: {}", finding.rule, finding.text));
        }
        self.gaps.iter().for_each(|gap| line("too little", gap));
        if self.gaps.iter().any(|gap| gap.contains("floor")) {
            line("", FLOOR);
        }
        if !self.run.broken.is_empty() {
            line("broken", &self.run.broken);
        }
        line("verdict", &self.outcome.to_string());
        text
    }
}

/// What a checker has counted in the recorded history, in words.
pub fn counts_of(check: &Check) -> String {
    let mut counts = check.counts.clone();
    counts.remove(PLANTED);
    counted(&counts)
}

/// Whether a checker has found all planted errors. A checker that found a real one is not tried.
pub fn finds_planted(check: &Check) -> Option<bool> {
    check.counts.get(PLANTED).filter(|_| check.findings.is_empty()).map(|found| *found > 0)
}

/// Counts in words: `3 lost, 17 role changes`.
pub(crate) fn counted(counts: &BTreeMap<String, u64>) -> String {
    let each = counts.iter().map(|(name, count)| format!("{} {count}", name.replace('_', " ")));
    if counts.is_empty() { "none".to_owned() } else { each.collect::<Vec<_>>().join(", ") }
}

/// A time of the run, to the millisecond.
pub(crate) fn seconds(ns: u64) -> String {
    format!("{}.{:03}", ns / 1_000_000_000, ns / 1_000_000 % 1_000)
}

/// Checks the run in `dir`, and writes [`VERDICT`] and [`PAGE`] there.
///
/// # Errors
/// A file cannot be read or written.
pub fn judge(dir: &Path) -> Result<Verdict, FileError> {
    judge_with(dir, |files, verdict| page::html(dir, files, verdict))
}

/// As [`judge`], with the caller's own page.
///
/// # Errors
/// A file cannot be read or written.
pub fn judge_with(
    dir: &Path,
    html: impl FnOnce(&Files, &Verdict) -> String,
) -> Result<Verdict, FileError> {
    let checks = regent_checkers::check_dir(dir)?;
    let mut files = Files::read(dir)?;
    if !files.run.ceilings.is_empty() {
        let exceeded = ceilings::exceeded(&files, &records::read(&dir.join(records::PROMISES))?);
        files.run.findings.extend(exceeded);
    }
    let verdict = Verdict::of(&files, checks);
    records::write(&dir.join(VERDICT), &verdict)?;
    let path = dir.join(PAGE);
    std::fs::write(&path, html(&files, &verdict)).map_err(records::of(&path))?;
    Ok(verdict)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::records::Hit;

    #[test]
    fn a_violation_ranks_above_a_broken_suite_and_that_above_a_void_run() {
        let mut files = Files::default();
        let code = |files: &Files| Verdict::of(files, Vec::new()).outcome.exit_code();
        assert_eq!(code(&files), 2, "a run without faults");
        files.hits.push(Hit { evidence: "gone".into(), ..Hit::default() });
        assert_eq!(code(&files), 0);
        files.run.gaps.push("a client died".into());
        files.run.broken = "no lab".into();
        assert_eq!(code(&files), 3);
        let (rule, text) = ("liveness".to_owned(), String::new());
        files.run.findings.push(Finding { rule, text, time: 0, lines: Vec::new() });
        assert_eq!(code(&files), 1);
    }
}
