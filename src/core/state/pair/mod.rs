//! State machine for active-active pairs. A pair consists of two services, called sites, and each
//! partition of the data is writable at one site only. The state records the owner of each
//! partition, and the handover (planned) or takeover (after a site is lost) in progress.
//!
//! ```text
//! hand-over   Checks ──Ready──> Shuts ──Shut and Holds──> Assigned
//!                └───────────────┴──> GivenUp: the owner stays, under a new epoch
//! takeover    Asked ──yes──> Fenced ──proof──> Out ──Pledged──> Taken ──Exported──> Returned
//!                └─────────────┴──> Withdrawn
//! ```
//!
//! `tests/model/partitions` model-checks these rules. A handler modifies a copy of the row, which
//! is saved only after all validation has passed.
//!
//! - [`row`] defines the stored state, `order` derives the command for each site, and `invariants`
//!   checks each change.
//! - `declare`, `hand_over` and `takeover` handle requests from operators and the Raft leader.
//!   `report` handles reports from the sites.

mod declare;
mod hand_over;
pub(super) mod invariants;
mod order;
mod report;
pub mod row;
mod takeover;
#[cfg(test)]
mod tests;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

pub(super) use declare::{check_service_declaration, delete_with_site, reset_after_restore};
pub(super) use takeover::check_fence_closable;

use self::row::PairRow;
use super::describe::{check_reason_length, not_found};
use super::journal::Transaction;
use super::role::approval_request::VoteChoice;
use crate::command::Expect;
use crate::id::{PartitionName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::site::{PairSide, SiteReport};
use crate::spec::PairSpec;

/// A command that changes an active-active pair. New variants must be added at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum PairChange {
    /// Creates the pair, or changes its declaration.
    #[n(0)]
    Declare {
        #[n(0)]
        spec: PairSpec,
        #[n(1)]
        expect: Expect,
    },
    /// Removes the pair's declaration. The databases are left unchanged.
    #[n(1)]
    Delete {
        #[n(0)]
        expect: Expect,
    },
    /// A report from the primary of one site.
    #[n(2)]
    Report(#[n(0)] SiteReport),
    /// Starts the handover of a partition to the site `to`.
    #[n(3)]
    Move {
        #[n(0)]
        partition: PartitionName,
        #[n(1)]
        to: ServiceName,
        #[n(2)]
        reason: Reason,
    },
    /// The Raft leader or an operator aborts a handover before the partition is reassigned.
    #[n(4)]
    GiveUp {
        #[n(0)]
        hand_over: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// An operator makes a site reload the other site's partitions. A returning lost site then
    /// skips the export of its unreplicated transactions.
    #[n(5)]
    Refill {
        #[n(0)]
        site: ServiceName,
        #[n(1)]
        reason: Reason,
    },
    /// Requests approval for the other site to take over the partitions of `lost`.
    #[n(6)]
    Ask {
        #[n(0)]
        lost: ServiceName,
        #[n(1)]
        reason: Reason,
    },
    /// The Raft leader withdraws a takeover's approval request that is out of date.
    #[n(7)]
    Withdraw {
        #[n(0)]
        question: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// One approver's vote on a takeover.
    #[n(8)]
    Vote {
        #[n(0)]
        question: Revision,
        #[n(1)]
        say: VoteChoice,
        #[n(2)]
        reason: Reason,
    },
    /// The Raft leader has found proof that the lost site's primary is fenced.
    #[n(9)]
    ConfirmOut {
        #[n(0)]
        question: Revision,
    },
}

impl PairChange {
    /// Returns the name of this command in the audit record of a refused attempt.
    pub(crate) const fn attempt(&self) -> &'static str {
        match self {
            Self::Declare { .. } => "pair.put",
            Self::Delete { .. } => "pair.delete",
            Self::Report(_) => "site.report",
            Self::Move { .. } | Self::GiveUp { .. } => "partition.move",
            Self::Refill { .. } => "site.refill",
            Self::Ask { .. } | Self::Withdraw { .. } | Self::ConfirmOut { .. } => "site.takeover",
            Self::Vote { .. } => "approval.answer",
        }
    }

    /// Returns the reason given for this command, or `None` if the command has no reason field.
    pub fn reason(&self) -> Option<&Reason> {
        match self {
            Self::Move { reason, .. }
            | Self::GiveUp { reason, .. }
            | Self::Refill { reason, .. }
            | Self::Ask { reason, .. }
            | Self::Withdraw { reason, .. }
            | Self::Vote { reason, .. } => Some(reason),
            _ => None,
        }
    }
}

pub(super) fn run(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    change: PairChange,
) -> Result<Reply, Rejection> {
    change
        .reason()
        .map_or(Ok(()), |reason| check_reason_length("reason", reason, MAX_TEXT_BYTES))?;
    let was = match (tx.tables().pairs().get(name).cloned(), &change) {
        (_, PairChange::Declare { spec, expect }) => {
            return declare::put(tx, name, spec.clone(), *expect);
        }
        (Some(was), _) => was,
        (None, _) => return Err(not_found("pair", name)),
    };
    let mut pair = PairRow::clone(&was);
    let row = &mut pair;
    match change {
        PairChange::Declare { .. } => unreachable!("it has returned above"),
        PairChange::Delete { expect } => return declare::delete(tx, row, expect),
        PairChange::Report(report) => report::apply_report(tx, row, report)?,
        PairChange::Move { partition, to, reason } => {
            hand_over::open(tx, row, &partition, require_side(&was, &to)?, &reason)?;
        }
        PairChange::GiveUp { hand_over, reason } => {
            if tx.feature_level() < super::version::OPERATIONS_LEVEL {
                super::role::require_coordinator(tx)?;
            }
            if row.handover_in_progress().is_some_and(|open| open.id == hand_over) {
                hand_over::abort(tx, row, &reason);
            }
        }
        PairChange::Refill { site, reason } => {
            report::request_manual_reload(tx, row, require_side(&was, &site)?, &reason)?;
        }
        PairChange::Ask { lost, reason } => {
            takeover::request_takeover(tx, row, require_side(&was, &lost)?, reason)?
        }
        PairChange::Withdraw { question, reason } => {
            takeover::withdraw(tx, row, question, reason)?;
        }
        PairChange::Vote { question, say, reason } => {
            takeover::vote(tx, row, question, say, reason)?;
        }
        PairChange::ConfirmOut { question } => takeover::confirm_fenced(tx, row, question)?,
    }
    if pair == *was {
        return Ok(Reply::Unchanged { revision: was.changed });
    }
    Ok(save(tx, pair))
}

fn save(tx: &mut Transaction<'_>, mut pair: PairRow) -> Reply {
    pair.changed = tx.revision;
    let name = pair.spec.name.clone();
    tx.set_pair(&name, Some(pair));
    Reply::Done { revision: tx.revision }
}

fn require_side(pair: &PairRow, site: &ServiceName) -> Result<PairSide, Rejection> {
    pair.spec.side_of(site).ok_or_else(|| not_found("site", format!("{}/{site}", pair.spec.name)))
}

fn wrong_phase(why: impl Into<Reason>) -> Rejection {
    Rejection::RoleRule { rule: RoleChangeRule::WrongPhase, why: why.into() }
}
