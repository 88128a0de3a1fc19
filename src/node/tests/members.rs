//! Tests adding, promoting and removing coordinators in a running cluster.

use std::sync::Arc;

use regent_core::authz::AccessRole;
use regent_core::id::NodeId;
use regent_core::limits::MAX_AUDIT_RECORDS_IN_MEMORY;
use regent_core::state::audit::{AuditChainPosition, verify};
use regent_rpc::convert::cluster::NewMember;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::election_service_client::ElectionServiceClient;
use tokio::net::TcpListener;
use tokio::time::Instant;

use super::audit::overfill_the_window;
use super::rig::{PATIENCE, Rig, eventually, reserved_address, start_again};
use crate::cluster::join::HELLO_TIMEOUT;
use crate::cluster::members::MAX_PENDING_ADDITIONS;
use crate::config::NodeConfig;
use crate::runtime::run::RunningCoordinator;

/// Adds a node to the cluster of node 1 and gives it a vote.
async fn join(rig: &Rig) -> (NodeId, RunningCoordinator) {
    let admin = rig.client(AccessRole::Admin);
    let (grpc_at, http_at) = (reserved_address(), reserved_address());
    let grpc = TcpListener::bind(&grpc_at).await.unwrap();
    let http = TcpListener::bind(&http_at).await.unwrap();
    let member = NewMember { http_address: http_at.clone(), ..new_node(&grpc_at) };
    let id = admin.add_member(&member).await.unwrap().node;
    assert!(id > NodeId(1), "an id of its own");
    assert_eq!(admin.list_members().await.unwrap().members.len(), 1, "it does not answer yet");

    rig.issue_node(id);
    let config = NodeConfig { join: true, ..rig.config(id, &grpc_at, &http_at) };
    let node = RunningCoordinator::start_on_listeners(config, grpc, http).await.unwrap();
    let context = rig.node(1).context().clone();
    eventually("the new node is a learner", || context.leadership.status().members.len() == 2)
        .await;
    node.wait_until_ready(PATIENCE).await.unwrap();
    let until = Instant::now() + PATIENCE;
    while let Err(error) = admin.promote_member(id).await {
        assert!(Instant::now() < until, "never caught up: {error}");
    }
    (id, node)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_new_node_is_added_once_it_answers_promoted_and_removed_again() {
    let rig = Rig::start(1).await;
    let admin = rig.client(AccessRole::Admin);
    let (id, _node) = join(&rig).await;
    let members = admin.list_members().await.unwrap().members;
    assert!(members.iter().all(|m| m.voter));
    assert_eq!(admin.transfer_leader(Some(id)).await.unwrap(), id);
    admin.transfer_leader(Some(NodeId(1))).await.unwrap();
    admin.remove_member(id).await.unwrap();
    assert_eq!(admin.list_members().await.unwrap().members.len(), 1);
}

/// The window of the replicated state, which a new node gets, begins later than the chain.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_cluster_whose_only_node_is_replaced_keeps_the_first_audit_record() {
    let rig = Rig::start(1).await;
    overfill_the_window(&rig).await;
    let (id, node) = join(&rig).await;
    let admin = rig.client(AccessRole::Admin);
    assert_eq!(admin.transfer_leader(Some(id)).await.unwrap(), id);
    admin.remove_member(NodeId(1)).await.unwrap();
    let history = &node.context().audit_history;
    let reported = history.list(1, MAX_AUDIT_RECORDS_IN_MEMORY);
    assert_eq!(reported.records.len(), MAX_AUDIT_RECORDS_IN_MEMORY, "{:?}", history.status());
    verify(reported.records.iter().map(Arc::as_ref), AuditChainPosition::default())
        .expect("from the beginning");
}

/// A node to add that is at `address`.
fn new_node(address: &str) -> NewMember {
    NewMember {
        address: address.into(),
        http_address: String::new(),
        locality: Default::default(),
        label: String::new(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn leases_end_in_time_while_nodes_to_be_added_swallow_what_is_sent_to_them() {
    let rig = Rig::start(1).await;
    let admin = rig.client(AccessRole::Admin);
    // The kernel takes connections, and no process ever reads them.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap().to_string();
    for _ in 0..MAX_PENDING_ADDITIONS {
        admin.add_member(&new_node(&address)).await.unwrap();
    }
    let mut held = Vec::new();
    let dialled = tokio::time::timeout(PATIENCE, silent.accept()).await;
    held.push(dialled.expect("the leader asks whether they are there").unwrap());

    let (_, channel) = rig.client(AccessRole::Client).channels().swap_remove(0);
    let ask = v1::OpenSessionRequest { ttl_ms: 2_000, nonce: 7, ..Default::default() };
    ElectionServiceClient::new(channel).open_session(ask).await.unwrap();
    let begun = Instant::now();
    let context = rig.node(1).context().clone();
    eventually("the abandoned session ends", || context.state.read().sessions().is_empty()).await;
    // Asked one after the other, the silent ones alone take a round of this long.
    let round = HELLO_TIMEOUT * MAX_PENDING_ADDITIONS as u32;
    assert!(begun.elapsed() < round / 3, "it ended only after {:?}", begun.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_leader_that_was_deposed_forgets_the_additions_it_promised() {
    let rig = Rig::start(3).await;
    let old = rig.leader().await;
    let admin = rig.client(AccessRole::Admin);
    let at = |port: u16| new_node(&format!("127.0.0.1:{port}"));
    let id = rig
        .client_of(AccessRole::Admin, &[rig.address(old)])
        .add_member(&at(1))
        .await
        .unwrap()
        .node;
    let context = rig.node(old).context().clone();
    let waits = || context.additions.waiting().iter().any(|(node, _)| *node == id);
    assert!(waits());
    let next = (1..=3).map(NodeId).find(|node| node.0 != old).unwrap();
    admin.transfer_leader(Some(next)).await.unwrap();
    eventually("it is forgotten", || !waits()).await;

    // However short it was: a promise of another term is none.
    admin.transfer_leader(Some(NodeId(old))).await.unwrap();
    assert_eq!(rig.leader().await, old);
    let member = crate::cluster::members::PendingMemberAdditions::default();
    member.register(id, Default::default(), 7);
    assert_eq!(member.prune_and_list(7).len(), 1);
    assert!(member.prune_and_list(9).is_empty() && member.waiting().is_empty());
}

/// The former leader writes the record while its successor begins to lead.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn each_transfer_of_the_leadership_reaches_the_audit_log() {
    let rig = Rig::start(3).await;
    let (mut leader, admin) = (rig.leader().await, rig.client(AccessRole::Admin));
    let count = || {
        let state = rig.node(1).context().state.read();
        state.recent_audit_log().records().filter(|it| it.what == "members.write").count()
    };
    for _ in 0..20 {
        let before = count();
        leader = leader % 3 + 1;
        admin.transfer_leader(Some(NodeId(leader))).await.unwrap();
        eventually("its record", || count() > before).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn a_node_that_answers_with_an_objection_is_not_added() {
    let rig = Rig::start(1).await;
    let grpc = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let http = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = grpc.local_addr().unwrap().to_string();
    let id = rig.client(AccessRole::Admin).add_member(&new_node(&at)).await.unwrap().node;
    rig.issue_node(id);
    let config = rig.config(id, &at, &http.local_addr().unwrap().to_string());
    let config = NodeConfig { join: true, cluster: "another".into(), ..config };
    let stranger = RunningCoordinator::start_on_listeners(config, grpc, http).await.unwrap();
    let context = rig.node(1).context().clone();
    let objects = |why: &str| why.contains("another");
    eventually("the objection is known", || {
        context.additions.waiting().iter().any(|(node, why)| *node == id && objects(why))
    })
    .await;
    assert_eq!(context.leadership.status().members.len(), 1);
    stranger.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn what_a_new_node_says_of_itself_is_taken_over_or_refused_and_never_ignored() {
    let rig = Rig::start(1).await;
    let grpc = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let http = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = grpc.local_addr().unwrap().to_string();
    let mut new = new_node(&at);
    new.locality.zone = "d".into();
    let id = rig.client(AccessRole::Admin).add_member(&new).await.unwrap().node;
    rig.issue_node(id);
    let config = rig.config(id, &at, &http.local_addr().unwrap().to_string());
    let mut config = NodeConfig { join: true, label: "fourth".into(), ..config };
    config.locality.zone = "e".into();
    let node = RunningCoordinator::start_on_listeners(config.clone(), grpc, http).await.unwrap();
    let context = rig.node(1).context().clone();
    eventually("the contradiction is known", || {
        let waiting = context.additions.waiting();
        waiting.iter().any(|(node, why)| *node == id && why.contains("locality.zone"))
    })
    .await;
    node.kill().await;

    config.locality.zone = "d".into();
    let node = start_again(&config).await.unwrap();
    let row = || {
        let status = context.leadership.status();
        status.members.into_iter().find(|(node, _, _)| *node == id).map(|(_, member, _)| member)
    };
    eventually("the new node is a learner", || row().is_some()).await;
    let known = row().unwrap();
    assert_eq!((known.locality.zone.as_str(), known.label.as_str()), ("d", "fourth"));
    node.wait_until_ready(PATIENCE).await.unwrap();
    node.kill().await;

    config.label = "fifth".into();
    let mut node = start_again(&config).await.unwrap();
    let why = tokio::time::timeout(PATIENCE, node.wait_for_fatal_error()).await.expect("it stops");
    assert!(why.contains("label") && why.contains("fourth") && why.contains("fifth"), "{why}");
    node.kill().await;
}
