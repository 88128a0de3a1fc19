//! `bench fleet`: many services at once, each with three played agents. It measures what they cost the
//! nodes while nothing happens, and how long a lost primary is away.
//!
//! The agents are played in this process: they speak the real protocol over connections of their own, and
//! have no database. So the figures are those of the nodes alone.

mod crew;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use regent_lab::process::Usage;
use serde_json::{Value, json};

use super::report::{Latencies, latencies, ms, note};
use super::target::{Target, cpu_ms, usage_json};
use super::{Common, declared};
use crate::context::Context;
use crate::error::{CliError, Outcome};
use crate::render::progress;
use crate::render::table::Table;
use crew::Crew;

/// Files that are open at once, at most: each agent has a connection with every node.
const FILES: u64 = 65_536;
/// What begins together is over after this long, and the fleet rests.
const CALM: Duration = Duration::from_secs(5);

/// Options of `bench fleet`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example: the figures of docs/performance.md
  regent lab up --dir /tmp/lab --nodes-only
  regent bench fleet --dir /tmp/lab --services 33,333,1000 --seconds 20 --failovers 20 -o json

Each service has three agents. The services are removed at the end.
")]
pub struct Args {
    /// A lab without databases
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// How many services; several numbers give a row each
    #[arg(long, value_name = "N,...", value_delimiter = ',', default_value = "33,333",
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub services: Vec<u32>,
    /// How long to measure a fleet at rest
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// How many primaries are lost then, one after the other
    #[arg(long, default_value_t = 10)]
    pub failovers: usize,
}

/// What a fleet of one size costs.
struct Row {
    services: usize,
    up_in: Duration,
    seconds: f64,
    before: Vec<(u64, Usage)>,
    after: Vec<(u64, Usage)>,
    gaps: Latencies,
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
            "failovers": self.gaps.len(),
            "p50_ms": self.gap(0.5),
            "max_ms": self.gap(1.0),
            "servers": usage_json(&self.before, &self.after, self.seconds),
        })
    }
}

/// Runs it.
pub async fn run(context: &Context, args: Args) -> Outcome {
    regent_rpc::files::raise_limit(FILES);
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
    let mut crew = Crew::new();
    let mut rows = Vec::new();
    let measured = async {
        for size in sizes {
            let begun = Instant::now();
            crew.grow_to(size, lab, &client, &bar).await?;
            let up_in = begun.elapsed();
            tokio::time::sleep(CALM).await;
            let (before, begun) = (target.usage(), Instant::now());
            tokio::time::sleep(common.measured()).await;
            let (after, seconds) = (target.usage(), begun.elapsed().as_secs_f64());
            let mut gaps = latencies();
            for round in 0..args.failovers {
                note(&mut gaps, crew.lose_a_primary(round).await?);
            }
            rows.push(Row { services: size, up_in, seconds, before, after, gaps });
        }
        Outcome::Ok(())
    };
    // A fleet that is too large for the machine must not cost the rows of the smaller ones.
    let measured = measured.await;
    bar.finish_and_clear();
    context.out.value(
        || json!({ "bench": "fleet", "rows": rows.iter().map(Row::to_json).collect::<Vec<_>>() }),
        || {
            let head = ["services", "agents", "cpu ms/s", "MiB a node", "failover p50", "max"];
            let mut table = Table::new(head);
            for row in &rows {
                let most = row.after.iter().map(|(_, usage)| usage.rss_kib).max().unwrap_or(0);
                table.row([
                    row.services.to_string(),
                    (row.services * crew::AGENTS).to_string(),
                    row.cost().to_string(),
                    (most / 1_024).to_string(),
                    format!("{} ms", row.gap(0.5).round()),
                    format!("{} ms", row.gap(1.0).round()),
                ]);
            }
            table.to_string()
        },
    );
    measured.map_err(|error| {
        error.hint("the machine may be too small: try fewer services in a new lab")
    })?;
    crew.dismiss(&client).await
}
