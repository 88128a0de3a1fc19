//! The coordinator's gRPC server: all services behind one mTLS listener, with limits on connections
//! and message sizes.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use regent_core::authz::AccessRole;
use regent_rpc::limits::{
    AGENT_KEEPALIVE_INTERVAL, KEEPALIVE_INTERVAL, KEEPALIVE_TIMEOUT, MAX_AGENT_MESSAGE_BYTES,
    MAX_CALL_BATCH_BYTES, MAX_HEADER_BYTES, MAX_RESPONSE_BYTES,
};
use regent_rpc::method;
use regent_rpc::pb::FILE_DESCRIPTOR_SET;
use regent_rpc::pb::raft::peer_service_server::PeerServiceServer;
use regent_rpc::pb::raft::raft_service_server::RaftServiceServer;
use regent_rpc::pb::v1::access_service_server::{self, AccessServiceServer};
use regent_rpc::pb::v1::agent_service_server::{self, AgentServiceServer};
use regent_rpc::pb::v1::audit_service_server::{self, AuditServiceServer};
use regent_rpc::pb::v1::call_service_server::{self, CallServiceServer};
use regent_rpc::pb::v1::cluster_service_server::{self, ClusterServiceServer};
use regent_rpc::pb::v1::cutover_service_server::{self, CutoverServiceServer};
use regent_rpc::pb::v1::database_backup_service_server::{self, DatabaseBackupServiceServer};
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

use crate::cluster::peers::{HTTP2_WINDOW_BYTES, MAX_MESSAGE_BYTES};
use crate::context::NodeContext;
use crate::rpc::access::AccessHandler;
use crate::rpc::ads::CoordinatorXdsRouteSource;
use crate::rpc::agent::AgentHandler;
use crate::rpc::audit::AuditHandler;
use crate::rpc::calls::InstrumentedService;
use crate::rpc::cluster::ClusterHandler;
use crate::rpc::cutovers::CutoverHandler;
use crate::rpc::database_backups::DatabaseBackupHandler;
use crate::rpc::details::ErrorDetailsLayer;
use crate::rpc::drills::DrillHandler;
use crate::rpc::election::ElectionHandler;
use crate::rpc::gate::BodyLimitLayer;
use crate::rpc::moves::MoveHandler;
use crate::rpc::multiplexed::MultiplexedCallHandler;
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
use crate::telemetry::request::CallFrequency;
use crate::watch::serve::PreencodedStreamService;

/// Maximum number of concurrent TLS handshakes. Four are enough to keep two cores busy.
const MAX_HANDSHAKES: usize = 32;
/// Time allowed from the TCP connection to the end of the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Names reported by the gRPC health service: every public service, and the empty name for the
/// whole coordinator.
pub const HEALTH_SERVICE_NAMES: [&str; 18] = [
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
    database_backup_service_server::SERVICE_NAME,
    verify_service_server::SERVICE_NAME,
    notify_service_server::SERVICE_NAME,
    access_service_server::SERVICE_NAME,
    drill_service_server::SERVICE_NAME,
    routing_service_server::SERVICE_NAME,
];

/// Serves until `stop` becomes true or its sender is dropped, then lets open calls finish.
///
/// # Errors
/// Returns the transport's error. A single broken connection is not an error.
pub async fn serve(
    context: Arc<NodeContext>,
    health: HealthServer<impl Health>,
    listener: TcpListener,
    stop: watch::Receiver<bool>,
) -> Result<(), tonic::transport::Error> {
    let limits = context.config.limits;
    let connections = context.connection_budget.connections;
    let accept =
        AcceptLimits { connections, handshakes: MAX_HANDSHAKES, deadline: HANDSHAKE_TIMEOUT };
    let mut shares = Shares::of(connections);
    if limits.max_connections_per_client > 0 {
        shares.one_client = limits.max_connections_per_client as usize;
    }
    let mut incoming = std::pin::pin!(context.tls.incoming_shared(listener, accept, shares));
    let (routes, gate) = (routes(&context, health), BodyLimitLayer::new(context.clone()));
    // A tonic server pings all its connections at one interval, so agents get a server of their own.
    let server = |keepalive| {
        // The port's connection limit bounds this queue.
        let (to, connections) = mpsc::unbounded_channel();
        let mut stop = stop.clone();
        let serving = Server::builder()
            .max_concurrent_streams(limits.max_streams_per_connection)
            .initial_stream_window_size(HTTP2_WINDOW_BYTES)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .http2_keepalive_interval(Some(keepalive))
            .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
            .http2_max_header_list_size(MAX_HEADER_BYTES)
            .layer(ErrorDetailsLayer)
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
                let is_agent = peer.is_some_and(|peer| peer.role == AccessRole::Agent);
                // A server that has stopped takes no more connections.
                let _ = if is_agent { &to_agents } else { &to_others }.send(accepted);
            }
        }
    }
}

/// Builds the router of all gRPC services, with their message size limits.
fn routes(context: &Arc<NodeContext>, health: HealthServer<impl Health>) -> Routes {
    let most = context.config.limits.max_request_bytes as usize;
    let reflection = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
    };
    let valid = "the descriptors were made by the compiler of the same build";
    // Older tools support only the `v1alpha` reflection service.
    let old_reflection = reflection().build_v1alpha().expect(valid);
    let reflection = reflection().build_v1().expect(valid);
    macro_rules! bounded {
        ($server:ident, $handler:expr, $asked:expr, $answered:expr) => {
            $server::new($handler(context.clone()))
                .max_decoding_message_size($asked)
                .max_encoding_message_size($answered)
        };
        ($server:ident, $handler:expr) => {
            bounded!($server, $handler, most, MAX_RESPONSE_BYTES)
        };
    }
    let election = bounded!(ElectionServiceServer, ElectionHandler);
    let election =
        PreencodedStreamService::new(election, method::OBSERVE.path, ObserveCall(context.clone()));
    let topology = bounded!(TopologyServiceServer, TopologyHandler);
    let topology = PreencodedStreamService::new(
        topology,
        method::WATCH_SERVICES.path,
        WatchServicesCall(context.clone()),
    );
    let routing = bounded!(RoutingServiceServer, RoutingHandler);
    let routing =
        PreencodedStreamService::new(routing, method::WATCH.path, WatchRoutesCall(context.clone()));
    let carried = bounded!(
        CallServiceServer,
        MultiplexedCallHandler,
        MAX_CALL_BATCH_BYTES,
        MAX_RESPONSE_BYTES
    );
    let agent =
        bounded!(AgentServiceServer, AgentHandler, MAX_AGENT_MESSAGE_BYTES, MAX_RESPONSE_BYTES);
    let peer = bounded!(PeerServiceServer, PeerHandler, MAX_MESSAGE_BYTES, MAX_MESSAGE_BYTES);
    Routes::new(bounded!(RaftServiceServer, RaftHandler, MAX_MESSAGE_BYTES, MAX_MESSAGE_BYTES))
        .add_service(peer)
        .add_service(InstrumentedService::of(
            election,
            CallFrequency::Frequent,
            context.metrics.clone(),
        ))
        .add_service(InstrumentedService::of(
            carried,
            CallFrequency::Frequent,
            context.metrics.clone(),
        ))
        .add_service(wrap_low_traffic(context, topology))
        .add_service(wrap_low_traffic(context, routing))
        .add_service(wrap_low_traffic(context, agent))
        .add_service(wrap_low_traffic(context, bounded!(ClusterServiceServer, ClusterHandler)))
        .add_service(wrap_low_traffic(context, bounded!(AuditServiceServer, AuditHandler)))
        .add_service(wrap_low_traffic(context, bounded!(OperationServiceServer, OperationHandler)))
        .add_service(wrap_low_traffic(context, bounded!(WindowServiceServer, WindowHandler)))
        .add_service(wrap_low_traffic(context, bounded!(PartitionServiceServer, PairHandler)))
        .add_service(wrap_low_traffic(context, bounded!(CutoverServiceServer, CutoverHandler)))
        .add_service(wrap_low_traffic(
            context,
            bounded!(DatabaseBackupServiceServer, DatabaseBackupHandler),
        ))
        .add_service(wrap_low_traffic(context, bounded!(VerifyServiceServer, VerifyHandler)))
        .add_service(wrap_low_traffic(context, bounded!(NotifyServiceServer, NotifyHandler)))
        .add_service(wrap_low_traffic(context, bounded!(AccessServiceServer, AccessHandler)))
        .add_service(wrap_low_traffic(context, bounded!(DrillServiceServer, DrillHandler::new)))
        .add_service(wrap_low_traffic(context, bounded!(MoveServiceServer, MoveHandler)))
        .add_service(wrap_low_traffic(
            context,
            regent_xds::serve::service(CoordinatorXdsRouteSource(context.clone())),
        ))
        .add_service(health)
        .add_service(reflection)
        .add_service(old_reflection)
}

fn wrap_low_traffic<S>(context: &NodeContext, service: S) -> InstrumentedService<S> {
    InstrumentedService::of(service, CallFrequency::Rare, context.metrics.clone())
}
