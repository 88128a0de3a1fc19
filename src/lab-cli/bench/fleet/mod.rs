//! `regent bench fleet`: runs many services at once, each with three simulated agents. It measures
//! the idle load on the coordinators, the time to replace one lost primary, and the time to replace
//! all primaries of an unreachable zone.
//!
//! The simulated agents run in this process. They use the real protocol over their own connections
//! but have no database, so the figures describe only the coordinators.

mod cpu;
mod faults;
mod simulation;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use regent_lab::process::ResourceUsage;
use regent_lab::{Lab, LabCoordinator};
use regent_rpc::client::Client;
use serde_json::{Value, json};

use super::report::{LatencyHistogram, micros_to_ms, new_histogram, record_latency};
use super::target::{BenchTarget, cpu_ms, usage_json};
use super::{CommonArgs, declared};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::lab::{connect, from_lab_error};
use crate::render::progress;
use crate::render::table::TextTable;
use cpu::CpuMeter;
use faults::{CoordinatorLossResult, ZoneLossResult};
use simulation::SimulatedFleet;

/// Number of file descriptors to reserve in addition to the connections between agents and
/// coordinators.
const SPARE_FILES: usize = 256;
/// Time to wait after the services have started, so that the agents are idle when the measurement
/// begins.
const IDLE_SETTLE_TIME: Duration = Duration::from_secs(5);

/// Options of `bench fleet`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  regent lab up --dir /tmp/lab --nodes-only
  regent bench fleet --dir /tmp/lab --services 100,300,1000 --seconds 20 --failovers 20 -o json

Each service has three agents, each in its own zone. After the last measurement, the leader is
killed and restarted, and then a zone with a third of the primaries stops responding. The services
are removed at the end.
")]
pub struct BenchFleetArgs {
    /// Directory of a test cluster that was created with `regent lab up --nodes-only`
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Number of simulated services; separate several numbers with commas to measure each in turn
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "33,333",
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub services: Vec<u32>,
    /// How many seconds to measure the coordinators' load while no service fails
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// Number of failovers to trigger, one at a time, after the load has been measured
    #[arg(long, value_name = "N", default_value_t = 10)]
    pub failovers: usize,
    /// Skip the step that kills the leading coordinator before the simulated zone failure
    #[arg(long)]
    pub spare_leader: bool,
}

/// Measurements for one fleet size.
struct FleetMeasurement {
    services: usize,
    startup_time: Duration,
    seconds: f64,
    usage_before: Vec<(u64, ResourceUsage)>,
    usage_after: Vec<(u64, ResourceUsage)>,
    /// CPU time used by the simulated agents, in milliseconds. It is not included in the
    /// coordinators' CPU time.
    simulated_cpu_ms: u64,
    failover_times: LatencyHistogram,
    /// Number of agents that were in idle polling at the end of the measurement.
    idle_agents: usize,
    entries_per_s: Option<f64>,
}

impl FleetMeasurement {
    /// Returns the CPU time that all coordinators together used per second, in milliseconds.
    fn cpu_ms_per_second(&self) -> f64 {
        (cpu_ms(&self.usage_before, &self.usage_after) / self.seconds * 10.0).round() / 10.0
    }

    /// Returns the failover time at `quantile`, in milliseconds.
    fn failover_time_ms(&self, quantile: f64) -> f64 {
        micros_to_ms(self.failover_times.value_at_quantile(quantile))
    }

    fn to_json(&self) -> Value {
        json!({
            "services": self.services,
            "agents": self.services * simulation::AGENTS_PER_SERVICE,
            "up_in_ms": self.startup_time.as_millis() as u64,
            "idle_cpu_ms_per_s": self.cpu_ms_per_second(),
            "played_cpu_ms_per_s": (self.simulated_cpu_ms as f64 / self.seconds).round(),
            "resting_agents": self.idle_agents,
            "idle_entries_per_s": self.entries_per_s,
            "failovers": self.failover_times.len(),
            "p50_ms": self.failover_time_ms(0.5),
            "max_ms": self.failover_time_ms(1.0),
            "servers": usage_json(&self.usage_before, &self.usage_after, self.seconds),
        })
    }
}

/// State of a running fleet benchmark.
struct FleetBenchmark<'a> {
    context: &'a CommandContext,
    target: &'a BenchTarget,
    lab: &'a Lab,
    client: Client,
    bar: ProgressBar,
    simulation: SimulatedFleet,
}

impl FleetBenchmark<'_> {
    fn print_progress(&self, text: &str) {
        self.bar.suspend(|| self.context.out.note(text));
    }

    async fn measure_size(
        &mut self,
        services: usize,
        length: Duration,
        failovers: usize,
    ) -> CliResult<FleetMeasurement> {
        let files = services * simulation::AGENTS_PER_SERVICE * self.lab.nodes.len() + SPARE_FILES;
        // Request twice the limit, because a replaced connection stays open for a moment.
        let limit = regent_rpc::files::raise_open_file_limit(2 * files as u64);
        if limit < files {
            let why = format!(
                "{services} services need {files} open files, and `ulimit -Hn` is {limit}: \
                    raise that limit, or use fewer services"
            );
            return Err(CliError::unreachable(
                "cannot run the benchmark with these simulated services",
            )
            .with_cause_text(why));
        }
        let begun = Instant::now();
        self.simulation.grow_to(services, self.lab, &self.client, &self.bar).await?;
        let startup_time = begun.elapsed();
        self.print_progress(&format!(
            "{services} services are up after {startup_time:.1?}; measuring their idle load"
        ));
        tokio::time::sleep(IDLE_SETTLE_TIME).await;
        let first = self.simulation.revision(&self.client).await;
        let (usage_before, begun) = (self.target.coordinator_resource_usage(), Instant::now());
        let simulated_cpu_ms = CpuMeter::measure(self.lab, length).await.simulated_agents_ms;
        let (usage_after, seconds) =
            (self.target.coordinator_resource_usage(), begun.elapsed().as_secs_f64());
        let entries = first.zip(self.simulation.revision(&self.client).await);
        let entries_per_s =
            entries.map(|(first, last)| (last.saturating_sub(first) as f64 / seconds).round());
        let (idle_agents, mut failover_times) =
            (self.simulation.idle_agent_count(), new_histogram());
        for _ in 0..failovers {
            record_latency(&mut failover_times, self.simulation.fail_primary().await?);
        }
        Ok(FleetMeasurement {
            services,
            startup_time,
            seconds,
            usage_before,
            usage_after,
            simulated_cpu_ms,
            failover_times,
            idle_agents,
            entries_per_s,
        })
    }
}

async fn find_raft_leader(lab: &Lab) -> CliResult<Option<&LabCoordinator>> {
    Ok(lab.coordinator(regent_lab::inspect_coordinators(lab, &connect(lab)?).await.leader))
}

fn render_table(rows: &[FleetMeasurement]) -> String {
    let mut table = TextTable::new([
        "services",
        "agents",
        "idle",
        "cpu ms/s",
        "entries/s",
        "max MiB",
        "failover p50",
        "max",
    ]);
    for row in rows {
        let most = row.usage_after.iter().map(|(_, usage)| usage.rss_kib).max().unwrap_or(0);
        let gap = |quantile| match row.failover_times.is_empty() {
            true => "-".to_owned(),
            false => format!("{} ms", row.failover_time_ms(quantile).round()),
        };
        table.row([
            row.services.to_string(),
            (row.services * simulation::AGENTS_PER_SERVICE).to_string(),
            row.idle_agents.to_string(),
            row.cpu_ms_per_second().to_string(),
            row.entries_per_s.map_or_else(|| "unknown".to_owned(), |count| count.to_string()),
            (most / 1_024).to_string(),
            gap(0.5),
            gap(1.0),
        ]);
    }
    table.to_string()
}

/// Runs the fleet benchmark and prints its report.
pub async fn run(context: &CommandContext, args: BenchFleetArgs) -> CliResult {
    let common = CommonArgs {
        clients: 0,
        seconds: args.seconds,
        connections: 1,
        dir: Some(args.dir.clone()),
        leader_only: false,
        value_bytes: 0,
    };
    let target = BenchTarget::open(context, &common).await?;
    let Some(lab) = &target.lab else {
        return Err(CliError::internal("there is no lab"));
    };
    let mut sizes: Vec<usize> = args.services.iter().map(|size| *size as usize).collect();
    sizes.sort_unstable();
    sizes.dedup();
    let largest = sizes.last().copied().unwrap_or(0);
    let client = declared::lab_admin_client(context, lab)?;
    let bar = progress::count_bar(context.out, "services", largest as u64);
    let mut fleet = FleetBenchmark {
        context,
        target: &target,
        lab,
        client,
        bar,
        simulation: SimulatedFleet::new(),
    };
    let (mut rows, mut node) = (Vec::new(), None);
    let measured = async {
        for size in sizes {
            rows.push(fleet.measure_size(size, common.duration(), args.failovers).await?);
        }
        if let Some(leader) =
            find_raft_leader(lab).await?.filter(|_| lab.nodes.len() >= 3 && !args.spare_leader)
        {
            fleet.print_progress("killing the leader");
            fleet.simulation.wait_until_idle().await;
            node = Some(fleet.simulation.kill_coordinator(lab, leader).await?);
            regent_lab::heal(&args.dir)
                .await
                .map_err(|error| from_lab_error("cannot restart the coordinator", error))?;
            fleet.simulation.wait_until_idle().await;
        }
        fleet.print_progress("making one zone stop responding");
        // Read the lab again, because the restarted coordinator is a new process.
        let lab = crate::lab::open(&args.dir)?;
        CliResult::Ok(fleet.simulation.fail_zone(&lab, &fleet.client).await)
    };
    // Print the results of the smaller fleets even if a larger fleet overloads the machine.
    let measured = measured.await;
    fleet.bar.finish_and_clear();
    let zone = measured.as_ref().ok();
    context.out.print(
        || {
            let rows: Vec<_> = rows.iter().map(FleetMeasurement::to_json).collect();
            let (node, zone) = (
                node.as_ref().map(CoordinatorLossResult::to_json),
                zone.map(ZoneLossResult::to_json),
            );
            json!({ "bench": "fleet", "rows": rows, "node": node, "zone": zone })
        },
        || {
            let losses = [
                node.as_ref().map(CoordinatorLossResult::to_text),
                zone.map(ZoneLossResult::to_text),
            ];
            render_table(&rows) + losses.into_iter().flatten().collect::<String>().as_str()
        },
    );
    let hint = "the machine, or the coordinators' limits.max_connections, may be too small: \
         try fewer services in a new lab";
    match measured.map_err(|error| error.hint(hint))?.unreplaced_primaries() {
        0 => {
            fleet.print_progress("removing the services as their leases expire");
            fleet.simulation.shut_down(&fleet.client).await
        }
        left => Err(CliError::unreachable(format!(
            "{left} failed primaries were not replaced by a standby"
        ))
        .hint(hint)),
    }
}
