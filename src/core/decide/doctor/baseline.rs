//! The usual commit latency and replay lag of each instance, in the leader's memory.
//!
//! The present value is the median of the last samples, so a spike is no finding. The usual value is a
//! moving mean of those medians. An anomaly enters it clipped and with little weight: with a plain mean, a
//! disk that stays slow would look normal within minutes.

use std::collections::BTreeMap;

use super::Finding;
use super::finding::Flaw;
use crate::decide::health::{Health, Tenure};
use crate::decide::roles::View;
use crate::decide::summary::{InstanceState, ServiceSummary};
use crate::id::{InstanceName, ServiceName};
use crate::time::{Micros, Reading};

/// A second, less the jitter of the caller's timer.
const SAMPLE_EACH: Micros = Micros::from_ms(900);
/// The samples of a median. One test commit of a resting agent is in up to four, which is less than half.
const WINDOW: usize = 11;
/// The medians before the first verdict.
const LEARNS_FOR: u64 = 10;
/// The usual value follows ordinary samples within about an hour.
const ORDINARY_WEIGHT: u64 = 3_600;
/// It follows an anomaly within days.
const ANOMALY_WEIGHT: u64 = 4 * 86_400;
/// Fixed point, so that the small steps of a mean are not rounded away.
const FRACTION_BITS: u32 = 24;
/// An anomaly is so many times the usual value, and exceeds it by a floor.
const FACTOR: u64 = 5;
/// A busy scheduler or a checkpoint adds less to most commits.
const COMMIT_FLOOR_US: u64 = 20_000;
/// A lag is exact to one renewal and one report.
const LAG_FLOOR_MS: u64 = 3_000;

#[derive(Clone, Copy, Debug, Default)]
struct Baseline<const FLOOR: u64> {
    /// The newest first; `None`: there was no measurement.
    samples: [Option<u32>; WINDOW],
    mean: u64,
    median_count: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Unknown,
    Ordinary,
    Unusual { now: u64, usual: u64 },
}

impl<const FLOOR: u64> Baseline<FLOOR> {
    fn add(&mut self, sample: Option<u64>) {
        self.samples.rotate_right(1);
        self.samples[0] = sample.map(|it| it.try_into().unwrap_or(u32::MAX));
        let Some(median) = self.median() else { return };
        let (value, weight) = if self.median_count >= LEARNS_FOR && median > self.limit() {
            (self.limit(), ANOMALY_WEIGHT)
        } else {
            self.median_count += 1;
            (median, self.median_count.min(ORDINARY_WEIGHT))
        };
        self.mean = self.mean - self.mean / weight + (value << FRACTION_BITS) / weight;
    }

    /// `None`: most samples are missing.
    fn median(&self) -> Option<u64> {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        let missing = sorted.partition_point(Option::is_none);
        sorted[WINDOW / 2].and_then(|_| sorted[(missing + WINDOW) / 2]).map(u64::from)
    }

    fn usual(&self) -> u64 {
        self.mean >> FRACTION_BITS
    }

    fn limit(&self) -> u64 {
        (FACTOR * self.usual()).max(self.usual() + FLOOR)
    }

    fn verdict(&self) -> Verdict {
        match self.median().filter(|_| self.median_count >= LEARNS_FOR) {
            None => Verdict::Unknown,
            Some(now) if now > self.limit() => Verdict::Unusual { now, usual: self.usual() },
            Some(_) => Verdict::Ordinary,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct Past {
    commit_us: Baseline<COMMIT_FLOOR_US>,
    lag_ms: Baseline<LAG_FLOOR_MS>,
}

/// The past of all instances. A new leader begins without it.
#[derive(Clone, Debug, Default)]
pub struct Baselines {
    term: Option<u64>,
    tenure: Tenure,
    has_heard_all: bool,
    sampled_at: Option<Reading>,
    services: BTreeMap<ServiceName, Vec<(InstanceName, Past)>>,
}

impl Baselines {
    /// Whether this node has led in `term` for long enough to take silence for a failure.
    pub fn has_heard_all(&self, term: u64) -> bool {
        self.term == Some(term) && self.has_heard_all
    }

    /// Samples each instance, about once a second.
    pub fn sample(&mut self, view: &View<'_>) {
        if self.term != view.term {
            *self = Self { term: view.term, ..Self::default() };
        }
        self.has_heard_all = self.tenure.has_heard_all(view);
        if self.sampled_at.is_some_and(|at| view.now.since(at) < SAMPLE_EACH) {
            return;
        }
        self.sampled_at = Some(view.now);
        let roles = view.state.roles();
        self.services.retain(|name, _| Health::of(view, name).is_ok());
        for health in roles.keys().filter_map(|name| Health::of(view, name).ok()) {
            let all = self.services.entry(health.spec.name.clone()).or_default();
            all.retain(|(name, _)| health.spec.instance(name).is_some());
            for one in &health.spec.instances {
                if all.iter().all(|(name, _)| *name != one.name) {
                    all.push((one.name.clone(), Past::default()));
                }
            }
            // Without news of the primary, each standby would seem to be current.
            let has_marks = health.seen(health.primary).is_some() && !health.marks().is_empty();
            for (name, past) in all {
                let seen = health.seen(name);
                past.commit_us.add(seen.and_then(|it| it.gauges.commit_us));
                past.lag_ms.add(seen.filter(|_| has_marks).and_then(|it| health.replay_lag_ms(it)));
            }
        }
    }

    pub(super) fn examine(&self, summary: &ServiceSummary) -> Vec<Finding> {
        let all = self.services.get(&summary.service).map_or(&[][..], Vec::as_slice);
        let (mut found, mut unknown) = (Vec::new(), Vec::new());
        for one in &summary.instances {
            if matches!(one.state, InstanceState::Silent | InstanceState::Delayed) {
                continue;
            }
            let past = all.iter().find(|(name, _)| *name == one.name);
            let past = past.map(|(_, past)| *past).unwrap_or_default();
            let is_primary = summary.primary.as_ref() == Some(&one.name);
            let verdict = if is_primary { past.commit_us.verdict() } else { past.lag_ms.verdict() };
            match verdict {
                Verdict::Ordinary => {}
                Verdict::Unknown => unknown.push(one.name.clone()),
                Verdict::Unusual { now, usual } => {
                    let flaw = match is_primary {
                        true => Flaw::CommitsSlow { now_us: now, usual_us: usual },
                        false => Flaw::LagUnusual { now_ms: now, usual_ms: usual },
                    };
                    found.push(Finding::Instance(one.name.clone(), flaw));
                }
            }
        }
        if !unknown.is_empty() {
            found.push(Finding::BaselineUnchecked(unknown));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after these runs of so many equal samples.
    fn after(runs: &[(u64, Option<u64>)]) -> Verdict {
        let mut it = Baseline::<COMMIT_FLOOR_US>::default();
        runs.iter().for_each(|(count, sample)| (0..*count).for_each(|_| it.add(*sample)));
        it.verdict()
    }

    const USUAL: (u64, Option<u64>) = (60, Some(2_000));

    #[test]
    fn there_is_no_verdict_without_a_past_or_without_recent_samples() {
        assert_eq!(after(&[(14, Some(1))]), Verdict::Unknown);
        assert_eq!(after(&[(15, Some(1))]), Verdict::Ordinary);
        assert_eq!(after(&[USUAL, (6, None)]), Verdict::Unknown);
    }

    #[test]
    fn an_anomaly_must_last_and_exceed_both_the_factor_and_the_floor() {
        assert_eq!(after(&[USUAL, (5, Some(u64::MAX))]), Verdict::Ordinary);
        assert_eq!(after(&[USUAL, (6, Some(21_000))]), Verdict::Ordinary);
        assert_eq!(after(&[(60, Some(80_000)), (6, Some(390_000))]), Verdict::Ordinary);
        let found = after(&[USUAL, (6, Some(23_000))]);
        assert_eq!(found, Verdict::Unusual { now: 23_000, usual: 2_000 });
        assert_eq!(after(&[(60, Some(u64::MAX))]), Verdict::Ordinary);
    }

    #[test]
    fn a_lasting_anomaly_stays_one_for_a_day_and_is_usual_after_two() {
        assert!(matches!(after(&[USUAL, (86_400, Some(50_000))]), Verdict::Unusual { .. }));
        assert_eq!(after(&[USUAL, (2 * 86_400, Some(50_000))]), Verdict::Ordinary);
        assert_eq!(after(&[USUAL, (600, Some(50_000)), (6, USUAL.1)]), Verdict::Ordinary);
    }
}
