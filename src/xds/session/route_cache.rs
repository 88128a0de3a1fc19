//! Caches the routes of the services that an xDS stream follows, and the resources built from those
//! routes.

use std::collections::BTreeMap;
use std::sync::Arc;

use regent_core::id::ServiceName;
use regent_core::route::table::{NoWriteRouteReason, Routes, WriteRoute};

use crate::client::XdsClient;
use crate::names::{ResourceKind, ResourceName, RouteSide};
use crate::resources::{Resource, UnroutableInstance, endpoints, static_resource_for_partition};

/// The current state of a resource, as far as this coordinator knows.
#[derive(Clone, Debug)]
pub(super) enum ResourceState {
    /// The resource's content is not known yet.
    Waiting,
    /// The resource does not exist.
    Absent,
    /// The resource currently has this content.
    Is(Arc<Resource>),
    /// The last known content, which this coordinator can no longer confirm. A client that already
    /// has it keeps it, and other clients are sent nothing.
    Was(Arc<Resource>),
}

/// The effect of a route update on a service's existence.
#[derive(Clone, Copy, Debug)]
pub(super) struct ServiceChange {
    /// True if the service appeared or disappeared, or if this is its first update.
    pub existence_changed: bool,
    /// True if the service does not exist.
    pub gone: bool,
}

#[derive(Debug, Default)]
pub(super) struct RouteCache {
    services: BTreeMap<ServiceName, ServiceEntry>,
    /// Changes to the lists of omitted instances that the session has not collected yet.
    left_out: Vec<(ResourceName, Vec<UnroutableInstance>)>,
}

#[derive(Debug)]
enum ServiceEntry {
    Waiting,
    Absent,
    Here(CachedService),
}

#[derive(Debug)]
struct CachedService {
    routes: Arc<Routes>,
    /// True if the write route is carried over from earlier routes, because this coordinator can no
    /// longer confirm it.
    is_write_unconfirmed: bool,
    /// Resources built from the routes on first use.
    resources: BTreeMap<(ResourceKind, RouteSide), Option<Arc<Resource>>>,
    left_out: BTreeMap<RouteSide, Vec<UnroutableInstance>>,
}

impl RouteCache {
    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.services.keys()
    }

    pub fn follows_service(&self, service: &ServiceName) -> bool {
        self.services.contains_key(service)
    }

    pub fn start_following(&mut self, service: &ServiceName) {
        self.services.insert(service.clone(), ServiceEntry::Waiting);
    }

    pub fn stop_following(&mut self, service: &ServiceName) {
        self.services.remove(service);
    }

    /// Returns the lists of omitted instances that have changed since the last call.
    pub fn take_omitted_instances(&mut self) -> Vec<(ResourceName, Vec<UnroutableInstance>)> {
        std::mem::take(&mut self.left_out)
    }

    /// Stores new routes for `service`. Returns `None` if the stream does not follow that service.
    pub fn store_routes(
        &mut self,
        service: &ServiceName,
        routes: Option<Arc<Routes>>,
    ) -> Option<ServiceChange> {
        let known = self.services.get_mut(service)?;
        let gone = routes.is_none();
        let existence_changed = match (&mut *known, routes) {
            (ServiceEntry::Absent, None) => false,
            (ServiceEntry::Here(here), Some(routes)) => {
                here.put(routes);
                false
            }
            (_, None) => {
                *known = ServiceEntry::Absent;
                true
            }
            (_, Some(routes)) => {
                let (resources, left_out) = (BTreeMap::new(), BTreeMap::new());
                *known = ServiceEntry::Here(CachedService {
                    routes,
                    is_write_unconfirmed: false,
                    resources,
                    left_out,
                });
                true
            }
        };
        Some(ServiceChange { existence_changed, gone })
    }

    /// Returns the current state of the resource `name`, and builds the resource if necessary.
    pub fn resource_state(
        &mut self,
        kind: ResourceKind,
        name: &str,
        client: &XdsClient,
    ) -> ResourceState {
        let Some(name) = ResourceName::parse(name) else { return ResourceState::Absent };
        match self.services.get_mut(&name.service) {
            None | Some(ServiceEntry::Waiting) => ResourceState::Waiting,
            Some(ServiceEntry::Absent) => ResourceState::Absent,
            Some(ServiceEntry::Here(here)) => {
                let made = here.get_or_build(kind, &name, client, &mut self.left_out);
                match (made, kind, name.side) {
                    (None, ResourceKind::Endpoints, _) => ResourceState::Waiting,
                    (None, _, _) => ResourceState::Absent,
                    (Some(made), ResourceKind::Endpoints, RouteSide::Write)
                        if here.is_write_unconfirmed =>
                    {
                        ResourceState::Was(made)
                    }
                    (Some(made), _, _) => ResourceState::Is(made),
                }
            }
        }
    }
}

impl CachedService {
    fn put(&mut self, routes: Arc<Routes>) {
        let held = self.failsafe_routes(&routes);
        (self.is_write_unconfirmed, self.routes) = match held {
            Some(held) => (true, Arc::new(held)),
            None => (false, routes),
        };
        self.resources.retain(|(kind, _), _| *kind != ResourceKind::Endpoints);
    }

    /// Returns the routes to keep serving if `now` cannot confirm the primary but the policy allows
    /// failsafe mode, and otherwise `None`. The previous write route is kept only if the epoch is
    /// unchanged, because the primary of an older epoch has certainly lost its role.
    fn failsafe_routes(&self, now: &Routes) -> Option<Routes> {
        if !matches!(
            now.write,
            WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route: true })
        ) {
            return None;
        }
        let write = match &self.routes.write {
            WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route: true }) => return None,
            before if self.routes.epoch == now.epoch => before.clone(),
            _ => WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route: false }),
        };
        Some(Routes { write, ..now.clone() })
    }

    fn get_or_build(
        &mut self,
        kind: ResourceKind,
        name: &ResourceName,
        client: &XdsClient,
        changed: &mut Vec<(ResourceName, Vec<UnroutableInstance>)>,
    ) -> Option<Arc<Resource>> {
        if let Some(made) = self.resources.get(&(kind, name.side)) {
            return made.clone();
        }
        let made = if kind == ResourceKind::Endpoints {
            let assigned = endpoints(&self.routes, name.side, client);
            let before = self.left_out.entry(name.side).or_default();
            if *before != assigned.unroutable {
                before.clone_from(&assigned.unroutable);
                changed.push((name.clone(), assigned.unroutable));
            }
            assigned.resource
        } else {
            static_resource_for_partition(kind, name, self.routes.partition.as_ref(), client)
        };
        let made = made.map(Arc::new);
        self.resources.insert((kind, name.side), made.clone());
        made
    }
}
