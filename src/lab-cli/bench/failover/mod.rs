//! `regent bench failover`: repeatedly kills, freezes or switches over the primary of a lab (a
//! local test cluster). It measures how long no write was acknowledged, and whether an acknowledged
//! row was lost.
//!
//! The client is the lab's steady writer. It inserts a row every 5 ms over one connection, with
//! timeouts of one second, either on whichever host accepts writes or through the lab's proxy. A
//! run's gap is the longest time between two acknowledgements from the fault until all standbys
//! stream again, so a second outage while the old primary rejoins also counts.
//!
//! When packets are dropped, the steady writer's gap (`steady_gap_ms`) only reflects its own
//! timeouts. The gap is then measured by a prober, which opens new connections to every host every
//! 20 ms. The `local_clients` module records the results that clients on the old primary's own
//! machine get during a network partition.

pub mod fault;
mod local_clients;
mod run;

use std::path::PathBuf;
use std::time::Duration;

use regent_lab::databases::LabDatabases;
use regent_lab::writer::DatabaseAccess;
use serde_json::{Map, Value, json};

use super::report::{BenchReport, new_histogram, record_latency};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::lab;
use crate::render::progress;
use fault::{FailedCoordinatorRole, FailoverFault};
use run::FailoverRun;

/// Options of `bench failover`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  regent lab up --dir /tmp/lab
  regent bench failover --dir /tmp/lab --fault host --runs 20 -o json

  regent lab up --dir /tmp/net --network
  regent bench failover --dir /tmp/net --fault cut --runs 10 -o json

The last line of -o json has the time without writes (p50_ms, max_ms), lost_rows, and every run.
")]
pub struct BenchFailoverArgs {
    /// Directory of a test cluster from `regent lab up`; the benchmark kills and restarts its
    /// processes
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Fault to inject on the primary
    #[arg(long, value_enum, default_value_t)]
    pub fault: FailoverFault,
    /// Also fail the coordinator in the primary's zone, as if it ran on the primary's host. ROLE is
    /// its Raft role at that time (needs --fault host, freeze or drop)
    #[arg(long, value_enum, value_name = "ROLE")]
    pub with_node: Option<FailedCoordinatorRole>,
    /// With `--fault switchover`: regions to move the primary to, one per run, in rotation
    #[arg(long, value_name = "us,eu", value_delimiter = ',')]
    pub to_region: Vec<String>,
    /// Number of times to repeat the measurement
    #[arg(long, value_name = "N", default_value_t = 5)]
    pub runs: usize,
    /// How the test client reaches the primary: directly, by trying each database host, or through
    /// a proxy
    #[arg(long, value_name = "METHOD", value_enum, default_value_t)]
    pub through: PrimaryAccessMethod,
    /// How long the fault lasts, with --fault freeze, freeze-postmaster, coordinators, cut or
    /// cut-one
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = crate::duration::parse)]
    pub hold: Duration,
    /// Wait this long (plus up to 50% at random) before each fault, to measure a failover that
    /// starts from an idle cluster
    #[arg(long, value_name = "TIME", value_parser = crate::duration::parse)]
    pub undisturbed: Option<Duration>,
}

/// How the client finds the primary.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum PrimaryAccessMethod {
    /// Directly, trying each instance in turn
    #[default]
    Hosts,
    /// Through the lab's HAProxy
    Haproxy,
    /// Through the lab's Envoy
    Envoy,
}

impl PrimaryAccessMethod {
    /// Returns the value as it is spelled on the command line.
    const fn as_str(self) -> &'static str {
        match self {
            Self::Hosts => "hosts",
            Self::Haproxy => "haproxy",
            Self::Envoy => "envoy",
        }
    }

    /// Returns the connection parameters for a client that reaches the primary by this method.
    ///
    /// # Errors
    /// The lab does not have the selected proxy.
    pub fn database_access(self, databases: &LabDatabases) -> CliResult<DatabaseAccess> {
        match self {
            Self::Hosts => Ok(databases.direct_access()),
            Self::Haproxy => databases.haproxy_access().ok_or_else(|| {
                CliError::usage("cannot connect through HAProxy")
                    .with_cause_text("the lab has none")
                    .hint("create a lab that has it: `regent lab up --dir D --haproxy require`")
            }),
            Self::Envoy => databases.envoy_access().ok_or_else(|| {
                CliError::usage("cannot connect through Envoy")
                    .with_cause_text("the lab has none")
                    .hint("create a lab that has it: `regent lab up --dir D --envoy PROGRAM`")
            }),
        }
    }
}

/// Runs the failover benchmark and prints its report. Fails if the service violated a guarantee.
pub async fn run(context: &CommandContext, args: BenchFailoverArgs) -> CliResult {
    if !args.to_region.is_empty() && args.fault != FailoverFault::Switchover {
        return Err(CliError::usage("cannot measure a failover")
            .with_cause_text("--to-region applies only to a switchover")
            .hint("add `--fault switchover`"));
    }
    if args.with_node.is_some()
        && !matches!(args.fault, FailoverFault::Host | FailoverFault::Freeze | FailoverFault::Drop)
    {
        return Err(CliError::usage("cannot measure a failover")
            .with_cause_text("--with-node applies only to a fault of a whole host")
            .hint("use `--fault host`, `freeze` or `drop`"));
    }
    let mut opened = lab::open(&args.dir)?;
    let Some(databases) = opened.databases.clone().filter(|it| it.engine.is_postgres()) else {
        return Err(CliError::usage("cannot measure a failover")
            .with_cause_text(format!(
                "the lab in {} has no PostgreSQL instances",
                args.dir.display()
            ))
            .hint(
                "create a lab without --nodes-only, or measure its coordinators: `regent bench \
                 leader`",
            ));
    };
    args.through.database_access(&databases)?;
    args.fault.check(&opened, databases.instances.len())?;
    let bar = progress::count_bar(context.out, "runs", args.runs as u64);
    let (mut runs, admin) = (Vec::new(), super::declared::lab_admin_client(context, &opened)?);
    let mut regions = args.to_region.iter().map(String::as_str).cycle();
    for _ in 0..args.runs {
        runs.push(run::measure_failover(&mut opened, &admin, &args, regions.next()).await?);
        bar.inc(1);
        bar.set_message(format!("rows lost {}", total_lost_rows(&runs)));
    }
    bar.finish_and_clear();
    let mut gaps = new_histogram();
    for run in runs.iter().filter(|run| run.resumed) {
        record_latency(&mut gaps, run.gap);
    }
    let failed = runs.iter().filter(|run| !run.resumed).count() as u64;
    let mut extra = Map::new();
    extra.insert("fault".into(), json!(args.fault.as_str()));
    extra.insert("through".into(), json!(args.through.as_str()));
    extra.insert("mode".into(), json!(databases.policy().mode));
    extra.insert("ttl_ms".into(), json!(databases.ttl_ms));
    extra.insert("runs".into(), json!(args.runs));
    extra.insert("min_ms".into(), json!(super::report::micros_to_ms(gaps.min())));
    extra.insert("lost_rows".into(), json!(total_lost_rows(&runs)));
    extra.insert(
        "wrong_rows".into(),
        json!(runs.iter().map(FailoverRun::wrong_row_count).sum::<usize>()),
    );
    extra.insert(
        "broken".into(),
        json!(runs.iter().flat_map(|run| &run.violations).collect::<Vec<_>>()),
    );
    extra.insert("each".into(), runs.iter().map(FailoverRun::to_json).collect::<Value>());
    let sample = runs.iter().find_map(|run| run.most_frequent_error.clone());
    BenchReport {
        name: "failover",
        ops_s: 0.0,
        latencies: gaps,
        errors: failed,
        sample_error: sample.filter(|_| failed > 0),
        extra,
    }
    .print(context);
    match runs.iter().find_map(|run| run.violations.first()) {
        None => Ok(()),
        Some(broken) => Err(CliError::internal("the service violated one of its guarantees")
            .with_cause_text(broken.clone())),
    }
}

fn total_lost_rows(runs: &[FailoverRun]) -> usize {
    runs.iter().map(FailoverRun::lost_row_count).sum()
}
