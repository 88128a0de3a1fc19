//! Injects the two large faults of the fleet benchmark, the loss of a coordinator and the loss of a
//! zone, and reports what they cost.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use regent_lab::process::ProcessSignal;
use regent_lab::{Lab, LabCoordinator};
use regent_rpc::client::Client;
use serde_json::{Value, json};

use super::super::report::{LatencyHistogram, micros_to_ms, new_histogram, record_latency};
use super::cpu::{CpuMeter, CpuUsage, LOAD_WINDOW};
use super::simulation::{FAILING_ZONE, PRIMARY_TIMEOUT, SimulatedFleet};
use crate::error::CliResult;
use crate::lab::from_lab_error;

/// Minimum time for which the services with a primary in other zones are observed after the zone
/// failure. It is long enough for their synchronous standbys to change.
const ZONE_FAILURE_OBSERVATION_TIME: Duration = Duration::from_secs(5);
/// How long the idle load is measured just before a coordinator is killed.
const IDLE_LOAD_TIME: Duration = Duration::from_secs(3);

/// Measurements taken after a coordinator was killed.
pub struct CoordinatorLossResult {
    /// Time until all agents returned to idle polling, or `None` if some did not.
    idle_after: Option<Duration>,
    /// Number of services whose primary changed or was lost.
    disturbed_services: usize,
    before: CpuUsage,
    /// The usage in each second after the kill, until all agents were idle again.
    after: Vec<CpuUsage>,
}

impl CoordinatorLossResult {
    /// Returns the coordinators' load in each second after the kill, as a multiple of their load
    /// before it. The list is empty if the earlier load was too small to measure.
    fn load_ratios(&self) -> Vec<f64> {
        let idle_load = self.before.coordinator_load();
        let ratio =
            |usage: &CpuUsage| (usage.coordinator_load() / idle_load * 100.0).round() / 100.0;
        self.after.iter().map(ratio).filter(|ratio| ratio.is_finite()).collect()
    }

    fn peak_load_ratio(&self) -> Option<f64> {
        self.load_ratios().into_iter().reduce(f64::max)
    }

    pub fn to_json(&self) -> Value {
        json!({
            "rests_after_ms": self.idle_after.map(|time| time.as_millis() as u64),
            "disturbed": self.disturbed_services,
            "idle_cpu_ms_per_s": self.before.coordinator_load().round(),
            "peak_load_ratio": self.peak_load_ratio(),
            "load_ratios": self.load_ratios(),
        })
    }

    pub fn to_text(&self) -> String {
        let idle = self.idle_after.map_or_else(
            || "some agents did not return to idle polling".to_owned(),
            |time| format!("all agents returned to idle polling after {time:.1?}"),
        );
        let load = self.peak_load_ratio().map_or_else(String::new, |ratio| {
            format!(
                "  in their busiest second, the coordinators had {ratio} times their idle load\n"
            )
        });
        format!(
            "\nkilled leader: {idle}; {} services lost their primary\n{load}",
            self.disturbed_services
        )
    }
}

/// Measurements taken after a zone became unreachable.
pub struct ZoneLossResult {
    /// Number of primaries that were in the failed zone.
    primaries: usize,
    /// For each replaced primary, the time until clients were routed to its successor.
    failover_times: LatencyHistogram,
    /// The same times, by the tier of the service.
    failover_times_by_tier: BTreeMap<u32, LatencyHistogram>,
    /// Number of services whose primary was in another zone but changed or was lost anyway.
    disturbed_services: usize,
    /// The usage until the last primary was replaced.
    cpu: CpuUsage,
    /// Number of Raft log entries in the same period, if the coordinators reported it.
    log_entries: Option<u64>,
}

impl ZoneLossResult {
    pub fn unreplaced_primaries(&self) -> u64 {
        self.primaries as u64 - self.failover_times.len()
    }

    /// Returns the median and the maximum of `times`, in milliseconds. Returns `None` if there are
    /// no times, or if some primary was not replaced.
    fn median_and_max_ms(&self, times: &LatencyHistogram) -> Option<(f64, f64)> {
        let at = |quantile| micros_to_ms(times.value_at_quantile(quantile));
        (!times.is_empty() && self.unreplaced_primaries() == 0).then(|| (at(0.5), at(1.0)))
    }

    pub fn to_json(&self) -> Value {
        let tiers = self.failover_times_by_tier.iter().map(|(tier, times)| {
            let (median, max) = self.median_and_max_ms(times).unzip();
            json!({ "tier": tier, "p50_ms": median, "max_ms": max })
        });
        let (median, max) = self.median_and_max_ms(&self.failover_times).unzip();
        json!({
            "primaries": self.primaries,
            "replaced": self.failover_times.len(),
            "p50_ms": median,
            "max_ms": max,
            "others_disturbed": self.disturbed_services,
            "tiers": Vec::from_iter(tiers),
            "coordinators_cpu_ms": self.cpu.coordinators_ms,
            "simulated_agents_cpu_ms": self.cpu.simulated_agents_ms,
            "log_entries": self.log_entries,
        })
    }

    pub fn to_text(&self) -> String {
        let describe = |times| {
            let figures = self.median_and_max_ms(times);
            figures.map(|(half, all)| format!("half in {half:.0} ms, all in {all:.0} ms"))
        };
        let tiers = self.failover_times_by_tier.iter();
        let tiers: String = tiers
            .filter_map(|(tier, times)| Some(format!("  tier {tier}: {}\n", describe(times)?)))
            .collect();
        format!(
            "\nzone failure: {} of {} primaries replaced{}; {} other services lost their primary\n\
             {tiers}  CPU time: {} ms in the coordinators, {} ms in the simulated agents\n",
            self.failover_times.len(),
            self.primaries,
            describe(&self.failover_times).map_or_else(String::new, |times| format!(", {times}")),
            self.disturbed_services,
            self.cpu.coordinators_ms,
            self.cpu.simulated_agents_ms,
        )
    }
}

impl SimulatedFleet {
    /// Kills a coordinator, and waits until its agents have returned to idle polling on the other
    /// coordinators.
    pub async fn kill_coordinator(
        &self,
        lab: &Lab,
        node: &LabCoordinator,
    ) -> CliResult<CoordinatorLossResult> {
        let primaries: Vec<_> = self.services().map(|it| it.shared.routed_primary()).collect();
        let before = CpuMeter::measure(lab, IDLE_LOAD_TIME).await;
        let killed_at = Instant::now();
        regent_lab::signal_coordinator(node, ProcessSignal::Kill)
            .map_err(|error| from_lab_error("cannot kill a coordinator", error))?;
        let mut after = Vec::new();
        let idle_after = loop {
            after.push(CpuMeter::measure(lab, LOAD_WINDOW).await);
            if self.are_all_agents_idle() {
                break Some(killed_at.elapsed());
            }
            if killed_at.elapsed() >= PRIMARY_TIMEOUT {
                break None;
            }
        };
        let services = self.services().zip(primaries);
        let disturbed_services = services.filter(|(it, former)| it.has_lost(former)).count();
        Ok(CoordinatorLossResult { idle_after, disturbed_services, before, after })
    }

    /// Makes all instances of one zone permanently unreachable, and waits until the primaries in
    /// that zone are replaced.
    pub async fn fail_zone(&self, lab: &Lab, client: &Client) -> ZoneLossResult {
        let all = self.services().map(|it| (it, it.shared.routed_primary()));
        let (mut waiting, others): (Vec<_>, Vec<_>) =
            all.partition(|(it, _)| it.primary() == Some(FAILING_ZONE));
        let primaries = waiting.len();
        let (mut failover_times, mut failover_times_by_tier) = (new_histogram(), BTreeMap::new());
        let first_revision = self.revision(client).await;
        let (meter, failed_at) = (CpuMeter::start(lab), Instant::now());
        self.services().for_each(|service| service.silence_zone(FAILING_ZONE));
        while !waiting.is_empty() && failed_at.elapsed() < PRIMARY_TIMEOUT {
            tokio::time::sleep(Duration::from_millis(5)).await;
            let replaced =
                waiting.extract_if(.., |(it, former)| it.shared.routed_primary() != *former);
            for (service, _) in replaced {
                let of_tier =
                    failover_times_by_tier.entry(service.tier).or_insert_with(new_histogram);
                record_latency(of_tier, failed_at.elapsed());
                record_latency(&mut failover_times, failed_at.elapsed());
            }
        }
        let cpu = meter.usage();
        let revisions = first_revision.zip(self.revision(client).await);
        tokio::time::sleep(ZONE_FAILURE_OBSERVATION_TIME.saturating_sub(failed_at.elapsed())).await;
        ZoneLossResult {
            primaries,
            failover_times,
            failover_times_by_tier,
            disturbed_services: others.iter().filter(|(it, former)| it.has_lost(former)).count(),
            cpu,
            log_entries: revisions.map(|(first, last)| last.saturating_sub(first)),
        }
    }
}
