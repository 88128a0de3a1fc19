//! `regent partitions ...`: active-active databases of two sites.

mod add;
mod check;
pub mod declared;
mod hand_over;
pub mod show;

use regent_core::state::version::PAIRS_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;

use super::election::Read;
use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};
use crate::level::needs_level;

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

async fn open(context: &Context) -> Outcome<Cluster> {
    let cluster = Cluster::open(&context.globals)?;
    needs_level(&cluster, "a pair of sites", PAIRS_LEVEL).await?;
    Ok(cluster)
}

fn unknown(name: &str) -> CliError {
    CliError::refused(format!("there is no pair {name:?}"))
        .hint("`regent partitions list` shows those there are")
}

async fn list(cluster: &Cluster, name: &str, read: Option<v1::Read>) -> Outcome<Vec<v1::Pair>> {
    let request = v1::ListPairsRequest { name: name.to_owned(), read };
    Ok(cluster.call("list the pairs", method::LIST_PAIRS, &request).await?.pairs)
}

async fn get(cluster: &Cluster, name: &str) -> Outcome<v1::Pair> {
    list(cluster, name, None).await?.pop().filter(|_| !name.is_empty()).ok_or_else(|| unknown(name))
}

/// The pair with this name, or all pairs, for verbs that are mainly about services. An older cluster has
/// none.
pub async fn find(cluster: &Cluster, name: &str, read: Option<v1::Read>) -> Vec<v1::Pair> {
    list(cluster, name, read).await.unwrap_or_default()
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
