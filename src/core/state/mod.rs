//! The replicated state machine: `apply(entry) -> Applied`, total and deterministic.
//!
//! It must never read a clock, randomness, the environment, or anything else that two replicas
//! could see differently: replicas that applied the same entries are byte-equal (S9). A release that
//! changes a result, or the code of a [`Reason`](crate::reason::Reason), must switch on the feature level
//! ([`version`]).
//!
//! ```text
//! bytes -> version -> envelope -> lane -> body -> handler(Draft) -> invariants -> stands
//!            |           |         |       |            |               |          audit, hash,
//!            refused    poison  as before poison   refused (clean)   poison:       revision,
//!                                                                   rolled back    effects
//! ```
//!
//! # Map
//!
//! - `tables` lists the tables, `table` is one of them, and `index` has their indexes. `journal` is the only
//!   way to write rows, and to undo a write.
//! - [`cluster`], [`service`], [`pair`], [`partition`], [`session`], [`election`]: a row each, and its
//!   handlers.
//! - `declare` changes a declaration, [`allowance`] guards it, and [`bindings`] limit who may touch what.
//! - [`operations`] one record for each operation of any kind; [`approvals`] the approval requests of any
//!   kind.
//! - [`upkeep`] restarts and clones; [`permits`] the stop check, and the permit of each voluntary disruption.
//! - `apply` the way of one entry, and `dispatch` the handler of each command; [`invariants`] what must be
//!   true after it; `hash` the rolling hash.
//! - `lanes` replies for retries; [`audit`] the chain, `refusals` what keeps it bounded.
//! - [`snapshot`] the state as bytes; [`version`] which entries and snapshots may be read.
//! - `numbered` the encoding of rows and commands; [`legacy`] the positional formats of older feature levels.

pub mod alerts;
mod apply;
pub mod approvals;
pub mod audit;
pub mod bindings;
pub(crate) mod cbor_codec;
pub mod change_approval;
pub mod cluster;
pub mod cutover;
mod declare;
mod dedup;
pub(crate) mod describe;
mod dispatch;
pub mod drills;
pub mod election;
pub mod extras;
mod hash;
mod index;
pub mod invariants;
mod journal;
pub mod legacy;
pub mod maintenance;
pub mod moves;
pub mod operations;
pub mod pair;
pub mod partition;
pub mod permits;
pub mod recovery;
mod refusals;
pub mod role;
pub mod service;
pub mod session;
pub mod snapshot;
mod table;
mod tables;
#[cfg(test)]
pub(crate) mod tests;
pub mod verification;
pub mod version;
pub mod windows;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use minicbor::{Decode, Encode};

use crate::id::{ElectionName, Incarnation, PartitionName, Revision, ServiceName, SessionId};
use crate::spec::Policy;
use crate::time::WallMs;

use self::audit::AuditLog;
use self::cluster::ClusterRow;
use self::dedup::ReplyCache;
use self::election::Election;
use self::hash::RollingHasher;
use self::invariants::InvariantViolation;
use self::partition::Partition;
use self::refusals::RefusalLimiter;
use self::role::row::RoleOperation;
use self::session::SessionRow;
use self::tables::Tables;
use self::version::{FEATURE_LEVEL, VersionBarrier};

/// Key of the partitions table.
pub type PartitionKey = (ServiceName, PartitionName);

/// Key of the operations table: the service and the revision that began the operation.
pub type OperationKey = (ServiceName, Revision);

/// The whole replicated state of a cluster at one revision.
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct ReplicatedState {
    #[n(0)]
    revision: Revision,
    #[cbor(n(1), with = "minicbor::bytes")]
    hash: [u8; 16],
    /// Wall clock of the newest entry, for records of entries that carry none.
    #[n(2)]
    at: WallMs,
    #[n(3)]
    tables: Tables,
    #[n(4)]
    reply_cache: ReplyCache,
    #[n(5)]
    audit: AuditLog,
    #[n(6)]
    refusals: RefusalLimiter,
    #[cbor(skip)]
    mixer: RollingHasher,
}

impl ReplicatedState {
    /// Revision of the last entry applied; 0 when there was none.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Which life the cluster is in; counter 0 before `Bootstrap`.
    pub fn incarnation(&self) -> Incarnation {
        self.tables.cluster().incarnation
    }

    /// The feature level of the cluster.
    pub fn feature_level(&self) -> u32 {
        self.cluster().feature_level
    }

    /// The cluster row.
    pub fn cluster(&self) -> &ClusterRow {
        self.tables.cluster()
    }

    /// Open sessions.
    pub fn sessions(&self) -> &BTreeMap<SessionId, SessionRow> {
        self.tables.sessions()
    }

    /// The longest ttl of an open session, in milliseconds; 0 without any.
    pub fn longest_ttl_ms(&self) -> u64 {
        self.sessions().values().map(|session| session.ttl_ms).max().unwrap_or(0)
    }

    /// In a new life: grants wait for leases of the life before with a ttl of so many milliseconds; 0:
    /// they do not.
    pub fn grant_delay_ms(&self) -> u64 {
        self.cluster().grants_held_ms
    }

    /// How long a ttl, in milliseconds, a new life that begins with this state waits out by default
    /// before it grants anything.
    pub fn restore_grant_delay_ms(&self) -> u64 {
        cluster::restore_grant_delay_ms(&self.tables)
    }

    /// Whether this state has passed the entry that opened `session`: then, without a row in
    /// [`Self::sessions`], it is closed for good, since ids are revisions and never come back.
    pub fn has_applied_session_open(&self, session: SessionId) -> bool {
        session.0 <= self.revision.0
    }

    /// Elections whose names begin with `prefix` and are above `after`, in order of their names.
    pub fn elections_with_prefix<'a>(
        &'a self,
        prefix: &'a str,
        after: &str,
    ) -> impl Iterator<Item = (&'a ElectionName, &'a Election)> {
        let from = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        self.elections()
            .range::<str, _>((from, Bound::Unbounded))
            .take_while(move |(name, _)| name.as_str().starts_with(prefix))
            .map(|(name, row)| (name, row.as_ref()))
    }

    /// The partitions of one service, in order of their names.
    pub fn partitions_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = (&'a PartitionName, &'a Arc<Partition>)> {
        self.tables.partitions_of(service)
    }

    /// The longest ttl that renewals of the role whose lease is `session` have named in its epoch, in
    /// milliseconds; `None`: it is the lease of none, or none was named.
    pub fn longest_ttl_of_lease(&self, session: SessionId) -> Option<u64> {
        let service = self.tables.service_leased_by(session)?;
        let last = self.holders().get(service)?.renewal.as_ref()?;
        (last.epoch == self.roles().get(service)?.epoch).then_some(last.ttl_ms)
    }

    /// The policy that binds a service (C7).
    pub fn policy_in_force(&self, service: &ServiceName) -> Option<Policy> {
        let declared = &self.services().get(service)?.spec.policy;
        let holder_row = self.holders().get(service);
        Some(
            holder_row.map_or_else(
                || declared.clone(),
                |holder_row| holder_row.policy_in_force(declared),
            ),
        )
    }

    /// The operations of one service, oldest first.
    pub fn operations_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl DoubleEndedIterator<Item = (Revision, &'a Arc<RoleOperation>)> {
        self.tables.operations_of(service)
    }

    /// Elections that `session` leads or waits in, in order of their names.
    pub fn elections_of(&self, session: SessionId) -> &[ElectionName] {
        self.tables.elections_of(session)
    }

    /// Elections whose holder has not yet named its grant (C8); the candidates for `ExpireGrants`.
    pub fn unconfirmed_elections(&self) -> &BTreeSet<ElectionName> {
        self.tables.unconfirmed_elections()
    }

    /// How many client lanes are remembered.
    pub fn cached_reply_count(&self) -> usize {
        self.reply_cache.len()
    }

    /// The newest audit records and the end of their chain.
    pub fn audit(&self) -> &AuditLog {
        &self.audit
    }

    /// Hash over everything applied so far; equal on replicas at the same revision (S9).
    pub fn rolling_hash(&self) -> [u8; 16] {
        self.hash
    }

    /// Hash over the whole state, made anew: for tests and for a deep comparison of nodes.
    pub fn full_hash(&self) -> [u8; 16] {
        xxhash_rust::xxh3::xxh3_128(&self.encode_snapshot()).to_le_bytes()
    }

    /// Says that this binary is too old to apply anything more; see [`version`]. The shell must
    /// look after every entry and after every snapshot, and stop the node.
    pub fn version_barrier(&self) -> Option<VersionBarrier> {
        let cluster_level = self.cluster().feature_level;
        (cluster_level > FEATURE_LEVEL)
            .then_some(VersionBarrier { cluster_level, binary_level: FEATURE_LEVEL })
    }

    /// Checks every invariant of every row. Costs a pass over everything and a copy of it: for
    /// tests, the simulator, and a node that is asked to check itself.
    ///
    /// # Errors
    /// [`Broken`] names the rule and the row.
    pub fn check_invariants(&self) -> Result<(), InvariantViolation> {
        invariants::check_all(&self.tables)
    }
}
