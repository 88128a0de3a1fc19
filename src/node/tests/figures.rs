//! Tests that a coordinator updates every metric that it exposes. The test exercises a cluster, and
//! then requires every metric family to have changed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use regent_core::authz::AccessRole;
use regent_core::command::Expect;
use regent_core::id::{ElectionName, Locality, NodeId, SessionId};
use regent_core::role::condition::{ConditionKind, InstanceCondition};
use regent_core::role::observe::InstanceStatusReport;
use regent_core::spec::{
    EngineKind, InstanceSpec, PairSpec, PartitionSpec, Policy, ReplicationMode, ServiceSpec,
    TopologyKind,
};
use regent_rpc::client::{AgentStream, CampaignOptions, Client, Session, SessionOptions};
use regent_rpc::convert::agent::{AgentRequestOutcome, FromCoordinator, HELLO_REQUEST_NUMBER};
use regent_rpc::convert::common::{Freshness, From};
use regent_rpc::convert::election::ObserveScope;
use regent_rpc::convert::pairs::pair_spec_to_proto;
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::election_service_client::ElectionServiceClient;
use regent_rpc::pb::v1::partition_service_client::PartitionServiceClient;
use regent_rpc::pb::v1::routing_service_client::RoutingServiceClient;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::rig::{PATIENCE, Rig};
use crate::http::metric_table;
use crate::runtime::run::RunningCoordinator;

/// Families that stay at zero while nothing is wrong, or that are zero at most moments; each with
/// what moves it. A family on this list needs another test that shows that it moves.
const MAY_STAY_ZERO: [(&str, &str); 29] = [
    ("regent_service_writable_flag", "a primary that commits"),
    ("regent_service_unwritable_seconds", "an outage under a leader that has heard all agents"),
    ("regent_service_primary_loss_seconds", "an asynchronous standby that lags"),
    ("regent_service_region_loss_seconds", "another region that lags"),
    ("regent_service_region_lag_seconds", "another region that lags"),
    ("regent_service_rpo_seconds", "a policy with an RPO, and another region"),
    ("regent_service_approval_requests", "an open approval request"),
    ("regent_service_recent_failovers", "a failover"),
    ("regent_notifications_pending", "a receiver that is down"),
    ("regent_notifications_oldest_pending_seconds", "a receiver that is down"),
    ("regent_notifications_dropped", "a full outbox"),
    ("regent_drill_age_seconds", "a drill that has passed"),
    ("regent_drill_services_count", "a drill that runs or is due"),
    ("regent_window_open_count", "a freeze, or a time of maintenance"),
    ("regent_raft_apply_lag_entries", "an entry is applied as soon as it is committed"),
    ("regent_raft_slowest_member_lag_entries", "members that answer lack nothing for long"),
    ("regent_raft_learners_count", "only while a member is being added"),
    ("regent_raft_state_hash_mismatch_flag", "a node whose state differs stops at once"),
    ("regent_raft_node_quarantined_flag", "a disk that went back in time"),
    ("regent_storage_problem_flag", "a full or failing disk"),
    ("regent_lease_renewals_waiting_count", "renewals wait for a tick or two"),
    ("regent_topology_services_quarantined_count", "a broken invariant"),
    ("regent_watch_cut_off_watchers_count", "a watcher that is slow, or a node that stops"),
    ("regent_audit_missing_records_count", "a history that lost records"),
    ("regent_audit_history_rebuilt_count", "a history that cannot be opened"),
    ("regent_clock_rate_difference_ppm", "nodes of one machine share its clock"),
    ("regent_dns_questions_count", "a node answers DNS only where it is told to"),
    ("regent_route_refusals_count", "a router that refuses what it is sent"),
    ("regent_raft_quorum_ack_age_seconds", "zero in the very millisecond of an acknowledgement"),
];

/// One node's page, by family: whether any of its samples is other than zero.
pub(super) async fn page(http: SocketAddr) -> BTreeMap<&'static str, bool> {
    let mut stream = TcpStream::connect(http).await.unwrap();
    let ask = "GET /metrics?deprecated=false HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n";
    stream.write_all(ask.as_bytes()).await.unwrap();
    let mut text = String::new();
    stream.read_to_string(&mut text).await.unwrap();
    let mut moved: BTreeMap<_, _> = metric_table().iter().map(|row| (row.name, false)).collect();
    for line in text.lines().filter(|line| line.starts_with("regent_")) {
        let (sample, value) = line.rsplit_once(' ').expect("a sample has a value");
        let sample = sample.split('{').next().unwrap_or(sample);
        let of = |name: &str| {
            let new = crate::http::metrics::successor(name);
            let suffix = sample.strip_prefix(new.as_ref().map_or(name, |new| new.name.as_str()));
            suffix.is_some_and(|s| ["", "_total", "_sum", "_count", "_bucket"].contains(&s))
        };
        let (_, moved) = moved.iter_mut().find(|(name, _)| of(name)).expect("it is in the table");
        *moved |= value.parse::<f64>().expect("a number") != 0.0;
    }
    moved
}

/// The families that moved on none of the nodes.
async fn still(nodes: &[&RunningCoordinator]) -> Vec<&'static str> {
    let mut pages = Vec::new();
    for node in nodes {
        pages.push(page(node.http_addr()).await);
    }
    let names = metric_table().iter().map(|row| row.name);
    names.filter(|name| !pages.iter().any(|page| page[name])).collect()
}

pub(crate) fn service() -> ServiceSpec {
    let instance = |name: &str, zone: &str| InstanceSpec {
        name: name.parse().unwrap(),
        locality: Locality { region: "eu".into(), zone: zone.into(), host: name.into() },
        address: format!("{name}.example.org:5432"),
        priority: 1,
    };
    ServiceSpec {
        name: "orders".parse().unwrap(),
        description: String::new(),
        engine: EngineKind::Postgres,
        topology: TopologyKind::ActivePassive,
        instances: vec![instance("a", "z1"), instance("b", "z2"), instance("c", "z3")],
        partitions: Vec::new(),
        policy: Policy::default_for(ReplicationMode::Quorum),
    }
}

async fn declare_a_pair(operator: &Client) {
    let sites = ["east", "west"].map(|name| name.parse().unwrap());
    for name in sites.clone() {
        let mut site = ServiceSpec { name, ..service() };
        site.policy.placement.hold_limit_ms = 30_000;
        for instance in &mut site.instances {
            instance.address = format!("{}.{}", site.name, instance.address);
        }
        operator.apply_service(&site, Expect::Any, false).await.unwrap();
    }
    let eu = PartitionSpec { name: "eu".parse().unwrap(), value: 1, home: sites[0].clone() };
    let spec = PairSpec {
        name: "shop".parse().unwrap(),
        description: String::new(),
        sites,
        database: "shop".into(),
        column: "part".into(),
        shared: Vec::new(),
        local: Vec::new(),
        partitions: vec![eu],
        drain_ms: PairSpec::DEFAULT_DRAIN_MS,
        routers_ms: 0,
    };
    let ask = v1::ApplyPairRequest { spec: Some(pair_spec_to_proto(&spec)), ..Default::default() };
    let (_, channel) = operator.channels().swap_remove(0);
    PartitionServiceClient::new(channel).apply_pair(ask).await.unwrap();
}

/// Opens a session that is never renewed. Returns the id that came back with the answer.
async fn abandon_a_session(client: &Client, id: &'static str) -> String {
    let (_, channel) = client.channels().swap_remove(0);
    let ask = v1::OpenSessionRequest { ttl_ms: 3_000, nonce: 7, ..Default::default() };
    let mut ask = tonic::Request::new(ask);
    ask.metadata_mut().insert("x-request-id", id.parse().unwrap());
    let answer = ElectionServiceClient::new(channel).open_session(ask).await.unwrap();
    answer.metadata().get("x-request-id").unwrap().to_str().unwrap().to_owned()
}

/// A stream whose start was accepted: until all nodes can read such entries it is refused.
async fn accepted(agent: &Client, session: SessionId) -> AgentStream {
    let began = Instant::now();
    loop {
        let hello = super::agents::hello("a", session);
        let mut stream = AgentStream::connect(agent, hello, PATIENCE).await.unwrap();
        let answer = tokio::time::timeout(PATIENCE, stream.receiver.next()).await.unwrap();
        match answer {
            Ok(Some(FromCoordinator::Answer(
                HELLO_REQUEST_NUMBER,
                AgentRequestOutcome::Accepted { .. },
            ))) => return stream,
            other => assert!(began.elapsed() < PATIENCE, "{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn every_family_of_a_cluster_in_use_has_moved() {
    let rig = Rig::start(3).await;
    let leader = rig.leader().await;
    let follower = (1..=3).find(|id| *id != leader).unwrap();
    let nodes: Vec<&RunningCoordinator> = (1..=3).map(|id| rig.node(id)).collect();
    let name = ElectionName::parse("orders").unwrap();

    let operator = rig.client(AccessRole::Operator);
    operator.put_election(&name, &Locality::default(), Expect::Any).await.unwrap();
    operator.apply_service(&service(), Expect::Any, false).await.unwrap();

    // One instance of three reports: the service has no primary, and this standby is behind.
    let agent = rig.client_as(AccessRole::Agent, "orders/a", &[rig.address(follower)]);
    let of_agent = Session::open(&agent, SessionOptions::default()).await.unwrap();
    let attached = accepted(&agent, of_agent.id()).await;
    let full = InstanceCondition::new(ConditionKind::DiskFull, 0, "");
    let behind = InstanceStatusReport {
        replay_lag_bytes: 3,
        unreceived_bytes: 4,
        conditions: vec![full],
        ..InstanceStatusReport::default()
    };
    attached.sender.observe(behind.clone()).unwrap();

    declare_a_pair(&operator).await;

    // It is followed, and then says where its agent answers.
    let router = rig.client_as(AccessRole::Router, "lb", &[rig.address(follower)]);
    let ask = v1::WatchRoutesRequest { service: "orders".into(), ..Default::default() };
    let mut routes = RoutingServiceClient::new(router.channels().swap_remove(0).1);
    let mut routes = routes.watch(ask).await.unwrap().into_inner();
    routes.message().await.unwrap();
    let says = InstanceStatusReport { health_check_address: ":8008".into(), ..behind.clone() };
    attached.sender.observe(says.clone()).unwrap();
    let news = async { while routes.message().await.unwrap().unwrap().routes.is_none() {} };
    tokio::time::timeout(PATIENCE, news).await.expect("it is told");

    // Through a follower, so that both ends of forwarding take part.
    let client = rig.client_of(AccessRole::Client, &[rig.address(follower)]);
    assert_eq!(abandon_a_session(&client, "test-1").await, "test-1");
    let session = Session::open(&client, SessionOptions::default()).await.unwrap();
    let lease = session.campaign(&name, b"first", CampaignOptions::default()).await.unwrap();
    let mut watch = client.observe(ObserveScope::All, From::Snapshot);
    client.leader(&name, Freshness::Linearizable).await.unwrap();

    let observer = rig.client(AccessRole::Observer);
    let refused = observer.put_election(&name, &Locality::default(), Expect::Any).await;
    refused.expect_err("an observer writes nothing");

    let node = rig.node(leader);
    node.context().consensus.snapshot_now().await.unwrap();
    let tls = rig.config_of(leader).tls;
    for file in [tls.cert, tls.key] {
        std::fs::remove_file(file).unwrap();
    }
    rig.issue_node(NodeId(leader));
    // The node looks by itself too, and may have been first.
    node.context().tls.reload().unwrap();
    let mut stranger = TcpStream::connect(node.grpc_addr()).await.unwrap();
    stranger.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();

    let until = Instant::now() + PATIENCE;
    let excused = |name: &&str| MAY_STAY_ZERO.iter().any(|(excused, _)| excused == name);
    loop {
        // The watch begins with its first event, so only what is written from then on is delivered.
        lease.proclaim(b"again").await.unwrap();
        // Conditions count while the agent is heard.
        attached.sender.observe(says.clone()).unwrap();
        let _ = tokio::time::timeout(Duration::from_millis(100), watch.next()).await;
        let lies: Vec<_> = still(&nodes).await.into_iter().filter(|n| !excused(n)).collect();
        if lies.is_empty() {
            break;
        }
        assert!(Instant::now() < until, "nothing feeds these: {lies:?}");
    }
    for (name, _) in MAY_STAY_ZERO {
        assert!(metric_table().iter().any(|row| row.name == name), "there is no {name}");
    }
    lease.resign().await.unwrap();
    session.close().await.unwrap();
}
