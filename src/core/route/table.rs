//! The routing table of one service. It is derived from the replicated state, the Raft leader's
//! assessment of the standbys, and this coordinator's view of the primary's lease, and is never
//! stored.
//!
//! No instance gets writes from the log entry that starts fencing the old primary until the entry
//! that records a verified promotion. A coordinator also advertises no primary whose lease it
//! cannot show to be valid (bounded staleness, C3; route freshness, S8), unless the leader has
//! confirmed failsafe mode (failsafe write route, K9).
//!
//! Read routes are fail-static: without new information they stay as they were.

use std::collections::BTreeMap;
use std::fmt;

use super::fitness::ReadFitness;
use crate::id::{
    Epoch, Incarnation, InstanceName, Locality, PartitionName, Revision, ServiceName, SessionId,
};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::spec::{InstanceSpec, OnCoordinatorLoss, ReadWeights, TopologyKind};
use crate::state::role::announcement;
use crate::state::role::row::{RoleOperation, ServiceRole};
use crate::state::service::DeclaredService;

/// The Raft leader's latest decision on whether each instance of a service serves reads.
pub type ReadFitnessByInstance = BTreeMap<InstanceName, ReadFitness>;

/// The read fitness of a service's instances, as this coordinator has received it from the Raft
/// leader.
#[derive(Clone, Copy, Debug)]
pub struct ReceivedReadFitness<'a> {
    /// The latest decision for each instance.
    pub rows: &'a ReadFitnessByInstance,
    /// True if this coordinator has listened for so long that an instance missing from `rows` must
    /// be unknown to the leader too.
    pub settled: bool,
}

/// Where routers should send the writes and reads of one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Routes {
    pub service: ServiceName,
    /// The partition that these routes are for, if any. Health checks include its name.
    pub partition: Option<PartitionName>,
    /// The primary's epoch, which routers receive and acknowledge.
    pub epoch: Epoch,
    /// The position of the latest change to the underlying state. The newer of two tables has the
    /// higher value.
    pub at: (Incarnation, Revision),
    /// Where writes go.
    pub write: WriteRoute,
    /// The previous primary, during and shortly after a role change. No client is sent there. It is
    /// listed so that a router keeps checking it, notices that it is down, and closes its sessions.
    pub former: Option<RouteEndpoint>,
    /// The standbys that take reads, in the order of the declaration.
    pub reads: Vec<RouteEndpoint>,
    /// True if `reads` is empty only because this coordinator has just started to listen. Routers
    /// should then keep the standbys that another coordinator gave them.
    pub reads_unknown: bool,
    /// All declared instances, for routers that ask each instance themselves.
    pub all: Vec<RouteEndpoint>,
}

/// Where writes go: one instance or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WriteRoute {
    /// Writes go to the primary. Its promotion is verified, and its lease is valid or its failsafe
    /// mode is confirmed.
    To(RouteEndpoint),
    /// No instance gets writes, for the given reason.
    Nobody(NoWriteRouteReason),
}

/// Why a service has no write route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoWriteRouteReason {
    /// The service has never had a primary, or it is active-active.
    NoPrimary,
    /// A role change is in progress, and the old primary has been removed from the routes.
    Fenced {
        /// The kind of role change, such as `takeover`.
        kind: &'static str,
    },
    /// A switchover is about to begin. The primary serves its open sessions but gets no new
    /// clients.
    Draining,
    /// A new primary has been chosen, but has not finished its promotion.
    Promoting,
    /// The primary's lease has expired, failsafe mode is not confirmed, and no role change has
    /// begun.
    Lapsed,
    /// The primary is no longer in the service's declaration.
    Undeclared,
    /// This coordinator cannot prove that the primary's lease is still valid.
    Unproven {
        /// True if routers may keep their previous write route: the primary continues without the
        /// coordinators (in failsafe mode or during a pause), or this coordinator has only just
        /// started.
        keeps_route: bool,
    },
}

/// Whether a coordinator may advertise a lease holder, under the bounded staleness rule (C3).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseAdvertisability {
    /// The lease is known to be valid, so the holder may be advertised.
    Live,
    /// The primary may be advertised even without a lease, because the Raft leader has confirmed
    /// its failsafe mode (failsafe write route rule, K9).
    Held,
    /// The coordinator has just started and has not yet seen a renewal. It advertises no holder,
    /// but does not withdraw what another coordinator advertised.
    NotYet,
    /// The lease may have expired, so the holder must not be advertised.
    Over,
}

/// The information that a router needs about one instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RouteEndpoint {
    pub instance: InstanceName,
    /// `host:port` for clients.
    pub address: String,
    /// The `host:port` at which the instance's agent answers health checks. Empty if it was never
    /// reported.
    pub check: String,
    pub locality: Locality,
    /// The standby's last reported replay lag. 0 for a primary.
    pub lag_bytes: u64,
    /// The instance's share of the reads in its tier: its declared weight, reduced for lag.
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
    /// Builds the routes of `service`, whose state last changed at `at`. `newest` is its latest
    /// operation, and `heard` is the Raft leader's assessment of its standbys. `believes` gets the
    /// session of the primary's lease, if there is one, and tells whether this coordinator may
    /// advertise the primary.
    pub fn build(
        at: (Incarnation, Revision),
        service: &DeclaredService,
        role: Option<&ServiceRole>,
        newest: Option<&RoleOperation>,
        heard: ReceivedReadFitness<'_>,
        believes: impl FnOnce(Option<SessionId>) -> LeaseAdvertisability,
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

    /// True if the two tables differ at most in their revision, so a router that has `other` needs
    /// no update.
    pub fn has_same_routes(&self, other: &Self) -> bool {
        let at = self.at;
        *self == Self { at, ..other.clone() }
    }
}

fn endpoint(
    spec: &InstanceSpec,
    fit: &ReadFitnessByInstance,
    weights: &ReadWeights,
) -> RouteEndpoint {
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

/// Returns the primary that is being replaced, from when clients are no longer sent to it until the
/// role change ends.
fn former_primary<'a>(
    role: &'a ServiceRole,
    newest: Option<&'a RoleOperation>,
) -> Option<&'a InstanceName> {
    let holder = role.holder.as_ref();
    if role.fence.is_some()
        || newest.is_some_and(|row| announcement::is_switchover_drained(row, role))
    {
        return holder;
    }
    let before = newest.filter(|row| !row.phase.is_finished()).and_then(|row| row.from.as_ref());
    before.filter(|before| Some(*before) != holder)
}

/// Decides where writes go. This is the only place where a coordinator advertises a primary, so it
/// enforces the route freshness rule (S8).
fn write_route(
    service: &DeclaredService,
    role: Option<&ServiceRole>,
    newest: Option<&RoleOperation>,
    all: &[RouteEndpoint],
    believes: impl FnOnce(Option<SessionId>) -> LeaseAdvertisability,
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
    if newest.is_some_and(|row| announcement::is_switchover_drained(row, role)) {
        return WriteRoute::Nobody(NoWriteRouteReason::Draining);
    }
    if !role.routes_open {
        return WriteRoute::Nobody(NoWriteRouteReason::Promoting);
    }
    let belief = believes(role.lease.as_ref().map(|lease| lease.session));
    if role.lease.is_none() && belief != LeaseAdvertisability::Held {
        // A paused primary keeps running after its lease expires (maintenance pause rule, E5), so
        // its route is not withdrawn.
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
    let keeps_route =
        policy.on_coordinator_loss == OnCoordinatorLoss::Hold || role.paused.is_some();
    match belief {
        _ if is_rule_disabled(Mutant::RoutesBelieve) => {}
        LeaseAdvertisability::Live | LeaseAdvertisability::Held => {}
        LeaseAdvertisability::NotYet => {
            return WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route: true });
        }
        LeaseAdvertisability::Over => {
            return WriteRoute::Nobody(NoWriteRouteReason::Unproven { keeps_route });
        }
    }
    WriteRoute::To(RouteEndpoint { lag_bytes: 0, weight: 100, ..primary.clone() })
}

#[cfg(test)]
#[path = "tests/table.rs"]
mod tests;
