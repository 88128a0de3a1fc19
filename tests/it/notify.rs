//! Tests notifications sent by real coordinators about simulated instances. `database::notify`
//! tests them with real PostgreSQL instances.

use std::process::Command;

use tokio::task::JoinSet;

use crate::cluster::{Cluster, until};
use crate::evacuate::declare;
use crate::inbox::{Inbox, webhook};

async fn with_inbox(what: &str, nodes: u64) -> (Cluster, Inbox) {
    let (mut cluster, inbox) = (Cluster::up(what, nodes).await, Inbox::new(|_| 200));
    let receiver = webhook("hook", &inbox.url, &cluster.lab.dir);
    cluster.configure(&format!("notify.receivers = [{receiver}]")).await;
    // A receiver hears of no failover from before the leader has added it.
    until("the receiver in the outbox", async || {
        let said = cluster.verb(&["notify", "status", "-o", "json"]).stdout;
        let said = String::from_utf8_lossy(&said);
        said.contains("\"hook\"") && !said.contains("not queued for this receiver yet")
    })
    .await;
    (cluster, inbox)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_node_sends_a_signed_test_and_the_last_node_reports_the_lost_quorum() {
    let (mut cluster, inbox) = with_inbox("notify-test", 3).await;
    assert!(!cluster.verb_as("observer", &["notify", "test"]).status.success());
    assert!(!cluster.verb(&["notify", "test", "other"]).status.success());
    cluster.json(&["notify", "test"]);
    assert_eq!(["test.opened", "test.resolved"].map(|it| inbox.events(it).len()), [3, 3]);

    let (letter, body) = (inbox.attempts().remove(0), cluster.lab.dir.join("body"));
    for (tail, is_genuine) in [("", true), (" ", false)] {
        std::fs::write(&body, letter.text.clone() + tail).unwrap();
        let verdict =
            Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/examples/verify-webhook.py"))
                .arg(cluster.lab.dir.join("webhook.key"))
                .args(
                    ["id", "timestamp", "signature"]
                        .map(|it| &letter.headers[&format!("webhook-{it}")]),
                )
                .stdin(std::fs::File::open(&body).unwrap())
                .output();
        assert_eq!(verdict.unwrap().status.success(), is_genuine);
    }

    inbox.judge(|_| 404);
    let failed = cluster.verb(&["notify", "test"]);
    let said = String::from_utf8_lossy(&failed.stdout);
    assert!(failed.status.code() == Some(1) && said.contains("HTTP 404 for POST /***"), "{said}");

    inbox.judge(|_| 200);
    cluster.kill(1).await;
    cluster.kill(2).await;
    until("the alert of node 3", async || inbox.events("no_quorum.opened").len() == 1).await;
    // A restart of the nodes is a likely repair.
    cluster.kill(3).await;
    cluster.restart(3);
    cluster.restart(1);
    until("its resolution", async || inbox.events("no_quorum.resolved").len() == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_a_zone_is_one_message_and_a_refused_message_does_not_block_the_next() {
    let (cluster, inbox) = with_inbox("notify-zone", 1).await;
    let (mut tasks, mut services) = (JoinSet::new(), Vec::new());
    for at in 0..8 {
        services.push(declare(&cluster, at, &mut tasks).await);
    }
    until("healthy services", async || {
        cluster.verb(&["status", "--check"]).status.code() < Some(2)
    })
    .await;
    assert!(services.iter().all(|it| it[0].0.is_writable()));

    inbox.judge(|it| if it["data"]["title"].to_string().contains("zone a") { 400 } else { 200 });
    for (primary, task, shared) in services.iter().map(|it| &it[0]) {
        task.abort();
        shared.mark_killed(&primary.name);
    }
    until("three attempts", async || inbox.attempts().len() >= 3).await;
    let (reported, status) = (inbox.attempts().remove(0).json, cluster.json(&["notify", "status"]));
    assert!(
        reported["data"]["title"].as_str().unwrap().starts_with("zone a does not answer: 8 "),
        "{reported}"
    );
    assert_eq!(reported["data"]["services"].as_array().unwrap().len(), 8);
    assert_eq!(status["receivers"][0]["pending"], 1, "{status}");

    let other = declare(&cluster, 9, &mut tasks).await;
    until("another service", async || {
        cluster.verb(&["status", "shop-9", "--check"]).status.code() < Some(2)
    })
    .await;
    other.iter().for_each(|it| it.1.abort());
    until("its alert", async || inbox.events("outage").iter().any(|it| it["subject"] == "shop-9"))
        .await;
    until("the count", async || {
        cluster.json(&["notify", "status"])["receivers"][0]["dropped"] == 1
    })
    .await;
}
