//! `regent switchover` and `regent failover`: change the primary of a service on an operator's
//! request.

use regent_core::state::version::PLACEMENT_LEVEL;
use regent_rpc::method;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::preview_role_change_request::Change;
use serde_json::json;

use super::election::ReadOptions;
use super::role_change_result::{self, RoleChangeWaitOptions};
use super::windows;
use super::work::{UNLOGGED_TABLES_NOTE, may_have_unlogged};
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::instant;
use crate::level::require_feature_level;
use crate::render::json;

/// Placeholder reason for a dry run without `--reason`.
const DRY_RUN_REASON: &str = "a dry run";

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
pub struct SwitchoverArgs {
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
    follow: RoleChangeWaitOptions,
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
pub struct FailoverArgs {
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
    follow: RoleChangeWaitOptions,
}

/// Fails if a target region is given but the cluster's feature level is too low for it. An older
/// coordinator would ignore the region and promote an instance anywhere.
async fn require_region_support(cluster: &ClusterClient, region: &str) -> CliResult {
    if region.is_empty() {
        return Ok(());
    }
    require_feature_level(cluster, "--to-region", PLACEMENT_LEVEL).await
}

/// Runs `regent switchover`.
pub async fn switchover(context: &CommandContext, args: SwitchoverArgs) -> CliResult {
    if let Some(at) = &args.at {
        context.out.note(UNLOGGED_TABLES_NOTE);
        let once = Some(v1::TimeSpan {
            from_ms: instant::parse(at, args.time_zone.as_deref(), instant::now_ms())?,
            until_ms: 0,
        });
        let SwitchoverArgs { service, to, to_region, reason, override_freeze, .. } = args;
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

    let cluster = ClusterClient::open(&context.globals)?;
    if may_have_unlogged(&cluster, &args.service).await {
        context.out.note(UNLOGGED_TABLES_NOTE);
    }
    require_region_support(&cluster, &args.to_region).await?;
    super::pause::warn_if_unstoppable(context, &cluster, &args.service).await;
    let request = v1::SwitchoverRequest {
        request: cluster.next_request_id(),
        service: args.service.clone(),
        to: args.to,
        reason: args.reason.unwrap_or_else(|| DRY_RUN_REASON.to_owned()),
        seen: None,
        to_region: args.to_region,
        override_freeze: args.override_freeze,
    };
    if args.follow.dry_run {
        return role_change_result::preview(context, &cluster, Change::Switchover(request)).await;
    }
    let change = Change::Switchover(request.clone());
    role_change_result::warn_of_unready_slots(context, &cluster, change).await;
    let answer = cluster
        .call_write(&format!("switch {} over", args.service), method::SWITCHOVER, &request)
        .await?;
    if args.follow.wait {
        let begun = (args.service.as_str(), answer.operation, &answer.stamp);
        return role_change_result::wait(context, &cluster, begun, args.follow.within).await;
    }
    print_started(context, &args.service, answer.operation, &answer.stamp);
    Ok(())
}

/// Runs `regent failover`.
pub async fn failover(context: &CommandContext, args: FailoverArgs) -> CliResult {
    if !args.yes && !args.follow.dry_run {
        context.out.note(UNLOGGED_TABLES_NOTE);
        return Err(CliError::usage(format!("no failover of {:?} was started", args.service))
            .with_cause_text(
                "a failover needs confirmation, because it forcibly stops the primary even if it \
                 is healthy",
            )
            .hint("add --yes to confirm; if the primary is healthy, use `regent switchover`"));
    }
    let cluster = ClusterClient::open(&context.globals)?;
    if may_have_unlogged(&cluster, &args.service).await {
        context.out.note(UNLOGGED_TABLES_NOTE);
    }
    require_region_support(&cluster, &args.to_region).await?;
    super::pause::warn_if_unstoppable(context, &cluster, &args.service).await;
    let may_ask = !(args.to.is_empty() && args.to_region.is_empty() || context.out.is_json());
    let request = v1::FailoverRequest {
        request: cluster.next_request_id(),
        service: args.service.clone(),
        to: args.to,
        reason: args.reason.unwrap_or_else(|| DRY_RUN_REASON.to_owned()),
        seen: None,
        to_region: args.to_region,
        override_freeze: args.override_freeze,
    };
    if args.follow.dry_run {
        return role_change_result::preview(context, &cluster, Change::Failover(request)).await;
    }
    let answer = cluster
        .call_write(&format!("fail {} over", args.service), method::FAILOVER, &request)
        .await?;
    if args.follow.wait {
        let begun = (args.service.as_str(), answer.operation, &answer.stamp);
        return role_change_result::wait(context, &cluster, begun, args.follow.within).await;
    }
    print_started(context, &args.service, answer.operation, &answer.stamp);
    if may_ask {
        super::approvals::show_pending_request(context, &cluster, &args.service, answer.operation)
            .await;
    }
    Ok(())
}

fn print_started(
    context: &CommandContext,
    service: &str,
    operation: u64,
    stamp: &Option<v1::Stamp>,
) {
    context.out.print(
        || json!({ "service": service, "operation": operation, "stamp": json::response_stamp(stamp) }),
        || format!("operation {operation} has started; see `regent operations watch {service}`"),
    );
}

/// Fetches the role state of one service, or of all if `service` is empty. Returns `None` on any
/// error, such as an older coordinator or a missing permission, so that commands that show roles
/// only as extra detail still succeed.
pub async fn try_fetch_roles(
    cluster: &ClusterClient,
    service: &str,
    read: &ReadOptions,
) -> Option<Vec<v1::Role>> {
    let (service, after) = (service.to_owned(), String::new());
    let request = v1::ListRolesRequest { service, read: read.to_wire(), after };
    Some(cluster.list_all_pages("list the roles", method::LIST_ROLES, request).await.ok()?.roles)
}
