//! Implements `regent bench`, which measures a cluster from the client side.
//!
//! The load generator shares a machine with the cluster, so it is kept lightweight: plain generated
//! gRPC clients, no retries, and one histogram per client. Every failed request counts as an error.

mod declared;
mod failover;
mod fleet;
mod follow;
mod keepalive;
mod leader;
mod load;
mod proclaim;
mod read;
mod renewer;
mod report;
mod routes;
mod setup;
mod target;
mod watch;

use std::path::PathBuf;
use std::time::Duration;

use crate::context::CommandContext;
use crate::error::CliResult;

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum BenchCommand {
    /// Measure the coordinators' write throughput: each client updates its own value
    Proclaim(CommonArgs),
    /// Measure the coordinators' throughput for strongly consistent (linearizable) reads
    Read(CommonArgs),
    /// Measure how the coordinators handle lease renewals, with one session per client
    Keepalive(keepalive::BenchKeepaliveArgs),
    /// Measure how long a change takes to reach all clients that have subscribed to it
    Watch(watch::BenchWatchArgs),
    /// Measure how long the loss of the leading coordinator blocks requests, in a test cluster
    Leader(leader::BenchLeaderArgs),
    /// Measure notification delay and coordinator load when clients watch many services
    Follow(follow::BenchFollowArgs),
    /// Measure coordinator load and failover time with many simulated services
    Fleet(fleet::BenchFleetArgs),
    /// Measure how fast a proxy or subscribed clients find a new primary, in a test cluster
    Routes(routes::BenchRoutesArgs),
    /// Measure the time from losing the primary to the next commit, in a test cluster
    Failover(failover::BenchFailoverArgs),
}

/// Options that all have.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent bench proclaim --dir /tmp/lab --clients 64 --seconds 10 -o json
  regent --config client.toml bench read --clients 64
")]
pub struct CommonArgs {
    /// Number of simulated clients
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub clients: usize,
    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// Number of connections to the coordinators, shared by all simulated clients
    #[arg(long, value_name = "N", default_value_t = 16)]
    pub connections: usize,
    /// Benchmark the existing test cluster that `regent lab up` created in this directory, and also
    /// report its coordinators' memory and CPU usage
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Send requests only to the leading coordinator, instead of to all coordinators in turn
    #[arg(long)]
    pub leader_only: bool,
    /// Size in bytes of each test value that the benchmark writes to the coordinators
    #[arg(long, value_name = "BYTES", default_value_t = 100)]
    pub value_bytes: usize,
}

impl CommonArgs {
    fn duration(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// Runs the selected benchmark.
pub async fn run(context: &CommandContext, verb: BenchCommand) -> CliResult {
    match verb {
        BenchCommand::Proclaim(common) => proclaim::run(context, common).await,
        BenchCommand::Read(common) => read::run(context, common).await,
        BenchCommand::Keepalive(args) => keepalive::run(context, args).await,
        BenchCommand::Watch(args) => watch::run(context, args).await,
        BenchCommand::Leader(args) => leader::run(context, args).await,
        BenchCommand::Follow(args) => follow::run(context, args).await,
        BenchCommand::Fleet(args) => fleet::run(context, args).await,
        BenchCommand::Routes(args) => routes::run(context, args).await,
        BenchCommand::Failover(args) => failover::run(context, args).await,
    }
}
