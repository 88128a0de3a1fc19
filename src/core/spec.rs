//! The declaration of a service, as read by `regent services apply -f`.
//!
//! A declaration is validated before the command is proposed, so that the operator sees every
//! problem at once, and again in `apply`, so that nothing can bypass validation. The rules are in
//! `spec/validate.rs` and `spec/survival.rs`, and the strings for each choice are in
//! `spec/choices.rs`.

mod approvals;
mod choices;
mod detection;
mod failover_approval;
mod follow;
mod keys;
mod level;
mod pair;
mod placement;
mod policy_key;
mod policy_keys;
mod safer;
mod secrets;
#[cfg(test)]
mod secrets_tests;
mod settings;
mod survival;
mod timeout_set;
mod unsafe_settings;
mod validate;
mod verify;
mod weights;

pub use approvals::ApprovalPolicy;
pub use choices::{InvalidChoice, StringChoice};
pub use detection::{DetectionTimeouts, HealthCheckQuery};
pub use failover_approval::FailoverApproval;
pub use follow::ExternalPrimaryPolicy;
pub use keys::{DeclarationKeyChange, ServiceDeclaration, is_privileged_parameter};
pub use level::DeadlineCause;
pub use pair::{PairSpec, PartitionSpec};
pub use placement::{
    LEAST_IMPORTANT_TIER, OnRpoExceeded, Placement, RPO_BEYOND_TTL_MS, SyncStandbyScope,
};
pub use policy_key::{DeclarationKeyValues, DeclarationValue, PolicyKey, PolicyKeyType};
pub use policy_keys::POLICY_KEYS;
pub use secrets::{SECRET_PLACEHOLDER, SettingQuotingContext, has_secret_reference};
pub use settings::{InstanceSettings, Parameters, ServiceSettings};
pub use timeout_set::{PROMOTION_MS, TimeoutSet};
pub use unsafe_settings::{UNSAFE_SETTINGS, UnsafeSetting, UnsafeSettingCountermeasure};
pub use verify::VerifyPolicy;
pub use weights::ReadWeights;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Locality, PartitionName, ServiceName};
use crate::reason::Reason;
use crate::state::legacy;
use crate::timing::TtlRequest;

/// A service as declared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServiceSpec {
    #[n(0)]
    pub name: ServiceName,
    /// Free text for operators.
    #[n(1)]
    pub description: String,
    #[n(2)]
    pub engine: EngineKind,
    /// One primary, or one owner per partition.
    #[n(3)]
    pub topology: TopologyKind,
    /// The service's database servers.
    #[n(4)]
    pub instances: Vec<InstanceSpec>,
    /// The partitions of an active-active service. Empty for an active-passive one.
    #[n(5)]
    pub partitions: Vec<PartitionName>,
    /// The replication and failover policy.
    #[n(6)]
    pub policy: Policy,
}

/// The major versions of PostgreSQL that Regent is tested with.
pub const TESTED_POSTGRES_VERSIONS: std::ops::RangeInclusive<u32> = 13..=18;

/// Which engine an agent drives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum EngineKind {
    /// PostgreSQL 13 to 18.
    #[n(0)]
    Postgres,
    /// A program without data, of which at most one copy runs.
    #[n(1)]
    Exec,
    /// A database behind a driver. Each restart may lose its data.
    #[n(2)]
    #[serde(skip)]
    Driver,
}

/// Whether a service has a single primary or one writer per partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum TopologyKind {
    /// One primary at a time.
    #[n(0)]
    ActivePassive,
    /// One owner per partition at a time.
    #[n(1)]
    ActiveActive,
}

/// The declaration of one database server of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct InstanceSpec {
    /// The instance's name, unique within the service.
    #[n(0)]
    pub name: InstanceName,
    #[n(1)]
    pub locality: Locality,
    /// `host:port` for clients.
    #[n(2)]
    pub address: String,
    /// Failover priority. A higher value is preferred as primary, and an instance with 0 is never
    /// promoted.
    #[n(3)]
    pub priority: u32,
}

/// The replication and failover policy of a service, with the defaults from protocol.md.
/// [`POLICY_KEYS`] lists the configuration key of each field, and [`legacy`] defines the positional
/// encoding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(from = "legacy::policy::StoredPolicy", into = "legacy::policy::StoredPolicy")]
pub struct Policy {
    /// Asynchronous replication with leases, or synchronous replication with a quorum.
    #[n(0)]
    pub mode: ReplicationMode,
    /// The TTL of the primary's lease. It must fit the lease timing budget (C6).
    #[n(1)]
    pub ttl_ms: u64,
    /// Number of standbys that must acknowledge a commit in quorum mode.
    #[n(2)]
    pub sync_standbys: u32,
    /// The minimum to which the number of required acknowledgements may be lowered.
    #[n(3)]
    pub min_sync_standbys: u32,
    /// What to do when fewer than `min_sync_standbys` are left.
    #[n(4)]
    pub on_too_few_sync: OnTooFewSyncStandbys,
    /// What the primary does about commits that do not wait for the required synchronous standbys.
    #[n(5)]
    pub on_lowered_sync: OnLoweredSyncSettings,
    /// What the primary's agent does when it cannot reach the coordinators.
    #[n(6)]
    pub on_coordinator_loss: OnCoordinatorLoss,
    /// How much data a failover may lose.
    #[n(7)]
    pub loss_bound: LossBound,
    /// How far from the old primary an automatic failover may go.
    #[n(8)]
    pub max_failover_scope: FailoverScope,
    /// The failure domain whose loss the service must survive.
    #[n(9)]
    pub survive: SurvivalTarget,
    /// Time for an orderly restart before a failover begins, in milliseconds.
    #[n(10)]
    pub restart_grace_ms: u64,
    /// Minimum time between two automatic failovers, in milliseconds.
    #[n(11)]
    pub failover_cooldown_ms: u64,
    /// For how many routers, and how long, a role change waits.
    #[n(12)]
    pub await_routers: AwaitRouters,
    /// Where instances may run, and which standbys may acknowledge commits.
    #[n(13)]
    pub placement: Placement,
    /// Who may approve requests, and how many approvers are required.
    #[n(14)]
    pub approvals: ApprovalPolicy,
    /// How reads are distributed among the instances.
    #[n(15)]
    pub read_weights: ReadWeights,
    /// Labels by which maintenance and freeze windows select the service.
    #[n(16)]
    pub tags: Vec<String>,
    /// How long a fault may last before a failover.
    #[n(17)]
    pub detection: DetectionTimeouts,
    /// A custom health check that runs on each instance.
    #[n(18)]
    pub check: Option<Box<HealthCheckQuery>>,
    /// The schedule for automatic data verification, if any.
    #[n(19)]
    pub verify: Option<VerifyPolicy>,
    /// Which automatic failovers wait for approval. `None` means that none do.
    #[n(20)]
    pub ask_before_failover: Option<FailoverApproval>,
    /// The external primary from which the service replicates until Regent takes over.
    #[n(21)]
    pub follow: Option<Box<ExternalPrimaryPolicy>>,
    /// True if the standbys in a remote region stream from one of them (cascading replication).
    /// `None` means false.
    #[n(22)]
    pub relays: Option<bool>,
}

/// How a role change waits for the routers that watch the service's routes. Before a switchover
/// fences the old primary, it waits for them to remove that primary. Before it finishes, it waits
/// for them to use the new one. Safety does not depend on these waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AwaitRouters {
    /// The percentage of routers that must confirm the change. 0 disables the wait.
    #[n(0)]
    pub percent: u32,
    /// The longest wait, in milliseconds. After that, a router's old routes are assumed to have
    /// expired.
    #[n(1)]
    pub within_ms: u64,
}

impl AwaitRouters {
    /// Does not wait for any router.
    pub const NONE: Self = Self { percent: 0, within_ms: 1_000 };
}

impl Policy {
    /// Returns the default policy for `mode`, as given in sections F and H of protocol.md.
    pub fn default_for(mode: ReplicationMode) -> Self {
        let ttl_ms = 3_000;
        let common = Self {
            mode,
            ttl_ms,
            sync_standbys: 1,
            min_sync_standbys: 1,
            on_too_few_sync: OnTooFewSyncStandbys::Block,
            on_lowered_sync: OnLoweredSyncSettings::Report,
            on_coordinator_loss: OnCoordinatorLoss::Hold,
            loss_bound: LossBound {
                max_bytes: 0,
                max_ms: 0,
                on_violation: OnLossBoundViolation::Ask,
            },
            max_failover_scope: FailoverScope::Region,
            survive: SurvivalTarget::Instance,
            restart_grace_ms: 10_000,
            failover_cooldown_ms: 600_000,
            await_routers: AwaitRouters::NONE,
            placement: Placement::default(),
            approvals: ApprovalPolicy::default(),
            read_weights: ReadWeights::default(),
            tags: Vec::new(),
            detection: DetectionTimeouts::default(),
            check: None,
            verify: None,
            ask_before_failover: None,
            follow: None,
            relays: None,
        };
        match mode {
            ReplicationMode::Quorum => common,
            ReplicationMode::Lease => Self {
                sync_standbys: 0,
                min_sync_standbys: 0,
                on_coordinator_loss: OnCoordinatorLoss::Stop,
                loss_bound: LossBound {
                    max_bytes: LossBound::UNLIMITED_BYTES,
                    max_ms: LossBound::default_max_ms(ttl_ms),
                    on_violation: OnLossBoundViolation::Ask,
                },
                ..common
            },
        }
    }
}

impl LossBound {
    /// Means that the loss in bytes is unlimited. It is `i64::MAX` because TOML has no larger
    /// integers.
    pub const UNLIMITED_BYTES: u64 = i64::MAX as u64;

    /// Returns the most that a failover after lease expiry can lose, in milliseconds: the TTL plus
    /// two renewal intervals.
    pub fn default_max_ms(ttl_ms: u64) -> u64 {
        ttl_ms.saturating_add(2 * TtlRequest::default_interval_ms(ttl_ms))
    }
}

/// The protocol that ensures that a service has only one primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ReplicationMode {
    /// Asynchronous replication. A failover waits for proof that the old primary has stopped.
    #[n(0)]
    Lease,
    /// Synchronous replication; safe without clocks.
    #[n(1)]
    Quorum,
}

/// What a primary does when too few synchronous standbys are available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OnTooFewSyncStandbys {
    /// Writes wait.
    #[n(0)]
    Block,
    /// Writes continue without synchronous replication, and are reported as unprotected.
    #[n(1)]
    Degrade,
}

/// What to do when someone lowers `synchronous_commit` or changes `synchronous_standby_names`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OnLoweredSyncSettings {
    /// Report that such commits have no durability guarantee.
    #[n(0)]
    Report,
    /// Terminate such sessions, and refuse roles and databases that have such a setting.
    #[n(1)]
    Strict,
}

/// What a primary does when the coordinators are unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OnCoordinatorLoss {
    /// Stop when the lease ends.
    #[n(0)]
    Stop,
    /// Continue in failsafe mode, as long as the standbys acknowledge commits (section K of
    /// protocol.md).
    #[n(1)]
    Hold,
}

/// The most data that a failover may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LossBound {
    /// The limit on the estimated loss, in bytes of WAL.
    #[n(0)]
    pub max_bytes: u64,
    /// The limit on the guaranteed loss, in milliseconds of commits.
    #[n(1)]
    pub max_ms: u64,
    /// What to do if the loss could exceed these limits.
    #[n(2)]
    pub on_violation: OnLossBoundViolation,
}

/// What a failover does when its data loss could exceed the loss bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OnLossBoundViolation {
    /// Do not promote the candidate.
    #[n(0)]
    Refuse,
    /// Request approval.
    #[n(1)]
    Ask,
    /// Promote the candidate and report the loss.
    #[n(2)]
    Accept,
}

/// How far an automatic failover may move the primary.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum FailoverScope {
    /// Within the old primary's zone.
    #[n(0)]
    Zone,
    /// Within the old primary's region.
    #[n(1)]
    Region,
    /// Anywhere.
    #[n(2)]
    Any,
}

/// The failure domain whose loss a service must survive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SurvivalTarget {
    /// One instance.
    #[n(0)]
    Instance,
    /// One zone.
    #[n(1)]
    Zone,
    /// One region.
    #[n(2)]
    Region,
}

/// A validation error in a service declaration: the field, the problem and the fix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{field}: {problem}; {fix}")]
pub struct SpecError {
    /// Path of the field, as in the TOML file: `instances[1].address`.
    pub field: String,
    /// What is wrong.
    pub problem: Reason,
    /// What to do.
    pub fix: Reason,
}
