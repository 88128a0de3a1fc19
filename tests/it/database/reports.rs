//! Tests that the downtime shown by `regent report` for a real failover matches what a client
//! observed.

use std::time::Instant;

use regent_core::spec::ReplicationMode;
use serde_json::{Value, json};

use super::load::Load;
use super::rig::Rig;
use crate::cluster::until;

/// The report counts from the primary's last good report, and the client has to reconnect.
const TOLERANCE_MS: u128 = 1_500;

#[tokio::test(flavor = "multi_thread")]
async fn the_reported_time_without_writes_is_the_gap_that_a_client_saw() {
    // In lease mode the outage lasts until the lease expires, which is well above the tolerance.
    let rig = Rig::up("report", ReplicationMode::Lease).await;
    let (old, cluster) = (rig.redundant().await, &rig.cluster);
    cluster.json(&["slo", "set-targets", "1", "--rto", "1s", "--rpo", "1m"]);
    let load = Load::start(&rig).await;
    load.progress(100).await;

    let fault = Instant::now();
    rig.kill_host(old);
    let first = load.resumed(fault, Some(old)).await;
    let mut report = Value::Null;
    until("the outage is recorded", async || {
        report = cluster.json(&["report", "orders"]);
        report["impact"]["time_without_writes_ms"].is_u64()
    })
    .await;
    let seen_ms = load.ended(&rig).await.0.longest_gap(fault, first.done).length().as_millis();
    let impact = &report["impact"];
    let ms = |name: &str| u128::from(impact[name].as_u64().unwrap());
    let said_ms = ms("time_without_writes_ms");
    println!("the client saw {seen_ms} ms, and the report says {said_ms} ms");
    assert!(seen_ms > TOLERANCE_MS && said_ms.abs_diff(seen_ms) < TOLERANCE_MS, "{report}");
    assert!((1..said_ms).contains(&ms("time_to_detect_ms")), "{impact}");
    assert_eq!((&impact["rto_met"], &impact["rpo_met"]), (&json!(false), &json!(true)));
    assert_ne!(impact["discarded_exact"], true, "the old primary has not returned");
    let records = report["audit"]["records"].as_array().unwrap();
    assert_eq!(records.iter().filter(|it| it["what"] == "role.granted").count(), 1);

    let id = report["operation"]["id"].to_string();
    let page = cluster.verb_as("operator", &["report", &id, "--format", "html"]);
    let page = String::from_utf8(page.stdout).unwrap();
    let origin = format!("Cluster {} ", report["cluster"].as_str().unwrap());
    for words in [&origin, "its fencer kills the server", "does not have that permission"] {
        assert!(page.contains(words), "{words:?} is not in\n{page}");
    }
    assert!(!page.contains("role.granted"));
    assert_eq!(cluster.verb(&["report", "999999999"]).status.code(), Some(1));
}
