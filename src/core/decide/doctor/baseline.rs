//! Learns the usual commit latency and replay lag of each instance, in the Raft leader's memory, so
//! that `regent doctor` can report unusual values.
//!
//! The current value is the median of the latest samples, so a single spike is ignored. The usual
//! value is a moving average of those medians. Anomalies are clipped and given little weight,
//! because otherwise a disk that stays slow would look normal within minutes.

use std::collections::BTreeMap;

use super::DoctorFinding;
use super::finding::InstanceFinding;
use super::pauses::PauseHistory;
use crate::decide::health::{LeaderTenure, ServiceHealth};
use crate::decide::roles::LeaderView;
use crate::decide::summary::{InstanceState, ServiceSummary};
use crate::id::{InstanceName, ServiceName};
use crate::time::{ClockReading, Micros};

/// Minimum time between samples: one second, minus the jitter of the caller's timer.
const SAMPLE_INTERVAL: Micros = Micros::from_ms(900);
/// Number of samples in a median. An idle agent's test commit can appear in up to four samples,
/// which must be less than half.
const MEDIAN_WINDOW: usize = 11;
/// Number of medians needed before a value can be classified as ordinary or unusual.
const WARM_UP_MEDIANS: u64 = 10;
/// Divisor of the moving average for ordinary samples. The average adapts to them within about an
/// hour.
const ORDINARY_WEIGHT: u64 = 3_600;
/// Divisor of the moving average for anomalies. The average takes days to adapt to them.
const ANOMALY_WEIGHT: u64 = 4 * 86_400;
/// Fractional bits of the fixed-point average, so that its small steps are not rounded away.
const FRACTION_BITS: u32 = 24;
/// A value is an anomaly if it exceeds this multiple of the usual value, and also exceeds the usual
/// value by the metric's floor.
const ANOMALY_FACTOR: u64 = 5;
/// Smallest increase in commit latency that counts as an anomaly. A busy CPU or a checkpoint adds
/// less to most commits.
const COMMIT_FLOOR_US: u64 = 20_000;
/// Smallest increase in replay lag that counts as an anomaly. Lag is only accurate to one lease
/// renewal plus one report.
const LAG_FLOOR_MS: u64 = 3_000;

#[derive(Clone, Copy, Debug, Default)]
struct Baseline<const FLOOR: u64> {
    /// The latest samples, newest first. `None` marks a missing measurement.
    samples: [Option<u32>; MEDIAN_WINDOW],
    mean: u64,
    median_count: u64,
}

#[derive(Debug, PartialEq, Eq)]
enum BaselineVerdict {
    Unknown,
    Ordinary,
    Unusual { now: u64, usual: u64 },
}

impl<const FLOOR: u64> Baseline<FLOOR> {
    fn add(&mut self, sample: Option<u64>) {
        self.samples.rotate_right(1);
        self.samples[0] = sample.map(|it| it.try_into().unwrap_or(u32::MAX));
        let Some(median) = self.median() else { return };
        let (value, weight) =
            if self.median_count >= WARM_UP_MEDIANS && median > self.anomaly_threshold() {
                (self.anomaly_threshold(), ANOMALY_WEIGHT)
            } else {
                self.median_count += 1;
                (median, self.median_count.min(ORDINARY_WEIGHT))
            };
        self.mean = self.mean - self.mean / weight + (value << FRACTION_BITS) / weight;
    }

    /// Returns the median of the latest samples, or `None` if most of them are missing.
    fn median(&self) -> Option<u64> {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        let missing = sorted.partition_point(Option::is_none);
        sorted[MEDIAN_WINDOW / 2].and_then(|_| sorted[(missing + MEDIAN_WINDOW) / 2]).map(u64::from)
    }

    fn usual(&self) -> u64 {
        self.mean >> FRACTION_BITS
    }

    fn anomaly_threshold(&self) -> u64 {
        (ANOMALY_FACTOR * self.usual()).max(self.usual() + FLOOR)
    }

    fn verdict(&self) -> BaselineVerdict {
        match self.median().filter(|_| self.median_count >= WARM_UP_MEDIANS) {
            None => BaselineVerdict::Unknown,
            Some(now) if now > self.anomaly_threshold() => {
                BaselineVerdict::Unusual { now, usual: self.usual() }
            }
            Some(_) => BaselineVerdict::Ordinary,
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct InstanceBaselines {
    commit_us: Baseline<COMMIT_FLOOR_US>,
    lag_ms: Baseline<LAG_FLOOR_MS>,
}

/// The usual commit latency and replay lag of all instances, and their recent pauses. A new Raft
/// leader has to learn them again.
#[derive(Clone, Debug, Default)]
pub struct LatencyBaselines {
    term: Option<u64>,
    tenure: LeaderTenure,
    has_heard_all: bool,
    sampled_at: Option<ClockReading>,
    services: BTreeMap<ServiceName, Vec<(InstanceName, InstanceBaselines)>>,
    pub(super) pauses: PauseHistory,
}

impl LatencyBaselines {
    /// True if this coordinator has been the leader in `term` long enough to treat a missing report
    /// as a failure.
    pub fn is_report_collection_over(&self, term: u64) -> bool {
        self.term == Some(term) && self.has_heard_all
    }

    /// Looks for pauses on every call, and samples latency and lag about once a second.
    pub fn sample(&mut self, view: &LeaderView<'_>) {
        if self.term != view.term {
            *self = Self { term: view.term, ..Self::default() };
        }
        self.has_heard_all = self.tenure.is_warmed_up(view);
        self.pauses.sample(view);
        if self.sampled_at.is_some_and(|at| view.now.since(at) < SAMPLE_INTERVAL) {
            return;
        }
        self.sampled_at = Some(view.now);
        let roles = view.state.roles();
        self.services.retain(|name, _| ServiceHealth::of(view, name).is_ok());
        for health in roles.keys().filter_map(|name| ServiceHealth::of(view, name).ok()) {
            let all = self.services.entry(health.spec.name.clone()).or_default();
            all.retain(|(name, _)| health.spec.instance(name).is_some());
            for one in &health.spec.instances {
                if all.iter().all(|(name, _)| *name != one.name) {
                    all.push((one.name.clone(), InstanceBaselines::default()));
                }
            }
            // Without recent WAL positions from the primary, every standby would appear to have no
            // lag.
            let has_marks =
                health.fresh_report(health.primary).is_some() && !health.watermarks().is_empty();
            for (name, past) in all {
                let seen = health.fresh_report(name);
                past.commit_us.add(seen.and_then(|it| it.gauges.commit_us));
                past.lag_ms.add(seen.filter(|_| has_marks).and_then(|it| health.replay_lag_ms(it)));
            }
        }
    }

    pub(super) fn examine(&self, summary: &ServiceSummary) -> Vec<DoctorFinding> {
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
                BaselineVerdict::Ordinary => {}
                BaselineVerdict::Unknown => unknown.push(one.name.clone()),
                BaselineVerdict::Unusual { now, usual } => {
                    let finding = match is_primary {
                        true => InstanceFinding::CommitsSlow { now_us: now, usual_us: usual },
                        false => InstanceFinding::LagUnusual { now_ms: now, usual_ms: usual },
                    };
                    found.push(DoctorFinding::Instance(one.name.clone(), finding));
                }
            }
        }
        if !unknown.is_empty() {
            found.push(DoctorFinding::BaselineUnchecked(unknown));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdict after these runs of so many equal samples.
    fn after(runs: &[(u64, Option<u64>)]) -> BaselineVerdict {
        let mut it = Baseline::<COMMIT_FLOOR_US>::default();
        runs.iter().for_each(|(count, sample)| (0..*count).for_each(|_| it.add(*sample)));
        it.verdict()
    }

    const USUAL: (u64, Option<u64>) = (60, Some(2_000));

    #[test]
    fn there_is_no_verdict_without_a_past_or_without_recent_samples() {
        assert_eq!(after(&[(14, Some(1))]), BaselineVerdict::Unknown);
        assert_eq!(after(&[(15, Some(1))]), BaselineVerdict::Ordinary);
        assert_eq!(after(&[USUAL, (6, None)]), BaselineVerdict::Unknown);
    }

    #[test]
    fn an_anomaly_must_last_and_exceed_both_the_factor_and_the_floor() {
        assert_eq!(after(&[USUAL, (5, Some(u64::MAX))]), BaselineVerdict::Ordinary);
        assert_eq!(after(&[USUAL, (6, Some(21_000))]), BaselineVerdict::Ordinary);
        assert_eq!(after(&[(60, Some(80_000)), (6, Some(390_000))]), BaselineVerdict::Ordinary);
        let found = after(&[USUAL, (6, Some(23_000))]);
        assert_eq!(found, BaselineVerdict::Unusual { now: 23_000, usual: 2_000 });
        assert_eq!(after(&[(60, Some(u64::MAX))]), BaselineVerdict::Ordinary);
    }

    #[test]
    fn a_lasting_anomaly_stays_one_for_a_day_and_is_usual_after_two() {
        assert!(matches!(after(&[USUAL, (86_400, Some(50_000))]), BaselineVerdict::Unusual { .. }));
        assert_eq!(after(&[USUAL, (2 * 86_400, Some(50_000))]), BaselineVerdict::Ordinary);
        assert_eq!(after(&[USUAL, (600, Some(50_000)), (6, USUAL.1)]), BaselineVerdict::Ordinary);
    }
}
