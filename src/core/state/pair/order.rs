//! Derives the command for each site of an active-active pair, and resolves the route names of
//! partitions. Both follow from the pair's row and the role state of its two sites.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::row::{PairRow, PartitionHandoverStage, SiteTakeoverStage};
use crate::effect::RowChange;
use crate::id::{Epoch, PartitionName, ServiceName};
use crate::site::{
    PairSide, PeerSitePrimary, SiteDirective, SiteReplicationState, SiteTask, SubscriptionState,
    WriteGate,
};
use crate::state::ReplicatedState;
use crate::state::tables::Tables;

impl ReplicatedState {
    /// Returns the active-active pair that this service is a site of, and which side it is.
    pub fn pair_of(&self, site: &ServiceName) -> Option<(&Arc<PairRow>, PairSide)> {
        self.tables.pair_of(site)
    }

    /// Returns the pairs affected by these changes, either directly or through one of their sites.
    pub fn pairs_affected_by<'a>(&'a self, changes: &'a [RowChange]) -> Vec<&'a PairRow> {
        let pairs = changes.iter().filter_map(|change| match change {
            RowChange::Pair(pair) => Some(&**pair),
            RowChange::Service(name, _)
            | RowChange::Role(name, _)
            | RowChange::Operation(name, ..) => self.pair_of(name).map(|(pair, _)| &**pair),
            _ => None,
        });
        let by_name: BTreeMap<_, _> = pairs.map(|pair| (&pair.spec.name, pair)).collect();
        by_name.into_values().collect()
    }

    /// Looks up a partition by its route name, `PAIR/PARTITION`.
    pub fn partition_named(&self, route: &ServiceName) -> Option<(&Arc<PairRow>, &PartitionName)> {
        self.tables.partition_named(route)
    }

    /// Returns the highest epoch that the routes of a service or partition can currently have.
    pub fn route_epoch(&self, route: &ServiceName) -> Epoch {
        let of = |name| self.tables.role_epoch(name);
        match self.partition_named(route) {
            Some((pair, _)) => pair.spec.sites.iter().map(of).fold(pair.epoch, Epoch::max),
            None => of(route),
        }
    }

    /// True if the service has a promoted primary with a lease, and no fence is open.
    pub fn has_serving_primary(&self, site: &ServiceName) -> bool {
        self.tables.is_serving(site)
    }

    /// Returns the command for this service's primary as a site of a pair, or `None` if the service
    /// is not in a pair.
    pub fn site_primary_instruction(&self, site: &ServiceName) -> Option<SiteDirective> {
        let ((pair, me), rows) = (self.pair_of(site)?, &self.tables);
        let gates = pair.spec.partitions.iter().map(|one| WriteGate {
            name: one.name.clone(),
            value: one.value,
            owner: pair
                .grants
                .get(&one.name)
                .map(|it| (pair.spec.sites[it.owner].clone(), it.epoch)),
            barrier: pair.grants.get(&one.name).map_or(Epoch::NONE, |it| it.barrier),
            is_open: pair.writable_site(&one.name) == Some(me),
        });
        Some(SiteDirective {
            pair: pair.spec.name.clone(),
            database: pair.spec.database.clone(),
            epoch: pair.epoch,
            gates: gates.collect(),
            task: pair.pending_site_task(me),
            subscription: subscription_state(rows, pair, me).unwrap_or(SubscriptionState::Nothing),
            is_closed: pair.lost_site() == Some(me),
            is_alone: !rows.is_serving(&pair.spec.sites[me.other()]),
            is_current: pair.has_readable_copy(me),
            stream: rows.stream_of(pair, me).cloned(),
            problem: pair.sites[me].problem.clone(),
        })
    }

    /// Returns the state of replication from the other site, as reported by this site's current
    /// primary.
    pub fn inbound_site_replication<'p>(
        &self,
        pair: &'p PairRow,
        side: PairSide,
    ) -> Option<&'p SiteReplicationState> {
        self.tables.stream_of(pair, side)
    }
}

impl Tables {
    pub(in crate::state) fn pair_of(
        &self,
        site: &ServiceName,
    ) -> Option<(&Arc<PairRow>, PairSide)> {
        self.pairs().values().find_map(|pair| Some((pair, pair.spec.side_of(site)?)))
    }

    pub(super) fn partition_named(
        &self,
        route: &ServiceName,
    ) -> Option<(&Arc<PairRow>, &PartitionName)> {
        let (pair, partition) = route.as_str().rsplit_once('/')?;
        let pair = self.pairs().get(pair)?;
        Some((pair, &pair.spec.partition(partition)?.name))
    }

    pub(super) fn role_epoch(&self, site: &ServiceName) -> Epoch {
        self.roles().get(site).map_or(Epoch::NONE, |role| role.epoch)
    }

    pub(in crate::state) fn is_serving(&self, site: &ServiceName) -> bool {
        let role = self.roles().get(site);
        role.is_some_and(|it| it.lease.is_some() && it.fence.is_none() && it.promoted.is_some())
    }

    pub(super) fn stream_of<'p>(
        &self,
        pair: &'p PairRow,
        side: PairSide,
    ) -> Option<&'p SiteReplicationState> {
        let (role, stream) = pair.sites[side].stream.as_ref()?;
        (*role == self.role_epoch(&pair.spec.sites[side])).then_some(stream)
    }
}

/// Returns the server from which site `me` may receive changes, or `None` if there is none; see the
/// publisher admission rule (P6). Changes from a lost site are accepted until its primary is proven
/// fenced, so that as little as possible is lost.
fn subscription_state(rows: &Tables, pair: &PairRow, me: PairSide) -> Option<SubscriptionState> {
    let stage = pair.takeover.as_ref().map(|it| &it.stage);
    let is_cut = matches!(stage, Some(SiteTakeoverStage::Out | SiteTakeoverStage::Taken(_)));
    if pair.awaits_stored_owner_reports() || is_cut {
        return None;
    }
    let other = &pair.spec.sites[me.other()];
    let role = rows.roles().get(other)?;
    let primary = rows.services().get(other)?.spec.instance(role.holder.as_ref()?)?;
    let source = PeerSitePrimary { epoch: role.epoch, address: primary.address.clone() };
    let Some(id) = pair.sites[me].refill else { return Some(SubscriptionState::From(source)) };
    // If approvers waived the fencing proof, a primary that is being fenced may still write to
    // partitions that the other site now owns.
    let own = rows.roles().get(&pair.spec.sites[me]);
    if role.fence.is_some() || own.is_some_and(|own| own.fence.is_some()) {
        return None;
    }
    let is_theirs = |name| pair.grants.get(name).is_some_and(|grant| grant.owner != me);
    let theirs = pair.spec.partitions.iter().filter(|one| is_theirs(&one.name));
    let values = pair.owns_any_partition(me).then(|| theirs.map(|one| one.value).collect());
    Some(SubscriptionState::Refill { id, source, values })
}

impl PairRow {
    /// Returns the task that the state machine is waiting for site `me` to complete.
    pub fn pending_site_task(&self, me: PairSide) -> SiteTask {
        match self.takeover.as_ref().map(|it| (&it.stage, it.lost == me)) {
            Some((SiteTakeoverStage::Fenced, true)) => return SiteTask::Close,
            Some((SiteTakeoverStage::Out, true)) => return SiteTask::Rest,
            Some((SiteTakeoverStage::Out, false)) => return SiteTask::PromiseDetach,
            Some((SiteTakeoverStage::Taken(after), true)) => {
                return SiteTask::Export { after: *after };
            }
            _ => {}
        }
        if self.awaits_stored_owner_reports() && self.sites[me].inventory.is_none() {
            return SiteTask::Inventory;
        }
        if self.grants.values().any(|grant| grant.owner == me && !grant.is_confirmed) {
            return SiteTask::Confirm;
        }
        let Some(open) = self.handover_in_progress() else { return SiteTask::Rest };
        let Some(one) = self.spec.partition(open.partition.as_str()) else { return SiteTask::Rest };
        let (value, drain_ms, routers_ms) = (one.value, self.spec.drain_ms, self.spec.routers_ms);
        match (&open.stage, open.to == me) {
            (PartitionHandoverStage::Checks, false) => SiteTask::Check { value, drain_ms },
            (PartitionHandoverStage::Shuts { is_shut: false, .. }, false) => {
                SiteTask::Shut { value, drain_ms, routers_ms }
            }
            (PartitionHandoverStage::Shuts { is_held: false, .. }, true) => SiteTask::Hold,
            _ => SiteTask::Rest,
        }
    }
}
