//! The gRPC port: every service of this node behind one mTLS listener, with its bounds.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use regent_core::authz::Role;
use regent_rpc::limits::{
    AGENT_KEEPALIVE_INTERVAL, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, MAX_AGENT_MESSAGE_BYTES,
    MAX_ANSWER_BYTES, MAX_CARRIED_BYTES, MAX_HEADER_BYTES,
};
use regent_rpc::pb::FILE_DESCRIPTOR_SET;
use regent_rpc::pb::raft::peer_service_server::PeerServiceServer;
use regent_rpc::pb::raft::raft_service_server::RaftServiceServer;
use regent_rpc::pb::v1::access_service_server::{self, AccessServiceServer};
use regent_rpc::pb::v1::agent_service_server::{self, AgentServiceServer};
use regent_rpc::pb::v1::audit_service_server::{self, AuditServiceServer};
use regent_rpc::pb::v1::call_service_server::{self, CallServiceServer};
use regent_rpc::pb::v1::cluster_service_server::{self, ClusterServiceServer};
use regent_rpc::pb::v1::cutover_service_server::{self, CutoverServiceServer};
use regent_rpc::pb::v1::drill_service_server::{self, DrillServiceServer};
use regent_rpc::pb::v1::election_service_server::{self, ElectionServiceServer};
use regent_rpc::pb::v1::move_service_server::{self, MoveServiceServer};
use regent_rpc::pb::v1::notify_service_server::{self, NotifyServiceServer};
use regent_rpc::pb::v1::operation_service_server::{self, OperationServiceServer};
use regent_rpc::pb::v1::partition_service_server::{self, PartitionServiceServer};
use regent_rpc::pb::v1::routing_service_server::{self, RoutingServiceServer};
use regent_rpc::pb::v1::topology_service_server::{self, TopologyServiceServer};
use regent_rpc::pb::v1::verify_service_server::{self, VerifyServiceServer};
use regent_rpc::pb::v1::window_service_server::{self, WindowServiceServer};
use regent_rpc::tls::{AcceptLimits, Shares};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::pb::health_server::{Health, HealthServer};

use crate::context::NodeContext;
use crate::peers::{MAX_MESSAGE_BYTES, WINDOW_BYTES};
use crate::rpc::access::AccessHandler;
use crate::rpc::ads::AdsSource;
use crate::rpc::agent::AgentHandler;
use crate::rpc::audit::AuditHandler;
use crate::rpc::calls::Calls;
use crate::rpc::carried::CallHandler;
use crate::rpc::cluster::ClusterHandler;
use crate::rpc::cutovers::CutoverHandler;
use crate::rpc::details::DetailsLayer;
use crate::rpc::drills::DrillHandler;
use crate::rpc::election::ElectionHandler;
use crate::rpc::gate::GateLayer;
use crate::rpc::moves::MoveHandler;
use crate::rpc::notify::NotifyHandler;
use crate::rpc::operation::OperationHandler;
use crate::rpc::pairs::PairHandler;
use crate::rpc::peer::PeerHandler;
use crate::rpc::raft::RaftHandler;
use crate::rpc::routing::RoutingHandler;
use crate::rpc::routing::watch::WatchRoutesCall;
use crate::rpc::topology::TopologyHandler;
use crate::rpc::verify::VerifyHandler;
use crate::rpc::watches::{ObserveCall, WatchServicesCall};
use crate::rpc::windows::WindowHandler;
use crate::telemetry::request::Pace;
use crate::watch::serve::Preencoded;

/// Handshakes computed at a time: two cores are busy with four of them.
const MAX_HANDSHAKES: usize = 32;
/// From the TCP connection to the end of the handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// What clients ask the health of: everything public, and the node as a whole.
pub const SERVICES: [&str; 17] = [
    "",
    call_service_server::SERVICE_NAME,
    election_service_server::SERVICE_NAME,
    topology_service_server::SERVICE_NAME,
    cluster_service_server::SERVICE_NAME,
    audit_service_server::SERVICE_NAME,
    agent_service_server::SERVICE_NAME,
    operation_service_server::SERVICE_NAME,
    move_service_server::SERVICE_NAME,
    window_service_server::SERVICE_NAME,
    partition_service_server::SERVICE_NAME,
    cutover_service_server::SERVICE_NAME,
    verify_service_server::SERVICE_NAME,
    notify_service_server::SERVICE_NAME,
    access_service_server::SERVICE_NAME,
    drill_service_server::SERVICE_NAME,
    routing_service_server::SERVICE_NAME,
];

/// Serves until `stop` says true or its sender is gone; then lets calls under way finish.
///
/// # Errors
/// What the transport said; a broken connection is none.
pub async fn serve(
    context: Arc<NodeContext>,
    health: HealthServer<impl Health>,
    listener: TcpListener,
    stop: watch::Receiver<bool>,
) -> Result<(), tonic::transport::Error> {
    let limits = context.config.limits;
    let connections = context.budget.connections;
    let accept =
        AcceptLimits { connections, handshakes: MAX_HANDSHAKES, deadline: HANDSHAKE_TIMEOUT };
    let mut shares = Shares::of(connections);
    if limits.max_connections_per_client > 0 {
        shares.one_client = limits.max_connections_per_client as usize;
    }
    let mut incoming = std::pin::pin!(context.tls.incoming_shared(listener, accept, shares));
    let (routes, gate) = (routes(&context, health), GateLayer::new(context.clone()));
    // A tonic server pings all its connections at one interval, so agents get a server of their own.
    let server = |keepalive| {
        // The places of the port bound this queue.
        let (to, connections) = mpsc::unbounded_channel();
        let mut stop = stop.clone();
        let serving = Server::builder()
            .max_concurrent_streams(limits.max_streams_per_connection)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .http2_keepalive_interval(Some(keepalive))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .http2_max_header_list_size(MAX_HEADER_BYTES)
            .layer(DetailsLayer)
            .layer(gate.clone())
            .add_routes(routes.clone())
            .serve_with_incoming_shutdown(UnboundedReceiverStream::new(connections), async move {
                let _ = stop.wait_for(|stop| *stop).await;
            });
        (to, serving)
    };
    let (to_agents, agents) = server(AGENT_KEEPALIVE_INTERVAL);
    let (to_others, others) = server(KEEPALIVE_INTERVAL);
    let mut serving = std::pin::pin!(futures::future::try_join(agents, others));
    loop {
        tokio::select! {
            served = &mut serving => return served.map(drop),
            Some(accepted) = incoming.next() => {
                let peer = accepted.as_ref().ok().and_then(|it| it.peer().principal.as_ref().ok());
                let is_agent = peer.is_some_and(|peer| peer.role == Role::Agent);
                // A server that has stopped takes no more connections.
                let _ = if is_agent { &to_agents } else { &to_others }.send(accepted);
            }
        }
    }
}

/// Every service, with the bounds of its messages.
fn routes(context: &Arc<NodeContext>, health: HealthServer<impl Health>) -> Routes {
    let most = context.config.limits.max_request_bytes as usize;
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
    };
    let valid = "the descriptors were made by the compiler of the same build";
    // Older tools know only the older name.
    let old_reflection = reflection().build_v1alpha().expect(valid);
    let reflection = reflection().build_v1().expect(valid);
    let election = ElectionServiceServer::new(ElectionHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let election = Preencoded::new(
        election,
        "/regent.v1.ElectionService/Observe",
        ObserveCall(context.clone()),
    );
    let carried = CallServiceServer::new(CallHandler(context.clone()))
        .max_decoding_message_size(MAX_CARRIED_BYTES)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let topology = TopologyServiceServer::new(TopologyHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let topology = Preencoded::new(
        topology,
        "/regent.v1.TopologyService/WatchServices",
        WatchServicesCall(context.clone()),
    );
    let cluster = ClusterServiceServer::new(ClusterHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let audit = AuditServiceServer::new(AuditHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let agent = AgentServiceServer::new(AgentHandler(context.clone()))
        .max_decoding_message_size(MAX_AGENT_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let windows = WindowServiceServer::new(WindowHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let pairs = PartitionServiceServer::new(PairHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let cutovers = CutoverServiceServer::new(CutoverHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let verify = VerifyServiceServer::new(VerifyHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let notify = NotifyServiceServer::new(NotifyHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let access = AccessServiceServer::new(AccessHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let drills = DrillServiceServer::new(DrillHandler::new(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let moves = MoveServiceServer::new(MoveHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let operation = OperationServiceServer::new(OperationHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let routing = RoutingServiceServer::new(RoutingHandler(context.clone()))
        .max_decoding_message_size(most)
        .max_encoding_message_size(MAX_ANSWER_BYTES);
    let routing = Preencoded::new(
        routing,
        "/regent.v1.RoutingService/Watch",
        WatchRoutesCall(context.clone()),
    );
    let ads = regent_xds::serve::service(AdsSource(context.clone()));
    let raft = RaftServiceServer::new(RaftHandler(context.clone()))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    let peer = PeerServiceServer::new(PeerHandler(context.clone()))
        .max_decoding_message_size(MAX_MESSAGE_BYTES)
        .max_encoding_message_size(MAX_MESSAGE_BYTES);
    Routes::new(raft)
        .add_service(peer)
        .add_service(Calls::of(election, Pace::Frequent, context.metrics.clone()))
        .add_service(Calls::of(carried, Pace::Frequent, context.metrics.clone()))
        .add_service(Calls::of(topology, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(cluster, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(audit, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(agent, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(operation, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(windows, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(pairs, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(cutovers, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(verify, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(notify, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(access, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(drills, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(moves, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(routing, Pace::Rare, context.metrics.clone()))
        .add_service(Calls::of(ads, Pace::Rare, context.metrics.clone()))
        .add_service(health)
        .add_service(reflection)
        .add_service(old_reflection)
}
