//! `regent.v1.RoutingService`: where clients of a service are sent.
//!
//! Every caller that may read services may follow their routes. What a router says that it applied
//! counts for its own certificate only.

pub mod watch;

use std::sync::Arc;

use regent_core::authz::Verb;
use regent_core::id::{Epoch, Locality, Revision, ServiceName};
use regent_rpc::convert::common::{epoch_in, epoch_out, locality, service_name, text};
use regent_rpc::convert::routing::routes_out;
use regent_rpc::convert::{Invalid, status};
use regent_rpc::pb::v1;
use regent_rpc::pb::v1::routing_service_server::RoutingService;
use tonic::{Request, Response, Status};

use self::watch::{WatchRoutesCall, Watching};
use crate::context::NodeContext;
use crate::http::metrics::Kind;
use crate::watch::serve::WatchCall as _;
use crate::watch::stream::Decoded;

/// Serves routes.
pub struct RoutingHandler(pub Arc<NodeContext>);

fn client_in(client: Option<v1::Locality>) -> Result<Locality, Invalid> {
    locality("client", client)
}

fn no_service(service: &ServiceName) -> Status {
    status::not_found("service", service.as_str())
}

#[regent_boxed::boxed]
impl RoutingService for RoutingHandler {
    type WatchStream = Decoded<v1::WatchRoutesResponse, Watching>;

    async fn resolve(
        &self,
        request: Request<v1::ResolveRequest>,
    ) -> Result<Response<v1::ResolveResponse>, Status> {
        self.0.admit(&request, Verb::ServicesRead, &request.get_ref().service)?;
        self.0.must_know_routes()?;
        let request = request.into_inner();
        let (service, client) =
            (service_name("service", &request.service)?, client_in(request.client)?);
        // No read index: a node that is cut off answers too. It names no primary beyond its belief.
        let age_ms = self.0.reads.age_ms().unwrap_or(u64::MAX);
        let state = self.0.state.read();
        let routes = self.0.routes.resolve(&state, &service).ok_or_else(|| no_service(&service))?;
        let stamp = Some(self.0.stamp(&state, age_ms));
        Ok(Response::new(v1::ResolveResponse { stamp, routes: Some(routes_out(&routes, &client)) }))
    }

    async fn watch(
        &self,
        request: Request<v1::WatchRoutesRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        Ok(Response::new(Decoded::of(WatchRoutesCall(self.0.clone()).watch(request).await?)))
    }

    async fn ack(
        &self,
        request: Request<v1::AckRoutesRequest>,
    ) -> Result<Response<v1::AckRoutesResponse>, Status> {
        let caller = self.0.admit(&request, Verb::ServicesRead, &request.get_ref().service)?;
        let request = request.into_inner();
        let service = service_name("service", &request.service)?;
        let epoch = request.epoch.map(epoch_in).unwrap_or_default();
        let applied = (epoch, Revision(request.revision));
        let who = (caller.principal.to_string(), text("router", &request.router)?);
        let state = self.0.state.read();
        let newest = state.route_epoch(&service);
        if epoch > newest || applied.1 > state.revision() {
            let fix = "acknowledge only a revision that this coordinator sent";
            return Err(Invalid::new(
                "revision",
                "this coordinator has not seen that revision or epoch",
                fix,
            )
            .into());
        }
        if !self.0.routers.applied(&service, (&who.0, &who.1), applied) {
            let why = format!(
                "{} {:?} is not watching the routes of {service} on this coordinator",
                who.0, who.1
            );
            let hint = "send the acknowledgement to the coordinator that sent the routes, with \
                        the router name used for the watch";
            return Err(status::refused("not_following", why, hint));
        }
        Ok(Response::new(v1::AckRoutesResponse { stamp: Some(self.0.stamp(&state, 0)) }))
    }

    async fn list_routers(
        &self,
        request: Request<v1::ListRoutersRequest>,
    ) -> Result<Response<v1::ListRoutersResponse>, Status> {
        self.0.admit(&request, Verb::ServicesRead, &request.get_ref().service)?;
        let service = service_name("service", &request.get_ref().service)?;
        let (routers, silent_nodes) = self.0.list_routers(&service).await;
        // Before the state is locked: the age is read from it, too.
        let age_ms = self.0.reads.age_ms().unwrap_or(u64::MAX);
        let state = self.0.state.read();
        let routes = self.0.routes.resolve(&state, &service).filter(|it| it.epoch != Epoch::NONE);
        Ok(Response::new(v1::ListRoutersResponse {
            stamp: Some(self.0.stamp(&state, age_ms)),
            epoch: routes.map(|it| epoch_out(it.epoch)),
            routers,
            silent_nodes,
        }))
    }
}

impl NodeContext {
    /// News of `service` is on its way to a follower that uses this protocol.
    pub fn pushed(&self, protocol: &'static str, service: &ServiceName, answers: usize) {
        let pushes = self.metrics.route_pushes.get_or_create_owned(&Kind { kind: protocol });
        pushes.inc_by(answers as u64);
        self.push_took(service);
    }

    fn push_took(&self, service: &ServiceName) {
        if let Some(after) = self.routes.changed_ago(service) {
            self.metrics.route_push_seconds.observe(after.as_secs_f64());
        }
    }
}
