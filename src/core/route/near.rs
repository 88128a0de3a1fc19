//! Groups a service's read routes into priority tiers by their distance from a client, nearest
//! first.
//!
//! Priorities have no gaps, because gRPC clients reject gaps (gRFC A27). A tier never mixes
//! distances, so a router that overflows moves on to the next tier as a whole.

use super::table::{RouteEndpoint, Routes};
use crate::id::Locality;

/// The read endpoints that have the same distance from a client, and so the same priority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadTier<'a> {
    pub distance: Distance,
    /// The endpoints, sorted by instance name.
    pub endpoints: Vec<&'a RouteEndpoint>,
}

/// How far an instance is from a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// In the client's zone.
    Zone,
    /// In the client's region.
    Region,
    /// In another region, or the client's locality is unknown.
    Remote,
    /// The primary, which serves reads only when no standby does.
    Primary,
}

impl Distance {
    /// Returns the distance from `client` to `there`. A client without a zone is equally near to
    /// its whole region. A client without a region is matched by zone alone.
    pub fn between(client: &Locality, there: &Locality) -> Self {
        let same = |a: &str, b: &str| !a.is_empty() && a == b;
        if !client.region.is_empty() && client.region != there.region {
            return Self::Remote;
        }
        match (same(&client.zone, &there.zone), same(&client.region, &there.region)) {
            (true, _) => Self::Zone,
            (false, true) => Self::Region,
            (false, false) => Self::Remote,
        }
    }
}

/// Returns the non-empty tiers of read endpoints for a client at `client`, nearest first.
pub fn read_tiers<'a>(routes: &'a Routes, client: &Locality) -> Vec<ReadTier<'a>> {
    let standbys = routes.reads.iter().map(|one| (Distance::between(client, &one.locality), one));
    let primary = routes.write.primary().map(|one| (Distance::Primary, one));
    let mut ranked: Vec<_> = standbys.chain(primary).collect();
    ranked.sort_by_key(|(distance, one)| (*distance, &one.instance));
    let mut tiers: Vec<ReadTier<'a>> = Vec::new();
    for (distance, one) in ranked {
        match tiers.last_mut().filter(|tier| tier.distance == distance) {
            Some(tier) => tier.endpoints.push(one),
            None => tiers.push(ReadTier { distance, endpoints: vec![one] }),
        }
    }
    tiers
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::id::{Epoch, Incarnation, Revision};
    use crate::route::table::{NoWriteRouteReason, WriteRoute};

    fn at(region: &str, zone: &str) -> Locality {
        Locality { region: region.into(), zone: zone.into(), host: String::new() }
    }

    fn one(name: &str, locality: Locality) -> RouteEndpoint {
        RouteEndpoint {
            instance: name.parse().expect("a name"),
            address: format!("{name}:5432"),
            check: String::new(),
            locality,
            lag_bytes: 0,
            weight: 100,
        }
    }

    fn routes(write: WriteRoute, reads: Vec<RouteEndpoint>) -> Routes {
        let service = "s".parse().expect("a name");
        let at = (Incarnation::default(), Revision(1));
        Routes {
            service,
            epoch: Epoch::NONE,
            at,
            write,
            former: None,
            reads,
            reads_unknown: false,
            partition: None,
            all: Vec::new(),
        }
    }

    fn reported(routes: &Routes, client: &Locality) -> String {
        let tier = |tier: &ReadTier<'_>| {
            let names: Vec<_> = tier.endpoints.iter().map(|one| one.instance.as_str()).collect();
            format!("{:?}[{}]", tier.distance, names.join(" "))
        };
        read_tiers(routes, client).iter().map(tier).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn the_nearest_come_first_and_the_primary_last() {
        let standbys = vec![
            one("far", at("us", "a")),
            one("b", at("eu", "b")),
            one("a2", at("eu", "a")),
            one("a1", at("eu", "a")),
        ];
        let table = routes(WriteRoute::To(one("p", at("eu", "a"))), standbys);
        let cases = [
            (at("eu", "a"), "Zone[a1 a2] Region[b] Remote[far] Primary[p]"),
            (at("eu", "c"), "Region[a1 a2 b] Remote[far] Primary[p]"),
            // The same name of a zone in another region is another zone.
            (at("us", "b"), "Region[far] Remote[a1 a2 b] Primary[p]"),
            (at("us", ""), "Region[far] Remote[a1 a2 b] Primary[p]"),
            (at("", ""), "Remote[a1 a2 b far] Primary[p]"),
            (at("", "b"), "Zone[b] Remote[a1 a2 far] Primary[p]"),
        ];
        for (client, expected) in cases {
            assert_eq!(reported(&table, &client), expected, "{client:?}");
        }
    }

    #[test]
    fn zones_without_regions_are_near_and_far_too_and_no_tier_is_empty() {
        let standbys = vec![one("a", at("", "a")), one("b", at("", "b"))];
        let table = routes(WriteRoute::Nobody(NoWriteRouteReason::Lapsed), standbys);
        assert_eq!(reported(&table, &at("", "b")), "Zone[b] Remote[a]");
        assert_eq!(
            reported(&routes(WriteRoute::Nobody(NoWriteRouteReason::Lapsed), vec![]), &at("", "b")),
            ""
        );
    }
}
