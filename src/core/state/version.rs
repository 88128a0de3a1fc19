//! Feature levels, which keep the state byte-identical on coordinators that run different releases.
//!
//! Three numbers are involved. `Entry::version` is the level that is needed to read a log entry.
//! The replicated `ClusterRow::feature_level` is the level that *every* coordinator can read.
//! [`FEATURE_LEVEL`] is the level that this binary can read. Releases N-1 and N run together during
//! an upgrade, so whether an entry is applied may depend only on replicated data, and never on the
//! binary:
//!
//! 1. **Every binary rejects an entry above the replicated level** (`FeatureLevel`). Release N
//!    rejects the entry even if it could read it, because release N-1 has to. Proposers wait until
//!    the level is raised, so this rejection is only a safety net.
//! 2. **The version is the first field of an entry**, as a varint, in all future releases. It is
//!    read before the envelope, so an envelope with a different layout is never misread.
//! 3. **Every binary applies `RaiseFeatureLevel`**, even a binary that is too old for the new
//!    level. [`super::ReplicatedState::version_barrier`] then reports that the binary is too old,
//!    and `apply` changes nothing more, not even the revision. Rejecting entries that other
//!    coordinators apply would diverge, and applying them could misread them. The caller must stop
//!    the coordinator, which continues from its log once it runs the newer binary.
//! 4. **A snapshot above [`FEATURE_LEVEL`] is not loaded** (`SnapshotError::TooNew`), for the same
//!    reason.
//!
//! Skipping unknown entries, or letting each coordinator decide by its own binary, would make the
//! replicas diverge. The level cannot be lowered, because the logs still contain entries of the
//! higher level.
//!
//! The same rule applies to every decision inside `apply`. A release that changes what a handler,
//! `ServiceSpec::validate` or the lease timing budget rule (C6) accepts must make that change
//! depend on the feature level.

use crate::limits::MAX_ENTRY_BYTES;

/// The feature level of a cluster created by the first release.
pub const FIRST_FEATURE_LEVEL: u32 = 1;

/// The highest feature level that this binary can read. Each level added the following:
///
/// - 2: Primary roles of services.
/// - 3: Status reports in a primary's lease renewals.
/// - 4: Switchovers are prepared before fencing, and the entry that records the old primary's clean
///   shutdown also tells the standbys to detach.
/// - 5: Policies that refuse a lowered `synchronous_commit`.
/// - 6: A repeated agent start takes over neither a lease that another start holds, nor a lease
///   that outlasts the new session.
/// - 7: Switchovers that wait for routers before fencing.
/// - 8: A promotion's possible data loss is remembered until the new primary's data is replicated
///   to its synchronous standbys.
/// - 9: Service settings, maintenance tasks, and the replacement of a lost instance.
/// - 10: Limits on where a service's data may be, and on which standbys may acknowledge commits.
/// - 11: Approval requests before fencing, multiple approvers, the failsafe time limit, external
///   fencing, evacuations and failbacks, and read weights.
/// - 12: Windows, drills, tags, recovery targets and outage history.
/// - 13: Active-active pairs.
/// - 14: Cutovers, and drills that restore a backup.
/// - 15: A failover after the rollback of a cutover considers all standbys.
/// - 16: A rejection no longer mentions a byte limit that the policy does not set.
/// - 17: Agents' feature levels, an operation's target region or history, failure detection times,
///   a service's health check, and a declared `password_encryption`.
/// - 18: CBOR with numbered fields, reason codes, unified operation records and approval requests,
///   verifications, bindings, and approval of changes to the whole declaration.
/// - 19: Choosing the backup for a restore, differences that stay on record until found equal,
///   backups with the whole audit chain, disruption permits, and disaster recovery policies.
/// - 20: Missing or outdated evidence requires an approval.
pub const FEATURE_LEVEL: u32 = 20;

/// First feature level at which snapshots contain the primary roles of services.
pub const PRIMARY_ROLES_LEVEL: u32 = 2;

/// First feature level at which a primary's lease renewals carry status reports, which failover
/// checks rely on and snapshots contain.
pub const RENEWAL_REPORTS_LEVEL: u32 = 3;

/// First feature level at which a switchover is prepared before fencing begins, and the log entry
/// that records the old primary's clean shutdown also tells the standbys to detach from it.
pub const PREPARED_SWITCHOVER_LEVEL: u32 = 4;
/// First feature level at which a policy can refuse sessions that lower `synchronous_commit`.
pub const STRICT_SYNC_COMMIT_LEVEL: u32 = 5;
/// First feature level at which an agent that does not hold the primary's lease cannot take it over
/// by repeating its start request.
pub const LEASE_TAKEOVER_CHECK_LEVEL: u32 = 6;
/// First feature level at which a switchover can wait for routers to stop sending traffic to the
/// old primary.
pub const ROUTER_DRAIN_LEVEL: u32 = 7;
/// First feature level at which the data loss accepted in a promotion is remembered, also in
/// snapshots, until the new primary's data is replicated to its synchronous standbys.
pub const LOSS_TRACKING_LEVEL: u32 = 8;

/// First feature level at which the replicated state and its snapshots contain database settings
/// and maintenance tasks.
pub const MAINTENANCE_LEVEL: u32 = 9;

/// First feature level at which a declaration can restrict where the service's data is placed.
pub const PLACEMENT_LEVEL: u32 = 10;

/// First feature level with evacuations and failbacks, approval requests that carry their own
/// conditions and votes, and fencing that is proven by elapsed time or by a fence hook.
pub const REGIONS_LEVEL: u32 = 11;

/// First feature level at which the replicated state contains windows, drills and outage history.
pub const DRILLS_LEVEL: u32 = 12;

/// First feature level at which the replicated state contains active-active pairs.
pub const PAIRS_LEVEL: u32 = 13;

/// First feature level at which the replicated state contains cutovers (restores and major
/// upgrades), and a drill can restore a backup.
pub const CUTOVERS_LEVEL: u32 = 14;

/// First feature level at which, after the rollback of a cutover, a failover must consider every
/// standby as possibly having the last acknowledged commit.
pub const CUTOVER_ROLLBACK_STANDBYS_LEVEL: u32 = 15;

/// First feature level at which a rejection for exceeding the data loss bound mentions only the
/// limits that the policy sets.
pub const LOSS_BOUND_MESSAGE_LEVEL: u32 = 16;

/// First feature level at which the replicated state contains `ServiceExtras` rows, and standbys stream
/// under tagged names, as the replication stream identity rule (D18) requires.
pub const SERVICE_EXTRAS_LEVEL: u32 = 17;

/// First feature level at which a declaration can set `max_slot_wal_keep_size`.
pub const SLOT_WAL_LIMIT_LEVEL: u32 = 19;

/// First feature level at which a declaration can set failure detection times, a health check and
/// `password_encryption`.
pub const FAILURE_DETECTION_LEVEL: u32 = 17;

/// First feature level at which commands, snapshots and the rolling hash use CBOR with numbered
/// fields.
pub const CBOR_ENCODING_LEVEL: u32 = 18;

/// First feature level at which every operation has a replicated record, and an operator can abort
/// a partition handover.
pub const OPERATIONS_LEVEL: u32 = 18;

/// First feature level at which cutovers and policy weakenings use the same approval requests as
/// failovers.
pub const APPROVALS_LEVEL: u32 = 18;

/// First feature level at which the replicated state contains data consistency checks
/// (verifications), and a policy can request them.
pub const DATA_VERIFICATION_LEVEL: u32 = 18;

/// First feature level at which a known data difference stays on record after an inconclusive
/// verification: one whose list of differences was truncated, or that compared a promoted standby
/// with only some of the other instances.
pub const DIFFERENCE_RETENTION_LEVEL: u32 = 19;

/// First feature level at which a manual failover can promote a quarantined instance, under the
/// last copy recovery rule (B3b).
pub const LAST_COPY_LEVEL: u32 = 19;

/// First feature level with bindings. From this level on, a service and its settings also share one
/// revision, approvers guard changes to both, and the audit log lists each changed key.
pub const ACCESS_CONTROL_LEVEL: u32 = 18;

/// First feature level at which the replicated state contains data loss measurements, and the time
/// since which outages have been recorded.
pub const LOSS_MEASUREMENT_LEVEL: u32 = 18;

/// First feature level at which the replicated state contains alerts and the outbox of their
/// notifications.
pub const ALERTS_LEVEL: u32 = 18;

/// First feature level at which waived fencing and lost commits are tracked as open problems, and
/// alerts cover all of a service's problems.
pub const OPEN_PROBLEMS_LEVEL: u32 = 19;

/// First feature level at which a declaration can contain user name maps.
pub const USER_NAME_MAPS_LEVEL: u32 = 19;

/// First feature level at which agents may use idle polling, because every coordinator is able to
/// wake them. It changes no log entry.
pub const IDLE_POLLING_LEVEL: u32 = 18;

/// First feature level at which `regent backup-state` includes older audit records, in a format
/// that the previous release cannot read.
pub const AUDIT_BACKUP_LEVEL: u32 = 19;

/// First feature level at which an operator can choose the backup for a restore, and the caller's
/// binding must cover the source service of every restore.
pub const BACKUP_SELECTION_LEVEL: u32 = 19;

/// First feature level at which a voluntary disruption needs a permit, and a replication stream is
/// renamed only under such a permit.
pub const DISRUPTION_PERMITS_LEVEL: u32 = 19;

/// First feature level at which a policy can require approval for every failover, block commits to
/// enforce its RPO, or use failsafe mode with asynchronous replication. Drills can also be
/// scheduled and simulate a zone or region outage.
pub const DISASTER_RECOVERY_LEVEL: u32 = 19;

/// First feature level at which an idle standby's reports keep its session alive under every Raft
/// leader: the standby session keepalive rule (Q6).
pub const STANDBY_KEEPALIVE_LEVEL: u32 = 19;

/// First feature level at which a service can be a program without data, or a non-PostgreSQL
/// database that is managed through a driver.
pub const ENGINES_LEVEL: u32 = 19;

/// First feature level at which standbys can stream from another standby, under the cascading
/// replication rule (D20), and can prepare their own copies in a physical upgrade, under the
/// standby file linking rule (R10).
pub const RELAYS_LEVEL: u32 = 19;

/// First feature level at which coordinators and agents take and list backups on request.
pub const BACKUP_JOBS_LEVEL: u32 = 20;

/// First feature level at which the name of a user name map may start with `include`.
pub const MAP_NAMES_LEVEL: u32 = 20;

/// First feature level at which missing or outdated evidence counts as unknown and requires an
/// approval. Earlier levels assumed in such cases that no data was lost, or that the old primary
/// had stopped.
pub const STRICT_EVIDENCE_LEVEL: u32 = 20;

/// The error that this binary is too old for the cluster's feature level. The coordinator must stop
/// before it misreads a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {cluster_level}, this binary reads up to {binary_level}: \
     install the newer release"
)]
pub struct VersionBarrier {
    /// The cluster's replicated feature level.
    pub cluster_level: u32,
    /// The highest feature level that this binary can read, which is [`FEATURE_LEVEL`].
    pub binary_level: u32,
}

/// Reads the version at the start of a log entry without decoding the rest. Returns `None` if the
/// version cannot be decoded or the entry is far above the size limit.
pub(super) fn entry_version(bytes: &[u8]) -> Option<u16> {
    if bytes.len() > 2 * MAX_ENTRY_BYTES {
        return None;
    }
    postcard::take_from_bytes::<u16>(bytes).ok().map(|(version, _)| version)
}
