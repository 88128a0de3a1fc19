//! Tests that `regent bench` removes everything that it created in the cluster it measured.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::time::Duration;

use crate::cluster::{Cluster, REGENT};

/// How long the nodes stay down. The leases of the fleet then last for another ttl.
const OUTAGE: Duration = Duration::from_secs(3);

#[tokio::test(flavor = "multi_thread")]
async fn a_fleet_is_removed_although_its_leases_lapse_late() {
    let mut cluster = Cluster::up("fleet", 3).await;
    let words = "bench fleet --services 3 --seconds 1 --failovers 1 --spare-leader -o json --dir";
    let mut command = Command::new(REGENT);
    command.args(words.split(' ')).arg(&cluster.lab.dir).stdout(Stdio::piped());
    let mut bench = command.spawn().unwrap();
    let mut report = String::new();
    BufReader::new(bench.stdout.as_mut().unwrap()).read_line(&mut report).unwrap();

    // The removal of the services begins after the report.
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    tokio::time::sleep(OUTAGE).await;
    for id in 1..=3 {
        cluster.restart(id);
    }
    let status = bench.wait().unwrap();

    let report: serde_json::Value = serde_json::from_str(&report).unwrap();
    assert_eq!(report["rows"][0]["services"], 3);
    assert_eq!(report["zone"]["replaced"], 1);
    assert!(status.success(), "the benchmark ended with {status}");
    let services = cluster.json(&["services", "list"]).to_string();
    assert!(!services.contains("fleet-"), "{services}");
}
