//! `regent operations watch`. The role of a service comes in a stream, and the other operations are polled.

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

/// A record lists all its stages, so a slower poll would miss none.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// What the stream has sent last. Each line of JSON repeats it.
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

/// Prints the present stage of each open operation, and then each new stage. With `last`, the stream has the
/// role changes.
async fn poll(
    context: &CommandContext,
    cluster: &ClusterClient,
    service: &str,
    last: Option<&LastRoleMessage>,
) -> CliResult {
    let (mut since, mut printed, mut is_cut_off) = (None, BTreeMap::new(), false);
    loop {
        let all = match super::fetch(cluster, service, since.or(Some(u64::MAX)), None).await {
            // A watch outlasts a time without a leader.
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

/// `operation` is the newest role change, and `changed` the operation that this line is about.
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

/// Each message is the whole of it, so after a break the watch just begins anew elsewhere; what was
/// printed last is not printed again.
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
        cluster.prefer_next();
        // A node that ends each watch at once must not be asked in a hot loop.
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
