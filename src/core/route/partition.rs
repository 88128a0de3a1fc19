//! Builds the routes of a partition from the routes of the two halves (sites) of an active-active
//! pair. Writes go to the primary of the site that owns the partition, and reads go to the standbys
//! of each site that has a current copy.
//!
//! Safety does not depend on these routes, because the partition's write gate refuses a write at
//! the wrong site.

use super::table::{NoWriteRouteReason, RouteEndpoint, Routes, WriteRoute};
use crate::id::{InstanceName, PartitionName, ServiceName};
use crate::site::PairSide;
use crate::state::pair::row::PairRow;

/// Returns the URL path of a health check, with the partition as a query parameter if one is given.
pub fn health_check_path(path: &str, partition: Option<&PartitionName>) -> String {
    let joint = if path.contains('?') { '&' } else { '?' };
    partition.map_or_else(|| path.to_owned(), |name| format!("{path}{joint}partition={name}"))
}

/// Prefixes the instance's name with its site, as in `shop-eu.pg1`, because both halves of a pair
/// may use the same instance names.
fn qualify_endpoint(site: &ServiceName, one: &RouteEndpoint) -> RouteEndpoint {
    let name = format!("{site}.{}", one.instance).replace('/', ".");
    let instance = InstanceName::parse(&name).unwrap_or_else(|_| one.instance.clone());
    RouteEndpoint { instance, ..one.clone() }
}

impl Routes {
    /// Builds the routes of a partition under the name `route`. `sites` has the routes of the
    /// pair's two halves in declaration order.
    pub fn for_partition(
        route: &ServiceName,
        pair: &PairRow,
        partition: &PartitionName,
        sites: &[Self; 2],
    ) -> Self {
        let grant = pair.grants.get(partition);
        let side = grant.map_or(PairSide::First, |grant| grant.owner);
        let owner = &sites[side];
        let own = |one: &RouteEndpoint| qualify_endpoint(&owner.service, one);
        let write = match (grant, pair.writable_site(partition), &owner.write) {
            (None, ..) => WriteRoute::Nobody(NoWriteRouteReason::NoPrimary),
            (_, None, _) if pair.lost_site().is_some() => {
                WriteRoute::Nobody(NoWriteRouteReason::Fenced { kind: "takeover" })
            }
            (Some(grant), writer, _) if writer.is_none() || !grant.is_confirmed => {
                WriteRoute::Nobody(NoWriteRouteReason::Fenced { kind: "hand-over" })
            }
            (.., WriteRoute::To(primary)) => WriteRoute::To(own(primary)),
            (.., closed) => closed.clone(),
        };
        // Keep listing the former owner, because a router closes its sessions to an instance only
        // if it keeps checking that instance.
        let leaves = owner
            .write
            .primary()
            .filter(|_| grant.is_some() && pair.writable_site(partition).is_none());
        let readable = || {
            let is_fit = move |it: &PairSide| {
                *it == side && pair.lost_site() != Some(side) || pair.has_readable_copy(*it)
            };
            PairSide::BOTH.into_iter().filter(is_fit).map(|it| &sites[it])
        };
        let reads: Vec<_> = readable()
            .flat_map(|it| it.reads.iter().map(|one| qualify_endpoint(&it.service, one)))
            .collect();
        Self {
            service: route.clone(),
            partition: Some(partition.clone()),
            epoch: grant.map_or(owner.epoch, |grant| grant.epoch.max(owner.epoch)),
            at: (owner.at.0, sites.iter().map(|it| it.at.1).fold(pair.changed, Ord::max)),
            write,
            former: leaves.or(owner.former.as_ref()).map(own),
            reads_unknown: reads.is_empty() && readable().any(|it| it.reads_unknown),
            reads,
            all: sites
                .iter()
                .flat_map(|it| it.all.iter().map(|one| qualify_endpoint(&it.service, one)))
                .collect(),
        }
    }
}
