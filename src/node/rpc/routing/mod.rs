//! Implements `regent.v1.RoutingService`, which tells routers and clients which instances of a
//! service to connect to.
//!
//! Any caller that may read a service may watch its routes. A router's acknowledgement of a routing
//! table counts only for the identity in its own TLS certificate.

pub mod watch;

use std::sync::Arc;

use regent_core::authz::Permission;
use regent_core::id::{Epoch, Locality, Revision, ServiceName};
use regent_rpc::convert::common::{
    epoch_from_proto, epoch_to_proto, parse_locality, parse_service_name, parse_text,
};
use regent_rpc::convert::routing::routes_to_proto;
use regent_rpc::convert::{InvalidField, status};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::routing_service_server::RoutingService;
use tonic::{Request, Response, Status};

use self::watch::{RouteWatchStream, WatchRoutesCall};
use crate::context::NodeContext;
use crate::http::metrics::KindLabel;
use crate::watch::serve::WatchCall as _;
use crate::watch::stream::DecodedStream;

/// The gRPC handler for `RoutingService`.
pub struct RoutingHandler(pub Arc<NodeContext>);

fn parse_client_locality(client: Option<v1::Locality>) -> Result<Locality, InvalidField> {
    parse_locality("client", client)
}

fn service_not_found(service: &ServiceName) -> Status {
    status::not_found("service", service.as_str())
}

#[regent_boxed::boxed]
impl RoutingService for RoutingHandler {
    type WatchStream = DecodedStream<v1::WatchRoutesResponse, RouteWatchStream>;

    async fn resolve(
        &self,
        request: Request<v1::ResolveRequest>,
    ) -> Result<Response<v1::ResolveResponse>, Status> {
        self.0.admit_request(&request, Permission::ServicesRead, &request.get_ref().service)?;
        self.0.require_routes_known()?;
        let request = request.into_inner();
        let (service, client) = (
            parse_service_name("service", &request.service)?,
            parse_client_locality(request.client)?,
        );
        // This read skips ReadIndex, so that a partitioned coordinator can answer too. It
        // advertises a primary only while it has recent evidence that the primary is current.
        let age_ms = self.0.reads.age_ms().unwrap_or(u64::MAX);
        let state = self.0.state.read();
        let routes =
            self.0.routes.resolve(&state, &service).ok_or_else(|| service_not_found(&service))?;
        let stamp = Some(self.0.response_stamp(&state, age_ms));
        Ok(Response::new(v1::ResolveResponse {
            stamp,
            routes: Some(routes_to_proto(&routes, &client)),
        }))
    }

    async fn watch(
        &self,
        request: Request<v1::WatchRoutesRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(DecodedStream::new(WatchRoutesCall(self.0.clone()).watch(request).await?)))
    }

    async fn ack(
        &self,
        request: Request<v1::AckRoutesRequest>,
    ) -> Result<Response<v1::AckRoutesResponse>, Status> {
        let caller =
            self.0.admit_request(&request, Permission::ServicesRead, &request.get_ref().service)?;
        let request = request.into_inner();
        let service = parse_service_name("service", &request.service)?;
        let epoch = request.epoch.map(epoch_from_proto).unwrap_or_default();
        let applied = (epoch, Revision(request.revision));
        let who = (caller.principal.to_string(), parse_text("router", &request.router)?);
        let state = self.0.state.read();
        let newest = state.route_epoch(&service);
        if epoch > newest || applied.1 > state.revision() {
            let fix = "acknowledge only a revision that this coordinator sent";
            return Err(InvalidField::new(
                "revision",
                "this coordinator has not seen that revision or epoch",
                fix,
            )
            .into());
        }
        if !self.0.routers.record_applied(&service, (&who.0, &who.1), applied) {
            let why = format!(
                "{} {:?} is not watching the routes of {service} on this coordinator",
                who.0, who.1
            );
            let hint = "send the acknowledgement to the coordinator that sent the routes, with \
                        the router name used for the watch";
            return Err(status::refused("not_following", why, hint));
        }
        Ok(Response::new(v1::AckRoutesResponse { stamp: Some(self.0.response_stamp(&state, 0)) }))
    }

    async fn list_routers(
        &self,
        request: Request<v1::ListRoutersRequest>,
    ) -> Result<Response<v1::ListRoutersResponse>, Status> {
        self.0.admit_request(&request, Permission::ServicesRead, &request.get_ref().service)?;
        let service = parse_service_name("service", &request.get_ref().service)?;
        let (routers, silent_nodes) = self.0.list_routers(&service).await;
        // Get the age before locking the state, because `age_ms` also reads the state.
        let age_ms = self.0.reads.age_ms().unwrap_or(u64::MAX);
        let state = self.0.state.read();
        let routes = self.0.routes.resolve(&state, &service).filter(|it| it.epoch != Epoch::NONE);
        Ok(Response::new(v1::ListRoutersResponse {
            stamp: Some(self.0.response_stamp(&state, age_ms)),
            epoch: routes.map(|it| epoch_to_proto(it.epoch)),
            routers,
            silent_nodes,
        }))
    }
}

impl NodeContext {
    /// Updates the metrics for a route change of `service` that is being pushed to subscribers over
    /// `protocol`.
    pub fn record_route_push(&self, protocol: &'static str, service: &ServiceName, answers: usize) {
        let pushes = self.metrics.route_pushes.get_or_create_owned(&KindLabel { kind: protocol });
        pushes.inc_by(answers as u64);
        self.record_push_latency(service);
    }

    fn record_push_latency(&self, service: &ServiceName) {
        if let Some(after) = self.routes.time_since_table_change(service) {
            self.metrics.route_push_seconds.observe(after.as_secs_f64());
        }
    }
}
