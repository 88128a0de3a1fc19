//! Keeps the leader's latest explanation for each service, which tells operators why Regent is
//! acting or waiting.
//!
//! Each line starts with the name of its service, as in `orders: ...`. A line that the next
//! reconcile pass repeats is kept, but not logged again.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use regent_core::decide::DecisionExplanation;
use regent_core::decide::roles::verdict::PrimaryHealthVerdict;
use regent_core::id::ServiceName;
use regent_core::time::WallMs;

/// Maximum number of lines per service. The newest lines are kept.
const MAX_LINES: usize = 32;

/// A line of explanation, with the time at which it first appeared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TimestampedLine {
    /// Time since which the line has been repeated without interruption.
    pub at: WallMs,
    pub line: DecisionExplanation,
}

/// The latest explanation lines of each service, and the counts of primary health verdicts.
#[derive(Debug, Default)]
pub struct DecisionReports {
    lines: Mutex<BTreeMap<String, Vec<TimestampedLine>>>,
    verdicts: Mutex<BTreeMap<PrimaryHealthVerdict, u64>>,
    /// Reason why the state machine rejected each service's last proposal.
    refusals: Mutex<BTreeMap<String, String>>,
}

impl DecisionReports {
    /// Stores the lines of one reconcile pass, and returns those that are new. A service's lines
    /// remain until a pass produces other lines for it.
    pub fn record_explanations(
        &self,
        report: Vec<DecisionExplanation>,
        at: WallMs,
    ) -> Vec<DecisionExplanation> {
        if report.is_empty() {
            return Vec::new();
        }
        let mut by_service: BTreeMap<String, Vec<DecisionExplanation>> = BTreeMap::new();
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

    /// Counts the primaries by their health verdict in the last reconcile pass.
    pub fn count_health_verdicts(&self, found: impl Iterator<Item = PrimaryHealthVerdict>) {
        let mut verdicts = self.verdicts.lock();
        verdicts.clear();
        for verdict in found {
            *verdicts.entry(verdict).or_default() += 1;
        }
    }

    /// Replaces the number of primaries per health verdict.
    pub fn set_health_verdict_counts(&self, counts: BTreeMap<PrimaryHealthVerdict, u64>) {
        *self.verdicts.lock() = counts;
    }

    /// Returns the number of primaries per health verdict.
    pub fn primaries_per_health_verdict(&self) -> BTreeMap<PrimaryHealthVerdict, u64> {
        self.verdicts.lock().clone()
    }

    /// Records why a service's last proposal was rejected, or `None` if it took effect. Returns
    /// true if the outcome changed.
    pub fn set_proposal_rejection(&self, service: &ServiceName, why: Option<String>) -> bool {
        let mut refusals = self.refusals.lock();
        match why {
            Some(why) => refusals.insert(service.to_string(), why.clone()) != Some(why),
            None => refusals.remove(service.as_str()).is_some(),
        }
    }

    /// Returns the latest lines for `service`. If the last proposal was rejected, its lines are
    /// marked as not acted on.
    pub fn explanations_for(&self, service: &ServiceName) -> Vec<TimestampedLine> {
        let mut all = self.lines.lock().get(service.as_str()).cloned().unwrap_or_default();
        if let Some(why) = self.refusals.lock().get(service.as_str()) {
            for TimestampedLine { line, .. } in all.iter_mut().filter(|it| it.line.acted) {
                (line.acted, line.text) =
                    (false, format!("{}; the cluster rejected this action: {why}", line.text));
            }
        }
        all
    }

    /// Drops the lines and rejections of services that no longer exist.
    pub fn retain_services(&self, exist: impl Fn(&str) -> bool) {
        self.lines.lock().retain(|service, _| service.is_empty() || exist(service));
        self.refusals.lock().retain(|service, _| exist(service));
    }

    /// Discards everything, because this coordinator no longer leads.
    pub fn clear(&self) {
        self.lines.lock().clear();
        self.verdicts.lock().clear();
        self.refusals.lock().clear();
    }
}
