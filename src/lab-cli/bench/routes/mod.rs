//! `regent bench routes`: repeatedly changes the primary of a lab and measures how fast clients
//! follow. One time runs from the Raft log entry that opens the write route to the first new
//! session on the new primary. The other runs from the entry that closes the route to the end of an
//! old session.
//!
//! An entry's time is when the first coordinator applied it, according to that coordinator's log
//! file. While no instance accepts writes, a new session is attempted every millisecond through the
//! proxy at `--address`. With `--watchers`, the benchmark instead measures when the last route
//! watcher learns of the new primary.

mod log_times;
mod probe;
mod route_change;
mod watchers;

use std::path::PathBuf;

use serde_json::{Map, Value, json};

use super::failover::fault::FailoverFault;
use super::report::{BenchReport, micros_to_ms, new_histogram, record_latency};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::lab;
use crate::render::progress;

/// Options of `bench routes`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  regent lab up --dir /tmp/lab --haproxy require
  regent bench routes --dir /tmp/lab --address 127.0.0.1:24571 --runs 30 -o json
  regent bench routes --dir /tmp/lab --watchers 1000 --runs 30 -o json

In the last line of -o json, p50_ms and max_ms are measured from when the new write route opens.
cut_p50_ms and cut_max_ms run from when the old route closes until an open session is disconnected.
")]
pub struct BenchRoutesArgs {
    /// Directory of a test cluster from `regent lab up`; the benchmark changes its primary
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Address at which the proxy to measure accepts connections for the primary
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "watchers")]
    pub address: Option<String>,
    /// Instead of a proxy, measure this many clients that subscribe to changes of the primary
    #[arg(long, value_name = "N", conflicts_with = "address",
          value_parser = clap::value_parser!(u32).range(1..=50_000))]
    pub watchers: Option<u32>,
    /// Number of connections to the coordinators, shared by all --watchers clients
    #[arg(
        long,
        value_name = "N",
        default_value_t = 12,
        value_parser = clap::value_parser!(u32).range(1..=1_000)
    )]
    pub connections: u32,
    /// Number of times to repeat the measurement
    #[arg(long, value_name = "N", default_value_t = 30)]
    pub runs: usize,
    /// How the primary is changed (switchover, freeze, host)
    #[arg(long, value_enum, default_value_t = FailoverFault::Switchover)]
    pub fault: FailoverFault,
}

/// Runs the routes benchmark and prints its report.
pub async fn run(context: &CommandContext, args: BenchRoutesArgs) -> CliResult {
    if !matches!(
        args.fault,
        FailoverFault::Switchover | FailoverFault::Freeze | FailoverFault::Host
    ) {
        return Err(CliError::usage(format!(
            "cannot measure routes with --fault {}",
            args.fault.as_str()
        ))
        .hint("use switchover, freeze or host"));
    }
    let opened = lab::open(&args.dir)?;
    if opened.databases.is_none() {
        return Err(CliError::usage("cannot measure routes")
            .with_cause_text(format!("the lab in {} has no databases", args.dir.display()))
            .hint("create a lab without --nodes-only"));
    }
    let bar = progress::count_bar(context.out, "flips", args.runs as u64);
    let mut flips = route_change::RouteBenchmark::begin(context, opened, &args).await?;
    let (mut moved, mut cut) = (new_histogram(), new_histogram());
    let (mut each, mut errors, mut sample_error) = (Vec::new(), 0, None);
    for _ in 0..args.runs {
        match flips.measure_change().await? {
            Ok(flip) => {
                record_latency(&mut moved, flip.time_to_follow);
                flip.time_to_disconnect.iter().for_each(|took| record_latency(&mut cut, *took));
                each.push(flip.to_json());
            }
            Err(why) => {
                errors += 1;
                sample_error.get_or_insert(why);
            }
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    let mut extra = Map::new();
    extra.insert("fault".into(), json!(args.fault.as_str()));
    extra.insert("runs".into(), json!(args.runs));
    if let Some(watchers) = args.watchers {
        extra.insert("watchers".into(), json!(watchers));
    }
    if !cut.is_empty() {
        extra.insert("cuts".into(), json!(cut.len()));
        extra.insert("cut_p50_ms".into(), json!(micros_to_ms(cut.value_at_quantile(0.5))));
        extra.insert("cut_max_ms".into(), json!(micros_to_ms(cut.max())));
    }
    extra.insert("each".into(), each.into_iter().collect::<Value>());
    BenchReport { name: "routes", ops_s: 0.0, latencies: moved, errors, sample_error, extra }
        .print(context);
    Ok(())
}
