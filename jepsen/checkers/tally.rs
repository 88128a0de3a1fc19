//! Collects the findings of one checker, and limits how many of them are kept.

use std::collections::BTreeMap;

use crate::call::Call;
use crate::history::{Kind, Workload};
use crate::verdict::{Check, Finding};

/// One broken promise often breaks a rule thousands of times. The first few cases explain it.
const FINDINGS_PER_RULE: u64 = 5;
/// One gap makes a run void, so more than these add nothing.
const MAX_GAPS: usize = 10;

/// A [`Check`] in the making.
#[derive(Debug)]
pub(crate) struct Tally {
    pub check: Check,
    /// How often each rule was broken, with the cases that were not kept.
    broken: BTreeMap<&'static str, u64>,
}

impl Tally {
    pub fn new(workload: Workload) -> Self {
        let check = Check { workload, findings: vec![], gaps: vec![], counts: BTreeMap::new() };
        Self { check, broken: BTreeMap::new() }
    }

    /// Records that the operations of `proof` break `rule`.
    pub fn find(&mut self, rule: &'static str, proof: &[Call<'_>], text: String) {
        if self.note(rule) <= FINDINGS_PER_RULE {
            let time = proof.iter().map(|call| call.end.time).max().unwrap_or_default();
            let mut lines: Vec<_> = proof.iter().map(|call| call.end.index).collect();
            lines.sort_unstable();
            lines.dedup();
            self.check.findings.push(Finding { rule: rule.to_owned(), text, time, lines });
        }
    }

    /// Records a case of `rule` that is no finding. Returns the number of cases so far.
    pub fn note(&mut self, rule: &'static str) -> u64 {
        let count = self.broken.entry(rule).or_default();
        *count += 1;
        *count
    }

    /// How often `rule` was broken.
    pub fn cases(&self, rule: &str) -> u64 {
        self.broken.get(rule).copied().unwrap_or_default()
    }

    pub fn gap(&mut self, text: String) {
        if self.check.gaps.len() < MAX_GAPS {
            self.check.gaps.push(text);
        }
    }

    /// Records that a client left out what the checker needs.
    pub fn lacks(&mut self, call: &Call<'_>, what: &str) {
        self.gap(format!("The line with index {} lacks {what}.", call.end.index));
    }

    /// Sets a count.
    pub fn count(&mut self, name: &str, count: impl TryInto<u64>) {
        self.check.counts.insert(name.to_owned(), count.try_into().unwrap_or(u64::MAX));
    }

    /// Counts all operations by their outcome.
    pub fn count_outcomes(&mut self, calls: &[Call<'_>]) {
        let names = [("acknowledged", Kind::Ok), ("failed", Kind::Fail), ("unknown", Kind::Info)];
        for (name, kind) in names {
            self.count(name, calls.iter().filter(|call| call.outcome() == kind).count());
        }
    }
}
