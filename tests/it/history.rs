//! Histories of the audit chain that are lost on one node, and on all.

use futures::StreamExt as _;
use futures::stream;
use regent_core::limits::AUDIT_WINDOW;

use crate::cluster::{Cluster, mark, until};
use crate::exhausted::{fill_the_log, newest_snapshot};

/// Ends a node, takes its history away, and starts it again.
async fn lose_history(cluster: &mut Cluster, id: u64) {
    cluster.kill(id).await;
    std::fs::remove_dir_all(cluster.lab.node(id).unwrap().data_dir.join("history")).unwrap();
    cluster.restart(id);
}

/// What `audit verify` says, asked of one node.
fn verify(cluster: &Cluster, id: u64, more: &[&str]) -> (Option<i32>, String) {
    let node = &cluster.lab.node(id).unwrap().grpc;
    let args = [&["audit", "verify", "--endpoints", node.as_str()], more].concat();
    let out = cluster.verb(&args);
    let text = [out.stdout, out.stderr].concat();
    (out.status.code(), String::from_utf8_lossy(&text).into_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_history_is_fetched_from_others_and_what_nobody_has_is_named() {
    let mut cluster = Cluster::up("history", 3).await;
    let admin = cluster.client("admin");
    let marks = stream::iter(0..AUDIT_WINDOW + 100).map(|n| {
        let admin = admin.clone();
        async move { mark(&admin, &format!("mark/{n}")).await }
    });
    let done = marks.buffer_unordered(200).filter(|done| std::future::ready(done.is_ok())).count();
    // Each call has its deadline. One for all of them would measure the machine.
    assert_eq!(done.await, AUDIT_WINDOW + 100);

    lose_history(&mut cluster, 1).await;
    cluster.ready().await;
    let (code, text) = verify(&cluster, 1, &[]);
    assert!(code == Some(0) && text.contains(", 1 to "), "{code:?} {text}");

    // Once there is a snapshot, no node reads the log from its beginning again. Records that are in
    // no history are lost then.
    fill_the_log(&cluster, "large").await;
    until("a snapshot on each node", async || {
        (1..=3).all(|id| !newest_snapshot(&cluster, id).is_empty())
    })
    .await;
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        std::fs::remove_dir_all(cluster.lab.node(id).unwrap().data_dir.join("history")).unwrap();
        cluster.restart(id);
    }
    cluster.ready().await;
    let mut said = (None, String::new());
    until("an answer", async || {
        said = verify(&cluster, 2, &[]);
        said.0 != Some(3)
    })
    .await;
    let (code, text) = said;
    assert!(code == Some(1) && text.contains("missing: records 1 to "), "{code:?} {text}");
    let last = text.split("records 1 to ").nth(1).unwrap();
    let last: u64 =
        last.chars().take_while(char::is_ascii_digit).collect::<String>().parse().unwrap();
    let (code, text) = verify(&cluster, 2, &["--from", &(last + 1).to_string()]);
    assert_eq!(code, Some(0), "{text}");
}
