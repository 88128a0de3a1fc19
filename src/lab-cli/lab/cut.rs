//! `regent lab cut`: creates a network partition by dropping packets between machines. The lab must
//! have its own network.

use std::path::PathBuf;

use regent_lab::network::{Cut, NetworkError};
use serde_json::json;

use super::{from_lab_error, open};
use crate::context::CommandContext;
use crate::error::CliResult;

/// Options of `lab cut`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent lab cut --dir /tmp/lab pg1
  regent lab cut --dir /tmp/lab pg1 --from pg2 --from node-3
  regent lab cut --dir /tmp/lab node-1 --from b --one-way

A machine is an instance (`pg1`), a coordinator (`node-1`), or `client`, where this command runs.
A zone (`a`) means all of its machines, which can still reach each other. Earlier partitions stay
in place until `regent lab heal` removes them all.
")]
pub struct LabCutArgs {
    /// Directory of the test cluster, as given to `regent lab up`
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// Machine (such as pg1 or `node-1`) or zone to disconnect from the network
    #[arg(value_name = "MACHINE")]
    pub who: String,
    /// Disconnect MACHINE only from this machine or zone; repeatable [default: all others]
    #[arg(long, value_name = "MACHINE")]
    pub from: Vec<String>,
    /// Drop only the packets that the disconnected machine sends; it still receives packets
    #[arg(long)]
    pub one_way: bool,
}

/// Creates the network partition, and prints the affected links.
pub fn run(context: &CommandContext, args: LabCutArgs) -> CliResult {
    let what = "cannot create the network partition";
    let lab = open(&args.dir)?;
    let network = lab.network.as_ref().ok_or(NetworkError::None);
    let cut = Cut { who: args.who, from: args.from, one_way: args.one_way };
    let pairs = network
        .and_then(|network| network.create_partitions(std::slice::from_ref(&cut)))
        .map_err(|error| from_lab_error(what, error.into()))?;
    let text = || {
        format!(
            "dropping packets on {} links of {} (each direction counts as one link)",
            pairs.len(),
            cut.who
        )
    };
    context.out.print(|| json!({ "cut": pairs }), text);
    Ok(())
}
