//! Entry point of one lease holder process for the `lease` and `resource` workloads. The process
//! runs until it is killed.

use std::path::PathBuf;
use std::time::Duration;

use regent_checkers::Workload;
use regent_clients::{Clock, Journal, Running, lease, resource};
use regent_core::id::ElectionName;
use regent_lab::Lab;
use regent_rpc::client::SessionOptions;

use crate::error::Result;
use crate::plan::Holders;
use crate::stage::machine::Machine;
use crate::stage::{self, LEASE};

/// What the suite tells a holder.
#[derive(Debug, clap::Args)]
pub struct Args {
    machine: String,
    base: PathBuf,
    run: PathBuf,
    /// The beginning of the run, on the suite's clock.
    origin_ns: u64,
    #[command(flatten)]
    holders: Holders,
}

pub async fn hold(args: Args) -> Result {
    let lab = Lab::open(&args.base.join("lab"))?;
    let ahead_s = Machine { dir: args.base.join("machines").join(&args.machine) }.ahead_s()?;
    let clock = Clock { origin_ns: args.origin_ns + ahead_s * 1_000_000_000 };
    // No two holders begin in the same millisecond with the same last digits of their pids.
    let part = clock.now_ns() / 1_000_000 * 1_000 + u64::from(std::process::id() % 1_000);
    let open = |workload| Journal::open(&args.run, workload, part, clock);
    let Holders { ttl_ms, budget_ms, tenure_ms } = args.holders;
    let holder = lease::Holder {
        client: stage::client(&lab, &lab.endpoints(), Duration::from_secs(2))?,
        options: SessionOptions {
            ttl: Duration::from_millis(ttl_ms),
            fence_budget: Duration::from_millis(budget_ms),
            label: args.machine.clone(),
            ..SessionOptions::default()
        },
        election: ElectionName::parse(LEASE)?,
        path: args.machine,
        tenure: Duration::from_millis(tenure_ms),
        vanish: std::sync::Arc::default(),
        resource: Some(resource::Writer::new(
            args.base.join(stage::load::GUARD),
            &open(Workload::Resource)?,
        )),
    };
    holder.run(open(Workload::Lease)?, Running::default()).await;
    Ok(())
}
