//! Implements `regent partitions add`. It installs the write guards at both sites (the two halves
//! of an active-active pair), and waits until the sites replicate to each other.

use std::path::PathBuf;
use std::time::Duration;

use regent_core::site::PairSide;
use regent_engine::postgres::dsn::DsnLogin;
use regent_engine::postgres::site::install::{
    AddTablesOutcome, AddTablesRequest, PendingSiteSync, add_tables,
};
use regent_rpc::convert::legacy_text;
use regent_rpc::convert::pairs::pair_spec_from_proto;
use regent_rpc::convert::string_enums::SiteState;
use regent_rpc::pb::v1;
use serde_json::json;

use super::{SiteArgs, get, send_site_request, show};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult, ErrorContext as _};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of repair passes: one for a reload already in progress, one for each of the two
/// replication streams if it is stuck, and one for rows that differ.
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
pub struct PartitionsAddArgs {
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

fn login(
    args: &PartitionsAddArgs,
    side: PairSide,
    site: &v1::PairSite,
) -> CliResult<Option<(DsnLogin, String)>> {
    if site.primary.is_empty() {
        let why = format!("{} currently has no primary", site.name);
        return if site.state() == SiteState::Lost {
            Ok(None)
        } else {
            Err(CliError::refused(why))
        };
    }
    let dsn = args.second_dsn.as_ref().filter(|_| side == PairSide::Second).unwrap_or(&args.dsn);
    let second = std::env::var("REGENT_SECOND_PASSWORD").ok().filter(|_| side == PairSide::Second);
    let variable = |name: &str| {
        second.clone().filter(|_| name == "PGPASSWORD").or_else(|| std::env::var(name).ok())
    };
    let login = DsnLogin::new(dsn, args.dsn_ca.as_deref(), variable);
    let login = login.or_usage(|| "cannot use this connection string".to_owned())?;
    if login.has_hosts() {
        return Err(CliError::usage("the connection string must not specify a host")
            .hint("remove the host; Regent connects to the current primary of each site"));
    }
    Ok(Some((login, site.primary.clone())))
}

/// Runs the setup once on both sites. Returns the pair's state from before the run, and what the
/// run changed.
async fn run_setup_pass(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &PartitionsAddArgs,
) -> CliResult<(v1::Pair, AddTablesOutcome)> {
    let pair = get(cluster, &args.pair).await?;
    let odd = || {
        "the coordinator returned an invalid description of the active-active \
        pair"
            .to_owned()
    };
    let spec = pair_spec_from_proto(pair.spec.clone().unwrap_or_default()).or_internal(odd)?;
    let [first, second] = &pair.sites[..] else { return Err(CliError::internal(odd())) };
    let owns_all =
        |side: &PairSide| pair.partitions.iter().all(|it| it.owner == spec.sites[*side].as_str());
    let wish = AddTablesRequest {
        spec: &spec,
        sites: [login(args, PairSide::First, first)?, login(args, PairSide::Second, second)?],
        sole_owner: PairSide::BOTH.into_iter().find(owns_all),
        discard: args.discard,
    };
    let added = add_tables(wish, &|step| context.out.note(&step)).await.map_err(|error| {
        let error =
            CliError::refused(format!("cannot set up replication for the tables of {}", spec.name))
                .with_cause_text(error.to_string());
        error.hint("fix the problem and run the command again; it continues from where it stopped")
    })?;
    Ok((pair, added))
}

/// Reloads sites whose rows differ after a schema migration, until both sites match. Returns the
/// names of the reloaded sites.
async fn reload_diverged_sites(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: &PartitionsAddArgs,
    first: Option<PendingSiteSync>,
) -> CliResult<Vec<String>> {
    let (mut unsettled, mut refilled, mut passes) = (first, Vec::new(), 0..MAX_PASSES);
    while let Some(PendingSiteSync { why, sites_to_refill }) = unsettled {
        let pair = get(cluster, &args.pair).await?;
        if passes.next().is_none() || args.no_wait {
            let hint = "run the command without --no-wait, so that each site reloads the other \
                 site's partitions; `regent verify` lists the rows that differ";
            return Err(CliError::refused(format!(
                "the data differs between the sites of {}",
                args.pair
            ))
            .with_cause_text(why)
            .hint(hint));
        }
        context.out.note(&why);
        for site in sites_to_refill.iter().map(|side| &pair.sites[*side as usize].name) {
            context.out.note(&format!("{site} is reloading the other site's partitions"));
            // `why` lists table names, so it can exceed the length limit of an audit reason.
            let reason = format!("after a migration, {why}").chars().take(200).collect();
            send_site_request(
                context,
                SiteArgs { pair: args.pair.clone(), site: site.clone(), reason },
                false,
            )
            .await?;
            refilled.push(site.clone());
        }
        wait(context, cluster, &args.pair, WaitCondition::Streams).await?;
        unsettled = run_setup_pass(context, cluster, args).await?.1.pending_sync;
    }
    Ok(refilled)
}

pub(super) async fn run(
    context: &CommandContext,
    cluster: &ClusterClient,
    args: PartitionsAddArgs,
) -> CliResult {
    let (pair, mut added) = run_setup_pass(context, cluster, &args).await?;
    let refilled =
        reload_diverged_sites(context, cluster, &args, added.pending_sync.take()).await?;
    if !args.no_wait && pair.sites.iter().all(|site| site.state() != SiteState::Lost) {
        // The coordinators learn of a dropped subscription only after a short delay.
        let refills = added
            .site_to_refill
            .filter(|side| pair.sites[*side as usize].state() == SiteState::Streaming);
        wait(context, cluster, &args.pair, WaitCondition::HandOvers { refills }).await?;
    }
    let name = &args.pair;
    context.out.print(
        || json!({ "added": added.tables, "mended": added.repaired_tables, "refilled": refilled }),
        || match (added.tables.len(), &added.repaired_tables[..]) {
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

/// The state of the active-active pair that the command waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WaitCondition {
    /// Both sites have finished loading their data, so changes stream between them.
    Streams,
    /// The pair is ready to hand over partitions. If `refills` is set, that site must first be seen
    /// to stop streaming.
    HandOvers { refills: Option<PairSide> },
}

async fn wait(
    context: &CommandContext,
    cluster: &ClusterClient,
    name: &str,
    awaited: WaitCondition,
) -> CliResult {
    let mut refills = match awaited {
        WaitCondition::Streams => None,
        WaitCondition::HandOvers { refills } => refills,
    };
    let mut last_status = String::new();
    loop {
        let pair = get(cluster, name).await?;
        refills.take_if(|side| {
            pair.sites.get(*side as usize).is_none_or(|site| site.state() != SiteState::Streaming)
        });
        let is_there = match awaited {
            // A stalled stream need not be detected here, because the next setup pass finds it.
            WaitCondition::Streams => {
                pair.sites.iter().all(|site| site.state() != SiteState::Refilling)
            }
            _ => pair.busy.is_empty() && pair.sites.iter().all(|site| site.problem.is_empty()),
        };
        if refills.is_none() && is_there {
            return Ok(());
        }
        // Until the agents notice this command's changes, they still report the advice to run it.
        // Hide that advice.
        let text = |site: &v1::PairSite| match legacy_text::advises_partitions_add(site) {
            true => show::site_state_text(&v1::PairSite { problem: String::new(), ..site.clone() }),
            false => show::site_state_text(site),
        };
        let now = pair.sites.iter().map(|site| format!("{}: {}", site.name, text(site)));
        let now = now.collect::<Vec<_>>().join("; ");
        if now != last_status
            && pair
                .sites
                .iter()
                .all(|site| site.state() != SiteState::Unreported || !last_status.is_empty())
        {
            context.out.note(&now);
        }
        last_status = now;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
