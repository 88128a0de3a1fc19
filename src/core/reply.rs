//! What a command is answered with: done, or a fact that says why not.
//!
//! A rejection is a value, deterministic like everything else `apply` makes, and is kept for the
//! deduplication of retries. Shells turn [`Rejection::kind`] into their status codes.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{Epoch, Incarnation, NodeId, RenewalNumber, Revision, SessionId};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_text;
use crate::state::cbor_codec;

/// The answer to one command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum Reply {
    /// It took effect; nothing more to say.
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
    /// The candidate leads under `epoch` (it may act once a renewal naming it is acknowledged), or
    /// the partition has its new owner under it.
    #[n(3)]
    Granted {
        #[n(0)]
        epoch: Epoch,
        #[n(1)]
        revision: Revision,
    },
    /// The candidate waits; `ahead` others come first.
    #[n(4)]
    Queued {
        #[n(0)]
        ahead: u32,
        #[n(1)]
        revision: Revision,
    },
    /// A node id was allocated.
    #[n(5)]
    NodeAllocated {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        revision: Revision,
    },
    /// How many of the named sessions or grants really ended.
    #[n(6)]
    Expired {
        #[n(0)]
        count: u32,
        #[n(1)]
        revision: Revision,
    },
    /// Nothing was changed.
    #[n(7)]
    Rejected(#[n(0)] Rejection),
    /// It was so already, since `revision`; nothing was changed, and nothing is wrong.
    #[n(8)]
    Unchanged {
        #[n(0)]
        revision: Revision,
    },
    /// An agent's start is accepted: the counter to persist, and the lease mark of its session (0:
    /// it holds nothing).
    #[n(9)]
    StartAccepted {
        #[n(0)]
        boot: u64,
        #[n(1)]
        lease_revision: Revision,
        #[n(2)]
        revision: Revision,
    },
    /// An agent's start is not accepted, and its instance is quarantined from this entry on: nothing
    /// of it may start. It is no rejection, because it was written down.
    #[n(10)]
    StartQuarantined {
        #[n(0)]
        why: Reason,
        #[n(1)]
        revision: Revision,
    },
}

/// What became of one renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RenewalOutcome {
    /// Extended; `grant` is the highest grant the session holds (0: none), for the client to name
    /// in its next renewal.
    #[n(0)]
    Extended {
        #[n(0)]
        number: RenewalNumber,
        #[n(1)]
        grant: Revision,
    },
    /// No such session (ended, expired, or of an earlier incarnation), or it is the lease of a role
    /// that is being changed: such a one is never extended again (protocol.md D).
    #[n(1)]
    SessionGone,
    /// The session belongs to another start of the client.
    #[n(2)]
    NonceStale,
    /// Not above the newest number already applied; nothing changed.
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
    /// `Expect::Absent` met a row.
    #[n(1)]
    AlreadyExists {
        #[n(0)]
        what: String,
        #[n(1)]
        name: String,
        #[n(2)]
        revision: Revision,
    },
    /// `Expect::Revision` met another revision.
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
    /// The command is of an epoch that is over.
    #[n(3)]
    EpochStale {
        #[n(0)]
        have: Epoch,
        #[n(1)]
        got: Epoch,
    },
    /// The session ended, expired, or never was.
    #[n(4)]
    SessionGone {
        #[n(0)]
        session: SessionId,
    },
    /// The session belongs to another start of the client.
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
    /// C6: the cluster could not keep such a short lease through a change of leader.
    #[n(8)]
    TtlTooShort {
        #[n(0)]
        ttl_ms: u64,
        #[n(1)]
        least_ms: u64,
        #[n(2)]
        terms: Reason,
    },
    /// A field has a value that cannot be.
    #[n(9)]
    Invalid {
        #[n(0)]
        field: String,
        #[n(1)]
        problem: Reason,
        #[n(2)]
        fix: Reason,
    },
    /// A bound of `limits` was reached.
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
    /// The command needs members that all know it.
    #[n(13)]
    FeatureLevel {
        #[n(0)]
        need: u32,
        #[n(1)]
        have: u32,
    },
    /// The lane already ran a later command.
    #[n(14)]
    SerialStale {
        #[n(0)]
        last: u64,
    },
    /// A node's disk or boot counter went back in time: it may not vote.
    #[n(15)]
    DiskWentBack {
        #[n(0)]
        node: NodeId,
        #[n(1)]
        recorded: u64,
        #[n(2)]
        reported: u64,
    },
    /// Another life of the cluster.
    #[n(16)]
    IncarnationStale {
        #[n(0)]
        have: Incarnation,
        #[n(1)]
        got: Incarnation,
    },
    /// The thing is in use.
    #[n(17)]
    InUse {
        #[n(0)]
        what: String,
        #[n(1)]
        name: String,
        #[n(2)]
        by: Reason,
    },
    /// An instance's disk went back in time, or forgot a pledge: it has no role until cloned anew.
    #[n(18)]
    InstanceQuarantined {
        #[n(0)]
        instance: String,
        #[n(1)]
        why: Reason,
    },
    /// A rule of the role change says no.
    #[n(19)]
    RoleRule {
        #[n(0)]
        rule: RoleRule,
        #[n(1)]
        why: Reason,
    },
}

/// The rules of protocol.md D that refuse, by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RoleRule {
    /// The role change named is not open, or another is.
    #[n(0)]
    FenceNotOpen,
    /// One role change at a time.
    #[n(1)]
    FenceOpen,
    /// S6: the old holder may still acknowledge.
    #[n(2)]
    NotOut,
    /// S2, S6: the candidate may lack what was acknowledged.
    #[n(3)]
    NotComplete,
    /// The candidate may not be primary now.
    #[n(4)]
    NotFree,
    /// S7: the possible loss is above the bound, and no operator approved it.
    #[n(5)]
    LossBound,
    /// A receipt of another fence, start or instance.
    #[n(6)]
    ReceiptVoid,
    /// The way back is closed: the holder has stopped.
    #[n(7)]
    TooLate,
    /// Not before every declared instance has reported, or not with these reports (G).
    #[n(8)]
    NotAdopted,
    /// An operator paused the service: the cluster begins no role change by itself.
    #[n(9)]
    Paused,
    /// The phase does not follow.
    #[n(10)]
    WrongPhase,
    /// The data directory is of another cluster than the service's.
    #[n(11)]
    OtherCluster,
}

// For the details of a status, and for metrics.
worded!(RoleRule {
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

fields_as_text!(RoleRule);

/// The class of a rejection, for status codes and exit codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionKind {
    /// Compare-and-set lost: read again, try again.
    Conflict,
    /// There is no such thing.
    NotFound,
    /// A rule says no; trying again unchanged is of no use.
    Refused,
    /// The request itself is wrong.
    Invalid,
    /// A bound was reached.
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

    /// The class of this rejection.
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

    /// The rule's name, for the details of a status and for metrics.
    pub fn rule(&self) -> &'static str {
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
    /// For the node that forwarded the entry. The positional form has no room for codes, so the numbered form
    /// of a rejection follows it, where an older release does not look.
    pub fn to_forwarded(&self) -> Vec<u8> {
        let mut bytes = postcard::to_stdvec(self).expect("a reply has no type postcard refuses");
        if matches!(self, Self::Rejected(_)) {
            cbor_codec::append(&mut bytes, self);
        }
        bytes
    }

    /// Reads what [`Self::to_forwarded`] of any release has written.
    ///
    /// # Errors
    /// The positional form cannot be read.
    pub fn from_forwarded(bytes: &[u8]) -> postcard::Result<Self> {
        let (plain, rest) = postcard::take_from_bytes(bytes)?;
        let coded = (!rest.is_empty()).then(|| cbor_codec::decode(rest).ok()).flatten();
        Ok(coded.map_or(plain, |(coded, _)| coded))
    }

    /// The revision at which the command, or an equal one before it, took effect, if it did.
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
