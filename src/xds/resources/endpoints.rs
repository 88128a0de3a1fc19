//! Endpoints: the instances that take the sessions of a side now.
//!
//! A client refuses a whole answer for one bad detail, so this module rules such details out.
//! gRPC's clients demand a locality on every group, each one once per priority, no weight of zero,
//! no address twice and no gap between priorities. Envoy demands IP addresses.
//!
//! At most one endpoint takes writes. No endpoint has a lower priority than that one, because a
//! router would fall back to such an endpoint.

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
use crate::tuning::MAX_WEIGHT;

/// The endpoints of one side of a service.
#[derive(Clone, Debug, PartialEq)]
pub struct EndpointAssignment {
    /// What to send. `None`: nothing, because this node cannot say now which instances serve. For
    /// example, it can prove neither that the primary serves nor that it does not. A client keeps
    /// what it was sent before, and a client that was sent nothing yet waits.
    pub resource: Option<Resource>,
    /// The instances that are left out, and why. In the order of the routes.
    pub unroutable: Vec<UnroutableInstance>,
}

/// An instance that no router can be sent to. The node resolves names before it passes routes on,
/// so that they have IP addresses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{instance} is omitted from the xDS endpoints: {why}")]
pub struct UnroutableInstance {
    /// The instance.
    pub instance: InstanceName,
    /// What is wrong with its address.
    pub why: String,
}

/// The endpoints of `side`, as `client` should see them.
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
        // A tier without a usable address takes no priority: there must be no gaps.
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

/// An endpoint that is said to a client.
struct ListedEndpoint<'a> {
    endpoint: &'a RouteEndpoint,
    /// Whether it takes sessions.
    accepts_sessions: bool,
}

/// The primary, if there is one. An Envoy also gets the former primary, closed, until some seconds after the
/// role change. Envoy keeps its open sessions to a host that is only left out. It cuts them off
/// at a host that it knows and checks, once the agent there says that it is no primary. Other
/// instances are not listed as closed. Envoy checks a new host at once, but a known host only at
/// its next turn, so it would use a new primary late.
fn write_endpoints(routes: &Routes, flavour: ClientKind) -> Vec<ListedEndpoint<'_>> {
    let primary = routes.write.primary();
    let closed = routes.former.iter().filter(|_| flavour == ClientKind::Envoy);
    // It comes first: if two have one address, it is the primary's.
    let primary =
        primary.into_iter().map(|endpoint| ListedEndpoint { endpoint, accepts_sessions: true });
    primary
        .chain(closed.map(|endpoint| ListedEndpoint { endpoint, accepts_sessions: false }))
        .collect()
}

/// The endpoints of one priority, by locality. The weight of a locality is that of its endpoints
/// together, so that each gets the same share wherever it is.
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
            locality: Some(base::Locality { region, zone, sub_zone }),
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
    let endpoint = eds::Endpoint {
        address: Some(address_to_proto(address)),
        health_check_config,
        ..Default::default()
    };
    let said = [("epoch", epoch.to_string()), ("instance", one.instance.to_string())];
    let (health, weight) = match accepts_sessions {
        true => (base::HealthStatus::Unknown, one.weight.clamp(1, MAX_WEIGHT)),
        // The instance's own weight follows its lag, which does not matter for a closed endpoint.
        false => (base::HealthStatus::Unhealthy, MAX_WEIGHT),
    };
    LbEndpoint {
        endpoint: Some(endpoint),
        health_status: health as i32,
        metadata: Some(metadata("regent", said)),
        load_balancing_weight: Some(u32_to_proto(weight)),
    }
}

/// The address where Envoy asks the agent. Envoy takes no host names here either, so a name is
/// taken to mean the instance's own host. An instance without a port for checks is not checked, and
/// so counts as healthy.
fn health_check_config(check: &str) -> HealthCheckConfig {
    if let Ok(address) = check.parse::<SocketAddr>() {
        let port_value = address.port().into();
        return HealthCheckConfig {
            address: Some(address_to_proto(address)),
            port_value,
            ..Default::default()
        };
    }
    match check.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()) {
        Some(port) if port > 0 => {
            HealthCheckConfig { port_value: port.into(), ..Default::default() }
        }
        _ => HealthCheckConfig { disable_active_health_check: true, ..Default::default() },
    }
}

/// The locality of an instance. A locality must be named, even if none was declared.
fn locality_or_unknown(locality: &Locality) -> Locality {
    if *locality == Locality::default() {
        return Locality { zone: "unknown".into(), ..Locality::default() };
    }
    locality.clone()
}

/// The addresses that were given out, each once.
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
