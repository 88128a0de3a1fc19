//! Tests that HAProxy, Envoy and PgBouncer, each configured by `routes export`, follow a partition
//! to its new owner.

use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use regent_lab::ports;
use tokio_postgres::Client;

use super::pair::{DECLARATION, EU, Pair, SITES, US, connect, said};
use crate::cluster::until;
use crate::database::envoy::Envoy;
use crate::database::pgbouncer::{Pool, Running};
use crate::database::rig::Sites;

const ROUTE: &str = "shop/emea";
const WRITE: &str = "INSERT INTO orders (part, token) VALUES (1, 'routed')";

fn haproxy(pair: &Pair, more: &[&str]) -> (Running, u16) {
    let [write, read] = ports::find_free(2).unwrap()[..] else { panic!("two ports") };
    let (write_at, read_at) = (format!("127.0.0.1:{write}"), format!("127.0.0.1:{read}"));
    let args = [
        "routes", "export", ROUTE, "--format", "haproxy", "--write", &write_at, "--read", &read_at,
    ];
    let file = pair.rig.cluster.scratch.path().join(format!("haproxy-{write}.cfg"));
    let printed = pair.rig.cluster.verb(&[&args, more].concat());
    assert!(printed.status.success(), "{}", said(&printed));
    std::fs::write(&file, printed.stdout).unwrap();
    let mut command = Command::new(regent_lab::databases::proxy::haproxy_path().unwrap());
    (
        Running(command.args(["-db", "-q", "-f"]).arg(file).stdin(Stdio::null()).spawn().unwrap()),
        write,
    )
}

/// A session through a router that has written the partition.
async fn writer(pair: &Pair, port: u16) -> Client {
    let mut found = None;
    until("a write through the router", async || {
        let Ok(client) = connect(&pair.through(port)).await else { return false };
        found = client.batch_execute(WRITE).await.is_ok().then_some(client);
        found.is_some()
    })
    .await;
    found.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_router_follows_a_partition_to_its_next_owner() {
    let Some(pair) = Pair::up("site-routers", Sites::OnLoopback).await else { return };
    pair.declare(&format!("routers_ms = 500\n{DECLARATION}"));
    let (by_http, by_agent) =
        (haproxy(&pair, &["--round-trip-ms", "0"]), haproxy(&pair, &["--agent-check"]));
    let (envoy, pool) = (Envoy::of(&pair.rig, ROUTE), Pool::of(&pair.rig, ROUTE).await);
    let (pooled, stops) = (writer(&pair, pool.port).await, Arc::new(AtomicBool::new(false)));
    let stopped = stops.clone();
    let pooled = tokio::spawn(async move {
        while !stopped.load(Ordering::SeqCst) {
            pooled
                .batch_execute(WRITE)
                .await
                .expect("PgBouncer holds its clients through a hand-over");
        }
    });
    for to in [US, EU] {
        let mut old = Vec::new();
        for port in [by_http.1, by_agent.1, envoy.write] {
            old.push(writer(&pair, port).await);
        }
        pair.hand_over("emea", to);
        // A pool would keep a session that only answers with errors.
        until("the end of the old sessions", async || old.iter().all(Client::is_closed)).await;
        let routes = pair.rig.cluster.json(&["routes", ROUTE]).to_string();
        assert!(SITES.iter().all(|site| routes.contains(&format!("{site}.pg"))), "{routes}");
    }
    writer(&pair, envoy.write).await;
    stops.store(true, Ordering::SeqCst);
    pooled.await.unwrap();
    let refused = pair.rig.cluster.verb(&["routes", "export", ROUTE, "--format", "libpq"]);
    assert!(said(&refused).contains("cannot follow a partition"), "{}", said(&refused));
    pair.equal().await;
}
