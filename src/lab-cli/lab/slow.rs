//! `regent lab slow`: adds network latency and packet loss to machines. The lab must have its own
//! network.

use std::path::PathBuf;
use std::time::Duration;

use regent_lab::network::{LinkQuality, NetworkError};
use serde_json::json;

use super::{from_lab_error, open};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};

/// Options of `lab slow`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent lab slow --dir /tmp/lab client --round-trip 120ms
  regent lab slow --dir /tmp/lab pg3 --round-trip 40ms --loss 0.5
  regent lab slow --dir /tmp/lab client

A machine is an instance (`pg1`), a coordinator (`node-1`), or `client`, where this command runs.
A zone (`a`) means all of its machines. Between two slow machines, the delays add up. Without
options, the command removes the delay and the loss. It needs the Debian package vde2.
")]
pub struct LabSlowArgs {
    /// Directory of the test cluster, as given to `regent lab up`
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Machine or zone to slow down
    #[arg(value_name = "MACHINE")]
    pub machine: String,
    /// Round-trip time to add between this machine and the others
    #[arg(long, value_name = "TIME", default_value = "0ms", value_parser = crate::duration::parse)]
    pub round_trip: Duration,
    /// Percentage of packets to drop in each direction
    #[arg(long, value_name = "PERCENT", default_value_t = 0.0)]
    pub loss: f64,
}

/// Applies the latency and packet loss, and prints the affected machines.
pub fn run(context: &CommandContext, args: LabSlowArgs) -> CliResult {
    if !(0.0..=100.0).contains(&args.loss) {
        return Err(CliError::usage(format!(
            "--loss {} is not a percentage between 0 and 100",
            args.loss
        )));
    }
    let lab = open(&args.dir)?;
    let line = LinkQuality { round_trip: args.round_trip, loss_percent: args.loss };
    let network = lab.network.as_ref().ok_or(NetworkError::None);
    let machines =
        network.and_then(|network| network.set_link_quality(&args.machine, line)).map_err(
            |error| from_lab_error("cannot change the network delay or packet loss", error.into()),
        )?;
    let text = || {
        let (round_trip, loss) = (line.round_trip, line.loss_percent);
        format!("{}: {round_trip:?} round trip, {loss} % packet loss", machines.join(", "))
    };
    let shown = || {
        json!({
            "machines": machines,
            "round_trip_ms": u64::try_from(line.round_trip.as_millis()).unwrap_or(u64::MAX),
            "loss_percent": line.loss_percent,
        })
    };
    context.out.print(shown, text);
    Ok(())
}
