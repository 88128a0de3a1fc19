//! Builds the EDS resources, which list the instances that currently accept a service's writes or
//! reads.
//!
//! A client rejects a whole response because of one invalid detail. gRPC clients require a locality
//! on every group (unique per priority), nonzero weights, unique addresses and contiguous
//! priorities. Envoy requires IP addresses.
//!
//! At most one endpoint accepts writes. The write route never has an endpoint of lower priority,
//! because a router would fall back to it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use eds::endpoint::HealthCheckConfig;
use envoy_types::pb::envoy::config::core::v3 as base;
use envoy_types::pb::envoy::config::endpoint::v3 as eds;
use regent_core::id::{Epoch, InstanceName, Locality};
use regent_core::route::near;
use regent_core::route::table::{NoWriteRouteReason, RouteEndpoint, Routes, WriteRoute};

use super::wire::{ClusterLoadAssignment, LbEndpoint, LocalityLbEndpoints, metadata};
use super::{Resource, address_to_proto, u32_to_proto};
use crate::client::{ClientKind, XdsClient};
use crate::names::{ResourceKind, ResourceName, RouteSide};
use crate::tuning::MAX_ENDPOINT_WEIGHT_PERCENT;

/// The EDS resource for a service's write or read route, and the instances that had to be omitted
/// from it.
#[derive(Clone, Debug, PartialEq)]
pub struct EndpointAssignment {
    /// The resource to send, or `None` if this coordinator cannot currently tell which instances
    /// serve, for example whether the primary accepts writes. A client then keeps its previous
    /// endpoints, or waits if it has none.
    pub resource: Option<Resource>,
    /// The omitted instances with their reasons, in the order of the routes.
    pub unroutable: Vec<UnroutableInstance>,
}

/// An instance that is omitted from the endpoints because its address is unusable. The coordinator
/// is expected to have resolved host names to IP addresses beforehand.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{instance} is omitted from the xDS endpoints: {why}")]
pub struct UnroutableInstance {
    pub instance: InstanceName,
    /// The reason why the address is unusable.
    pub why: String,
}

/// Builds the write or read endpoints of a service for `client`.
pub fn endpoints(routes: &Routes, side: RouteSide, client: &XdsClient) -> EndpointAssignment {
    let nothing_yet = || EndpointAssignment { resource: None, unroutable: Vec::new() };
    let tiers = match side {
        RouteSide::Read if routes.reads_unknown => return nothing_yet(),
        RouteSide::Read => {
            let tiers = near::read_tiers(routes, &client.locality).into_iter();
            let takes_reads = |endpoint| ListedEndpoint { endpoint, accepts_sessions: true };
            tiers.map(|tier| tier.endpoints.into_iter().map(takes_reads).collect()).collect()
        }
        RouteSide::Write
            if routes.write
                == WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route: true }) =>
        {
            return nothing_yet();
        }
        RouteSide::Write => vec![write_endpoints(routes, client.kind)],
    };
    let mut addresses = AddressRegistry::default();
    let mut groups = Vec::new();
    let mut priority = 0;
    for tier in tiers {
        let tier = group_by_locality(tier, priority, routes.epoch, client.kind, &mut addresses);
        // A tier without a usable address gets no priority number, because priorities must be
        // contiguous.
        priority += u32::from(!tier.is_empty());
        groups.extend(tier);
    }
    let name = ResourceName { service: routes.service.clone(), side };
    let name = name.to_string();
    let assignment = ClusterLoadAssignment { cluster_name: name.clone(), endpoints: groups };
    let resource = Resource::new(
        ResourceKind::Endpoints,
        name,
        Some((routes.epoch, routes.at.1)),
        &assignment,
    );
    EndpointAssignment { resource: Some(resource), unroutable: addresses.unroutable }
}

/// An endpoint to include in an EDS response.
struct ListedEndpoint<'a> {
    endpoint: &'a RouteEndpoint,
    /// True if the endpoint accepts sessions. Otherwise it is listed as unhealthy.
    accepts_sessions: bool,
}

/// Returns the write endpoints: the primary, if any, and for Envoy also the former primary, marked
/// unhealthy, until a few seconds after the role change.
///
/// Envoy keeps its sessions to a host that is merely omitted, but closes them when a listed host
/// fails its health check. Other instances are not listed, because Envoy checks a new host
/// immediately but a known host only at the next interval, which would delay the use of a new
/// primary.
fn write_endpoints(routes: &Routes, flavour: ClientKind) -> Vec<ListedEndpoint<'_>> {
    let primary = routes.write.primary();
    let closed = routes.former.iter().filter(|_| flavour == ClientKind::Envoy);
    // List the primary first, so that it keeps the address if two instances share one.
    let primary =
        primary.into_iter().map(|endpoint| ListedEndpoint { endpoint, accepts_sessions: true });
    primary
        .chain(closed.map(|endpoint| ListedEndpoint { endpoint, accepts_sessions: false }))
        .collect()
}

/// Groups the endpoints of one priority by locality. A locality's weight is the sum of its
/// endpoints' weights, so an endpoint's share does not depend on its location.
fn group_by_locality(
    tier: Vec<ListedEndpoint<'_>>,
    priority: u32,
    epoch: Epoch,
    flavour: ClientKind,
    addresses: &mut AddressRegistry,
) -> Vec<LocalityLbEndpoints> {
    let mut by_place: BTreeMap<Locality, Vec<LbEndpoint>> = BTreeMap::new();
    for listed in tier {
        let Some(address) = addresses.claim(listed.endpoint) else { continue };
        let place = by_place.entry(locality_or_unknown(&listed.endpoint.locality)).or_default();
        place.push(lb_endpoint(&listed, address, epoch, flavour));
    }
    let group = |(locality, lb_endpoints): (Locality, Vec<LbEndpoint>)| {
        let weights = lb_endpoints.iter().filter_map(|host| host.load_balancing_weight);
        let weight = weights.fold(0_u32, |sum, weight| sum.saturating_add(weight.value));
        let Locality { region, zone, host: sub_zone } = locality;
        LocalityLbEndpoints {
            locality: Some(message!(base::Locality { region, zone, sub_zone })),
            lb_endpoints,
            load_balancing_weight: Some(u32_to_proto(weight)),
            priority,
        }
    };
    by_place.into_iter().map(group).collect()
}

fn lb_endpoint(
    listed: &ListedEndpoint<'_>,
    address: SocketAddr,
    epoch: Epoch,
    flavour: ClientKind,
) -> LbEndpoint {
    let ListedEndpoint { endpoint: one, accepts_sessions } = listed;
    let health_check_config = match flavour {
        ClientKind::Envoy => Some(health_check_config(&one.check)),
        ClientKind::Grpc => None,
    };
    let endpoint =
        message!(eds::Endpoint { address: Some(address_to_proto(address)), health_check_config });
    let said = [("epoch", epoch.to_string()), ("instance", one.instance.to_string())];
    let (health, weight) = match accepts_sessions {
        true => (base::HealthStatus::Unknown, one.weight.clamp(1, MAX_ENDPOINT_WEIGHT_PERCENT)),
        // Use a constant weight, because the instance's own weight varies with its lag, which is
        // irrelevant for an unhealthy endpoint.
        false => (base::HealthStatus::Unhealthy, MAX_ENDPOINT_WEIGHT_PERCENT),
    };
    LbEndpoint {
        endpoint: Some(endpoint),
        health_status: health as i32,
        metadata: Some(metadata("regent", said)),
        load_balancing_weight: Some(u32_to_proto(weight)),
    }
}

/// Tells Envoy where to send health checks for an instance. Envoy accepts no host names here, so a
/// host name is assumed to mean the instance's own host. Without a health check port, the instance
/// is not checked and counts as healthy.
fn health_check_config(check: &str) -> HealthCheckConfig {
    if let Ok(address) = check.parse::<SocketAddr>() {
        let port_value = address.port().into();
        return message!(HealthCheckConfig {
            address: Some(address_to_proto(address)),
            port_value
        });
    }
    match check.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()) {
        Some(port) if port > 0 => {
            message!(HealthCheckConfig { port_value: port.into() })
        }
        _ => message!(HealthCheckConfig { disable_active_health_check: true }),
    }
}

/// Returns `locality`, or the zone "unknown" if none was declared, because clients require a named
/// locality.
fn locality_or_unknown(locality: &Locality) -> Locality {
    if *locality == Locality::default() {
        return Locality { zone: "unknown".into(), ..Locality::default() };
    }
    locality.clone()
}

/// Validates endpoint addresses, and ensures that each appears only once in a response.
#[derive(Default)]
struct AddressRegistry {
    taken: BTreeSet<SocketAddr>,
    unroutable: Vec<UnroutableInstance>,
}

impl AddressRegistry {
    fn claim(&mut self, one: &RouteEndpoint) -> Option<SocketAddr> {
        let why = match one.address.parse::<SocketAddr>() {
            Err(_) => format!("{:?} is not an IP address and port", one.address),
            Ok(address) if address.port() == 0 => format!("{address} has no port"),
            Ok(address) if self.taken.insert(address) => return Some(address),
            Ok(address) => format!("another instance already has the address {address}"),
        };
        self.unroutable.push(UnroutableInstance { instance: one.instance.clone(), why });
        None
    }
}
