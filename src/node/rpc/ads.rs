//! Serves this coordinator's routes over xDS (the Aggregated Discovery Service). As with
//! `RoutingService.Watch`, any caller that may read a service may watch its routes.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::authz::{AccessRole, Permission, Principal};
use regent_core::id::ServiceName;
use regent_core::route::table::Routes;
use regent_core::state::bindings::AccessTarget;
use regent_xds::client::XdsClient;
use regent_xds::serve::{RoutesReceiver, XdsRouteSource};
use regent_xds::session::StreamEvent;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use crate::context::NodeContext;
use crate::http::metrics::KindLabel;
use crate::routes::RouterRegistration;

/// Supplies this coordinator's routes to the xDS server.
#[derive(Clone)]
pub struct CoordinatorXdsRouteSource(pub Arc<NodeContext>);

/// State of one xDS client's stream.
pub struct XdsClientStreamState {
    principal: Principal,
    is_router: bool,
    registrations: Mutex<BTreeMap<ServiceName, RouterRegistration>>,
    /// A channel that always holds `None`, used for services outside the caller's binding.
    absent: watch::Sender<Option<Arc<Routes>>>,
}

impl XdsRouteSource for CoordinatorXdsRouteSource {
    type Caller = XdsClientStreamState;

    fn authenticate(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<XdsClientStreamState, Status> {
        let request = Request::from_parts(metadata.clone(), extensions.clone(), ());
        let caller = self.0.admit_request_by_role(&request, Permission::ServicesRead, "routes")?;
        self.0.require_routes_known()?;
        let is_router = caller.principal.role == AccessRole::Router;
        let (registrations, absent) = (Mutex::default(), watch::Sender::new(None));
        Ok(XdsClientStreamState { principal: caller.principal, is_router, registrations, absent })
    }

    fn follow(
        &self,
        caller: &XdsClientStreamState,
        service: &ServiceName,
    ) -> Result<RoutesReceiver, Status> {
        let resource = AccessTarget::Service(service.as_str());
        // Report the service as absent. An error would end the stream, including the routes of the
        // caller's own services.
        if self.0.check_binding(&caller.principal, Permission::ServicesRead, resource).is_err() {
            return Ok(caller.absent.subscribe());
        }
        let routed = {
            let state = self.0.state.read();
            self.0.routes.subscribe(&state, service)?
        };
        if caller.is_router {
            let (principal, name) = (caller.principal.to_string(), String::new());
            let following = self.0.routers.register(service, principal, name, "ads");
            caller.registrations.lock().insert(service.clone(), following);
        }
        Ok(routed)
    }

    fn unfollow(&self, caller: &XdsClientStreamState, service: &ServiceName) {
        caller.registrations.lock().remove(service);
    }

    fn on_responses_sent(&self, _: &XdsClientStreamState, service: &ServiceName, answers: usize) {
        self.0.record_route_push("ads", service, answers);
    }

    fn on_event(&self, caller: &XdsClientStreamState, client: &XdsClient, note: StreamEvent) {
        let following = caller.registrations.lock();
        match note {
            StreamEvent::Applied { kind, routes, .. } => {
                for following in following.values() {
                    following.record_accepted(kind.as_str());
                }
                for one in routes {
                    if let Some(following) = following.get(&one.name.service) {
                        following.set_name(&client.id);
                        following.record_applied((one.epoch, one.revision));
                    }
                }
            }
            StreamEvent::Refused { kind, version, why, .. } => {
                let (who, id) = (&caller.principal, &client.id);
                tracing::warn!(
                    %who,
                    id,
                    kind = kind.as_str(),
                    version,
                    why,
                    "a router (an xDS client, such as Envoy) rejected a routing update, and may \
                     still use outdated routes"
                );
                self.0
                    .metrics
                    .route_refusals
                    .get_or_create(&KindLabel { kind: kind.as_str() })
                    .inc();
                for following in following.values() {
                    following.set_name(&client.id);
                    following.record_rejected(kind.as_str(), why.clone());
                }
            }
            StreamEvent::UnknownKind { type_url } => {
                tracing::debug!(
                    who = %caller.principal,
                    type_url,
                    "a router (an xDS client, such as Envoy) asked for a resource type that \
                     Regent does not provide"
                );
            }
            StreamEvent::LeftOut { name, unroutable } => {
                for one in unroutable {
                    tracing::warn!(resource = %name, "{one}");
                }
            }
        }
    }
}
