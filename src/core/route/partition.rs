//! The routes of a partition, made from the routes of its two sites. Writes go to the primary of its owner,
//! and reads to the standbys of each site that has a current copy.
//!
//! No safety rests on them: the gate refuses a write that arrives at the wrong site.

use super::table::{NoWriteRouteReason, RouteEndpoint, Routes, WriteRoute};
use crate::id::{InstanceName, PartitionName, ServiceName};
use crate::site::PairSide;
use crate::state::pair::row::PairRow;

/// The path of a health check, for one partition if one is named.
pub fn check_path(path: &str, partition: Option<&PartitionName>) -> String {
    let joint = if path.contains('?') { '&' } else { '?' };
    partition.map_or_else(|| path.to_owned(), |name| format!("{path}{joint}partition={name}"))
}

/// Both sites may have an instance of the same name, so each gets its site in front: `shop-eu.pg1`.
fn qualify_endpoint(site: &ServiceName, one: &RouteEndpoint) -> RouteEndpoint {
    let name = format!("{site}.{}", one.instance).replace('/', ".");
    let instance = InstanceName::parse(&name).unwrap_or_else(|_| one.instance.clone());
    RouteEndpoint { instance, ..one.clone() }
}

impl Routes {
    /// The routes named `route`, from those of the pair's sites in their order.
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
        let write = match (grant, pair.writer(partition), &owner.write) {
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
        // A router cuts its sessions to the former owner only if it goes on checking that one.
        let leaves =
            owner.write.primary().filter(|_| grant.is_some() && pair.writer(partition).is_none());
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
