//! The replicated state machine, which every coordinator builds by applying the entries of the Raft
//! log. `apply` accepts any bytes and always returns a result.
//!
//! Coordinators that applied the same entries must have byte-identical state: the deterministic
//! state machine rule (S9). This code therefore never reads a clock, random numbers, the
//! environment, or anything else that could differ between coordinators. A release that changes the
//! result of an entry, or the code of a [`Reason`](crate::reason::Reason), must make that change
//! depend on the cluster's feature level (see [`version`]).
//!
//! An entry passes through these steps:
//!
//! ```text
//! step                       possible early exit
//! 1. check the version       rejected: the feature level is too low
//! 2. decode the envelope     poisoned: the entry is unreadable
//! 3. deduplicate             a retry gets the stored reply
//! 4. decode the command      poisoned: the command is unreadable
//! 5. run the handler         rejected: nothing was written
//! 6. check the invariants    poisoned: the writes are rolled back
//! 7. commit the audit records, the hash, the revision and the effects
//! ```
//!
//! # Modules
//!
//! - `tables` lists the tables, `table` implements one table, and `index` maintains the indexes.
//!   Every write and every rollback goes through `journal`.
//! - [`cluster`], [`service`], [`pair`], [`partition`], [`session`] and [`election`] each define a
//!   row type and its command handlers.
//! - `declare` changes a service's declaration, [`change_approval`] requires approval for dangerous
//!   changes, and [`bindings`] limits an identity to certain services and elections.
//! - [`operations`] keeps one record for each operation, and [`approvals`] handles approval
//!   requests of every kind.
//! - [`maintenance`] tracks restarts and clones. [`permits`] checks that stopping an instance is
//!   safe, and issues the permit for each voluntary disruption.
//! - `apply` processes one entry, `dispatch` selects the handler, [`invariants`] checks the result,
//!   and `hash` computes the rolling hash.
//! - `dedup` stores replies for retries. [`audit`] is the hash-chained audit log, and `refusals`
//!   limits how many rejected attempts that log lists.
//! - [`snapshot`] serializes the state, and [`version`] decides which entries and snapshots may be
//!   read. [`level_hold`] lets an operator keep the feature level during an upgrade.
//! - `cbor_codec` is the CBOR encoding of rows and commands, and [`legacy`] has the positional
//!   formats of older feature levels.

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
pub mod level_hold;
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

/// Key of the partitions table: the service and the partition's name.
pub type PartitionKey = (ServiceName, PartitionName);

/// Key of the operations table: the service, and the revision (Raft log index) of the entry that
/// began the operation.
pub type OperationKey = (ServiceName, Revision);

/// The complete replicated state of a cluster after applying the Raft log up to one revision (log
/// index).
#[derive(Clone, Debug, Default, Encode, Decode)]
pub struct ReplicatedState {
    #[n(0)]
    revision: Revision,
    #[cbor(n(1), with = "minicbor::bytes")]
    hash: [u8; 16],
    /// Wall-clock time of the newest entry that had a timestamp. Audit records use it for entries
    /// without one, such as membership changes.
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
    /// Returns the revision (Raft log index) of the last applied entry, or 0 if no entry was
    /// applied.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the cluster incarnation, which changes with each restore or recovery of the
    /// coordinators. Its counter is 0 before `Bootstrap`.
    pub fn incarnation(&self) -> Incarnation {
        self.tables.cluster_row().incarnation
    }

    /// Returns the cluster's feature level: the newest entry format that every coordinator can
    /// read.
    pub fn feature_level(&self) -> u32 {
        self.cluster_row().feature_level
    }

    /// Returns the row with the cluster-wide settings and membership.
    pub fn cluster_row(&self) -> &ClusterRow {
        self.tables.cluster_row()
    }

    /// Returns all open sessions by id.
    pub fn sessions(&self) -> &BTreeMap<SessionId, SessionRow> {
        self.tables.sessions()
    }

    /// Returns the longest TTL of any open session in milliseconds, or 0 if no session is open.
    pub fn longest_session_ttl_ms(&self) -> u64 {
        self.sessions().values().map(|session| session.ttl_ms).max().unwrap_or(0)
    }

    /// Returns the TTL in milliseconds that the cluster must wait out after a restore before it
    /// grants any lease, so that older leases expire first. Returns 0 if grants are not delayed.
    pub fn lease_grant_delay_ms(&self) -> u64 {
        self.cluster_row().grants_held_ms
    }

    /// Returns the default TTL in milliseconds that a cluster restored from this state would wait
    /// out before it grants any lease.
    pub fn restore_grant_delay_ms(&self) -> u64 {
        cluster::restore_grant_delay_ms(&self.tables)
    }

    /// Returns true if the entry that would have opened `session` has been applied. If such a
    /// session is missing from [`Self::sessions`], it is closed permanently, because a session id
    /// is a log revision and is never reused.
    pub fn has_applied_session_open(&self, session: SessionId) -> bool {
        session.0 <= self.revision.0
    }

    /// Returns the elections whose names begin with `prefix` and sort after `after`, in name order.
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

    /// Returns the partitions of one service, in name order.
    pub fn partitions_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = (&'a PartitionName, &'a Arc<Partition>)> {
        self.tables.partitions_of(service)
    }

    /// For a session that is the lease of a service's primary, returns the longest TTL in
    /// milliseconds that the primary's renewals have reported in the current epoch. Returns `None`
    /// if the session is not such a lease, or if no renewal has reported a TTL yet.
    pub fn longest_ttl_of_lease(&self, session: SessionId) -> Option<u64> {
        let service = self.tables.service_leased_by(session)?;
        let last = self.holders().get(service)?.renewal.as_ref()?;
        (last.epoch == self.roles().get(service)?.epoch).then_some(last.ttl_ms)
    }

    /// Returns the policy that currently applies to a service. Under the safer policy rule (C7), it
    /// can differ from the declared policy until the primary confirms the change in a renewal.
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

    /// Returns the failovers and switchovers of one service, oldest first.
    pub fn role_operations_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl DoubleEndedIterator<Item = (Revision, &'a Arc<RoleOperation>)> {
        self.tables.role_operations_of(service)
    }

    /// Returns the elections in which `session` is the leader or a waiting candidate, in name
    /// order.
    pub fn elections_of_session(&self, session: SessionId) -> &[ElectionName] {
        self.tables.elections_of(session)
    }

    /// Returns the elections whose winner has not yet confirmed its win, as the grant confirmation
    /// rule (C8) requires. `ExpireGrants` may revoke these grants.
    pub fn unconfirmed_elections(&self) -> &BTreeSet<ElectionName> {
        self.tables.unconfirmed_elections()
    }

    /// Returns the number of clients whose last reply is stored to deduplicate retries.
    pub fn cached_reply_count(&self) -> usize {
        self.reply_cache.len()
    }

    /// Returns the newest audit records and the head of their hash chain.
    pub fn recent_audit_log(&self) -> &AuditLog {
        &self.audit
    }

    /// Returns the hash over all entries applied so far and their results. Under the deterministic
    /// state machine rule (S9), it is equal on all coordinators at the same revision.
    pub fn rolling_hash(&self) -> [u8; 16] {
        self.hash
    }

    /// Computes a hash over a full snapshot of the state, for tests and for a thorough comparison
    /// of coordinators.
    pub fn full_hash(&self) -> [u8; 16] {
        xxhash_rust::xxh3::xxh3_128(&self.encode_snapshot()).to_le_bytes()
    }

    /// Returns `Some` if this binary is too old for the cluster's feature level and cannot apply
    /// further entries (see [`version`]). The caller must check this after every entry and every
    /// snapshot, and then stop the coordinator.
    pub fn version_barrier(&self) -> Option<VersionBarrier> {
        let cluster_level = self.cluster_row().feature_level;
        (cluster_level > FEATURE_LEVEL)
            .then_some(VersionBarrier { cluster_level, binary_level: FEATURE_LEVEL })
    }

    /// Checks every invariant of every row. This scans and copies the whole state, so it is meant
    /// for tests, the simulator and a requested self-check of a coordinator.
    ///
    /// # Errors
    /// [`InvariantViolation`] identifies the violated invariant and the row.
    pub fn check_invariants(&self) -> Result<(), InvariantViolation> {
        invariants::check_all(&self.tables)
    }
}
