//! Implements `regent partitions`, which manages active-active databases. A pair consists of two
//! sites that replicate to each other, and each partition (a set of rows) is writable at only one
//! site.

mod add;
mod check;
mod hand_over;

pub use crate::command::pairs::{declared, find, show};
use crate::command::pairs::{get, list, open, unknown_pair_error};
use regent_rpc::method;
use regent_rpc::pb::v1;

use super::election::ReadOptions;
use crate::context::CommandContext;
use crate::error::CliResult;

/// The verbs of `partitions`.
#[derive(Debug, clap::Subcommand)]
pub enum PartitionsCommand {
    /// Check whether a schema is ready for active-active replication, and print the SQL to fix it
    Check(check::PartitionsCheckArgs),
    /// Replicate the tables between two sites, and restrict each site to writing its own rows. Run
    /// this at setup and after every schema migration
    Add(add::PartitionsAddArgs),
    /// Show which site may write each partition (set of rows), and the state of both sites
    List {
        /// Show only this pair of sites [default: all pairs]
        #[arg(default_value = "", hide_default_value = true)]
        pair: String,
        #[command(flatten)]
        read: ReadOptions,
    },
    /// Make the other site the writer of a partition (a set of rows), without losing data
    Move(hand_over::PartitionsHandOverArgs),
    /// Request approval to give up a failed site, so that the other site accepts all writes
    Takeover(SiteArgs),
    /// Make a site copy again all rows that the other site owns. If the site was given up in a
    /// takeover, it can then no longer export the transactions that it never replicated
    Refill(SiteArgs),
}

/// Options of the verbs for one site.
#[derive(Debug, clap::Args)]
pub struct SiteArgs {
    /// Name of the pair (the two sites that replicate to each other)
    pair: String,
    /// The site to give up (`takeover`), or whose data to reload (`refill`)
    site: String,
    /// Reason to record in the audit log
    #[arg(long)]
    reason: String,
}

pub async fn run(context: &CommandContext, verb: PartitionsCommand) -> CliResult {
    match verb {
        PartitionsCommand::Check(args) => check::run(context, args).await,
        PartitionsCommand::Add(args) => add::run(context, &open(context).await?, args).await,
        PartitionsCommand::Move(args) => hand_over::run(context, &open(context).await?, args).await,
        PartitionsCommand::List { pair, read } => {
            let pairs = list(&open(context).await?, &pair, read.to_wire()).await?;
            if pairs.is_empty() && !pair.is_empty() {
                return Err(unknown_pair_error(&pair));
            }
            show::print_pairs(context, &pairs);
            Ok(())
        }
        PartitionsCommand::Takeover(args) => {
            let pairs = send_site_request(context, args, true).await?;
            pairs.iter().try_for_each(|pair| show::print_approval_request(context, pair))
        }
        PartitionsCommand::Refill(args) => {
            show::print_pairs(context, &send_site_request(context, args, false).await?);
            Ok(())
        }
    }
}

/// Requests a takeover of the site's partitions if `is_takeover` is set, and otherwise a reload of
/// the site's data.
async fn send_site_request(
    context: &CommandContext,
    args: SiteArgs,
    is_takeover: bool,
) -> CliResult<Vec<v1::Pair>> {
    let (cluster, SiteArgs { pair, site, reason }) = (open(context).await?, args);
    let (what, method) = match is_takeover {
        true => (
            format!(
                "request approval to give up {site} and take over its \
            partitions"
            ),
            method::ASK_TAKEOVER,
        ),
        false => (format!("refill {site}"), method::REFILL_SITE),
    };
    let request = v1::SiteRequest { request: cluster.next_request_id(), pair, site, reason };
    Ok(cluster.call_write(&what, method, &request).await?.pairs)
}
