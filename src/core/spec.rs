//! What a service may be declared as: the one type behind `regent services apply -f`.
//!
//! Validation happens here and nowhere else, before the command is proposed (so that people get
//! every problem at once) and again in `apply` (so that no path around it exists): the rules are in
//! `spec/validate.rs` and `spec/survival.rs`, the words of each choice in `spec/words.rs`.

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
mod unsafe_settings;
mod validate;
mod verify;
mod weights;

pub use approvals::ApprovalPolicy;
pub use choices::{InvalidChoice, StringChoice};
pub use detection::{DetectionTimeouts, HealthCheckQuery};
pub use failover_approval::FailoverApproval;
pub use follow::FollowPolicy;
pub use keys::{KeyChange, ServiceDeclaration, is_privileged};
pub use pair::{PairSpec, PartitionSpec};
pub use placement::{LAST_TIER, OnRpo, Placement, SyncScope};
pub use policy_key::{KeyKind, KeyValue, KeyValues, PolicyKey};
pub use policy_keys::POLICY_KEYS;
pub use secrets::{SECRET_PLACEHOLDER, SettingContext, has_secret_reference};
pub use settings::{InstanceSettings, Parameters, ServiceSettings};
pub use unsafe_settings::{Countermeasure, UNSAFE_SETTINGS, UnsafeSetting};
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
    /// Its name.
    #[n(0)]
    pub name: ServiceName,
    /// Free text for people.
    #[n(1)]
    pub description: String,
    /// What runs it.
    #[n(2)]
    pub engine: EngineKind,
    /// One primary, or one owner per partition.
    #[n(3)]
    pub topology: TopologyKind,
    /// Its database servers.
    #[n(4)]
    pub instances: Vec<InstanceSpec>,
    /// Shares of an active-active service; empty for an active-passive one.
    #[n(5)]
    pub partitions: Vec<PartitionName>,
    /// How it is to be run.
    #[n(6)]
    pub policy: Policy,
}

/// The major versions of PostgreSQL that Regent is tested with.
pub const TESTED_POSTGRES: std::ops::RangeInclusive<u32> = 13..=18;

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

/// Which instances may write.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum TopologyKind {
    /// One primary at a time.
    #[n(0)]
    ActivePassive,
    /// One owner per partition at a time.
    #[n(1)]
    ActiveActive,
}

/// One database server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct InstanceSpec {
    /// Unique in the service.
    #[n(0)]
    pub name: InstanceName,
    /// Where it runs.
    #[n(1)]
    pub locality: Locality,
    /// `host:port` for clients.
    #[n(2)]
    pub address: String,
    /// Higher is preferred as primary; 0 is never promoted.
    #[n(3)]
    pub priority: u32,
}

/// How a service is to be run. Defaults are protocol.md's. [`POLICY_KEYS`] has the key of each field, and
/// [`legacy`] the positional form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(from = "legacy::policy::StoredPolicy", into = "legacy::policy::StoredPolicy")]
pub struct Policy {
    /// Lease mode or quorum mode (protocol.md A).
    #[n(0)]
    pub mode: ReplicationMode,
    /// The primary's lease, in milliseconds; checked against C6.
    #[n(1)]
    pub ttl_ms: u64,
    /// Acknowledgements a commit waits for in quorum mode (k of the sync set).
    #[n(2)]
    pub sync_standbys: u32,
    /// Fewest acknowledgements ever accepted (k_min).
    #[n(3)]
    pub min_sync_standbys: u32,
    /// What to do when fewer than `min_sync_standbys` are left.
    #[n(4)]
    pub on_too_few_sync: TooFewSync,
    /// What the primary does about commits that wait for less than their set.
    #[n(5)]
    pub on_lowered_sync: LoweredSync,
    /// What the agent does when it cannot reach the coordinators (K).
    #[n(6)]
    pub on_coordinator_loss: CoordinatorLoss,
    /// What a failover may lose.
    #[n(7)]
    pub loss_bound: LossBound,
    /// How far an automatic failover may go.
    #[n(8)]
    pub max_failover_scope: FailoverScope,
    /// What the loss of must be survivable.
    #[n(9)]
    pub survive: SurvivalTarget,
    /// Time for an orderly restart before a failover begins, in milliseconds.
    #[n(10)]
    pub restart_grace_ms: u64,
    /// Least time between two automatic failovers, in milliseconds.
    #[n(11)]
    pub failover_cooldown_ms: u64,
    /// How far operations wait for routers.
    #[n(12)]
    pub await_routers: AwaitRouters,
    /// Where copies are, and whose acknowledgement counts.
    #[n(13)]
    pub placement: Placement,
    /// Which people answer questions, and how many of them.
    #[n(14)]
    pub approvals: ApprovalPolicy,
    /// The shares of the reads.
    #[n(15)]
    pub read_weights: ReadWeights,
    /// Words by which windows select the service.
    #[n(16)]
    pub tags: Vec<String>,
    /// How long trouble may last before a failover.
    #[n(17)]
    pub detection: DetectionTimeouts,
    /// The service's own check of each instance.
    #[n(18)]
    pub check: Option<Box<HealthCheckQuery>>,
    /// When the cluster verifies the service by itself.
    #[n(19)]
    pub verify: Option<VerifyPolicy>,
    /// The automatic failovers that wait for approval; `None`: never.
    #[n(20)]
    pub ask_before_failover: Option<FailoverApproval>,
    /// The outside primary that the service follows until its takeover.
    #[n(21)]
    pub follow: Option<Box<FollowPolicy>>,
    /// The standbys of another region stream from one of them; `None`: they do not.
    #[n(22)]
    pub relays: Option<bool>,
}

/// How long an operation waits for the routers that follow the service's routes. Before a planned
/// fence begins, they take the old primary out. Before the operation is called done, they send to
/// the new primary. No safety rests on this wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct AwaitRouters {
    /// The share of them that must have said so, in percent; 0: it waits for none.
    #[n(0)]
    pub percent: u32,
    /// Longest wait, in milliseconds: what a router knows is taken for expired then.
    #[n(1)]
    pub within_ms: u64,
}

impl AwaitRouters {
    /// It waits for none.
    pub const NONE: Self = Self { percent: 0, within_ms: 1_000 };
}

impl Policy {
    /// protocol.md's defaults for a mode (sections F and H).
    pub fn default_for(mode: ReplicationMode) -> Self {
        let ttl_ms = 3_000;
        let common = Self {
            mode,
            ttl_ms,
            sync_standbys: 1,
            min_sync_standbys: 1,
            on_too_few_sync: TooFewSync::Block,
            on_lowered_sync: LoweredSync::Report,
            on_coordinator_loss: CoordinatorLoss::Hold,
            loss_bound: LossBound { max_bytes: 0, max_ms: 0, on_violation: OnViolation::Ask },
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
                on_coordinator_loss: CoordinatorLoss::Stop,
                loss_bound: LossBound {
                    max_bytes: LossBound::ANY_BYTES,
                    max_ms: LossBound::default_max_ms(ttl_ms),
                    on_violation: OnViolation::Ask,
                },
                ..common
            },
        }
    }
}

impl LossBound {
    /// No bound on the estimated bytes. Not `u64::MAX`: TOML's integers end here.
    pub const ANY_BYTES: u64 = i64::MAX as u64;

    /// What a failover by lapse may lose at most under a lease of `ttl_ms`: ttl + 2 renew
    /// intervals, in milliseconds (protocol.md H).
    pub fn default_max_ms(ttl_ms: u64) -> u64 {
        ttl_ms.saturating_add(2 * TtlRequest::default_interval_ms(ttl_ms))
    }
}

/// Which protocol keeps one primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum ReplicationMode {
    /// Asynchronous replication; failover waits for a proof.
    #[n(0)]
    Lease,
    /// Synchronous replication; safe without clocks.
    #[n(1)]
    Quorum,
}

/// Too few synchronous standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum TooFewSync {
    /// Writes wait.
    #[n(0)]
    Block,
    /// Writes go on unprotected, shown as such.
    #[n(1)]
    Degrade,
}

/// What to do when `synchronous_commit` was lowered, or the names were changed (D).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum LoweredSync {
    /// It is said that nothing is promised of such commits.
    #[n(0)]
    Report,
    /// Such sessions are ended, and such roles and databases refused.
    #[n(1)]
    Strict,
}

/// Loss of the coordinators.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum CoordinatorLoss {
    /// Stop when the lease ends.
    #[n(0)]
    Stop,
    /// Go on as protocol.md K allows.
    #[n(1)]
    Hold,
}

/// What promoting a candidate may lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct LossBound {
    /// Bytes of WAL (an estimate).
    #[n(0)]
    pub max_bytes: u64,
    /// Milliseconds (a guarantee).
    #[n(1)]
    pub max_ms: u64,
    /// When it would be more.
    #[n(2)]
    pub on_violation: OnViolation,
}

/// Above the bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OnViolation {
    /// Never.
    #[n(0)]
    Refuse,
    /// Open an approval.
    #[n(1)]
    Ask,
    /// Go on, and say so.
    #[n(2)]
    Accept,
}

/// How far an automatic failover may move the primary.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum FailoverScope {
    /// Inside its zone.
    #[n(0)]
    Zone,
    /// Inside its region.
    #[n(1)]
    Region,
    /// Anywhere.
    #[n(2)]
    Any,
}

/// What the service must survive the loss of.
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

/// Something wrong with a declaration: which field, what, and what would be right.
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
