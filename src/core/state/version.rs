//! Which entries may be applied: the rule that keeps nodes of different releases byte-equal.
//!
//! Three numbers. `Entry::version` says what an entry needs to be read. The replicated
//! `ClusterRow::feature_level` says what *every* member can read. [`FEATURE_LEVEL`] says what this
//! binary can read. Two releases, N-1 and N, run together, and both must end with the same bytes,
//! so the answer may depend on replicated facts only, never on the binary:
//!
//! 1. **An entry above the replicated level is refused, by every binary alike** (`FeatureLevel`).
//!    A node of release N that *could* read it refuses it all the same, because its peer of N-1
//!    must. Proposers therefore wait for the level; the refusal is the net below them.
//! 2. **The version is the first thing in an entry**, a varint, in every release to come. It is
//!    read before the envelope, so an envelope of another layout is never misread.
//! 3. **`RaiseFeatureLevel` is applied by every binary alike**, also by one that is too old for the
//!    new level. From then on that binary is behind a barrier: [`super::State::barrier`] says so,
//!    and `apply` changes nothing, not even the revision, because refusing an entry that its peers
//!    apply would be divergence, and applying it would be misreading. The shell must stop the node;
//!    it comes back with the newer binary and goes on from its log.
//! 4. A snapshot above [`FEATURE_LEVEL`] is not read (`SnapshotError::TooNew`): same reason.
//!
//! Rejected: skipping unknown entries (diverges); letting each node decide by its own binary
//! (diverges); rolling the level back (old entries of the higher level are still in the logs).
//!
//! The same rule binds every judgement inside `apply`: a release that changes what a handler
//! accepts, or what `ServiceSpec::validate` and C6 accept, must switch on the feature level.

use crate::limits::MAX_ENTRY_BYTES;

/// Level of a cluster of the first release.
pub const FIRST_FEATURE_LEVEL: u32 = 1;

/// Highest level this binary can read. 2: the roles of services; 3: what renewals of roles say;
/// 4: switchovers that are prepared before their fence, and cut by the resignation itself;
/// 5: policies that are strict about lowered commits; 6: a start that is said again takes over no lease
/// that another start holds, or that lasts longer than its session; 7: switchovers that wait for
/// routers before their fence; 8: grants that forget no loss before it is covered; 9: settings of a
/// service, work on its instances, and the replacement of an instance that is lost; 10: where copies of a
/// service may be, and whose acknowledgement counts; 11: questions before the fence, approvals by several
/// people, the end of the hold, fences from outside, moves, and weights of reads; 12: windows, drills,
/// tags, recovery targets and outages; 13: pairs of sites; 14: cutovers, and drills that restore a backup;
/// 15: a failover after the way back of a cutover counts all standbys; 16: a refusal names no limit of
/// bytes that the policy lacks; 17: the levels of agents, and the region or history that an operation aims
/// at, times of detection, a service's check, and a declared `password_encryption`; 18: numbered fields,
/// reasons as codes, one record of operations, one kind of approval request, verifications, bindings, and
/// approvers who guard the whole declaration; 19: the backup that a restore begins with, differences that
/// end only when found equal, backups with the whole audit chain, permits, and policies for disaster
/// recovery; 20: missing or outdated evidence needs an approval.
pub const FEATURE_LEVEL: u32 = 20;

/// The level from which snapshots hold the roles of services.
pub const ROLES_LEVEL: u32 = 2;

/// The level from which renewals of roles carry reports, proofs rest on them, and snapshots hold them.
pub const RENEWAL_REPORTS_LEVEL: u32 = 3;

/// The level from which a switchover is prepared before its fence, and its resignation cuts.
pub const PREPARED_SWITCHOVER_LEVEL: u32 = 4;
/// The level from which a declaration may say that lowered commits are refused.
pub const STRICT_SYNC_COMMIT_LEVEL: u32 = 5;
/// The level from which a stranger that says its start twice is a stranger still.
pub const LEASE_TAKEOVER_CHECK_LEVEL: u32 = 6;
/// The level from which an operation may wait for routers.
pub const ROUTER_DRAIN_LEVEL: u32 = 7;
/// The level from which what a grant excuses is forgotten when its holder has covered its set, and
/// snapshots hold what is open until then.
pub const LOSS_TRACKING_LEVEL: u32 = 8;

/// The level from which the cluster keeps settings and work, and snapshots hold them.
pub const MAINTENANCE_LEVEL: u32 = 9;

/// The level from which a declaration may say where its copies are.
pub const PLACEMENT_LEVEL: u32 = 10;

/// The level from which a question has terms, time or a hook can prove a primary's end, and the log keeps
/// moves.
pub const REGIONS_LEVEL: u32 = 11;

/// The level from which the log keeps windows, drills and outages.
pub const DRILLS_LEVEL: u32 = 12;

/// The level from which the log keeps pairs of sites.
pub const PAIRS_LEVEL: u32 = 13;

/// The level from which the log keeps cutovers, and a drill may restore a backup.
pub const CUTOVERS_LEVEL: u32 = 14;

/// The level from which the way back of a cutover keeps all standbys among the uncovered sets.
pub const CUTOVER_ROLLBACK_STANDBYS_LEVEL: u32 = 15;

/// The level from which a refusal for the loss bound names only the limits that the policy has.
pub const LOSS_BOUND_MESSAGE_LEVEL: u32 = 16;

/// The level from which the log keeps the annex of a service, and agents stream under tagged names (D18).
pub const SERVICE_EXTRAS_LEVEL: u32 = 17;

/// The level from which a declaration may have `max_slot_wal_keep_size`.
pub const SLOT_WAL_LIMIT_LEVEL: u32 = 19;

/// The level from which a declaration may have times of detection, a check, and `password_encryption`.
pub const DETECTION_LEVEL: u32 = 17;

/// The level from which commands, snapshots and the hash have numbered fields.
pub const CBOR_ENCODING_LEVEL: u32 = 18;

/// The level from which the log keeps a record of each operation, and an operator may abort a hand-over.
pub const OPERATIONS_LEVEL: u32 = 18;

/// The level from which cutovers and weaker policies have approval requests, as role changes do.
pub const APPROVALS_LEVEL: u32 = 18;

/// The level from which the log keeps verifications, and a policy may ask for them.
pub const VERIFY_LEVEL: u32 = 18;

/// The level from which a known difference also outlasts a verification whose list of differences is cut, or
/// that compared a promoted copy with only some of the others.
pub const DIFFERENCE_RETENTION_LEVEL: u32 = 19;

/// The level from which an operator's failover may promote data that is in quarantine (B3b).
pub const LAST_COPY_LEVEL: u32 = 19;

/// The level from which a service and its settings have one revision, approvers guard both, the audit chain
/// names each changed key, and the log keeps bindings.
pub const ACCESS_CONTROL_LEVEL: u32 = 18;

/// The level from which the log keeps measured losses, and the time since which it records outages.
pub const LOSS_MEASUREMENT_LEVEL: u32 = 18;

/// From this level on, the log keeps alerts and the outbox of their notifications.
pub const ALERTS_LEVEL: u32 = 18;

/// From this level on, the log keeps waived fences and lost commits open, and alerts follow all problems.
pub const PROBLEMS_LEVEL: u32 = 19;

/// The level from which a declaration may have maps of user names.
pub const USER_NAME_MAPS_LEVEL: u32 = 19;

/// Agents may rest, because each node can call them. No entry changes.
pub const IDLE_POLLING_LEVEL: u32 = 18;

/// The level from which `regent backup-state` adds older audit records, in a form that the release before
/// cannot read.
pub const AUDIT_BACKUP_LEVEL: u32 = 19;

/// The level from which an operator may choose the backup of a restore, and a binding limits the source of
/// each restore.
pub const BACKUP_SELECTION_LEVEL: u32 = 19;

/// The level from which a voluntary disruption needs a permit, and streams keep their names until they get
/// one.
pub const PERMITS_LEVEL: u32 = 19;

/// The level from which a policy may ask before each failover, block commits for its RPO, or hold in lease
/// mode, and a drill may have a schedule or lose an area.
pub const DISASTER_RECOVERY_LEVEL: u32 = 19;

/// The level from which each leader lets the reports of a resting standby keep its session (Q6).
pub const STANDBY_KEEPALIVE_LEVEL: u32 = 19;

/// The level from which a service may be a program without data, or a database behind a driver.
pub const ENGINES_LEVEL: u32 = 19;

/// The level from which standbys may stream from a relay (D20), and prepare their copies of a physical
/// upgrade (R10).
pub const RELAYS_LEVEL: u32 = 19;

/// The level from which `apply` treats missing or outdated evidence as unknown, and so requires an approval
/// where earlier levels assumed that nothing was lost or that an old primary had stopped.
pub const EVIDENCE_LEVEL: u32 = 20;

/// This binary is too old for the cluster's level; it must stop before it misreads an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {cluster_level}, this binary reads up to {binary_level}: install the newer release"
)]
pub struct VersionBarrier {
    /// The replicated level.
    pub cluster_level: u32,
    /// [`FEATURE_LEVEL`].
    pub binary_level: u32,
}

/// Reads the version in front of an entry, whatever the rest looks like. `None` when there is none.
pub(super) fn entry_version(bytes: &[u8]) -> Option<u16> {
    if bytes.len() > 2 * MAX_ENTRY_BYTES {
        return None;
    }
    postcard::take_from_bytes::<u16>(bytes).ok().map(|(version, _)| version)
}
