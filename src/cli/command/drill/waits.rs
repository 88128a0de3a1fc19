//! Polls the Raft leader during a failover drill, and shows the operator what the drill is waiting
//! for.

use std::time::Duration;

use regent_rpc::method;
use regent_rpc::pb::v1::ShowDrillRequest;

use crate::connect::ClusterClient;
use crate::context::CommandContext;

/// Interval between two requests to the Raft leader, and also the timeout of each request.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Fetches the reason why the drill is waiting. The text is empty if the drill is not waiting, or
/// if the Raft leader does not answer.
pub async fn fetch_wait_reason(cluster: &ClusterClient, id: u64) -> String {
    let request = ShowDrillRequest { id, explains: true };
    let call = cluster.call("find out what the drill is waiting for", method::SHOW_DRILL, &request);
    let answer = tokio::time::timeout(POLL_INTERVAL, call).await.ok().and_then(Result::ok);
    answer.and_then(|it| it.drill).map(|it| it.waiting_for).unwrap_or_default()
}

/// Prints why the drill is waiting, and never returns. A reason is printed only after two
/// consecutive polls return it, because every step has short waits.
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

/// Removes words that start with a digit, because a figure such as the replication lag changes with
/// every poll. Names such as `pg2` are kept.
fn without_figures(text: &str) -> String {
    text.split(' ').filter(|word| !word.starts_with(|c: char| c.is_ascii_digit())).collect()
}
