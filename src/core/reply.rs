//! The replies of the replicated state machine to commands: a success, or a rejection with its
//! cause.
//!
//! A rejection is as deterministic as any other result of `apply`, and is stored so that a retry
//! gets the same reply. The API layer maps [`Rejection::kind`] to status codes.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Incarnation, NodeId, RenewalNumber, Revision, SessionId};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_text;
use crate::state::cbor_codec;

/// The state machine's reply to one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Reply {
    /// The command took effect and has no other result.
    #[n(0)]
    Done {
        #[n(0)]
        revision: Revision,
    },
    /// A session is open under this id.
    #[n(1)]
    SessionOpened {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        revision: Revision,
    },
    /// One outcome per renewal, in the order of the command.
    #[n(2)]
    Renewed {
        #[n(0)]
        outcomes: Vec<RenewalOutcome>,
        #[n(1)]
        revision: Revision,
    },
    /// The candidate now leads the election under `epoch`, or the partition has a new owner under
    /// `epoch`. A leader may act only after a renewal that confirms the grant is acknowledged.
    #[n(3)]
    Granted {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        revision: Revision,
    },
    /// The candidate is queued behind `ahead` others.
    #[n(4)]
    Queued {
        #[n(0)]
        ahead: u32,
        #[n(1)]
        revision: Revision,
    },
    /// A coordinator id was allocated.
    #[n(5)]
    NodeAllocated {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        revision: Revision,
    },
    /// The number of listed sessions or grants that actually expired.
    #[n(6)]
    Expired {
        #[n(0)]
        count: u32,
        #[n(1)]
        revision: Revision,
    },
    /// The command was rejected and changed nothing.
    #[n(7)]
    Rejected(#[n(0)] Rejection),
    /// The requested state has been in effect since `revision`, so the command succeeded without a
    /// change.
    #[n(8)]
    Unchanged {
        #[n(0)]
        revision: Revision,
    },
    /// An agent's start was accepted. `boot` is the start counter that the agent must persist, and
    /// `lease_revision` identifies the grant that its session holds (0 for none).
    #[n(9)]
    StartAccepted {
        #[n(0)]
        boot: u64,
        #[n(1)]
        lease_revision: Revision,
        #[n(2)]
        revision: Revision,
    },
    /// An agent's start was not accepted, and its instance is now quarantined and must not start.
    /// This is not a rejection, because the quarantine changes the state.
    #[n(10)]
    StartQuarantined {
        #[n(0)]
        why: Reason,
        #[n(1)]
        revision: Revision,
    },
}

/// The result of one session renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RenewalOutcome {
    /// The session was extended. `grant` is the highest grant that it holds (0 for none), which the
    /// client confirms in its next renewal.
    #[n(0)]
    Extended {
        #[n(0)]
        number: RenewalNumber,
        #[n(1)]
        grant: Revision,
    },
    /// The session has ended, has expired or belongs to an earlier cluster incarnation. Also
    /// returned for the lease of a primary that is being fenced, which is never extended again.
    #[n(1)]
    SessionGone,
    /// The session belongs to another run of the client process.
    #[n(2)]
    NonceStale,
    /// The renewal number is not above the newest one already applied, so nothing changed.
    #[n(3)]
    NumberStale {
        #[n(0)]
        have: RenewalNumber,
    },
}

/// Why a command changed nothing.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Rejection {
    /// There is no such row.
    #[n(0)]
    NotFound {
        #[n(0)]
        what: String,
        #[n(1)]
        name: String,
    },
    /// The command specified `Expect::Absent`, but the row exists.
    #[n(1)]
    AlreadyExists {
        #[n(0)]
        what: String,
        #[n(1)]
        name: String,
        #[n(2)]
        revision: Revision,
    },
    /// The command specified `Expect::Revision`, but the row has a different revision.
    #[n(2)]
    Conflict {
        #[n(0)]
        what: String,
        #[n(1)]
        name: String,
        #[n(2)]
        expected: Revision,
        #[n(3)]
        found: Revision,
    },
    /// The command refers to an epoch that has ended.
    #[n(3)]
    EpochStale {
        #[n(0)]
        have: Epoch,
        #[n(1)]
        got: Epoch,
    },
    /// The session has ended, has expired or never existed.
    #[n(4)]
    SessionGone {
        #[n(0)]
        session: SessionId,
    },
    /// The session belongs to another run of the client process.
    #[n(5)]
    NonceStale {
        #[n(0)]
        session: SessionId,
    },
    /// The session belongs to another owner.
    #[n(6)]
    NotOwner {
        #[n(0)]
        session: SessionId,
        #[n(1)]
        owner: String,
    },
    /// Another session leads the election, or none does.
    #[n(7)]
    NotHolder {
        #[n(0)]
        election: String,
        #[n(1)]
        session: SessionId,
    },
    /// The lease is too short to survive a change of Raft leader (lease timing budget, C6).
    #[n(8)]
    TtlTooShort {
        #[n(0)]
        ttl_ms: u64,
        #[n(1)]
        least_ms: u64,
        #[n(2)]
        terms: Reason,
    },
    /// A field has an invalid value.
    #[n(9)]
    Invalid {
        #[n(0)]
        field: String,
        #[n(1)]
        problem: Reason,
        #[n(2)]
        fix: Reason,
    },
    /// A limit from the `limits` module was reached.
    #[n(10)]
    Quota {
        #[n(0)]
        what: Reason,
        #[n(1)]
        limit: u64,
    },
    /// The service is quarantined after a broken invariant or an unreadable entry.
    #[n(11)]
    Quarantined {
        #[n(0)]
        service: String,
        #[n(1)]
        since: Revision,
        #[n(2)]
        why: Reason,
    },
    /// This entry itself broke an invariant or could not be read; it was rolled back.
    #[n(12)]
    Poisoned {
        #[n(0)]
        why: Reason,
    },
    /// The command requires a higher feature level than the cluster has.
    #[n(13)]
    FeatureLevel {
        #[n(0)]
        need: u32,
        #[n(1)]
        have: u32,
    },
    /// A later command has already run in the same idempotency slot.
    #[n(14)]
    SerialStale {
        #[n(0)]
        last: u64,
    },
    /// A coordinator's disk or boot counter was rolled back, so the coordinator must not vote.
    #[n(15)]
    DiskWentBack {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        recorded: u64,
        #[n(2)]
        reported: u64,
    },
    /// The command refers to another incarnation of the cluster.
    #[n(16)]
    IncarnationStale {
        #[n(0)]
        have: Incarnation,
        #[n(1)]
        got: Incarnation,
    },
    /// The object is still in use.
    #[n(17)]
    InUse {
        #[n(0)]
        what: String,
        #[n(1)]
        name: String,
        #[n(2)]
        by: Reason,
    },
    /// An instance's disk was rolled back or lost a durable promise, so the instance gets no role
    /// until it is cloned again.
    #[n(18)]
    InstanceQuarantined {
        #[n(0)]
        instance: String,
        #[n(1)]
        why: Reason,
    },
    /// The command violates a rule of the failover and switchover protocol.
    #[n(19)]
    RoleRule {
        #[n(0)]
        rule: RoleChangeRule,
        #[n(1)]
        why: Reason,
    },
}

/// The rule of the role change protocol (section D of protocol.md) that rejected a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RoleChangeRule {
    /// The command refers to a fence that is not the service's open fence.
    #[n(0)]
    FenceNotOpen,
    /// Another role change is in progress, and only one can run at a time.
    #[n(1)]
    FenceOpen,
    /// There is no proof that the old primary is fenced, so it may still acknowledge commits
    /// (proven promotion rule, S6).
    #[n(2)]
    NotOut,
    /// The candidate may lack acknowledged commits, contrary to the commit durability (S2) and
    /// proven promotion (S6) rules.
    #[n(3)]
    NotComplete,
    /// The candidate is not currently eligible to be primary.
    #[n(4)]
    NotFree,
    /// The possible data loss exceeds the bound and was not approved (bounded data loss rule, S7).
    #[n(5)]
    LossBound,
    /// The fence acknowledgement belongs to another fence, agent start or instance.
    #[n(6)]
    ReceiptVoid,
    /// The role change can no longer be undone, because the old primary has stopped.
    #[n(7)]
    TooLate,
    /// The first primary cannot be chosen yet, because a declared instance has not reported or the
    /// reports do not allow it.
    #[n(8)]
    NotAdopted,
    /// An operator has paused the service, so the cluster starts no automatic role change.
    #[n(9)]
    Paused,
    /// The requested phase cannot follow the operation's current phase.
    #[n(10)]
    WrongPhase,
    /// The data directory belongs to a different database cluster than the service.
    #[n(11)]
    OtherCluster,
}

// These names appear in gRPC status details and in metrics.
worded!(RoleChangeRule {
    FenceNotOpen = "fence_not_open",
    FenceOpen = "fence_open",
    NotOut = "not_out",
    NotComplete = "not_complete",
    NotFree = "not_free",
    LossBound = "loss_bound",
    ReceiptVoid = "receipt_void",
    TooLate = "too_late",
    NotAdopted = "not_adopted",
    Paused = "paused",
    WrongPhase = "wrong_phase",
    OtherCluster = "other_cluster",
});

fields_as_text!(RoleChangeRule);

/// The class of a rejection, for status codes and exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionKind {
    /// A compare-and-set failed. The caller should read again and retry.
    Conflict,
    NotFound,
    /// A rule forbids the command, so retrying it unchanged will not help.
    Refused,
    /// The request itself is wrong.
    Invalid,
    /// A limit was reached.
    Quota,
}

impl std::fmt::Display for Rejection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.reason().fmt(f)
    }
}

impl std::error::Error for Rejection {}

impl Rejection {
    /// The rejection as a code with fields.
    pub fn reason(&self) -> Reason {
        match self {
            Self::NotFound { what, name } => reason!(not_found, what, name),
            Self::AlreadyExists { what, name, revision } => {
                reason!(already_exists, what, name, revision)
            }
            Self::Conflict { what, name, expected, found } => {
                reason!(conflict, what, name, expected, found)
            }
            Self::EpochStale { have, got } => reason!(epoch_stale, have, got),
            Self::SessionGone { session } => reason!(session_gone, session),
            Self::NonceStale { session } => reason!(nonce_stale, session),
            Self::NotOwner { session, owner } => reason!(not_owner, session, owner),
            Self::NotHolder { election, session } => reason!(not_holder, election, session),
            Self::TtlTooShort { ttl_ms, least_ms, terms } => {
                reason!(ttl_too_short, ttl_ms, least_ms, terms)
            }
            Self::Invalid { field, problem, fix } => reason!(invalid, field, problem, fix),
            Self::Quota { what, limit } => reason!(limit_reached, what, limit),
            Self::Quarantined { service, since, why } => {
                reason!(service_quarantined, service, since, why)
            }
            Self::Poisoned { why } => reason!(rolled_back, why),
            Self::FeatureLevel { need, have } => reason!(needs_feature_level, need, have),
            Self::SerialStale { last } => reason!(serial_stale, last),
            Self::DiskWentBack { node, recorded, reported } => {
                reason!(disk_went_back, node, recorded, reported)
            }
            Self::IncarnationStale { have, got } => reason!(incarnation_stale, have, got),
            Self::InUse { what, name, by } => reason!(in_use, what, name, by),
            Self::InstanceQuarantined { instance, why } => {
                reason!(instance_quarantined, instance, why)
            }
            Self::RoleRule { rule, why } => reason!(role_rule, rule, why),
        }
    }

    pub fn kind(&self) -> RejectionKind {
        match self {
            Self::Conflict { .. } | Self::AlreadyExists { .. } => RejectionKind::Conflict,
            Self::NotFound { .. } => RejectionKind::NotFound,
            Self::Invalid { .. } | Self::TtlTooShort { .. } => RejectionKind::Invalid,
            Self::Quota { .. } => RejectionKind::Quota,
            Self::EpochStale { .. }
            | Self::SessionGone { .. }
            | Self::NonceStale { .. }
            | Self::NotOwner { .. }
            | Self::NotHolder { .. }
            | Self::Quarantined { .. }
            | Self::Poisoned { .. }
            | Self::FeatureLevel { .. }
            | Self::SerialStale { .. }
            | Self::DiskWentBack { .. }
            | Self::IncarnationStale { .. }
            | Self::InUse { .. }
            | Self::InstanceQuarantined { .. }
            | Self::RoleRule { .. } => RejectionKind::Refused,
        }
    }

    /// Returns a stable name for the violated rule, for gRPC status details and metrics.
    pub fn violated_rule_name(&self) -> &'static str {
        match self {
            Self::NotFound { .. } => "not_found",
            Self::AlreadyExists { .. } => "already_exists",
            Self::Conflict { .. } => "conflict",
            Self::EpochStale { .. } => "epoch_stale",
            Self::SessionGone { .. } => "session_gone",
            Self::NonceStale { .. } => "nonce_stale",
            Self::NotOwner { .. } => "not_owner",
            Self::NotHolder { .. } => "not_holder",
            Self::TtlTooShort { .. } => "c6_ttl_too_short",
            Self::Invalid { .. } => "invalid",
            Self::Quota { .. } => "quota",
            Self::Quarantined { .. } => "quarantined",
            Self::Poisoned { .. } => "poisoned",
            Self::FeatureLevel { .. } => "feature_level",
            Self::SerialStale { .. } => "serial_stale",
            Self::DiskWentBack { .. } => "disk_went_back",
            Self::IncarnationStale { .. } => "incarnation_stale",
            Self::InUse { .. } => "in_use",
            Self::InstanceQuarantined { .. } => "instance_quarantined",
            Self::RoleRule { rule, .. } => rule.as_str(),
        }
    }
}

impl Reply {
    /// Encodes the reply for the coordinator that forwarded the entry. The positional encoding
    /// cannot carry reason codes, so a rejection is appended again with numbered fields, which
    /// older releases ignore.
    pub fn encode_for_forwarding(&self) -> Vec<u8> {
        let mut bytes = postcard::to_vec(self).expect("a reply has no type postcard refuses");
        if matches!(self, Self::Rejected(_)) {
            cbor_codec::append(&mut bytes, self);
        }
        bytes
    }

    /// Decodes the output of [`Self::encode_for_forwarding`] from any release.
    ///
    /// # Errors
    /// Fails if the positional encoding cannot be read.
    pub fn decode_forwarded(bytes: &[u8]) -> Result<Self, crate::PostcardError> {
        let (plain, rest) = postcard::take_from_bytes(bytes)?;
        let coded = (!rest.is_empty()).then(|| cbor_codec::decode(rest).ok()).flatten();
        Ok(coded.map_or(plain, |(coded, _)| coded))
    }

    /// Returns the revision at which the command, or an identical earlier one, took effect. Returns
    /// `None` for a rejection.
    pub fn revision(&self) -> Option<Revision> {
        match self {
            Self::Done { revision }
            | Self::Unchanged { revision }
            | Self::SessionOpened { revision, .. }
            | Self::Renewed { revision, .. }
            | Self::Granted { revision, .. }
            | Self::Queued { revision, .. }
            | Self::NodeAllocated { revision, .. }
            | Self::Expired { revision, .. }
            | Self::StartAccepted { revision, .. }
            | Self::StartQuarantined { revision, .. } => Some(*revision),
            Self::Rejected(_) => None,
        }
    }
}
