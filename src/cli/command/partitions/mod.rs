//! `regent partitions ...`: active-active databases of two sites.

mod add;
mod check;
mod hand_over;

use regent_rpc::method;
use regent_rpc::pb::v1;
pub use regent_verbs::command::pairs::{declared, find, show};
use regent_verbs::command::pairs::{get, list, open, unknown};

use super::election::Read;
use crate::context::Context;
use crate::error::Outcome;

/// The verbs of `partitions`.
#[derive(Debug, clap::Subcommand)]
pub enum Verb {
    /// Read a schema, and print what each table lacks, with the statements that mend it
    Check(check::CheckArgs),
    /// Guard and replicate the tables of a pair: at first, and after each migration
    Add(add::Args),
    /// Show the owner of each partition, and the state of both sites
    List {
        /// Only this pair; default: all
        #[arg(default_value = "", hide_default_value = true)]
        pair: String,
        #[command(flatten)]
        read: Read,
    },
    /// Hand a partition over to the other site, without a loss
    Move(hand_over::Args),
    /// Ask approvers to give a site up, so that the other one writes all partitions
    Takeover(OfSite),
    /// Have a site load the other one's partitions again. A lost site then exports nothing
    Refill(OfSite),
}

/// Options of the verbs for one site.
#[derive(Debug, clap::Args)]
pub struct OfSite {
    /// The pair
    pair: String,
    /// The site that is given up, or refilled
    site: String,
    /// Reason, for the audit chain
    #[arg(long)]
    reason: String,
}

/// Runs `partitions`.
pub async fn run(context: &Context, verb: Verb) -> Outcome {
    match verb {
        Verb::Check(args) => check::run(context, args).await,
        Verb::Add(args) => add::run(context, &open(context).await?, args).await,
        Verb::Move(args) => hand_over::run(context, &open(context).await?, args).await,
        Verb::List { pair, read } => {
            let pairs = list(&open(context).await?, &pair, read.to_wire()).await?;
            if pairs.is_empty() && !pair.is_empty() {
                return Err(unknown(&pair));
            }
            show::pairs(context, &pairs);
            Ok(())
        }
        Verb::Takeover(args) => {
            let pairs = of_site(context, args, true).await?;
            pairs.iter().try_for_each(|pair| show::question(context, pair))
        }
        Verb::Refill(args) => {
            show::pairs(context, &of_site(context, args, false).await?);
            Ok(())
        }
    }
}

async fn of_site(context: &Context, args: OfSite, is_takeover: bool) -> Outcome<Vec<v1::Pair>> {
    let (cluster, OfSite { pair, site, reason }) = (open(context).await?, args);
    let (what, method) = match is_takeover {
        true => (format!("ask to give {site} up"), method::ASK_TAKEOVER),
        false => (format!("refill {site}"), method::REFILL_SITE),
    };
    let request = v1::SiteRequest { request: cluster.request(), pair, site, reason };
    Ok(cluster.call(&what, method, &request).await?.pairs)
}
