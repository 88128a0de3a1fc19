//! `regent partitions add`: installs the guards in both sites, and waits until they stream.

use std::path::PathBuf;
use std::time::Duration;

use regent_core::site::Side;
use regent_engine::postgres::dsn::Login;
use regent_engine::postgres::site::install::{Wish, add};
use regent_rpc::convert::pairs::pair_spec_in;
use regent_rpc::pb::v1;
use serde_json::json;

use super::{get, show};
use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Context as _, Outcome};

const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Options of `partitions add`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent partitions add shop --dsn user=admin --discard
  regent partitions add shop --dsn user=admin --second-dsn 'user=admin password=other'

It logs in at the primary of each site as a superuser, with the password from PGPASSWORD. It may be
repeated at any time. A refill goes on if you interrupt the wait for it.
")]
pub struct Args {
    /// The pair
    pair: String,
    /// Connection string of a superuser, without host and database
    #[arg(long, default_value = "")]
    dsn: String,
    /// The same for the second site; default: --dsn
    #[arg(long, value_name = "DSN")]
    second_dsn: Option<String>,
    /// Authority that signed the database servers; the command then uses TLS
    #[arg(long, env = "PGSSLROOTCERT", value_name = "FILE")]
    dsn_ca: Option<PathBuf>,
    /// Replace the rows that new tables have in the site that owns no partition
    #[arg(long)]
    discard: bool,
    /// Do not wait until both sites stream
    #[arg(long)]
    no_wait: bool,
}

fn login(args: &Args, side: Side, site: &v1::PairSite) -> Outcome<Option<(Login, String)>> {
    if site.primary.is_empty() {
        let why = format!("{} has no primary now", site.name);
        return if site.state == "lost" { Ok(None) } else { Err(CliError::refused(why)) };
    }
    let dsn = args.second_dsn.as_ref().filter(|_| side == Side::Second).unwrap_or(&args.dsn);
    let login = Login::new(dsn, args.dsn_ca.as_deref(), |name| std::env::var(name).ok());
    let login = login.or_usage(|| "cannot use this connection string".to_owned())?;
    if login.names_hosts() {
        return Err(CliError::usage("the connection string names a host")
            .hint("leave it out: Regent knows the primaries"));
    }
    Ok(Some((login, site.primary.clone())))
}

pub(super) async fn run(context: &Context, cluster: &Cluster, args: Args) -> Outcome {
    let pair = get(cluster, &args.pair).await?;
    let odd = || "the node answered with a malformed pair".to_owned();
    let spec = pair_spec_in(pair.spec.clone().unwrap_or_default()).or_internal(odd)?;
    let [first, second] = &pair.sites[..] else { return Err(CliError::internal(odd())) };
    let owns_all =
        |side: &Side| pair.partitions.iter().all(|it| it.owner == spec.sites[*side].as_str());
    let wish = Wish {
        spec: &spec,
        sites: [login(&args, Side::First, first)?, login(&args, Side::Second, second)?],
        sole_owner: Side::BOTH.into_iter().find(owns_all),
        discard: args.discard,
    };
    let added = add(wish, &|step| context.out.note(&step)).await.map_err(|error| {
        let error = CliError::refused(format!("cannot add the tables of {}", spec.name))
            .because(error.to_string());
        error.hint("mend that, and run the command again: it goes on where it has stopped")
    })?;
    if !args.no_wait && pair.sites.iter().all(|site| site.state != "lost") {
        // The log hears of a dropped subscription only a moment later.
        let refills = added.refills.filter(|side| pair.sites[*side as usize].state == "streaming");
        wait(context, cluster, &args.pair, refills).await?;
    }
    context.out.value(
        || json!({ "added": added.tables, "mended": added.mended }),
        || match (added.tables.len(), &added.mended[..]) {
            (0, []) => format!("all tables of {} are guarded and replicated already", spec.name),
            (0, mended) => format!("the guards are back: {}", mended.join(", ")),
            (count, _) => {
                format!("{count} more tables of {} are guarded and replicated", spec.name)
            }
        },
    );
    Ok(())
}

/// Waits until a hand-over could begin. `refills` is a site that must be seen to stop streaming first.
async fn wait(
    context: &Context,
    cluster: &Cluster,
    name: &str,
    mut refills: Option<Side>,
) -> Outcome {
    let mut said = String::new();
    loop {
        let pair = get(cluster, name).await?;
        refills.take_if(|side| {
            pair.sites.get(*side as usize).is_none_or(|site| site.state != "streaming")
        });
        if refills.is_none()
            && pair.busy.is_empty()
            && pair.sites.iter().all(|site| site.problem.is_empty())
        {
            return Ok(());
        }
        let now =
            pair.sites.iter().map(|site| format!("{}: {}", site.name, show::state_text(site)));
        let now = now.collect::<Vec<_>>().join("; ");
        if now != said
            && pair.sites.iter().all(|site| site.state != "unreported" || !said.is_empty())
        {
            context.out.note(&now);
        }
        said = now;
        tokio::time::sleep(LOOK_EVERY).await;
    }
}
