//! `regent partitions add`: installs the guards in both sites, and waits until they stream.

use std::path::PathBuf;
use std::time::Duration;

use regent_core::site::Side;
use regent_engine::postgres::dsn::Login;
use regent_engine::postgres::site::install::{Added, Unsettled, Wish, add};
use regent_rpc::convert::pairs::pair_spec_in;
use regent_rpc::convert::sentences;
use regent_rpc::convert::words::SiteState;
use regent_rpc::pb::v1;
use serde_json::json;

use super::{OfSite, get, of_site, show};
use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Context as _, Outcome};

const LOOK_EVERY: Duration = Duration::from_millis(100);
/// One for a refill under way, one for each stuck stream, and one for rows that differ.
const MAX_PASSES: usize = 4;

/// Options of `partitions add`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent partitions add shop --dsn user=admin --discard
  regent partitions add shop --dsn user=admin --second-dsn user=admin2

The command logs in to the primary of each site as a superuser, with the password from PGPASSWORD.
For the second site, REGENT_SECOND_PASSWORD takes precedence. You can run the command again at any
time. It compares the rows of the tables that a schema migration has changed. If they differ, it
refills the sites: a site reloads the other site's partitions. A refill continues even if you
interrupt the command.
")]
pub struct Args {
    /// Name of the pair (the two sites that replicate to each other)
    pair: String,
    /// Connection string of a superuser, without host and database
    #[arg(long, default_value = "")]
    dsn: String,
    /// Connection string for the second site [default: the value of --dsn]
    #[arg(long, value_name = "DSN")]
    second_dsn: Option<String>,
    /// CA certificate of the database servers; enables TLS
    #[arg(long, env = "PGSSLROOTCERT", value_name = "FILE")]
    dsn_ca: Option<PathBuf>,
    /// Delete the existing rows of the newly added tables at the site that owns no partition (that
    /// may write no rows); they are replaced with the other site's rows
    #[arg(long)]
    discard: bool,
    /// Do not wait until both sites are replicating
    #[arg(long)]
    no_wait: bool,
}

fn login(args: &Args, side: Side, site: &v1::PairSite) -> Outcome<Option<(Login, String)>> {
    if site.primary.is_empty() {
        let why = format!("{} currently has no primary", site.name);
        return if site.state() == SiteState::Lost {
            Ok(None)
        } else {
            Err(CliError::refused(why))
        };
    }
    let dsn = args.second_dsn.as_ref().filter(|_| side == Side::Second).unwrap_or(&args.dsn);
    let second = std::env::var("REGENT_SECOND_PASSWORD").ok().filter(|_| side == Side::Second);
    let variable = |name: &str| {
        second.clone().filter(|_| name == "PGPASSWORD").or_else(|| std::env::var(name).ok())
    };
    let login = Login::new(dsn, args.dsn_ca.as_deref(), variable);
    let login = login.or_usage(|| "cannot use this connection string".to_owned())?;
    if login.names_hosts() {
        return Err(CliError::usage("the connection string must not specify a host")
            .hint("remove the host; Regent connects to the current primary of each site"));
    }
    Ok(Some((login, site.primary.clone())))
}

/// One pass over both sites, with the pair as it was before.
async fn pass(context: &Context, cluster: &Cluster, args: &Args) -> Outcome<(v1::Pair, Added)> {
    let pair = get(cluster, &args.pair).await?;
    let odd = || {
        "the coordinator returned an invalid description of the active-active \
        pair"
            .to_owned()
    };
    let spec = pair_spec_in(pair.spec.clone().unwrap_or_default()).or_internal(odd)?;
    let [first, second] = &pair.sites[..] else { return Err(CliError::internal(odd())) };
    let owns_all =
        |side: &Side| pair.partitions.iter().all(|it| it.owner == spec.sites[*side].as_str());
    let wish = Wish {
        spec: &spec,
        sites: [login(args, Side::First, first)?, login(args, Side::Second, second)?],
        sole_owner: Side::BOTH.into_iter().find(owns_all),
        discard: args.discard,
    };
    let added = add(wish, &|step| context.out.note(&step)).await.map_err(|error| {
        let error =
            CliError::refused(format!("cannot set up replication for the tables of {}", spec.name))
                .because(error.to_string());
        error.hint("fix the problem and run the command again; it continues from where it stopped")
    })?;
    Ok((pair, added))
}

/// Refills the sites that a migration has left different, until their rows are equal. Returns these sites.
async fn settle(
    context: &Context,
    cluster: &Cluster,
    args: &Args,
    first: Option<Unsettled>,
) -> Outcome<Vec<String>> {
    let (mut unsettled, mut refilled, mut passes) = (first, Vec::new(), 0..MAX_PASSES);
    while let Some(Unsettled { why, refills }) = unsettled {
        let pair = get(cluster, &args.pair).await?;
        if passes.next().is_none() || args.no_wait {
            let hint = "run the command without --no-wait, so that each site reloads the other \
                 site's partitions; `regent verify` lists the rows that differ";
            return Err(CliError::refused(format!(
                "the data differs between the sites of {}",
                args.pair
            ))
            .because(why)
            .hint(hint));
        }
        context.out.note(&why);
        for site in refills.iter().map(|side| &pair.sites[*side as usize].name) {
            context.out.note(&format!("{site} is reloading the other site's partitions"));
            // The cause names tables, and so can be longer than a reason may be.
            let reason = format!("after a migration, {why}").chars().take(200).collect();
            of_site(context, OfSite { pair: args.pair.clone(), site: site.clone(), reason }, false)
                .await?;
            refilled.push(site.clone());
        }
        wait(context, cluster, &args.pair, Awaited::Streams).await?;
        unsettled = pass(context, cluster, args).await?.1.unsettled;
    }
    Ok(refilled)
}

pub(super) async fn run(context: &Context, cluster: &Cluster, args: Args) -> Outcome {
    let (pair, mut added) = pass(context, cluster, &args).await?;
    let refilled = settle(context, cluster, &args, added.unsettled.take()).await?;
    if !args.no_wait && pair.sites.iter().all(|site| site.state() != SiteState::Lost) {
        // The log hears of a dropped subscription only a moment later.
        let refills =
            added.refills.filter(|side| pair.sites[*side as usize].state() == SiteState::Streaming);
        wait(context, cluster, &args.pair, Awaited::HandOvers { refills }).await?;
    }
    let name = &args.pair;
    context.out.value(
        || json!({ "added": added.tables, "mended": added.mended, "refilled": refilled }),
        || match (added.tables.len(), &added.mended[..]) {
            (0, _) if !refilled.is_empty() => {
                format!(
                    "the sites of {name} have the same data again, after a refill of {} (a reload \
                     of the other site's partitions)",
                    refilled.join(" and ")
                )
            }
            (0, []) => format!("all tables of {name} already have write guards and are replicated"),
            (0, mended) => format!("restored the write guards: {}", mended.join(", ")),
            (count, _) => {
                format!("{count} more tables of {name} now have write guards and are replicated")
            }
        },
    );
    Ok(())
}

/// What the command waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Awaited {
    /// Both sites stream.
    Streams,
    /// A hand-over could begin. `refills` is a site that must be seen to stop streaming first.
    HandOvers { refills: Option<Side> },
}

async fn wait(context: &Context, cluster: &Cluster, name: &str, awaited: Awaited) -> Outcome {
    let mut refills = match awaited {
        Awaited::Streams => None,
        Awaited::HandOvers { refills } => refills,
    };
    let mut said = String::new();
    loop {
        let pair = get(cluster, name).await?;
        refills.take_if(|side| {
            pair.sites.get(*side as usize).is_none_or(|site| site.state() != SiteState::Streaming)
        });
        let is_there = match awaited {
            // The next pass finds a stream that is stalled too.
            Awaited::Streams => pair.sites.iter().all(|site| site.state() != SiteState::Refilling),
            _ => pair.busy.is_empty() && pair.sites.iter().all(|site| site.problem.is_empty()),
        };
        if refills.is_none() && is_there {
            return Ok(());
        }
        // Until the agents have seen this command's work, their problem is the advice to run it.
        let text = |site: &v1::PairSite| match sentences::advises_partitions_add(site) {
            true => show::state_text(&v1::PairSite { problem: String::new(), ..site.clone() }),
            false => show::state_text(site),
        };
        let now = pair.sites.iter().map(|site| format!("{}: {}", site.name, text(site)));
        let now = now.collect::<Vec<_>>().join("; ");
        if now != said
            && pair
                .sites
                .iter()
                .all(|site| site.state() != SiteState::Unreported || !said.is_empty())
        {
            context.out.note(&now);
        }
        said = now;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
