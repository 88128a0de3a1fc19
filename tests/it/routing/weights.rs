//! Tests that a real Envoy and a real HAProxy distribute read sessions according to the declared
//! weights.

use std::process::{Command, Stdio};

use futures::StreamExt as _;
use regent_core::spec::ReadWeights;
use regent_lab::databases::proxy;
use regent_lab::ports;

use super::envoy::{Envoy, reaches, session, staged_with};
use super::flips::Ended;
use super::stage::{ORDERS, Stage, spec};
use crate::cluster::{REGENT, until};

/// How many of so many sessions reach `b`, and how many `c`.
async fn shares(port: u16, sessions: usize) -> [usize; 2] {
    let one = async |_| session(port).await.map(|(_, with)| with);
    let all: Vec<_> =
        futures::stream::iter(0..sessions).map(one).buffer_unordered(8).collect().await;
    ["b", "c"].map(|name| all.iter().flatten().filter(|with| *with == name).count())
}

async fn shifts(stage: &Stage, port: u16) {
    let shown = stage
        .cluster
        .client("operator")
        .get_service(&super::stage::orders(), regent_rpc::convert::common::Freshness::Linearizable)
        .await;
    let instances = shown.unwrap().service.unwrap().spec.unwrap().instances;
    let mut spec = spec(&instances.into_iter().map(|one| one.address).collect::<Vec<_>>());
    reaches(port, "c").await;
    for (b, c, sessions) in [(90, 10, 10_000), (0, 100, 200)] {
        let weights =
            [("a", 0), ("b", b), ("c", c)].map(|(name, weight)| (name.parse().unwrap(), weight));
        spec.policy.read_weights = ReadWeights(weights.into());
        stage.declare(&spec).await;
        until("the new weights", async || shares(port, 100).await[0].abs_diff(b as usize) <= 2)
            .await;
        let [at_b, at_c] = shares(port, sessions).await;
        println!("weights {b} and {c}: {at_b} and {at_c} sessions");
        assert_eq!(at_b + at_c, sessions);
        assert!(at_c.abs_diff(sessions * c as usize / 100) <= sessions / 50);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn envoy_shares_ten_thousand_sessions_by_their_weights() {
    let (stage, read) =
        (staged_with("weights-envoy", 1, &["a", "b", "c"]).await, ports::find_free(1).unwrap()[0]);
    let _envoy = Envoy::start(&stage, "weights", read, |_| {});
    shifts(&stage, read).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn haproxy_shares_ten_thousand_sessions_by_their_weights() {
    let stage = staged_with("weights-haproxy", 1, &["a", "b", "c"]).await;
    let (socket, config) =
        (stage.cluster.scratch.path().join("sock"), stage.cluster.scratch.path().join("cfg"));
    let (ports, socket) = (ports::find_free(2).unwrap(), socket.to_str().unwrap());
    let [write, read] = [ports[0], ports[1]].map(|port| format!("127.0.0.1:{port}"));
    let args = [
        "routes",
        "export",
        ORDERS,
        "--format",
        "haproxy",
        "--round-trip-ms",
        "1",
        "--socket",
        socket,
        "--write",
        &write,
        "--read",
        &read,
    ];
    std::fs::write(&config, stage.cluster.verb_as("router", &args).stdout).unwrap();
    let quiet = |command: &mut Command| {
        Ended(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap())
    };
    let _haproxy =
        quiet(Command::new(proxy::haproxy_path().unwrap()).args(["-db", "-f"]).arg(&config));
    let _sync = quiet(
        Command::new(REGENT)
            .args(["lab", "exec", "--as", "router", "--dir"])
            .arg(&stage.cluster.lab.dir)
            .args(["--", "haproxy-sync", ORDERS, "--socket", socket]),
    );
    shifts(&stage, ports[1]).await;
}
