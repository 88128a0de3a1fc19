//! Decides which instances the `-rw` and `-ro` Services should route to, from the routing tables of
//! all coordinators.
//!
//! kube-proxy applies at most one change per second, so a write just before a promotion would delay
//! the route to the new primary. For that reason `-rw` keeps the fenced primary for a short time,
//! and changes to `-ro` are delayed.

use std::time::{Duration, Instant};

use regent_rpc::pb::v1;
use regent_rpc::pb::v1::route_tier::Distance;

use super::slice::Route;

/// After this long without a primary, the `-rw` Service is emptied so that clients fail
/// immediately.
const EMPTY_AFTER: Duration = Duration::from_secs(2);
/// Delay before a change of the readable standbys is applied. Standbys can drop out of the routes
/// just before a failover, when their replication streams break.
const READ_ROUTE_DELAY: Duration = Duration::from_millis(1_500);

/// The routes of one service as one coordinator sent them.
#[derive(Clone, Debug)]
pub struct RoutingTable {
    pub stamp: v1::Stamp,
    pub routes: v1::Routes,
}

/// The desired routes of the `-rw` and `-ro` Services. `None` leaves that EndpointSlice's instances
/// unchanged.
#[derive(Debug, Default)]
pub struct DesiredRoutes {
    pub write: Option<Route>,
    pub reads: Option<Route>,
}

#[derive(Default)]
pub struct RoutingView {
    coordinator_count: usize,
    /// The latest routing table of each connected coordinator, with the coordinator's index, in
    /// order of arrival.
    tables: Vec<(usize, RoutingTable)>,
    no_primary_since: Option<Instant>,
    reads: Option<Vec<String>>,
    reads_differ_since: Option<Instant>,
}

impl RoutingTable {
    fn position(&self) -> (u64, u64) {
        (self.stamp.incarnation, self.routes.revision)
    }

    fn epoch(&self) -> (u64, Option<v1::Epoch>) {
        (self.stamp.incarnation_id, self.routes.epoch)
    }

    fn route(&self, epoch: u64, instances: Vec<String>) -> Route {
        let v1::Stamp { incarnation, incarnation_id, .. } = self.stamp;
        Route { incarnation, incarnation_id, revision: self.routes.revision, epoch, instances }
    }

    /// Returns the sorted names of the instances that should serve reads: the standbys, or the
    /// primary if there are none.
    fn readers(&self) -> Vec<String> {
        let tiers = &self.routes.reads;
        let taken =
            tiers.iter().filter(|it| tiers.len() == 1 || it.distance() != Distance::Primary);
        let mut names: Vec<_> =
            taken.flat_map(|it| &it.endpoints).map(|it| it.instance.clone()).collect();
        names.sort();
        names
    }
}

impl RoutingView {
    pub fn new(coordinator_count: usize) -> Self {
        Self { coordinator_count, ..Self::default() }
    }

    /// Stores the latest routing table of a coordinator. `None` means that the watch on that
    /// coordinator has ended.
    pub fn record_table(&mut self, node: usize, table: Option<RoutingTable>) {
        self.tables.retain(|it| it.0 != node);
        self.tables.extend(table.map(|table| (node, table)));
    }

    pub fn desired_routes(&mut self, now: Instant) -> DesiredRoutes {
        // Tables of the same revision can differ in what their coordinators can confirm, so prefer
        // the most informative one.
        let rank = |it: &&RoutingTable| {
            (it.position(), it.routes.write.is_some(), it.routes.holds, !it.routes.reads_unknown)
        };
        let tables = || self.tables.iter().map(|it| &it.1);
        // Ignore a coordinator that cannot confirm the primary, for example in a network partition,
        // if another one confirms it for the same epoch.
        let is_outdone = |one: &RoutingTable| {
            let proves = |it: &RoutingTable| it.routes.write.is_some() && it.epoch() == one.epoch();
            one.routes.unproven && tables().any(proves)
        };
        let Some(best) = tables().filter(|it| !is_outdone(it)).max_by_key(rank) else {
            self.no_primary_since = None;
            return DesiredRoutes::default();
        };
        let routes = &best.routes;
        // Require a majority, so that a minority of coordinators cannot empty the Service for the
        // whole Kubernetes cluster.
        let closes = |it: &&RoutingTable| it.routes.write.is_none() && !it.routes.holds;
        let is_closed =
            closes(&best) && tables().filter(closes).count() > self.coordinator_count / 2;
        let stays_closed = has_lasted(&mut self.no_primary_since, is_closed, EMPTY_AFTER, now);
        let write = match &routes.write {
            Some(primary) => best
                .route(routes.epoch.unwrap_or_default().revision, vec![primary.instance.clone()]),
            // If `drains` is set, a switchover is waiting for the routers to remove the primary, so
            // do not delay.
            None if stays_closed || routes.drains => best.route(0, Vec::new()),
            None => return DesiredRoutes::default(),
        };
        let readers = (!routes.reads_unknown).then(|| best.readers());
        let differs = readers.is_some() && readers != self.reads;
        if has_lasted(&mut self.reads_differ_since, differs, READ_ROUTE_DELAY, now) {
            (self.reads, self.reads_differ_since) = (readers.clone(), None);
        }
        let reads = readers.filter(|it| Some(it) == self.reads.as_ref());
        DesiredRoutes { write: Some(write), reads: reads.map(|names| best.route(0, names)) }
    }
}

fn has_lasted(since: &mut Option<Instant>, holds: bool, least: Duration, now: Instant) -> bool {
    *since = holds.then(|| since.unwrap_or(now));
    since.is_some_and(|since| now - since >= least)
}
