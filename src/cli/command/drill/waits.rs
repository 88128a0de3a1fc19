//! Tells the operator what a drill is waiting for.

use std::time::Duration;

use regent_rpc::method;
use regent_rpc::pb::v1::ShowDrillRequest;

use crate::connect::ClusterClient;
use crate::context::CommandContext;

/// The interval between two questions, and the timeout of each.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Asks the leader. The text is empty if the drill is not waiting, or if the leader does not answer.
pub async fn fetch_wait_reason(cluster: &ClusterClient, id: u64) -> String {
    let request = ShowDrillRequest { id, explains: true };
    let call = cluster.call("find out what the drill is waiting for", method::SHOW_DRILL, &request);
    let answer = tokio::time::timeout(POLL_INTERVAL, call).await.ok().and_then(Result::ok);
    answer.and_then(|it| it.drill).map(|it| it.waiting_for).unwrap_or_default()
}

/// Prints each reason that two answers in a row give, because every step has short waits. Never returns.
pub async fn print_wait_reasons(context: &CommandContext, cluster: &ClusterClient, id: u64) {
    let (mut previous, mut printed) = (String::new(), String::new());
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let text = fetch_wait_reason(cluster, id).await;
        let reason = without_figures(&text);
        if !text.is_empty() && reason == previous && reason != printed {
            context.out.note(&format!("drill {id} is waiting: {text}"));
            printed.clone_from(&reason);
        }
        previous = reason;
    }
}

/// A figure such as a lag changes with every answer. The digits of a name such as `pg2` are kept.
fn without_figures(text: &str) -> String {
    text.split(' ').filter(|word| !word.starts_with(|c: char| c.is_ascii_digit())).collect()
}
