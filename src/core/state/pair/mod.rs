//! The pairs table: which site owns each partition, and the one hand-over or takeover that may be open
//! (protocol.md P).
//!
//! ```text
//! hand-over   Checks ──Ready──> Shuts ──Shut and Holds──> Assigned
//!                └───────────────┴──> GivenUp: the owner stays, under a new epoch
//! takeover    Asked ──yes──> Fenced ──proof──> Out ──Pledged──> Taken ──Exported──> Returned
//!                └─────────────┴──> Withdrawn
//! ```
//! `tests/model/partitions` is the checked model of these rules. A handler changes a copy of the row, and
//! the copy is written when nothing can refuse the entry any more.
//!
//! - [`row`] the row; `order` what each site is told; `invariants` what must be true of it.
//! - `declare`, `hand_over`, `takeover`: what people and the leader ask for. `report`: what sites answer.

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

pub(super) use declare::{begin_anew, forget_site, may_put_service};
pub(super) use takeover::may_close_fence;

use self::row::Pair;
use super::describe::{check_reason, not_found};
use super::journal::Draft;
use super::role::question::Say;
use crate::command::Expect;
use crate::id::{PartitionName, Revision, ServiceName};
use crate::limits::MAX_TEXT_BYTES;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::site::{Side, SiteReport};
use crate::spec::PairSpec;

/// What can be asked of a pair. A new variant goes to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum PairChange {
    /// Declares it, or changes its declaration.
    #[n(0)]
    Declare {
        #[n(0)]
        spec: PairSpec,
        #[n(1)]
        expect: Expect,
    },
    /// Removes the declaration. The databases stay as they are.
    #[n(1)]
    Delete {
        #[n(0)]
        expect: Expect,
    },
    /// The primary of a site reports.
    #[n(2)]
    Report(#[n(0)] SiteReport),
    /// Opens a hand-over.
    #[n(3)]
    Move {
        #[n(0)]
        partition: PartitionName,
        #[n(1)]
        to: ServiceName,
        #[n(2)]
        reason: Reason,
    },
    /// The leader or an operator ends a hand-over before its assignment.
    #[n(4)]
    GiveUp {
        #[n(0)]
        hand_over: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// Operators have a site load the other one's partitions again. A lost site then exports nothing.
    #[n(5)]
    Refill {
        #[n(0)]
        site: ServiceName,
        #[n(1)]
        reason: Reason,
    },
    /// Asks people whether the other site is to take over from `lost`.
    #[n(6)]
    Ask {
        #[n(0)]
        lost: ServiceName,
        #[n(1)]
        reason: Reason,
    },
    /// The leader ends a question that is out of date.
    #[n(7)]
    Withdraw {
        #[n(0)]
        question: Revision,
        #[n(1)]
        reason: Reason,
    },
    /// One person's answer.
    #[n(8)]
    Vote {
        #[n(0)]
        question: Revision,
        #[n(1)]
        say: Say,
        #[n(2)]
        reason: Reason,
    },
    /// The leader has found the proof that the lost site's primary has ended.
    #[n(9)]
    ConfirmOut {
        #[n(0)]
        question: Revision,
    },
}

impl PairChange {
    /// Its name in the audit record of a refused attempt.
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

    /// Why it is asked for; empty: it does not say.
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
    draft: &mut Draft<'_>,
    name: &ServiceName,
    change: PairChange,
) -> Result<Reply, Rejection> {
    change.reason().map_or(Ok(()), |reason| check_reason("reason", reason, MAX_TEXT_BYTES))?;
    let was = match (draft.rows().pairs().get(name).cloned(), &change) {
        (_, PairChange::Declare { spec, expect }) => {
            return declare::put(draft, name, spec.clone(), *expect);
        }
        (Some(was), _) => was,
        (None, _) => return Err(not_found("pair", name)),
    };
    let mut pair = Pair::clone(&was);
    let row = &mut pair;
    match change {
        PairChange::Declare { .. } => unreachable!("it has returned above"),
        PairChange::Delete { expect } => return declare::delete(draft, row, expect),
        PairChange::Report(report) => report::take(draft, row, report)?,
        PairChange::Move { partition, to, reason } => {
            hand_over::open(draft, row, &partition, side(&was, &to)?, &reason)?;
        }
        PairChange::GiveUp { hand_over, reason } => {
            if draft.level() < super::version::OPERATIONS_LEVEL {
                super::role::by_cluster(draft)?;
            }
            if row.moving().is_some_and(|open| open.id == hand_over) {
                hand_over::give_up(draft, row, &reason);
            }
        }
        PairChange::Refill { site, reason } => {
            report::refill_by_hand(draft, row, side(&was, &site)?, &reason)?;
        }
        PairChange::Ask { lost, reason } => takeover::ask(draft, row, side(&was, &lost)?, reason)?,
        PairChange::Withdraw { question, reason } => {
            takeover::withdraw(draft, row, question, reason)?;
        }
        PairChange::Vote { question, say, reason } => {
            takeover::vote(draft, row, question, say, reason)?;
        }
        PairChange::ConfirmOut { question } => takeover::confirm_out(draft, row, question)?,
    }
    if pair == *was {
        return Ok(Reply::Unchanged { revision: was.changed });
    }
    Ok(save(draft, pair))
}

fn save(draft: &mut Draft<'_>, mut pair: Pair) -> Reply {
    pair.changed = draft.revision;
    let name = pair.spec.name.clone();
    draft.set_pair(&name, Some(pair));
    Reply::Done { revision: draft.revision }
}

fn side(pair: &Pair, site: &ServiceName) -> Result<Side, Rejection> {
    pair.spec.side_of(site).ok_or_else(|| not_found("site", format!("{}/{site}", pair.spec.name)))
}

fn not_now(why: impl Into<Reason>) -> Rejection {
    Rejection::RoleRule { rule: RoleRule::WrongPhase, why: why.into() }
}
