//! Converts a service's read and write routes to protobuf.

use regent_core::id::{Epoch, Locality};
use regent_core::route::near::{self, Distance, ReadTier};
use regent_core::route::table::{NoWriteRouteReason, RouteEndpoint, Routes, WriteRoute};

use super::common::{epoch_to_proto, locality_to_proto};
use crate::pb::v1;

/// Converts the routes, grouping the read endpoints by their distance from the locality `client`.
pub fn routes_to_proto(routes: &Routes, client: &Locality) -> v1::Routes {
    let (write, closed, holds) = match &routes.write {
        WriteRoute::To(endpoint) => (Some(endpoint_to_proto(endpoint)), String::new(), false),
        WriteRoute::Nobody(why) => (
            None,
            why.to_string(),
            matches!(why, NoWriteRouteReason::Unproven { keeps_route: true }),
        ),
    };
    v1::Routes {
        service: routes.service.to_string(),
        epoch: (routes.epoch != Epoch::NONE).then(|| epoch_to_proto(routes.epoch)),
        revision: routes.at.1.0,
        write,
        closed,
        holds,
        unproven: matches!(routes.write, WriteRoute::Nobody(NoWriteRouteReason::Unproven { .. })),
        drains: matches!(routes.write, WriteRoute::Nobody(NoWriteRouteReason::Draining)),
        reads_unknown: routes.reads_unknown,
        partition: routes.partition.as_ref().map(ToString::to_string).unwrap_or_default(),
        reads: near::read_tiers(routes, client).iter().map(tier_to_proto).collect(),
        instances: routes.all.iter().map(endpoint_to_proto).collect(),
    }
}

fn tier_to_proto(tier: &ReadTier<'_>) -> v1::RouteTier {
    use v1::route_tier::Distance as D;
    let distance = match tier.distance {
        Distance::Zone => D::Zone,
        Distance::Region => D::Region,
        Distance::Remote => D::Remote,
        Distance::Primary => D::Primary,
    };
    let endpoints = tier.endpoints.iter().map(|one| endpoint_to_proto(one)).collect();
    v1::RouteTier { distance: distance.into(), endpoints }
}

fn endpoint_to_proto(endpoint: &RouteEndpoint) -> v1::RouteEndpoint {
    v1::RouteEndpoint {
        instance: endpoint.instance.to_string(),
        address: endpoint.address.clone(),
        check: endpoint.check.clone(),
        locality: Some(locality_to_proto(&endpoint.locality)),
        lag_bytes: endpoint.lag_bytes,
        weight: endpoint.weight,
    }
}
