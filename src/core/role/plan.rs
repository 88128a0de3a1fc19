//! Data types that describe a change of primary: its kind, its phases, its possible data loss, and
//! the proofs that allow the promotion.
//!
//! Under the proven promotion rule (S6), a promotion needs two proofs: that the old primary can no
//! longer acknowledge commits, and that the candidate has every acknowledged commit. The replicated
//! state machine finds these proofs itself, and records which ones it used for audits and reports.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::id::{InstanceName, Revision};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_reason;
use crate::reason::fields_as_text;
use crate::reason::sentence;

/// Whether the primary is being replaced by a failover or by a switchover.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum FenceKind {
    /// An unplanned change: the old primary is killed if it is reachable, and the standbys detach
    /// from it.
    #[n(0)]
    Failover {
        /// One word for the cause of the failover: the name of the detected failure, or `operator`.
        #[n(0)]
        verdict: String,
        /// The instance that an operator requested as the new primary, or `None` for the best
        /// candidate. A requested instance must still pass the candidate completeness rule (D3).
        #[n(1)]
        to: Option<InstanceName>,
    },
    /// A planned change: the old primary runs a checkpoint, does a fast shutdown and reports its
    /// final LSN. The standbys then detach from it.
    #[n(1)]
    Switchover {
        /// The instance that should become the primary, or `None` for the best candidate.
        #[n(0)]
        to: Option<InstanceName>,
    },
}

impl FenceKind {
    /// Returns true for a switchover, in which the old primary shuts down cleanly.
    pub const fn is_switchover(&self) -> bool {
        matches!(self, Self::Switchover { .. })
    }

    /// Returns the instance that was requested as the new primary, or `None` if Regent chooses the
    /// best candidate.
    pub const fn requested_candidate(&self) -> Option<&InstanceName> {
        match self {
            Self::Failover { to, .. } | Self::Switchover { to } => to.as_ref(),
        }
    }

    /// Returns a one-word name for status output and metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Failover { .. } => "failover",
            Self::Switchover { .. } => "switchover",
        }
    }
}

/// The evidence that the old primary can no longer acknowledge commits, as the fencing proof rule
/// (D2) requires before a promotion. The replicated state machine finds the proof itself, and
/// records it for the audit chain and the failover report.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum FencingProof {
    /// The service had no primary.
    #[n(0)]
    NoHolder,
    /// The old primary's agent has acknowledged the fence, with proof that all server processes
    /// have exited.
    #[n(1)]
    Stopped,
    /// The old primary's lease expired while its fencer was guaranteed to kill it at expiry. This
    /// applies in lease mode, or when commits waited for no standby.
    #[n(2)]
    Lapsed,
    /// The old primary never confirmed its epoch with a lease renewal, so under the grant
    /// confirmation rule (C8) it never acted as a primary.
    #[n(3)]
    NeverActed,
    /// In every set of synchronous standbys that the old primary could use, so many members have
    /// detached that no commit can reach its quorum.
    #[n(4)]
    QuorumRevoked,
    /// Approvers allowed the promotion without proof that the old primary has stopped.
    #[n(5)]
    Approved,
    /// The old primary shut down cleanly for a switchover, and reported its final position.
    #[n(6)]
    Resigned,
    /// The old primary's time limit for failsafe mode has passed, so its fencer has killed it. See
    /// the failsafe expiry rule (K6).
    #[n(7)]
    HoldLapsed,
    /// A fence hook verified that the old primary's host is powered off. See the verified fence
    /// hook rule (D14).
    #[n(8)]
    SwitchedOff,
}

impl FencingProof {
    /// Returns the text by which the API identifies this proof. The text never changes between
    /// releases.
    pub fn as_str(self) -> &'static str {
        sentence::recorded_template(&self.reason())
    }

    /// Returns the proof as a structured reason code.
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

/// The evidence that the candidate has every commit that may have been acknowledged, or that the
/// loss is allowed. The candidate completeness rule (D3) requires this before a promotion.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, Encode, Decode,
)]
pub enum CompletenessProof {
    /// The candidate is the service's first primary, so there are no earlier commits to preserve.
    #[n(0)]
    First,
    /// The candidate has the old primary's WAL up to the end of its clean shutdown.
    #[n(1)]
    HoldsResign,
    /// The candidate is itself the most recent primary.
    #[n(2)]
    LastHolder,
    /// For every set of synchronous standbys that may hold acknowledged commits, enough members
    /// have detached and reported their final LSN to include one with the last commit. The
    /// candidate has at least as much WAL as each of them.
    #[n(3)]
    Recruits,
    /// The possible data loss is within a bound that the policy sets, either for commits that waited
    /// for no standby or for a cross-region failover.
    #[n(4)]
    WithinBound,
    /// The possible data loss is within what the approvers allowed.
    #[n(5)]
    Approved,
    /// The service is a program without data.
    #[n(6)]
    #[serde(skip)]
    NoData,
}

impl CompletenessProof {
    /// Returns the text by which the API identifies this proof. The text never changes between
    /// releases.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::NoData => "the service has no data",
            _ => sentence::recorded_template(&self.reason()),
        }
    }

    /// Returns the proof as a structured reason code.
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

/// The amount of acknowledged data that a promotion could lose.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct DataLoss {
    /// Upper bound on the lost writes in milliseconds, guaranteed under the bounded clock drift
    /// assumption (A1). `None` if unknown.
    #[n(0)]
    pub ms: Option<u64>,
    /// Estimate of the lost WAL in bytes. `None` if unknown.
    #[n(1)]
    pub bytes: Option<u64>,
}

impl DataLoss {
    /// No data is lost.
    pub const ZERO: Self = Self { ms: Some(0), bytes: Some(0) };

    /// Returns the sum of two successive losses. If a figure is unknown in either loss, it is
    /// unknown in the sum.
    pub fn plus(self, other: Self) -> Self {
        let sum = |one: Option<u64>, two: Option<u64>| Some(one?.saturating_add(two?));
        Self { ms: sum(self.ms, other.ms), bytes: sum(self.bytes, other.bytes) }
    }
}

impl DataLoss {
    /// Returns the loss as a structured reason code.
    pub fn reason(&self) -> Reason {
        reason!(loss, ms = self.ms, bytes = self.bytes)
    }
}

fields_as_reason!(DataLoss);

/// Refers to an approval that allows a promotion without all of the usual proofs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromotionConsent {
    /// The id of the approval request, which is the revision that opened it.
    pub approval: Revision,
}

/// The current phase of a failover or switchover. Each phase is committed to the Raft log before
/// its actions begin.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub enum RoleChangePhase {
    /// The old primary is being fenced, while the standbys detach from it and replay their
    /// remaining WAL.
    #[n(0)]
    Fence,
    /// The role change is waiting for approval.
    #[n(1)]
    Approval,
    /// The candidate has been granted the new epoch. It confirms the epoch with a lease renewal, is
    /// promoted, and verifies the promotion.
    #[n(2)]
    Promote,
    /// Writes are routed to the new primary, and the other instances are rejoining as its standbys.
    #[n(3)]
    Repair,
    /// The role change has finished. The service has its declared redundancy, or as much of it as
    /// is possible.
    #[n(4)]
    Done,
    /// The role change was aborted before a new primary was chosen, and the old primary keeps its
    /// role.
    #[n(5)]
    GivenUp,
    /// Fencing has not begun. In a switchover, the primary still serves clients and runs a
    /// checkpoint to shorten its shutdown. A failover is in this phase while it waits for an
    /// approval that must precede fencing.
    ///
    /// This variant is out of chronological order, because a phase's position is its number in the
    /// Raft log.
    #[n(6)]
    Prepare,
    /// A switchover has removed the primary from all routes, and waits for the routers to notice
    /// before fencing begins. The primary still serves its existing sessions.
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
    /// Returns true if the role change has been announced, but fencing of the old primary has not
    /// begun.
    pub const fn is_before_fence(self) -> bool {
        matches!(self, Self::Prepare | Self::Drain)
    }

    /// Returns true if the role change has finished or was aborted.
    pub const fn is_finished(self) -> bool {
        matches!(self, Self::Done | Self::GivenUp)
    }
}

fields_as_text!(RoleChangePhase);
