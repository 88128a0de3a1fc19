//! Tests Raft membership changes under write load: adding and promoting coordinators, transferring
//! leadership, and removing coordinators, including the leader.

use std::process::Command;

use regent_lab::process::ProcessSignal;
use regent_lab::{LabCoordinator, LabCoordinatorConnections};
use regent_rpc::pb::v1::ResolveRequest;
use regent_rpc::pb::v1::routing_service_client::RoutingServiceClient;
use tonic::Code;

use crate::cluster::{Cluster, PATIENCE, REGENT, until};
use crate::http_port::readiness;
use crate::own::{Own, said};
use crate::writers::{Writers, assert_all_there, assert_same_state};

fn text(out: &std::process::Output) -> String {
    String::from_utf8_lossy(&out.stderr).into_owned()
}

/// Adds a node as its operator would: an id from the cluster, a certificate for it, a configuration
/// that joins. Not started yet.
pub fn add(cluster: &mut Cluster) -> u64 {
    let ports = regent_lab::ports::find_free(2).unwrap();
    let (grpc, http) = (format!("127.0.0.1:{}", ports[0]), format!("127.0.0.1:{}", ports[1]));
    let reported = ["--address", &grpc, "--http-address", &http, "--zone", "d"];
    let added = cluster.json(&[&["members", "add"], &reported[..]].concat());
    let id = added["node"].as_u64().unwrap();
    let dir = cluster.lab.dir.join(format!("node-{id}"));
    let node = LabCoordinator {
        id,
        region: "lab".into(),
        zone: "d".into(),
        grpc,
        http,
        sentinel: None,
        data_dir: dir.join("data"),
        config: dir.join("node.toml"),
        log: dir.join("node.log"),
        process: None,
    };
    let pki = cluster.lab.pki_dir();
    let out = Command::new(REGENT)
        .args([
            "pki",
            "issue",
            "node",
            &id.to_string(),
            "--name-also",
            "localhost,127.0.0.1",
            "--dir",
        ])
        .arg(pki)
        .output()
        .unwrap();
    assert!(out.status.success(), "{}", text(&out));
    std::fs::create_dir_all(&node.data_dir).unwrap();
    let whole = regent_lab::config::render_coordinator_config(&cluster.lab, &node).unwrap();
    let (own, _) = whole.split_once("[[initial_members]]").unwrap();
    std::fs::write(&node.config, format!("join = true\n{own}")).unwrap();
    cluster.lab.nodes.push(node);
    cluster.connections =
        LabCoordinatorConnections::new(&cluster.lab, &cluster.lab.certificates().admin).unwrap();
    id
}

fn member(cluster: &Cluster, id: u64) -> Option<serde_json::Value> {
    let list = cluster.json(&["members", "list"]);
    list["members"].as_array()?.iter().find(|member| member["id"] == id).cloned()
}

/// Removes a node; its process must find out and say so.
async fn remove(cluster: &mut Cluster, id: u64) {
    let out = cluster.verb(&["members", "remove", &id.to_string()]);
    assert!(out.status.success(), "{}", text(&out));
    assert!(member(cluster, id).is_none(), "node {id} is a member still");
    until("the removed node to say why it is out", async || {
        let (code, why) = readiness(cluster, id);
        code == 503 && why.contains("was removed from the cluster")
    })
    .await;
    let log = said(cluster.lab.coordinator(id).unwrap());
    assert!(log.contains("was removed from the cluster"), "{log}");
    cluster.signal(id, ProcessSignal::Terminate);
    let process = cluster.lab.coordinator(id).unwrap().process.clone().unwrap();
    assert!(process.wait_for_exit(PATIENCE).await, "a removed node does not stop");
    cluster.lab.nodes.retain(|node| node.id != id);
}

#[tokio::test(flavor = "multi_thread")]
async fn members_come_and_go_under_load_and_nothing_acknowledged_is_lost() {
    let mut cluster = Cluster::up("members", 3).await;
    let writers = Writers::start(&cluster, 2);
    let id = add(&mut cluster);
    let new = id.to_string();
    // The cluster knows the node, but the node does not run: it gets no vote.
    let early = cluster.verb(&["members", "make-voter", &new]);
    assert_eq!(early.status.code(), Some(1), "{}", text(&early));
    assert!(text(&early).contains("add it as a learner first"), "{}", text(&early));

    let _own = Own::instead(&mut cluster, id);
    until("the new node to be a learner", async || member(&cluster, id).is_some()).await;
    // While it is frozen it falls behind, and must not be given a vote.
    cluster.signal(id, ProcessSignal::Freeze);
    writers.progress(1_000).await;
    until("the new node to fall behind", async || {
        member(&cluster, id).is_some_and(|it| it["behind"].as_u64() > Some(1_000))
    })
    .await;
    let behind = cluster.verb(&["members", "make-voter", &new]);
    assert_eq!(behind.status.code(), Some(1), "{}", text(&behind));
    let why = text(&behind);
    assert!(why.contains("does not answer") || why.contains("entries behind"), "{why}");
    cluster.signal(id, ProcessSignal::Thaw);
    until("the new node to be promoted", async || {
        cluster.verb(&["members", "make-voter", &new]).status.success()
    })
    .await;
    assert_eq!(member(&cluster, id).unwrap()["voter"], true);

    // The new node can lead. The leader itself can be removed too: then leadership moves first.
    until("the new node to lead", async || {
        cluster.verb(&["members", "transfer-leader", "--to", &new]).status.success()
            && cluster.leader().await == id
    })
    .await;
    writers.progress(20).await;
    let first = cluster.lab.nodes[0].id;
    until("the first node to lead", async || {
        let to = first.to_string();
        cluster.verb(&["members", "transfer-leader", "--to", &to]).status.success()
            && cluster.leader().await == first
    })
    .await;
    writers.progress(20).await;
    remove(&mut cluster, first).await;
    assert_ne!(cluster.leader().await, first);
    writers.progress(20).await;
    // A follower is removed too.
    let leader = cluster.leader().await;
    let follower = cluster.lab.nodes.iter().map(|n| n.id).find(|n| *n != leader).unwrap();
    remove(&mut cluster, follower).await;
    writers.progress(50).await;

    let acknowledged = writers.finish().await;
    assert_all_there(&cluster, &acknowledged).await;
    assert_same_state(&cluster).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_loses_the_survival_goal_is_refused_and_a_replacement_keeps_it() {
    let mut cluster = Cluster::up("goal", 3).await;
    let first = &cluster.lab.nodes[0];
    let fresh = std::fs::read_to_string(&first.config)
        .unwrap()
        .replace(first.data_dir.to_str().unwrap(), "/nowhere");
    let one_region = regent_node::config::NodeConfig::parse(&format!(
        "coordinators_survive = \"region\"\n{fresh}"
    ));
    assert!(one_region.unwrap_err().to_string().contains("region lab has 3 of 3 voters"));

    cluster.configure("coordinators_survive = \"zone\"").await;
    let old = cluster.leader().await.to_string();
    let refused = text(&cluster.verb(&["members", "remove", &old]));
    assert!(refused.contains("has 1 of 2 voters") && refused.contains("--replaces"), "{refused}");
    let new = add(&mut cluster);
    cluster.restart(new);
    let words = ["members", "make-voter", &new.to_string(), "--replaces", &old];
    until("the replacement", async || cluster.verb(&words).status.success()).await;
    assert_eq!(member(&cluster, old.parse().unwrap()), None);
    assert_eq!(member(&cluster, new).unwrap()["voter"], true);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_sends_routers_elsewhere_until_it_has_caught_up() {
    let mut cluster = Cluster::up("newcomer", 1).await;
    let id = add(&mut cluster);
    cluster.signal(1, ProcessSignal::Freeze);
    let _own = Own::instead(&mut cluster, id);
    let routing = RoutingServiceClient::new(cluster.connections.channel(id).unwrap());
    let refusal = async || {
        let ask = ResolveRequest { service: "orders".into(), client: None };
        routing.clone().resolve(ask).await.unwrap_err()
    };
    until("an answer of the new node", async || cluster.connections.status(id).await.is_some())
        .await;
    assert!(refusal().await.message().contains("has not caught up"));
    cluster.signal(1, ProcessSignal::Thaw);
    until("the word that there is no such service", async || {
        refusal().await.code() == Code::NotFound
    })
    .await;
}
