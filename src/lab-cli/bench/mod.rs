//! `regent bench ...`: measures a cluster from the outside.
//!
//! The generator shares the machine with what it measures, so it is light: raw generated clients,
//! no retries, one histogram per client. What one of them could not do counts as an error.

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

use crate::context::Context;
use crate::error::Outcome;

/// The verbs.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Measure replicated writes: each client updates the value of its own election
    Proclaim(Common),
    /// Measure linearizable reads of an election's current holder
    Read(Common),
    /// Measure lease renewals: --clients sessions, renewed in batches over a few streams
    Keepalive(keepalive::Args),
    /// Measure how long a change takes to reach all of --clients watchers
    Watch(watch::Args),
    /// Measure the time from losing the leading coordinator to the next write, in a lab
    Leader(leader::Args),
    /// Measure how fast a change to one of many services reaches its watcher, and the cost
    Follow(follow::Args),
    /// Measure coordinator load and failover time with many simulated services
    Fleet(fleet::Args),
    /// Measure how fast a proxy, or all of --watchers, follow a new primary, in a lab
    Routes(routes::Args),
    /// Measure the time from losing the primary to the next commit, in a lab
    Failover(failover::Args),
}

/// Options that all have.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent bench proclaim --dir /tmp/lab --clients 64 --seconds 10 -o json
  regent --config client.toml bench read --clients 64
")]
pub struct Common {
    /// Number of clients
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// How long to measure
    #[arg(long, default_value_t = 10)]
    pub seconds: u64,
    /// Number of connections that the clients share
    #[arg(long, default_value_t = 16)]
    pub connections: usize,
    /// Measure the lab in this directory, and also report its memory and CPU usage
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Send requests only to the leader, instead of to all coordinators in turn
    #[arg(long)]
    pub leader_only: bool,
    /// Size in bytes of each value that is written
    #[arg(long, default_value_t = 100)]
    pub value_bytes: usize,
}

impl Common {
    fn measured(&self) -> Duration {
        Duration::from_secs(self.seconds)
    }
}

/// Runs one of them.
pub async fn run(context: &Context, verb: Verb) -> Outcome {
    match verb {
        Verb::Proclaim(common) => proclaim::run(context, common).await,
        Verb::Read(common) => read::run(context, common).await,
        Verb::Keepalive(args) => keepalive::run(context, args).await,
        Verb::Watch(args) => watch::run(context, args).await,
        Verb::Leader(args) => leader::run(context, args).await,
        Verb::Follow(args) => follow::run(context, args).await,
        Verb::Fleet(args) => fleet::run(context, args).await,
        Verb::Routes(args) => routes::run(context, args).await,
        Verb::Failover(args) => failover::run(context, args).await,
    }
}
