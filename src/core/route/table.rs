//! The routes of one service. They are derived from its rows, from what the leader said of its
//! standbys, and from this node's belief; they are never stored.
//!
//! The log decides where writes go. No instance takes writes from the entry that opens a fence
//! until the entry that records a verified promotion. This node also names no primary whose lease
//! it does not believe live (protocol.md C3, S8), unless the leader has confirmed its hold (K9).
//!
//! Where reads go is fail-static: what is not known any more stays as it was.

use std::collections::BTreeMap;
use std::fmt;

use super::fitness::ReadFitness;
use crate::id::{
    Epoch, Incarnation, InstanceName, Locality, PartitionName, Revision, ServiceName, SessionId,
};
use crate::mutant::{Mutant, leaves_out};
use crate::spec::{CoordinatorLoss, InstanceSpec, ReadWeights, TopologyKind};
use crate::state::role::announcement;
use crate::state::role::row::{RoleOperation, ServiceRole};
use crate::state::service::DeclaredService;

/// What was last said of the instances of one service.
pub type FitnessByInstance = BTreeMap<InstanceName, ReadFitness>;

/// What a node has heard of them.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedFitness<'a> {
    /// What was said.
    pub rows: &'a FitnessByInstance,
    /// This node has listened for long enough. If it has heard nothing of an instance by now,
    /// nothing is known of that instance.
    pub settled: bool,
}

/// The routes of one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routes {
    /// Whose.
    pub service: ServiceName,
    /// The partition that they are for; health checks name it.
    pub partition: Option<PartitionName>,
    /// Of the role; routers are told, and acknowledge it.
    pub epoch: Epoch,
    /// The revision of the newest change of the rows: the newer of two tables has the higher one.
    pub at: (Incarnation, Revision),
    /// Where writes go.
    pub write: WriteRoute,
    /// The instance that took writes before, while a role change is under way, or was lately. No
    /// client is sent there. A router that still knows it can see for itself that it is gone, and
    /// cut its sessions.
    pub former: Option<RouteEndpoint>,
    /// The standbys that take reads, in the order of the declaration.
    pub reads: Vec<RouteEndpoint>,
    /// No standby is known to take reads, because this node has only begun to listen. Standbys that
    /// another node named before are not taken back.
    pub reads_unknown: bool,
    /// All declared instances, for routers that ask each instance themselves.
    pub all: Vec<RouteEndpoint>,
}

/// Where writes go: one instance or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteRoute {
    /// To the holder, after its promotion was verified, while its lease or its hold is believed.
    To(RouteEndpoint),
    /// To no instance.
    Nobody(NoWriteRouteReason),
}

/// Why no instance takes writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoWriteRouteReason {
    /// No instance was ever granted the role, or the service is active-active.
    NoPrimary,
    /// A role change is under way, and the old primary out of the routes.
    Fenced {
        /// Its kind, in one word.
        kind: &'static str,
    },
    /// A switchover is about to begin: the primary serves its open sessions, and gets no new
    /// client.
    Draining,
    /// An instance was granted the role and has not promoted yet.
    Promoting,
    /// The primary's lease is over, no hold is confirmed, and no role change has begun.
    Lapsed,
    /// The primary is declared no more.
    Undeclared,
    /// This node cannot prove that the primary's lease still runs. `holds`: what was said before need
    /// not be taken back.
    Unproven {
        /// The primary continues without the coordinators, by its policy (protocol.md K) or during a pause.
        /// Or this node has only begun to look.
        keeps_route: bool,
    },
}

/// Whether a node may name the holder of a session (C3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseBelief {
    /// It may.
    Live,
    /// It may, even without a lease: the leader has confirmed that the primary holds (K9).
    Held,
    /// It has only begun to look: a node that was just started knows nothing for as long as a
    /// renewal takes. It names no holder, and takes nothing back that another node said.
    NotYet,
    /// It must not.
    Over,
}

/// An instance, as a router needs it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteEndpoint {
    /// Its name.
    pub instance: InstanceName,
    /// `host:port` for clients.
    pub address: String,
    /// `host:port` where its agent answers health checks; empty: it has never said.
    pub check: String,
    /// Where it is.
    pub locality: Locality,
    /// Received and not replayed there, when last heard; 0 for a primary.
    pub lag_bytes: u64,
    /// Share of the reads of its tier: its declared weight, lowered for its lag.
    pub weight: u32,
}

impl fmt::Display for NoWriteRouteReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoPrimary => f.write_str("it has no primary yet"),
            Self::Fenced { kind } => write!(f, "a {kind} is under way"),
            Self::Draining => f.write_str("a switchover is about to begin"),
            Self::Promoting => f.write_str("the new primary has not promoted yet"),
            Self::Lapsed => f.write_str("the primary's lease has expired"),
            Self::Undeclared => f.write_str("the primary is no longer declared"),
            Self::Unproven { .. } => {
                f.write_str("this coordinator cannot prove that the primary's lease is still valid")
            }
        }
    }
}

impl WriteRoute {
    /// The instance that takes writes.
    pub fn primary(&self) -> Option<&RouteEndpoint> {
        match self {
            Self::To(endpoint) => Some(endpoint),
            Self::Nobody(_) => None,
        }
    }
}

impl Routes {
    /// The routes of `service`, whose rows changed last at revision `at`. `newest`: the newest
    /// operation; `heard`: what the leader said last of its instances; `believes`: whether this node
    /// may name the holder (C3, K9), given the session of its lease if it still has one.
    pub fn build(
        at: (Incarnation, Revision),
        service: &DeclaredService,
        role: Option<&ServiceRole>,
        newest: Option<&RoleOperation>,
        heard: ReceivedFitness<'_>,
        believes: impl FnOnce(Option<SessionId>) -> LeaseBelief,
    ) -> Self {
        let fit = heard.rows;
        let all: Vec<RouteEndpoint> = service
            .spec
            .instances
            .iter()
            .map(|one| endpoint(one, fit, &service.spec.policy.read_weights))
            .collect();
        let write = write_route(service, role, newest, &all, believes);
        let holder = role.and_then(|role| role.holder.as_ref());
        let standbys = || all.iter().filter(|one| Some(&one.instance) != holder && one.weight > 0);
        let takes_reads =
            |one: &&RouteEndpoint| fit.get(&one.instance).is_some_and(|fit| fit.reads);
        let reads: Vec<_> = standbys().filter(takes_reads).cloned().collect();
        let reads_unknown = reads.is_empty()
            && !heard.settled
            && standbys().any(|one| !fit.contains_key(&one.instance));
        let former = role.and_then(|role| former_primary(role, newest));
        let former = all.iter().find(|one| Some(&one.instance) == former).cloned();
        let epoch = role.map_or(Epoch::NONE, |role| role.epoch);
        let service = service.spec.name.clone();
        Self { service, partition: None, epoch, at, write, former, reads, reads_unknown, all }
    }

    /// Whether a router that has applied `other` need not be told of this.
    pub fn has_same_routes(&self, other: &Self) -> bool {
        let at = self.at;
        *self == Self { at, ..other.clone() }
    }
}

fn endpoint(spec: &InstanceSpec, fit: &FitnessByInstance, weights: &ReadWeights) -> RouteEndpoint {
    let fit = fit.get(&spec.name);
    RouteEndpoint {
        instance: spec.name.clone(),
        address: spec.address.clone(),
        check: fit.map_or_else(String::new, |fit| fit.health_check_address(&spec.address)),
        locality: spec.locality.clone(),
        lag_bytes: fit.map_or(0, |fit| fit.lag_bytes),
        weight: ReadWeights::scale_for_lag(
            weights.weight_of(&spec.name),
            fit.map_or(100, ReadFitness::weight),
        ),
    }
}

/// The holder, once no client is sent there any more. After a grant: the holder before, until the
/// role change is over.
fn former_primary<'a>(
    role: &'a ServiceRole,
    newest: Option<&'a RoleOperation>,
) -> Option<&'a InstanceName> {
    let holder = role.holder.as_ref();
    if role.fence.is_some() || newest.is_some_and(|row| announcement::is_drained(row, role)) {
        return holder;
    }
    let before = newest.filter(|row| !row.phase.is_finished()).and_then(|row| row.from.as_ref());
    before.filter(|before| Some(*before) != holder)
}

/// S8, for nodes: the only place that names the instance that takes writes.
fn write_route(
    service: &DeclaredService,
    role: Option<&ServiceRole>,
    newest: Option<&RoleOperation>,
    all: &[RouteEndpoint],
    believes: impl FnOnce(Option<SessionId>) -> LeaseBelief,
) -> WriteRoute {
    let held = role.and_then(|role| Some((role, role.holder.as_ref()?)));
    let Some((role, holder)) = held else {
        return WriteRoute::Nobody(NoWriteRouteReason::NoPrimary);
    };
    if service.spec.topology == TopologyKind::ActiveActive {
        return WriteRoute::Nobody(NoWriteRouteReason::NoPrimary);
    }
    if let Some(fence) = &role.fence {
        return WriteRoute::Nobody(NoWriteRouteReason::Fenced { kind: fence.kind.name() });
    }
    if newest.is_some_and(|row| announcement::is_drained(row, role)) {
        return WriteRoute::Nobody(NoWriteRouteReason::Draining);
    }
    if !role.routes_open {
        return WriteRoute::Nobody(NoWriteRouteReason::Promoting);
    }
    let belief = believes(role.lease.as_ref().map(|lease| lease.session));
    if role.lease.is_none() && belief != LeaseBelief::Held {
        // E5: a paused primary outlives its lease, so its route is not taken back.
        let is_paused = role.paused.is_some();
        return WriteRoute::Nobody(if is_paused {
            NoWriteRouteReason::Unproven { keeps_route: true }
        } else {
            NoWriteRouteReason::Lapsed
        });
    }
    let Some(primary) = all.iter().find(|one| one.instance == *holder) else {
        return WriteRoute::Nobody(NoWriteRouteReason::Undeclared);
    };
    let policy = &service.spec.policy;
    let keeps_route = policy.on_coordinator_loss == CoordinatorLoss::Hold || role.paused.is_some();
    match belief {
        _ if leaves_out(Mutant::RoutesBelieve) => {}
        LeaseBelief::Live | LeaseBelief::Held => {}
        LeaseBelief::NotYet => {
            return WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route: true });
        }
        LeaseBelief::Over => {
            return WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route });
        }
    }
    WriteRoute::To(RouteEndpoint { lag_bytes: 0, weight: 100, ..primary.clone() })
}

#[cfg(test)]
#[path = "tests/table.rs"]
mod tests;
