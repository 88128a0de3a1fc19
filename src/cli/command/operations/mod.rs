//! `regent operations`: lists, shows, watches and aborts operations such as failovers, restarts and
//! restores. It also lets an operator acknowledge a failover's data loss, or confirm that its old
//! primary has stopped.

mod watch;

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use super::election::ReadOptions;
use super::work;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::{json, role};

const OPERATION_KINDS: [&str; 15] = [
    "failover",
    "switchover",
    "restart",
    "reload",
    "reinit",
    "evacuation",
    "failback",
    "drill",
    "restore",
    "upgrade",
    "back",
    "discard",
    "hand-over",
    "takeover",
    "verify",
];

/// The verbs of `operations`.
#[derive(Debug, clap::Subcommand)]
pub enum OperationsCommand {
    /// List operations, such as failovers, switchovers, restarts, evacuations, drills and restores
    #[command(after_help = "\
Examples:
  regent operations list --open
  regent operations list orders --kind failover,switchover
")]
    List {
        /// Show only the operations of this service; default: all services
        #[arg(default_value = "", hide_default_value = true)]
        service: String,
        /// Show only the operations that are in progress
        #[arg(long)]
        open: bool,
        /// Show only these kinds of operation, such as failover,switchover
        #[arg(long, value_delimiter = ',', value_parser = OPERATION_KINDS, hide_possible_values = true)]
        kind: Vec<String>,
        #[command(flatten)]
        read: ReadOptions,
    },
    /// Show one operation, stage by stage
    Show {
        /// The service, or the number of an operation
        service: String,
        /// Number of the operation; default: the newest
        #[arg(default_value_t = 0, hide_default_value = true)]
        operation: u64,
        #[command(flatten)]
        read: ReadOptions,
    },
    /// Print the stages of operations as they start, and the changes of a service's primary
    Watch {
        /// Show only the operations of this service; default: all services
        #[arg(default_value = "", hide_default_value = true)]
        service: String,
    },
    /// Abort an operation, unless it has passed the point of no return
    Abort {
        /// The service, or the number of an operation
        service: String,
        /// Number of the operation; default: the one in progress
        ///
        /// Without a number, the command aborts the service's running restart, reload or reinit,
        /// and its running failover or switchover. If there is none, it aborts the service's only
        /// open operation.
        #[arg(default_value_t = 0, hide_default_value = true)]
        operation: u64,
        /// Reason for this action, which is recorded in the audit log
        #[arg(long)]
        reason: String,
    },
    /// Acknowledge that a failover lost commits, or confirm that its old primary has stopped, so
    /// that `regent status` stops reporting the problem
    Acknowledge {
        /// The service, or the number of a failover
        service: String,
        /// Number of the failover; default: all failovers of the service
        #[arg(default_value_t = 0, hide_default_value = true)]
        operation: u64,
        /// Confirm that the old primary has stopped. Without this flag, you acknowledge the lost
        /// commits
        #[arg(long)]
        primary_is_gone: bool,
        /// Reason for this action, which is recorded in the audit log
        #[arg(long)]
        reason: String,
    },
}

/// Runs a subcommand of `regent operations`.
pub async fn run(context: &CommandContext, verb: OperationsCommand) -> CliResult {
    let cluster = &ClusterClient::open(&context.globals)?;
    match verb {
        OperationsCommand::List { service, open, kind, read } => {
            let mut all =
                fetch(cluster, &service, open.then_some(u64::MAX), read.to_wire()).await?;
            all.operations
                .retain(|row| !(open && row.over) && (kind.is_empty() || kind.contains(&row.kind)));
            let rows = || all.operations.iter().map(role::operation_json).collect::<Vec<_>>();
            let value =
                || json!({ "stamp": json::response_stamp(&all.stamp), "operations": rows() });
            context.out.table(value, || role::operations_table(&all.operations));
            Ok(())
        }
        OperationsCommand::Show { service, operation, read } => {
            show(context, cluster, resolve_operation(cluster, service, operation).await?, read)
                .await
        }
        OperationsCommand::Watch { service } => watch::run(context, cluster, &service).await,
        OperationsCommand::Abort { service, operation, reason } => {
            abort(context, cluster, resolve_operation(cluster, service, operation).await?, reason)
                .await
        }
        OperationsCommand::Acknowledge { service, operation, primary_is_gone, reason } => {
            let (service, operation) = resolve_operation(cluster, service, operation).await?;
            let request = cluster.next_request_id();
            let request = v1::AcknowledgeFailoverRequest {
                request,
                service,
                operation,
                reason,
                primary_is_gone,
            };
            acknowledge(context, cluster, &request).await
        }
    }
}

async fn acknowledge(
    context: &CommandContext,
    cluster: &ClusterClient,
    request: &v1::AcknowledgeFailoverRequest,
) -> CliResult {
    let answer = cluster
        .call_write("acknowledge the failover", method::ACKNOWLEDGE_FAILOVER, request)
        .await?;
    let text = match (answer.changed, request.primary_is_gone) {
        (true, true) => "the old primary is now recorded as stopped",
        (true, false) => "the loss is acknowledged",
        (false, true) => {
            "no matching failover is waiting for confirmation that its old primary has stopped; \
             nothing was changed"
        }
        (false, false) => {
            "no matching failover has an unacknowledged loss of data; nothing was changed. To \
             confirm that an old primary has stopped, add --primary-is-gone"
        }
    };
    let service = &request.service;
    context.out.print(
        || {
            json!({
                "service": service,
                "changed": answer.changed,
                "stamp": json::response_stamp(&answer.stamp),
            })
        },
        || format!("{service}: {text}"),
    );
    Ok(())
}

/// Fetches all pages of the operations of one service, or of all services if `service` is empty.
pub async fn fetch(
    cluster: &ClusterClient,
    service: &str,
    open_since: Option<u64>,
    read: Option<v1::Read>,
) -> CliResult<v1::ListOperationsResponse> {
    let request = v1::ListOperationsRequest {
        service: service.to_owned(),
        read,
        all_kinds: true,
        open_since,
        ..v1::ListOperationsRequest::default()
    };
    cluster.list_all_pages("list the operations", method::LIST_OPERATIONS, request).await
}

/// Resolves the command's arguments to a service name and an operation ID. A single numeric
/// argument is an operation ID, unless a service with recorded operations has that name.
async fn resolve_operation(
    cluster: &ClusterClient,
    service: String,
    operation: u64,
) -> CliResult<(String, u64)> {
    let (Ok(id), 0) = (service.parse::<u64>(), operation) else { return Ok((service, operation)) };
    let all = fetch(cluster, "", None, None).await?.operations;
    if all.iter().any(|row| row.service == service) {
        return Ok((service, 0));
    }
    Ok((all.into_iter().find(|row| row.id == id).map(|row| row.service).unwrap_or_default(), id))
}

async fn show(
    context: &CommandContext,
    cluster: &ClusterClient,
    (service, operation): (String, u64),
    read: ReadOptions,
) -> CliResult {
    let what = if service.is_empty() {
        format!("show operation {operation}")
    } else {
        format!("show an operation of {service:?}")
    };
    let request =
        v1::ShowOperationRequest { service, operation, read: read.to_wire(), all_kinds: true };
    let answer = cluster.call(&what, method::SHOW_OPERATION, &request).await?;
    let row = answer.operation.unwrap_or_default();
    context.out.print(
        || json!({ "stamp": json::response_stamp(&answer.stamp), "operation": role::operation_json(&row) }),
        || role::operation_text(&row),
    );
    Ok(())
}

/// Chooses the operation to abort when no ID is given and no restart, reload or reinit is running.
/// Returns `None` to select the service's failover or switchover, and fails if the choice is
/// ambiguous.
fn default_abort_target<'a>(
    service: &str,
    open: &'a [v1::Operation],
) -> CliResult<Option<&'a v1::Operation>> {
    match open {
        _ if open.iter().any(role::is_role_change) => Ok(None),
        [] | [_] => Ok(open.first()),
        _ => {
            let names: Vec<_> = open.iter().map(|row| format!("{} {}", row.kind, row.id)).collect();
            Err(CliError::usage(format!("{service} has several open operations"))
                .with_cause_text(names.join(", "))
                .hint("specify the number of the operation to abort"))
        }
    }
}

async fn abort(
    context: &CommandContext,
    cluster: &ClusterClient,
    (service, operation): (String, u64),
    reason: String,
) -> CliResult {
    let mut open = fetch(cluster, &service, Some(u64::MAX), None).await?.operations;
    open.retain(|row| !row.over && row.service == service);
    // Abort a restart, reload or reinit first, because it would otherwise start its switchover
    // again. Active-active pairs and evacuations have no such operations.
    let has_work =
        !service.is_empty() && super::pairs::find(cluster, &service, None).await.is_empty();
    let was_work = has_work
        && work::abort_running_maintenance(context, cluster, &service, operation, &reason).await?;
    if was_work && operation != 0 {
        return Ok(());
    }
    let named = match operation {
        0 if was_work => None,
        0 => default_abort_target(&service, &open)?,
        id => open.iter().find(|row| row.id == id && !role::is_role_change(row)),
    };
    let what = match named {
        Some(row) => format!("{} {}", row.kind, row.id),
        None if operation != 0 && open.iter().all(|row| row.id != operation) => {
            format!("operation {operation}")
        }
        None => format!("the failover or switchover of {service}"),
    };
    let operation = named.map_or(operation, |row| row.id);
    let id = named.or_else(|| open.iter().rfind(|row| role::is_role_change(row))).map(|row| row.id);
    let request = v1::AbortOperationRequest {
        request: cluster.next_request_id(),
        service: service.clone(),
        operation,
        reason,
    };
    let answer =
        cluster.call_write(&format!("abort {what}"), method::ABORT_OPERATION, &request).await;
    // An error is expected after aborting a restart, reload or reinit, because usually no
    // switchover is running.
    let answer = match answer {
        Err(_) if was_work => {
            let open = fetch(cluster, &service, Some(u64::MAX), None).await?.operations;
            for row in open.iter().filter(|row| !row.over && role::is_role_change(row)) {
                context.out.note(&format!(
                    "{} {} could not be aborted, and is still running",
                    row.kind, row.id
                ));
            }
            return Ok(());
        }
        other => other?,
    };
    context.out.print(
        || json!({ "service": service, "operation": id, "stamp": json::response_stamp(&answer.stamp) }),
        || format!("{what} is aborted"),
    );
    Ok(())
}
