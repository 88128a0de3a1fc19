//! Tells the operator what a drill is waiting for.

use std::time::Duration;

use regent_rpc::method;
use regent_rpc::pb::v1::ShowDrillRequest;

use crate::connect::Cluster;
use crate::context::Context;

/// The interval between two questions, and the timeout of each.
const ASK_EVERY: Duration = Duration::from_secs(2);

/// Asks the leader. The text is empty if the drill is not waiting, or if the leader does not answer.
pub async fn ask(cluster: &Cluster, id: u64) -> String {
    let request = ShowDrillRequest { id, explains: true };
    let call = cluster.call("find out what the drill is waiting for", method::SHOW_DRILL, &request);
    let answer = tokio::time::timeout(ASK_EVERY, call).await.ok().and_then(Result::ok);
    answer.and_then(|it| it.drill).map(|it| it.waiting_for).unwrap_or_default()
}

/// Prints each reason that two answers in a row give, because every step has short waits. Never returns.
pub async fn tell(context: &Context, cluster: &Cluster, id: u64) {
    let (mut previous, mut printed) = (String::new(), String::new());
    loop {
        tokio::time::sleep(ASK_EVERY).await;
        let text = ask(cluster, id).await;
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
