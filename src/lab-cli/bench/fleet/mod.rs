//! `bench fleet`: many services at once, each with three played agents. It measures what they cost the
//! nodes while nothing happens, how long a lost primary is away, and how long those of a silent zone are.
//!
//! The agents are played in this process: they speak the real protocol over connections of their own, and
//! have no database. So the figures are those of the nodes alone.

mod crew;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use regent_lab::process::{Process, Usage};
use regent_lab::{Lab, LabNode};
use regent_rpc::client::Client;
use serde_json::{Value, json};

use super::report::{Latencies, latencies, ms, note};
use super::target::{Target, cpu_ms, usage_json};
use super::{Common, declared};
use crate::context::Context;
use crate::error::{CliError, Outcome};
use crate::lab::{connect, from_lab};
use crate::render::progress;
use crate::render::table::Table;
use crew::{Crew, NodeLoss, ZoneLoss};

/// Open files beside the connection of each agent with each node.
const SPARE_FILES: usize = 256;
/// What begins together is over after this long, and the fleet rests.
const CALM: Duration = Duration::from_secs(5);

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
pub struct Args {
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

/// What a fleet of one size costs.
struct Row {
    services: usize,
    up_in: Duration,
    seconds: f64,
    before: Vec<(u64, Usage)>,
    after: Vec<(u64, Usage)>,
    /// The processor time of the played agents, which is no part of the nodes' cost.
    played_ms: u64,
    gaps: Latencies,
    /// The agents that rested at the end of the measurement.
    resting: usize,
    entries_per_s: Option<f64>,
}

impl Row {
    /// Milliseconds of processor time that all nodes use in a second.
    fn cost(&self) -> f64 {
        (cpu_ms(&self.before, &self.after) / self.seconds * 10.0).round() / 10.0
    }

    /// Failovers at that quantile, in milliseconds.
    fn gap(&self, quantile: f64) -> f64 {
        ms(self.gaps.value_at_quantile(quantile))
    }

    fn to_json(&self) -> Value {
        json!({
            "services": self.services,
            "agents": self.services * crew::AGENTS,
            "up_in_ms": self.up_in.as_millis() as u64,
            "idle_cpu_ms_per_s": self.cost(),
            "played_cpu_ms_per_s": (self.played_ms as f64 / self.seconds).round(),
            "resting_agents": self.resting,
            "idle_entries_per_s": self.entries_per_s,
            "failovers": self.gaps.len(),
            "p50_ms": self.gap(0.5),
            "max_ms": self.gap(1.0),
            "servers": usage_json(&self.before, &self.after, self.seconds),
        })
    }
}

/// A measurement under way.
struct Fleet<'a> {
    context: &'a Context,
    target: &'a Target,
    lab: &'a Lab,
    client: Client,
    bar: ProgressBar,
    crew: Crew,
}

impl Fleet<'_> {
    fn say(&self, text: &str) {
        self.bar.suspend(|| self.context.out.note(text));
    }

    async fn row(&mut self, services: usize, length: Duration, failovers: usize) -> Outcome<Row> {
        let files = services * crew::AGENTS * self.lab.nodes.len() + SPARE_FILES;
        // A connection that is replaced stays open for a moment.
        let limit = regent_rpc::files::raise_limit(2 * files as u64);
        if limit < files {
            let why = format!(
                "{services} services need {files} open files, and `ulimit -Hn` is {limit}: \
                    raise that limit, or use fewer services"
            );
            return Err(CliError::unreachable(
                "cannot run the benchmark with these simulated services",
            )
            .because(why));
        }
        let begun = Instant::now();
        self.crew.grow_to(services, self.lab, &self.client, &self.bar).await?;
        let up_in = begun.elapsed();
        self.say(&format!(
            "{services} services are up after {up_in:.1?}; measuring their idle load"
        ));
        tokio::time::sleep(CALM).await;
        let first = self.crew.revision(&self.client).await;
        let own = || {
            Process::identify(std::process::id())
                .ok()
                .and_then(|it| it.usage())
                .map_or(0, |it| it.cpu_ms)
        };
        let (before, own_before, begun) = (self.target.usage(), own(), Instant::now());
        tokio::time::sleep(length).await;
        let played_ms = own().saturating_sub(own_before);
        let (after, seconds) = (self.target.usage(), begun.elapsed().as_secs_f64());
        let entries = first.zip(self.crew.revision(&self.client).await);
        let entries_per_s =
            entries.map(|(first, last)| (last.saturating_sub(first) as f64 / seconds).round());
        let (resting, mut gaps) = (self.crew.resting_count(), latencies());
        for _ in 0..failovers {
            note(&mut gaps, self.crew.lose_a_primary().await?);
        }
        Ok(Row { services, up_in, seconds, before, after, played_ms, gaps, resting, entries_per_s })
    }
}

impl ZoneLoss {
    fn unreplaced(&self) -> u64 {
        self.primaries as u64 - self.gaps.len()
    }

    /// The time until that share of the primaries was replaced, in milliseconds, if all of them were.
    fn gap(&self, quantile: f64) -> Option<f64> {
        (self.primaries > 0 && self.unreplaced() == 0)
            .then(|| ms(self.gaps.value_at_quantile(quantile)))
    }

    fn to_json(&self) -> Value {
        json!({
            "primaries": self.primaries,
            "replaced": self.gaps.len(),
            "p50_ms": self.gap(0.5),
            "max_ms": self.gap(1.0),
            "others_disturbed": self.disturbed,
        })
    }

    fn to_text(&self) -> String {
        let times = self.gap(0.5).zip(self.gap(1.0));
        let times = times.map(|(half, all)| format!(", half in {half:.0} ms, all in {all:.0} ms"));
        format!(
            "\nzone failure: {} of {} primaries replaced{}; {} other services lost their primary\n",
            self.gaps.len(),
            self.primaries,
            times.unwrap_or_default(),
            self.disturbed
        )
    }
}

impl NodeLoss {
    fn to_json(&self) -> Value {
        let rests_after_ms = self.rests_after.map(|time| time.as_millis() as u64);
        json!({ "rests_after_ms": rests_after_ms, "disturbed": self.disturbed })
    }

    fn to_text(&self) -> String {
        let rest = self.rests_after.map_or_else(
            || "some agents did not return to idle polling".to_owned(),
            |time| format!("all agents returned to idle polling after {time:.1?}"),
        );
        format!("\nkilled leader: {rest}; {} services lost their primary\n", self.disturbed)
    }
}

async fn leader(lab: &Lab) -> Outcome<Option<&LabNode>> {
    Ok(lab.node(regent_lab::view_nodes(lab, &connect(lab)?).await.leader))
}

fn table(rows: &[Row]) -> String {
    let mut table = Table::new([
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
        let most = row.after.iter().map(|(_, usage)| usage.rss_kib).max().unwrap_or(0);
        let gap = |quantile| match row.gaps.is_empty() {
            true => "-".to_owned(),
            false => format!("{} ms", row.gap(quantile).round()),
        };
        table.row([
            row.services.to_string(),
            (row.services * crew::AGENTS).to_string(),
            row.resting.to_string(),
            row.cost().to_string(),
            row.entries_per_s.map_or_else(|| "unknown".to_owned(), |count| count.to_string()),
            (most / 1_024).to_string(),
            gap(0.5),
            gap(1.0),
        ]);
    }
    table.to_string()
}

/// Runs it.
pub async fn run(context: &Context, args: Args) -> Outcome {
    let common = Common {
        clients: 0,
        seconds: args.seconds,
        connections: 1,
        dir: Some(args.dir.clone()),
        leader_only: false,
        value_bytes: 0,
    };
    let target = Target::open(context, &common).await?;
    let Some(lab) = &target.lab else {
        return Err(CliError::internal("there is no lab"));
    };
    let mut sizes: Vec<usize> = args.services.iter().map(|size| *size as usize).collect();
    sizes.sort_unstable();
    sizes.dedup();
    let largest = sizes.last().copied().unwrap_or(0);
    let client = declared::client(context, lab)?;
    let bar = progress::count(context.out, "services", largest as u64);
    let mut fleet = Fleet { context, target: &target, lab, client, bar, crew: Crew::new() };
    let (mut rows, mut node) = (Vec::new(), None);
    let measured = async {
        for size in sizes {
            rows.push(fleet.row(size, common.measured(), args.failovers).await?);
        }
        if let Some(leader) =
            leader(lab).await?.filter(|_| lab.nodes.len() >= 3 && !args.spare_leader)
        {
            fleet.say("killing the leader");
            fleet.crew.rest().await;
            node = Some(fleet.crew.lose_a_node(leader).await?);
            regent_lab::heal(&args.dir)
                .await
                .map_err(|error| from_lab("cannot restart the coordinator", error))?;
            fleet.crew.rest().await;
        }
        fleet.say("making one zone stop responding");
        Outcome::Ok(fleet.crew.silence_a_zone().await)
    };
    // A fleet that is too large for the machine must not cost the rows of the smaller ones.
    let measured = measured.await;
    fleet.bar.finish_and_clear();
    let zone = measured.as_ref().ok();
    context.out.value(
        || {
            let rows: Vec<_> = rows.iter().map(Row::to_json).collect();
            let (node, zone) = (node.as_ref().map(NodeLoss::to_json), zone.map(ZoneLoss::to_json));
            json!({ "bench": "fleet", "rows": rows, "node": node, "zone": zone })
        },
        || {
            let losses = [node.as_ref().map(NodeLoss::to_text), zone.map(ZoneLoss::to_text)];
            table(&rows) + losses.into_iter().flatten().collect::<String>().as_str()
        },
    );
    let hint = "the machine, or the coordinators' limits.max_connections, may be too small: \
         try fewer services in a new lab";
    match measured.map_err(|error| error.hint(hint))?.unreplaced() {
        0 => {
            fleet.say("removing the services as their leases expire");
            fleet.crew.dismiss(&fleet.client).await
        }
        left => Err(CliError::unreachable(format!(
            "{left} failed primaries were not replaced by a standby"
        ))
        .hint(hint)),
    }
}
