//! xDS from this node. Every caller that may read services may follow their routes, as with
//! `RoutingService.Watch`.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::authz::{Principal, Role, Verb};
use regent_core::id::ServiceName;
use regent_core::route::table::Routes;
use regent_core::state::bindings::Resource;
use regent_xds::client::Client;
use regent_xds::serve::{Routed, Source};
use regent_xds::session::Note;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::{Extensions, Request, Status};

use crate::context::NodeContext;
use crate::http::metrics::Kind;
use crate::routes::Following;

/// Serves the routes of this node.
#[derive(Clone)]
pub struct AdsSource(pub Arc<NodeContext>);

/// A stream of a router.
pub struct AdsCaller {
    principal: Principal,
    is_router: bool,
    following: Mutex<BTreeMap<ServiceName, Following>>,
    /// The routes of each service outside the caller's binding: there are none.
    absent: watch::Sender<Option<Arc<Routes>>>,
}

impl Source for AdsSource {
    type Caller = AdsCaller;

    fn judge(&self, said: &MetadataMap, extensions: &Extensions) -> Result<AdsCaller, Status> {
        let request = Request::from_parts(said.clone(), extensions.clone(), ());
        let caller = self.0.admit_role(&request, Verb::ServicesRead, "routes")?;
        self.0.must_know_routes()?;
        let is_router = caller.principal.role == Role::Router;
        let (following, absent) = (Mutex::default(), watch::Sender::new(None));
        Ok(AdsCaller { principal: caller.principal, is_router, following, absent })
    }

    fn follow(&self, caller: &AdsCaller, service: &ServiceName) -> Result<Routed, Status> {
        let resource = Resource::Service(service.as_str());
        // An error would end the stream, and with it the routes of the caller's own services.
        if self.0.within_binding(&caller.principal, Verb::ServicesRead, resource).is_err() {
            return Ok(caller.absent.subscribe());
        }
        let routed = {
            let state = self.0.state.read();
            self.0.routes.follow(&state, service)?
        };
        if caller.is_router {
            let (principal, name) = (caller.principal.to_string(), String::new());
            let following = self.0.routers.follow(service, principal, name, "ads");
            caller.following.lock().insert(service.clone(), following);
        }
        Ok(routed)
    }

    fn unfollow(&self, caller: &AdsCaller, service: &ServiceName) {
        caller.following.lock().remove(service);
    }

    fn sent(&self, _: &AdsCaller, service: &ServiceName, answers: usize) {
        self.0.pushed("ads", service, answers);
    }

    fn noted(&self, caller: &AdsCaller, client: &Client, note: Note) {
        let following = caller.following.lock();
        match note {
            Note::Applied { kind, reached, .. } => {
                for following in following.values() {
                    following.accepted(kind.as_str());
                }
                for one in reached {
                    if let Some(following) = following.get(&one.name.service) {
                        following.named(&client.id);
                        following.applied((one.epoch, one.revision));
                    }
                }
            }
            Note::Refused { kind, version, why, .. } => {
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
                self.0.metrics.route_refusals.get_or_create(&Kind { kind: kind.as_str() }).inc();
                for following in following.values() {
                    following.named(&client.id);
                    following.refused(kind.as_str(), why.clone());
                }
            }
            Note::UnknownKind { type_url } => {
                tracing::debug!(
                    who = %caller.principal,
                    type_url,
                    "a router (an xDS client, such as Envoy) asked for a resource type that \
                     Regent does not provide"
                );
            }
            Note::LeftOut { name, unroutable } => {
                for one in unroutable {
                    tracing::warn!(resource = %name, "{one}");
                }
            }
        }
    }
}
