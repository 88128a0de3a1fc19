//! `regent operations watch`: prints the progress of operations as it happens. Failovers and
//! switchovers of a service arrive on a stream, and all other operations are polled.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::super::pairs;
use crate::connect::ClusterClient;
use crate::context::CommandContext;
use crate::error::{CliErrorKind, CliResult};
use crate::render::role;

/// Interval between polls. An operation's record lists all its phases, so a longer interval would
/// not miss any.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The last printed message of the role stream. Every line of JSON output repeats its content.
type LastRoleMessage = Mutex<v1::WatchOperationsResponse>;

pub(super) async fn run(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
) -> CliResult {
    let has_role = !service.is_empty() && pairs::find(cluster, service, None).await.is_empty();
    let last = LastRoleMessage::default();
    tokio::select! {
        result = follow_role(context, cluster, service, &last), if has_role => result,
        result = poll(context, cluster, service, has_role.then_some(&last)) => result,
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}

/// Prints the current phase of each running operation, and then every new phase. If `last` is
/// given, failovers and switchovers are skipped, because the role stream reports them.
async fn poll(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    last: Option<&LastRoleMessage>,
) -> CliResult {
    let (mut since, mut printed, mut is_cut_off) = (None, BTreeMap::new(), false);
    loop {
        let all = match super::fetch(cluster, service, since.or(Some(u64::MAX)), None).await {
            // Keep watching while the coordinators have no Raft leader.
            Err(error) if since.is_some() && error.kind == CliErrorKind::Unreachable => {
                if !std::mem::replace(&mut is_cut_off, true) {
                    context.out.note("warning: the leading coordinator is unreachable; retrying");
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            other => other?,
        };
        let (revision, before) =
            (all.stamp.unwrap_or_default().revision, std::mem::take(&mut printed));
        for row in all.operations.iter().filter(|row| last.is_none() || !role::is_role_change(row))
        {
            let key = (row.service.clone(), row.id);
            let known = match (before.get(&key), since) {
                (Some((_, phase)), _) if *phase == row.phase => row.history.len(),
                (Some((count, _)), _) => usize::min(*count, row.history.len().saturating_sub(1)),
                (None, Some(since)) if row.id > since => 0,
                (None, _) => row.history.len().saturating_sub(usize::from(!row.over)),
            };
            if known < row.history.len() {
                let seen =
                    last.map(|last| last.lock().unwrap_or_else(PoisonError::into_inner).clone());
                let value = || json_line(revision, &seen.unwrap_or_default(), Some(row));
                context.out.print(value, || stages_text(row, known));
            }
            printed.insert(key, (row.history.len(), row.phase.clone()));
        }
        (since, is_cut_off) = (Some(revision), false);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn stages_text(row: &v1::Operation, known: usize) -> String {
    let of = if row.service.is_empty() { String::new() } else { format!(" {}:", row.service) };
    let stage = |began: &v1::PhaseBegan| {
        format!("r{}{of} {} {}: {}", began.revision.max(row.id), row.kind, row.id, began.phase)
    };
    let lines: Vec<_> = row.history.iter().skip(known).map(stage).collect();
    let end = row.end.as_ref().map(|why| format!(" ({})", why.text)).unwrap_or_default();
    lines.join("\n") + &end
}

/// Builds one line of JSON output, in which `operation` is the latest failover or switchover, and
/// `changed` is the operation that caused this line.
fn json_line(
    revision: u64,
    seen: &v1::WatchOperationsResponse,
    changed: Option<&v1::Operation>,
) -> Value {
    json!({
        "revision": revision,
        "role": seen.role.as_ref().map(role::role_json),
        "operation": seen.operation.as_ref().map(role::operation_json),
        "changed": changed.map(role::operation_json),
    })
}

/// Prints every change of the service's primary or of its failover or switchover. Each message
/// contains the full state, so a broken stream is simply reopened on another coordinator. Repeated
/// states are not printed.
async fn follow_role(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    last: &LastRoleMessage,
) -> CliResult {
    loop {
        let request = v1::WatchOperationsRequest { service: service.to_owned() };
        let mut stream = cluster
            .stream(&format!("watch {service:?}"), method::WATCH_OPERATIONS, &request)
            .await?;
        while let Ok(Some(message)) = stream.message().await {
            let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
            if last.stamp.is_none()
                || (&last.role, &last.operation) != (&message.role, &message.operation)
            {
                print(context, service, &message);
                *last = message;
            }
        }
        cluster.prefer_next_endpoint();
        // Avoid a busy loop if a coordinator closes every stream immediately.
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn print(context: &CommandContext, service: &str, seen: &v1::WatchOperationsResponse) {
    let revision = seen.stamp.unwrap_or_default().revision;
    context.out.print(
        || json_line(revision, seen, seen.operation.as_ref()),
        || {
            let Some(found) = &seen.role else {
                return format!("r{revision} {service}: no agent has started");
            };
            let primary = if found.holder.is_empty() { "no instance" } else { &found.holder };
            let operation = seen.operation.as_ref().filter(|row| !row.over);
            let operation =
                operation.map(|row| format!(", {} {}: {}", row.kind, row.id, row.phase));
            let note = role::role_warnings(found);
            let note = if note.is_empty() { note } else { format!(" ({note})") };
            let operation = operation.unwrap_or_default();
            format!("r{revision} {service}: {primary} is primary{operation}{note}")
        },
    );
}
