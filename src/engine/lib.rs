//! regent-engine: what an agent can do to a database; the trait, and PostgreSQL behind it.
//!
//! An engine never starts, stops or signals the server: the fencer owns the process. The engine
//! returns a [`StartCommand`]. To reload the server or to end one of its processes, the engine asks
//! the [`ServerProcess`] that its caller passes in. The engine decides nothing either: the agent
//! orders when to promote, which upstream to follow and which names to set. All SQL is in
//! `postgres`.
//!
//! | file | what it has |
//! |---|---|
//! | `engine` | the trait [`Engine`], for role changes, and [`ServerProcess`] |
//! | `capability` | a trait each: probes, settings, slots, rebuilds, archive, staging, sites, comparisons |
//! | `facts` | what an engine reports |
//! | `checks` | what it finds wrong before that does harm |
//! | `orders` | what an engine is told: roles, upstreams, names of the synchronous set |
//! | `error` | one enum for each family of operations |
//! | `answer` | which errors prove that a server lives |
//! | `procfs` | where the server's processes are looked up |
//! | `postgres` | the implementation for PostgreSQL 13 to 18 |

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

pub use answer::LoginRejection;
pub use capability::{
    ArchiveScan, Archiver, CloneRequest, CloneSource, ComparisonOutcome, DatabaseCapabilities,
    ExternalFollower, KnownDifferences, Ping, Probes, ProgressCallback, Rebuilds,
    ReceivedHeartbeats, ReplicationSlots, ServedCertificate, ServerSettings, SiteError,
    SiteSession, SiteSessionPurpose, Sites, StageError, StagedBuildResult, Stager, Verifier,
    VerifyTargets, WriteGateOutcome,
};
pub use checks::{
    ConfigReview, DatabaseHealth, PeerFault, PendingRestartSetting, SettingRequirement,
    WalReplayState, format_requirements as demands_text,
};
/// The name of [`ServerProcess`] in earlier releases.
pub use engine::ServerProcess as Postmaster;
pub use engine::{Engine, PostmasterChild, ServerProcess, StandbyRestartGuard};
pub use error::{ChangeError, CommitError, DiskError, RebuildError, SqlError};
pub use facts::{
    CleanStop, Cluster, ClusterState, CommitWaitCause, CopiedBytes, DataDirInspection,
    GenerationId, HistoryEntry, HistoryFile, LostTransaction, LostTransactions, LoweredSession,
    LoweredSessionScan, ReplicationSlotStatus, ServerObservation, SourceTimeline, SuccessfulLogin,
    SyncCommitOverride, TimelineRelation, TimelineSwitch, WalReceiverProcess, WalSenderProcess,
};
pub use orders::{
    DeclaredSettings, ExternalPrimarySource, MemberName, NotAMemberName, Secret, Secrets,
    SourceServer, StartAs, StartCommand, SyncNames, Upstream,
};
pub use resource_exhaustion::is_local_resource_error;

/// Begins the answer of [`SiteSession::differs`] if the schemas of two sites differ.
pub const SCHEMAS_DIFFER: &str = "the schemas differ";
