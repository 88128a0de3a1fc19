//! Tests `regent operations` on a cluster without databases.

use std::fs::File;

use crate::cluster::{Cluster, REGENT, until};
use crate::services::ORDERS;

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_says_that_no_leader_answers_and_prints_the_operations_after_that() {
    let mut cluster = Cluster::up("operations-watch", 1).await;
    let (printed, said) = (cluster.scratch.path().join("out"), cluster.scratch.path().join("err"));
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let mut watch = tokio::process::Command::new(REGENT);
    watch.args(["lab", "exec", "--dir"]).arg(&cluster.lab.dir);
    watch.args(["--", "operations", "watch", "--timeout", "4s"]);
    watch.stdout(File::create(&printed).unwrap()).stderr(File::create(&said).unwrap());
    let _watch = watch.kill_on_drop(true).spawn().unwrap();
    cluster.json(&["services", "apply", "-f", ORDERS]);
    // An evacuation exits with 1, because the only node stays in the zone.
    let moves =
        |cluster: &Cluster, verb| drop(cluster.verb(&[verb, "--zone", "a", "--reason", "a test"]));
    // A move that has ended before the watch's first look is not printed.
    until("the watch", async || {
        moves(&cluster, "evacuate");
        moves(&cluster, "failback");
        read(&printed).contains("failback")
    })
    .await;

    cluster.kill(1).await;
    until("the warning", async || read(&said).contains("the leading coordinator is unreachable"))
        .await;
    let line_count = read(&printed).matches("evacuat").count();
    cluster.restart(1);
    cluster.ready().await;
    moves(&cluster, "evacuate");
    until("the next move", async || read(&printed).matches("evacuat").count() > line_count).await;
}
