//! `regent notify`: sends test alerts to the notification receivers, and shows open alerts and
//! undelivered notifications. See docs/notifications.md.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::json;

use crate::connect::{ClusterClient, error_from_status};
use crate::context::CommandContext;
use crate::error::{CliError, CliResult};
use crate::render::health;
use crate::render::table::TextTable;

/// Timeout for one coordinator's test, which sends two messages and waits up to 15 s for each.
const TEST_TIMEOUT: Duration = Duration::from_secs(35);
const ADD_RECEIVER_HINT: &str = "add [[notify.receivers]] to the configuration file of every coordinator, \
    and restart the coordinators one at a time";

/// The verbs of `notify`.
#[derive(Debug, clap::Subcommand)]
pub enum NotifyCommand {
    /// Send a test alert, and then its resolution, from every coordinator to the notification
    /// receivers
    Test {
        /// Test only this notification receiver, by its name in the coordinators' configuration
        receiver: Option<String>,
    },
    /// Show the open alerts, and the undelivered notifications of each receiver
    Status,
}

/// Runs a subcommand of `regent notify`.
pub async fn run(context: &CommandContext, verb: NotifyCommand) -> CliResult {
    let cluster = ClusterClient::open(&context.globals)?;
    match verb {
        NotifyCommand::Test { receiver } => test(context, &cluster, receiver).await,
        NotifyCommand::Status => status(context, &cluster).await,
    }
}

async fn test(
    context: &CommandContext,
    cluster: &ClusterClient,
    receiver: Option<String>,
) -> CliResult {
    let members =
        cluster.call("list the coordinators", method::STATUS, &v1::StatusRequest {}).await?.members;
    context.out.note("Every coordinator sends a test alert. A receiver has 15 s to answer.");
    let receiver_name = receiver.as_deref().unwrap_or_default();
    let tests = Vec::from_iter(
        members.iter().map(|it| test_from_coordinator(cluster, &it.address, receiver_name)),
    );
    let answers = join_all(tests).await;
    let names: BTreeSet<_> = answers.iter().flatten().flat_map(BTreeMap::keys).cloned().collect();
    if names.is_empty() {
        let what = receiver.map_or("a receiver".to_owned(), |it| format!("the receiver {it}"));
        let none = CliError::refused(format!("no coordinator is configured with {what}"))
            .hint(ADD_RECEIVER_HINT);
        return Err(answers.into_iter().find_map(Result::err).unwrap_or(none));
    }
    let (mut rows, mut lines, mut failed_count) = (Vec::new(), Vec::new(), 0);
    for name in &names {
        for (member, answer) in members.iter().zip(&answers) {
            let problem = match answer.as_ref().map(|it| it.get(name)) {
                Ok(Some(problem)) => problem.clone(),
                Ok(None) => {
                    "this receiver is missing from the coordinator's configuration file".to_owned()
                }
                Err(error) => super::status::screen::one_line_summary(error),
            };
            let (node, is_ok) = (member.id, problem.is_empty());
            failed_count += usize::from(!is_ok);
            let word = if is_ok { "accepted" } else { "FAILED: " };
            lines.push(format!("{name}, from coordinator {node}: {word}{problem}"));
            rows.push(
                json!({ "receiver": name, "node": node, "accepted": is_ok, "problem": problem }),
            );
        }
    }
    context.out.print_styled(|| json!({ "tests": rows }), || lines.join("\n"));
    match failed_count {
        0 => Ok(()),
        _ => Err(CliError::refused(format!("{failed_count} of {} tests failed", rows.len())).hint(
            "only the leader sends notifications, so while a coordinator that failed the test is \
             the leader, notifications to that receiver are delayed",
        )),
    }
}

async fn test_from_coordinator(
    cluster: &ClusterClient,
    address: &str,
    receiver: &str,
) -> CliResult<BTreeMap<String, String>> {
    let (endpoint, channel) = cluster.coordinator_at(address)?;
    let request = v1::TestReceiversRequest { receiver: receiver.to_owned() };
    let answer = method::TEST_RECEIVERS.call_within(channel, &request, Some(TEST_TIMEOUT)).await;
    Ok(answer
        .map_err(|it| error_from_status("run the test", &endpoint, &it))?
        .into_inner()
        .problems)
}

/// Fetches the open alerts and the delivery status of each notification receiver.
pub async fn fetch_alerts(cluster: &ClusterClient) -> CliResult<v1::ListAlertsResponse> {
    cluster.call("list the alerts", method::LIST_ALERTS, &v1::ListAlertsRequest {}).await
}

async fn status(context: &CommandContext, cluster: &ClusterClient) -> CliResult {
    let found = fetch_alerts(cluster).await?;
    context.out.print_styled(|| as_json(&found), || as_text(&found));
    Ok(())
}

/// Converts the alerts and receivers to the JSON output format.
pub fn as_json(found: &v1::ListAlertsResponse) -> serde_json::Value {
    let alerts = Vec::from_iter(found.alerts.iter().map(|it| {
        let v1::OpenAlert { id, kind, severity, opened_at_ms, title } = it;
        json!({ "id": id, "kind": kind, "severity": severity, "opened_at_ms": opened_at_ms, "title": title })
    }));
    let receivers = Vec::from_iter(found.receivers.iter().map(|it| {
        json!({
            "name": it.name, "pending": it.pending, "oldest_at_ms": it.oldest_at_ms,
            "dropped": it.dropped, "problem": it.problem,
        })
    }));
    json!({ "alerts": alerts, "receivers": receivers })
}

fn as_text(found: &v1::ListAlertsResponse) -> String {
    if found.receivers.is_empty() {
        return format!(
            "No notification receiver is configured, so Regent raises no alerts.\nNext: {ADD_RECEIVER_HINT}"
        );
    }
    let ago = |at_ms: u64| {
        format!("{} ago", health::format_duration(crate::instant::now_ms().saturating_sub(at_ms)))
    };
    let line = |it: &v1::OpenAlert| {
        format!("{}, {}: {}", it.severity.to_uppercase(), ago(it.opened_at_ms), it.title)
    };
    let mut lines = Vec::from_iter(found.alerts.iter().map(line));
    if lines.is_empty() {
        lines.push("No alert is open.".to_owned());
    }
    let mut table = TextTable::new(["RECEIVER", "PENDING", "OLDEST", "DROPPED"]);
    for it in &found.receivers {
        let oldest = it.oldest_at_ms.map_or("-".to_owned(), ago);
        table.row([it.name.clone(), it.pending.to_string(), oldest, it.dropped.to_string()]);
    }
    lines.push(format!("\n{table}"));
    let stuck = found.receivers.iter().filter(|it| !it.problem.is_empty());
    lines.extend(stuck.map(|it| format!("\nCannot deliver to {}: {}", it.name, it.problem)));
    lines.join("\n")
}
