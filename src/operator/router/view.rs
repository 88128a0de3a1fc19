//! Which instances the two Services should have, by the tables of all nodes.
//!
//! kube-proxy applies at most one change a second. Each write shortly before a new primary would delay
//! it. So `-rw` keeps the fenced primary for a while, and `-ro` changes late.

use std::time::{Duration, Instant};

use regent_rpc::pb::v1;
use regent_rpc::pb::v1::route_tier::Distance;

use super::slice::Route;

/// Without a primary for this long, `-rw` is emptied, so that clients fail at once.
const EMPTY_AFTER: Duration = Duration::from_secs(2);
/// Standbys can leave the routes just before a failover, when their streams break.
const READ_ROUTE_DELAY: Duration = Duration::from_millis(1_500);

/// The routes as one node has sent them.
#[derive(Clone, Debug)]
pub struct RoutingTable {
    pub stamp: v1::Stamp,
    pub routes: v1::Routes,
}

/// `None`: the slice keeps its instances.
#[derive(Debug, Default)]
pub struct DesiredRoutes {
    pub write: Option<Route>,
    pub reads: Option<Route>,
}

#[derive(Default)]
pub struct RoutingView {
    coordinator_count: usize,
    /// The table of each open watch, by the node's index. The last one to arrive is at the end.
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

    /// The standbys, or else the primary.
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

    /// `None`: the watch has ended.
    pub fn record_table(&mut self, node: usize, table: Option<RoutingTable>) {
        self.tables.retain(|it| it.0 != node);
        self.tables.extend(table.map(|table| (node, table)));
    }

    pub fn desired_routes(&mut self, now: Instant) -> DesiredRoutes {
        // Tables of one revision differ in what their nodes can prove.
        let rank = |it: &&RoutingTable| {
            (it.position(), it.routes.write.is_some(), it.routes.holds, !it.routes.reads_unknown)
        };
        let tables = || self.tables.iter().map(|it| &it.1);
        // A node that is cut off knows less than one that names the same epoch's primary.
        let is_outdone = |one: &RoutingTable| {
            let proves = |it: &RoutingTable| it.routes.write.is_some() && it.epoch() == one.epoch();
            one.routes.unproven && tables().any(proves)
        };
        let Some(best) = tables().filter(|it| !is_outdone(it)).max_by_key(rank) else {
            self.no_primary_since = None;
            return DesiredRoutes::default();
        };
        let routes = &best.routes;
        // A minority must not empty the Service for all workers.
        let closes = |it: &&RoutingTable| it.routes.write.is_none() && !it.routes.holds;
        let is_closed =
            closes(&best) && tables().filter(closes).count() > self.coordinator_count / 2;
        let stays_closed = has_lasted(&mut self.no_primary_since, is_closed, EMPTY_AFTER, now);
        let write = match &routes.write {
            Some(primary) => best
                .route(routes.epoch.unwrap_or_default().revision, vec![primary.instance.clone()]),
            // With `drains`, the policy makes a switchover wait for this write.
            None if stays_closed || routes.drains => best.route(0, Vec::new()),
            None => return DesiredRoutes::default(),
        };
        let readers = Some(best.readers()).filter(|_| !routes.reads_unknown);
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
