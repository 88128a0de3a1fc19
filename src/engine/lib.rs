//! regent-engine: the operations that an agent can perform on a database, as traits, and their
//! implementation for PostgreSQL.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! An engine never starts, stops or signals the server, because the fencer owns the process. It
//! returns a [`StartCommand`] instead, and reloads the server or terminates its processes through
//! the caller's [`ServerProcess`]. An engine also makes no decisions: the agent decides when to
//! promote, which upstream to follow and which standbys are synchronous. All SQL is in `postgres`.
//!
//! - `engine`: the trait [`Engine`], for role changes, and [`ServerProcess`].
//! - `capability`: one trait each for probes, settings, slots, rebuilds, archiving, staging, sites
//!   and comparisons.
//! - `facts`: what an engine reports.
//! - `checks`: configuration and health problems that an engine detects in advance.
//! - `orders`: inputs to an engine: roles, upstreams and synchronous standby names.
//! - `error`: one enum for each family of operations.
//! - `answer`: which errors prove that a server is alive.
//! - `row_values`: removes the values of rows from error messages.
//! - `procfs`: where the server's processes are looked up.
//! - `postgres`: the implementation for PostgreSQL 13 to 18.

mod answer;
mod capability;
mod checks;
mod engine;
mod error;
mod facts;
mod orders;
pub mod postgres;
pub mod procfs;
mod resource_exhaustion;
mod row_values;

pub use answer::LoginRejection;
pub use capability::{
    ArchiveScan, Archiver, CloneRequest, CloneSource, ComparisonOutcome, CutoverOperations,
    CutoverPhaseError, DataVerifier, DatabaseCapabilities, ExternalStandbyOperations, HealthProbes,
    KnownDataDifferences, LeftoverSlotQuery, PairSiteOperations, PeerPingSession, ProgressCallback,
    RebuildOperations, ReceivedHeartbeats, ReplicationSlots, ServedCertificate, ServerSettings,
    SiteError, SiteSession, SiteSessionPurpose, StagedBuildResult, VerifyTargets, WriteGateOutcome,
};
pub use checks::{
    ConfigReview, DatabaseHealth, PeerLoginFailure, PendingRestartSetting, StandbySettingMinimum,
    WalReplayState, format_requirements as demands_text,
};
/// The name of [`ServerProcess`] in earlier releases.
pub use engine::ServerProcess as Postmaster;
pub use engine::{Engine, PostmasterChild, ServerProcess, StandbyRestartGuard};
pub use error::{DiskError, RebuildError, ServerChangeError, SqlError, SyncCommitError};
pub use facts::{
    CloneByteProgress, Cluster, CommitWaitCause, ControlFileState, DataDirInspection,
    DataGenerationId, LostTransaction, LostTransactions, PeerPrimaryTimeline,
    ReplicationSlotStatus, ServerObservation, ShutdownWalEnd, SuccessfulLogin,
    SyncCommitBypassScan, SyncCommitBypassSession, SyncCommitOverride, TimelineHistoryEntry,
    TimelineHistoryFile, TimelineRelation, TimelineSwitch, WalReceiverProcess, WalSenderProcess,
};
pub use orders::{
    CopySourceServer, DeclaredSettings, ExternalPrimarySource, InvalidReplicationName,
    ReplicationName, RolePasswords, Secret, ServerStartRole, StartCommand, SyncStandbyNames,
    Upstream,
};
pub use resource_exhaustion::is_local_resource_error;
pub use row_values::hide_row_value;

/// Prefix of the result of [`SiteSession::schema_differences`] when the two halves of an
/// active-active pair have different schemas.
pub const SCHEMAS_DIFFER_PREFIX: &str = "the schemas differ";
