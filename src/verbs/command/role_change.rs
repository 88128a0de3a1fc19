//! `regent switchover` and `regent failover`, which change the primary.

use regent_core::state::version::PLACEMENT_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::preview_role_change_request::Change;
use serde_json::json;

use super::election::Read;
use super::goal::{self, Follow};
use super::windows;
use super::work::{UNLOGGED, may_have_unlogged};
use crate::connect::Cluster;
use crate::context::Context;
use crate::error::{CliError, Outcome};
use crate::instant;
use crate::level::needs_level;
use crate::render::json;

/// The reason of a dry run that names none.
const DRY_RUN: &str = "a dry run";

/// Options of `switchover`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent switchover orders --reason upgrade
  regent switchover orders --to orders-b --reason upgrade
  regent switchover orders --to-region us --dry-run
  regent switchover orders --to-region us --reason storm --wait
  regent switchover orders --at '2027-03-06 03:00' --time-zone Europe/Berlin --reason kernel

The old primary runs a checkpoint and shuts down before a standby is promoted, so no acknowledged
commit is lost. Unlogged tables are empty afterwards, because they are not replicated.
")]
pub struct Switchover {
    /// Name of the service
    pub service: String,
    /// Instance to make primary; default: the best candidate
    #[arg(long, value_name = "INSTANCE", default_value = "", hide_default_value = true)]
    pub to: String,
    /// Promote the best instance in this region
    #[arg(
        long,
        value_name = "REGION",
        default_value = "",
        hide_default_value = true,
        conflicts_with = "to"
    )]
    pub to_region: String,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long, required_unless_present = "dry_run")]
    pub reason: Option<String>,
    /// Schedule the switchover: +2h, 2027-03-06T03:00Z, or a date and time in --time-zone
    #[arg(long, value_name = "TIME", conflicts_with_all = ["dry_run", "wait"])]
    pub at: Option<String>,
    /// Time zone of --at, such as Europe/Berlin
    #[arg(long, value_name = "NAME", requires = "at")]
    pub time_zone: Option<String>,
    /// Start even during a change freeze (see `regent freeze`)
    #[arg(long, alias = "override")]
    pub override_freeze: bool,
    #[command(flatten)]
    follow: Follow,
}

/// Options of `failover`.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  regent failover orders --reason fire --yes
  regent failover orders --to orders-b --dry-run
  regent failover orders --to orders-b --reason fire --yes --wait

Use a failover when the primary is down or unreachable. If it is healthy, use `regent switchover`.
A switchover that is in progress becomes a failover.

Regent waits briefly for the instance in --to, and prefers it unless that would lose data. In
quorum mode, a failover to another region that could lose commits waits for approval before the
primary is fenced. If only quarantined (untrusted) instances are left, promoting one also needs
approval.
")]
pub struct Failover {
    /// Name of the service
    pub service: String,
    /// Instance to make primary, if possible; default: the best candidate
    #[arg(long, value_name = "INSTANCE", default_value = "", hide_default_value = true)]
    pub to: String,
    /// Promote an instance in this region, if possible
    #[arg(
        long,
        value_name = "REGION",
        default_value = "",
        hide_default_value = true,
        conflicts_with = "to"
    )]
    pub to_region: String,
    /// Reason for this action, which is recorded in the audit log
    #[arg(long, required_unless_present = "dry_run")]
    pub reason: Option<String>,
    /// Confirm that the current primary is to be fenced (forcibly stopped), even if it is healthy
    #[arg(long)]
    pub yes: bool,
    /// Start even during a change freeze (see `regent freeze`)
    #[arg(long, alias = "override")]
    pub override_freeze: bool,
    #[command(flatten)]
    follow: Follow,
}

/// An older node would overlook the region, and choose an instance anywhere.
async fn knows_regions(cluster: &Cluster, region: &str) -> Outcome {
    if region.is_empty() {
        return Ok(());
    }
    needs_level(cluster, "--to-region", PLACEMENT_LEVEL).await
}

/// Runs `switchover`.
pub async fn switchover(context: &Context, args: Switchover) -> Outcome {
    if let Some(at) = &args.at {
        context.out.note(UNLOGGED);
        let once = Some(v1::TimeSpan {
            from_ms: instant::parse(at, args.time_zone.as_deref(), instant::now_ms())?,
            until_ms: 0,
        });
        let Switchover { service, to, to_region, reason, override_freeze, .. } = args;
        let spec = v1::WindowSpec {
            kind: "switchover".to_owned(),
            services: vec![service],
            once,
            to,
            to_region,
            reason: reason.unwrap_or_default(),
            override_freeze,
            ..Default::default()
        };
        return windows::add(context, spec).await;
    }

    let cluster = Cluster::open(&context.globals)?;
    if may_have_unlogged(&cluster, &args.service).await {
        context.out.note(UNLOGGED);
    }
    knows_regions(&cluster, &args.to_region).await?;
    super::pause::warn_if_unstoppable(context, &cluster, &args.service).await;
    let request = v1::SwitchoverRequest {
        request: cluster.request(),
        service: args.service.clone(),
        to: args.to,
        reason: args.reason.unwrap_or_else(|| DRY_RUN.to_owned()),
        seen: None,
        to_region: args.to_region,
        override_freeze: args.override_freeze,
    };
    if args.follow.dry_run {
        return goal::preview(context, &cluster, Change::Switchover(request)).await;
    }
    let answer = cluster
        .call(&format!("switch {} over", args.service), method::SWITCHOVER, &request)
        .await?;
    if args.follow.wait {
        let begun = (args.service.as_str(), answer.operation, &answer.stamp);
        return goal::wait(context, &cluster, begun, args.follow.within).await;
    }
    begun(context, &args.service, answer.operation, &answer.stamp);
    Ok(())
}

/// Runs `failover`.
pub async fn failover(context: &Context, args: Failover) -> Outcome {
    if !args.yes && !args.follow.dry_run {
        context.out.note(UNLOGGED);
        return Err(CliError::usage(format!("no failover of {:?} was started", args.service))
            .because(
                "a failover needs confirmation, because it forcibly stops the primary even if it \
                 is healthy",
            )
            .hint("add --yes to confirm; if the primary is healthy, use `regent switchover`"));
    }
    let cluster = Cluster::open(&context.globals)?;
    if may_have_unlogged(&cluster, &args.service).await {
        context.out.note(UNLOGGED);
    }
    knows_regions(&cluster, &args.to_region).await?;
    super::pause::warn_if_unstoppable(context, &cluster, &args.service).await;
    let may_ask = !(args.to.is_empty() && args.to_region.is_empty() || context.out.is_json());
    let request = v1::FailoverRequest {
        request: cluster.request(),
        service: args.service.clone(),
        to: args.to,
        reason: args.reason.unwrap_or_else(|| DRY_RUN.to_owned()),
        seen: None,
        to_region: args.to_region,
        override_freeze: args.override_freeze,
    };
    if args.follow.dry_run {
        return goal::preview(context, &cluster, Change::Failover(request)).await;
    }
    let answer =
        cluster.call(&format!("fail {} over", args.service), method::FAILOVER, &request).await?;
    if args.follow.wait {
        let begun = (args.service.as_str(), answer.operation, &answer.stamp);
        return goal::wait(context, &cluster, begun, args.follow.within).await;
    }
    begun(context, &args.service, answer.operation, &answer.stamp);
    if may_ask {
        super::approvals::show_if_asked(context, &cluster, &args.service, answer.operation).await;
    }
    Ok(())
}

fn begun(context: &Context, service: &str, operation: u64, stamp: &Option<v1::Stamp>) {
    context.out.value(
        || json!({ "service": service, "operation": operation, "stamp": json::stamp(stamp) }),
        || format!("operation {operation} has started; see `regent operations watch {service}`"),
    );
}

/// The roles of all services, or of one, for verbs whose own answer is another: `None` when they
/// cannot be had (an older node, a certificate without the right), which must not spoil that answer.
pub async fn roles(cluster: &Cluster, service: &str, read: &Read) -> Option<Vec<v1::Role>> {
    let (service, after) = (service.to_owned(), String::new());
    let request = v1::ListRolesRequest { service, read: read.to_wire(), after };
    Some(cluster.list("list the roles", method::LIST_ROLES, request).await.ok()?.roles)
}
