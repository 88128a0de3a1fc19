//! The sequential model of one election, in which a refusal is not a step, because a session may
//! expire at any time. A grant is *silent* if its campaign is still pending, has given up or
//! reports only a later grant, and the first read that shows its epoch then represents it. After a
//! resignation the holder may no longer proclaim, but reads may still show its value, because the
//! client library answers without contacting a coordinator when the lease is already lost.

use std::collections::{HashMap, HashSet};

use crate::call::{Call, slack_ns, surely_before};
use crate::history::{Epoch, Kind};
use crate::promises::Promises;

/// The election between two steps. The default has never granted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    epoch: Epoch,
    /// `None`: the grant was silent, and no read has shown its value.
    value: Option<i64>,
    is_resigned: bool,
}

/// What an operation claims.
#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    Grant {
        epoch: Epoch,
        value: i64,
    },
    /// Without `is_sure` the outcome is unknown, and the step may do nothing.
    Proclaim {
        epoch: Epoch,
        value: i64,
        is_sure: bool,
    },
    Resign {
        epoch: Epoch,
    },
    /// `may_be_grant`: a campaign had begun that explains this answer as a silent grant.
    Read {
        epoch: Epoch,
        value: Option<i64>,
        may_be_grant: bool,
    },
}

/// A step with the times between which it happened.
#[derive(Clone, Copy, Debug)]
pub(super) struct Timed {
    pub step: Step,
    pub from_ns: u64,
    pub until_ns: u64,
}

impl State {
    /// The state after `step`. `None`: the step is impossible here.
    pub fn after(self, step: Step) -> Option<Self> {
        let granted = |epoch, value| Self { epoch, value, is_resigned: false };
        match step {
            Step::Grant { epoch, value } => {
                (epoch > self.epoch).then(|| granted(epoch, Some(value)))
            }
            Step::Proclaim { epoch, is_sure: true, .. }
                if epoch != self.epoch || self.is_resigned =>
            {
                None
            }
            Step::Proclaim { epoch, value, .. } if epoch == self.epoch => {
                Some(Self { value: Some(value), ..self })
            }
            Step::Resign { epoch } if epoch == self.epoch => {
                Some(Self { is_resigned: true, ..self })
            }
            Step::Proclaim { .. } | Step::Resign { .. } => Some(self),
            Step::Read { epoch, value, may_be_grant } if epoch > self.epoch => {
                may_be_grant.then(|| granted(epoch, value))
            }
            Step::Read { epoch, .. } if epoch < self.epoch => None,
            // A node names no holder when it cannot prove the lease (C3).
            Step::Read { value, .. } if value.is_none() || value == self.value => Some(self),
            Step::Read { epoch, value, may_be_grant } => {
                let was_silent = self.value.is_none() && epoch != Epoch::default();
                (was_silent && may_be_grant).then_some(Self { value, ..self })
            }
        }
    }
}

/// The value that a campaign or a proclamation sends.
fn sent(call: &Call<'_>) -> Option<i64> {
    call.invoke.value.as_i64().or(call.end.value.as_i64())
}

/// The epoch of an operation, from either line.
fn epoch(call: &Call<'_>) -> Option<Epoch> {
    call.end.epoch.or(call.invoke.epoch)
}

/// Whether an operation has the fields that its step needs.
pub(super) fn is_complete(call: &Call<'_>) -> bool {
    match call.end.f.as_str() {
        "campaign" => sent(call).is_some() && (call.outcome() != Kind::Ok || epoch(call).is_some()),
        "proclaim" => sent(call).is_some() && epoch(call).is_some(),
        "resign" => call.outcome() != Kind::Ok || epoch(call).is_some(),
        "read" => call.end.value.is_null() || call.end.value.is_i64(),
        _ => false,
    }
}

/// Whether each campaign and each proclamation has a value of its own.
pub(super) fn has_unique_values(calls: &[Call<'_>]) -> bool {
    let mut seen = HashSet::new();
    let mut senders = calls.iter().filter(|call| matches!(&*call.end.f, "campaign" | "proclaim"));
    senders.all(|call| seen.insert(sent(call)))
}

/// The steps of one election, as far as they were known when its first `ended` operations had ended.
pub(super) fn steps(calls: &[Call<'_>], ended: usize, promises: &Promises) -> Vec<Timed> {
    let campaigns = calls.iter().filter(|call| call.end.f == "campaign");
    let begun: HashMap<_, _> = campaigns.map(|call| (sent(call), call.invoke.time)).collect();
    let first_begun = begun.values().min();
    let reads = calls[..ended].iter().filter(|call| call.is_ok("read"));
    let shown: HashSet<_> = reads.filter_map(|call| call.end.value.as_i64()).collect();
    let timed = |(nth, call): (usize, &Call<'_>)| {
        let is_sure = nth < ended && call.outcome() == Kind::Ok;
        let step = match call.end.f.as_str() {
            "campaign" if is_sure => Step::Grant { epoch: epoch(call)?, value: sent(call)? },
            "resign" if is_sure => Step::Resign { epoch: epoch(call)? },
            // An unknown outcome that no read shows explains nothing, and would double the search.
            "proclaim"
                if is_sure || call.outcome() != Kind::Fail && shown.contains(&sent(call)?) =>
            {
                Step::Proclaim { epoch: epoch(call)?, value: sent(call)?, is_sure }
            }
            "read" if is_sure => {
                let value = call.end.value.as_i64();
                let since = if value.is_some() { begun.get(&value) } else { first_begun };
                let may_be_grant =
                    since.is_some_and(|at| !surely_before(call.end.time, *at, promises));
                Step::Read { epoch: call.end.epoch.unwrap_or_default(), value, may_be_grant }
            }
            _ => return None,
        };
        let end_ns = if is_sure { call.end.time } else { u64::MAX };
        let until_ns = end_ns.saturating_add(slack_ns(promises));
        Some(Timed { step, from_ns: call.invoke.time, until_ns })
    };
    calls.iter().enumerate().filter_map(timed).collect()
}
