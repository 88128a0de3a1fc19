//! What the leader's decider said last of each service. It tells operators why nothing happens.
//!
//! A line belongs to the service that it begins with: `orders: ...`. A line that comes again at the
//! next look is kept, and not logged again.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use regent_core::decide::DecisionLine;
use regent_core::decide::roles::verdict::PrimaryVerdict;
use regent_core::id::ServiceName;
use regent_core::time::WallMs;

/// Lines of one service: more than a person reads, of which the newest are kept.
const MAX_LINES: usize = 32;

/// A line and when it was said first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimestampedLine {
    /// When it was first said in a row.
    pub at: WallMs,
    /// What.
    pub line: DecisionLine,
}

/// The newest lines.
#[derive(Debug, Default)]
pub struct DecisionReports {
    lines: Mutex<BTreeMap<String, Vec<TimestampedLine>>>,
    verdicts: Mutex<BTreeMap<PrimaryVerdict, u64>>,
    /// Why the log has refused the last proposal about each service.
    refusals: Mutex<BTreeMap<String, String>>,
}

impl DecisionReports {
    /// Takes the report of one look; returns the lines that were not said at the one before. What
    /// was said of a service stays until something else is said of it.
    pub fn record_lines(&self, report: Vec<DecisionLine>, at: WallMs) -> Vec<DecisionLine> {
        if report.is_empty() {
            return Vec::new();
        }
        let mut by_service: BTreeMap<String, Vec<DecisionLine>> = BTreeMap::new();
        for line in report {
            let service = line.text.split_once(": ").map_or("", |(service, _)| service);
            by_service.entry(service.to_owned()).or_default().push(line);
        }
        let (mut news, mut lines) = (Vec::new(), self.lines.lock());
        for (service, said) in by_service {
            let before = lines.remove(&service).unwrap_or_default();
            let skipped = said.len().saturating_sub(MAX_LINES);
            let said = said.into_iter().skip(skipped).map(|line| {
                match before.iter().find(|old| old.line == line) {
                    Some(old) => old.clone(),
                    None => {
                        self.refusals.lock().remove(&service);
                        news.push(line.clone());
                        TimestampedLine { at, line }
                    }
                }
            });
            let said = said.collect();
            lines.insert(service, said);
        }
        news
    }

    /// How many primaries each verdict was found of at the last look.
    pub fn count_verdicts(&self, found: impl Iterator<Item = PrimaryVerdict>) {
        let mut verdicts = self.verdicts.lock();
        verdicts.clear();
        for verdict in found {
            *verdicts.entry(verdict).or_default() += 1;
        }
    }

    /// The same, counted already.
    pub fn set_verdicts(&self, counts: BTreeMap<PrimaryVerdict, u64>) {
        *self.verdicts.lock() = counts;
    }

    /// The counts.
    pub fn verdicts(&self) -> BTreeMap<PrimaryVerdict, u64> {
        self.verdicts.lock().clone()
    }

    /// Keeps the fate of a service's last proposal: `None` if it took effect. Returns whether that is news.
    pub fn set_rejection(&self, service: &ServiceName, why: Option<String>) -> bool {
        let mut refusals = self.refusals.lock();
        match why {
            Some(why) => refusals.insert(service.to_string(), why.clone()) != Some(why),
            None => refusals.remove(service.as_str()).is_some(),
        }
    }

    /// What was said last of `service`. A proposal that the log has refused is no action.
    pub fn lines_for(&self, service: &ServiceName) -> Vec<TimestampedLine> {
        let mut all = self.lines.lock().get(service.as_str()).cloned().unwrap_or_default();
        if let Some(why) = self.refusals.lock().get(service.as_str()) {
            for TimestampedLine { line, .. } in all.iter_mut().filter(|it| it.line.acted) {
                (line.acted, line.text) =
                    (false, format!("{}; the cluster rejected this action: {why}", line.text));
            }
        }
        all
    }

    /// Only what is said of services that `exist` is kept.
    pub fn keep_only(&self, exist: impl Fn(&str) -> bool) {
        self.lines.lock().retain(|service, _| service.is_empty() || exist(service));
        self.refusals.lock().retain(|service, _| exist(service));
    }

    /// Another node leads.
    pub fn clear(&self) {
        self.lines.lock().clear();
        self.verdicts.lock().clear();
        self.refusals.lock().clear();
    }
}
