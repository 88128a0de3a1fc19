//! What a role change is asked to do, and the proofs that a grant names.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_reason;
use crate::reason::fields_as_text;
use crate::reason::sentence;

/// Why the primary changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum FenceKind {
    /// Unplanned: stop the holder, detach the standbys.
    #[n(0)]
    Failover {
        /// What was seen, in one word: the verdict's name, or `operator`.
        #[n(0)]
        verdict: String,
        /// The instance that people wish for; `None`: the best candidate. A wish is no proof:
        /// COMPLETE is judged all the same.
        #[n(1)]
        to: Option<InstanceName>,
    },
    /// Planned: the holder checkpoints, stops fast and resigns; then the standbys are detached.
    #[n(1)]
    Switchover {
        /// The instance that is to be primary; `None`: the best candidate.
        #[n(0)]
        to: Option<InstanceName>,
    },
}

impl FenceKind {
    /// Whether the holder is asked to resign.
    pub const fn is_planned(&self) -> bool {
        matches!(self, Self::Switchover { .. })
    }

    /// The instance that is wished for.
    pub const fn requested_candidate(&self) -> Option<&InstanceName> {
        match self {
            Self::Failover { to, .. } | Self::Switchover { to } => to.as_ref(),
        }
    }

    /// One word for people and metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Failover { .. } => "failover",
            Self::Switchover { .. } => "switchover",
        }
    }
}

/// Why the old holder cannot acknowledge any more (protocol.md D, OUT). `apply` finds the proof
/// itself; this is what it found, for the audit chain and the report.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum FencingProof {
    /// There was no holder.
    #[n(0)]
    NoHolder,
    /// (a) its `stopped` receipt, proven.
    #[n(1)]
    Stopped,
    /// (b) an armed lease lapsed; lease mode or degraded.
    #[n(2)]
    Lapsed,
    /// C8: it never confirmed its grant, so it never acted.
    #[n(3)]
    NeverActed,
    /// (c) the replication quorum of every set in A was revoked.
    #[n(4)]
    QuorumRevoked,
    /// (e) an approval named the unproven fence.
    #[n(5)]
    Approved,
    /// (f) it resigned.
    #[n(6)]
    Resigned,
    /// (g) its hold limit has passed (K6).
    #[n(7)]
    HoldLapsed,
    /// (d) a hook verified that its host is off (D14).
    #[n(8)]
    SwitchedOff,
}

impl FencingProof {
    /// The proof as the API names it. No release rewords this.
    pub fn as_str(self) -> &'static str {
        sentence::recorded_template(&self.reason())
    }

    /// The proof as a code.
    pub const fn reason(self) -> Reason {
        match self {
            Self::NoHolder => reason!(out_no_holder),
            Self::Stopped => reason!(out_stopped),
            Self::Lapsed => reason!(out_lapsed),
            Self::NeverActed => reason!(out_never_acted),
            Self::QuorumRevoked => reason!(out_quorum_revoked),
            Self::Approved => reason!(out_approved),
            Self::Resigned => reason!(out_resigned),
            Self::HoldLapsed => reason!(out_hold_lapsed),
            Self::SwitchedOff => reason!(out_switched_off),
        }
    }
}

fields_as_reason!(FencingProof);

/// Why the candidate holds everything that may have been acknowledged (protocol.md D, COMPLETE).
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum CompletenessProof {
    /// The first grant of a service: there was nothing to hold.
    #[n(0)]
    First,
    /// It holds the end of the old holder's shutdown.
    #[n(1)]
    HoldsResign,
    /// It is the last holder itself.
    #[n(2)]
    LastHolder,
    /// It holds the maximum of enough recruits of every set in C.
    #[n(3)]
    Recruits,
    /// The loss is within the policy's bound (lease mode).
    #[n(4)]
    WithinBound,
    /// The loss is within what an approval allows.
    #[n(5)]
    Approved,
    /// The service is a program without data.
    #[n(6)]
    #[serde(skip)]
    NoData,
}

impl CompletenessProof {
    /// The proof as the API names it. No release rewords this.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoData => "the service has no data",
            _ => sentence::recorded_template(&self.reason()),
        }
    }

    /// The proof as a code.
    pub const fn reason(self) -> Reason {
        match self {
            Self::First => reason!(complete_first),
            Self::HoldsResign => reason!(complete_holds_resignation),
            Self::LastHolder => reason!(complete_last_holder),
            Self::Recruits => reason!(complete_recruits),
            Self::WithinBound => reason!(complete_within_bound),
            Self::Approved => reason!(complete_approved),
            Self::NoData => reason!(complete_no_data),
        }
    }
}

fields_as_reason!(CompletenessProof);

/// What a promotion could lose (protocol.md H).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DataLoss {
    /// Milliseconds of acknowledged writes, a guarantee under A1; `None`: not known.
    #[n(0)]
    pub ms: Option<u64>,
    /// Bytes of WAL, an estimate; `None`: not known.
    #[n(1)]
    pub bytes: Option<u64>,
}

impl DataLoss {
    /// It lacks nothing.
    pub const ZERO: Self = Self { ms: Some(0), bytes: Some(0) };

    /// Both, one after the other; what is not known of one is not known of the sum.
    pub fn plus(self, other: Self) -> Self {
        let sum = |one: Option<u64>, two: Option<u64>| Some(one?.saturating_add(two?));
        Self { ms: sum(self.ms, other.ms), bytes: sum(self.bytes, other.bytes) }
    }
}

impl DataLoss {
    /// The figures as a code with fields.
    pub fn reason(&self) -> Reason {
        reason!(loss, ms = self.ms, bytes = self.bytes)
    }
}

fields_as_reason!(DataLoss);

/// Consent of people to go on with less than the proofs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotionConsent {
    /// The approval, by the revision that opened it.
    pub approval: Revision,
}

/// Where an operation stands. Committed before the phase's action starts.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum RoleChangePhase {
    /// The old primary is being fenced, the standbys detached and recruited.
    #[n(0)]
    Fence,
    /// People are asked.
    #[n(1)]
    Approval,
    /// The new epoch is granted; the new primary renews, promotes, verifies.
    #[n(2)]
    Promote,
    /// The write route is open; standbys are brought back.
    #[n(3)]
    Repair,
    /// Over: the service is as redundant as declared, or as it can be.
    #[n(4)]
    Done,
    /// Given up before the grant, the old primary is primary again.
    #[n(5)]
    GivenUp,
    /// A switchover before its fence: the primary serves, and writes out what a stop would have to
    /// write. Also a failover that asks before its fence.
    /// Here, because a phase's place is its number in the log.
    #[n(6)]
    Prepare,
    /// A switchover before its fence: the primary has prepared, and is in no route any more. It
    /// serves the sessions that are open, and the switchover waits for routers.
    #[n(7)]
    Drain,
}

worded!(RoleChangePhase {
    Fence = "fence",
    Approval = "approval",
    Promote = "promote",
    Repair = "repair",
    Done = "done",
    GivenUp = "given-up",
    Prepare = "prepare",
    Drain = "drain",
});

impl RoleChangePhase {
    /// Whether it is announced and has no fence yet.
    pub const fn is_before_fence(self) -> bool {
        matches!(self, Self::Prepare | Self::Drain)
    }

    /// Whether nothing more will happen.
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Done | Self::GivenUp)
    }
}

fields_as_text!(RoleChangePhase);
