//! Represents a complete operation, which pairs an `invoke` line of a history with its completion.
//! Checkers compare the times of two operations only through [`surely_before`], so that they all
//! allow for clock error.

use std::collections::{BTreeMap, HashMap};

use crate::history::{Kind, Op};
use crate::promises::Promises;

pub(crate) const NS_PER_MS: u64 = 1_000_000;

/// One operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call<'a> {
    pub invoke: &'a Op,
    /// Its last line. That is the `invoke` if the operation never ended.
    pub end: &'a Op,
    /// The place of `end` in the history.
    pub place: usize,
}

impl<'a> Call<'a> {
    /// `Ok`, `Fail` or `Info`.
    pub fn outcome(&self) -> Kind {
        if self.end.kind == Kind::Invoke { Kind::Info } else { self.end.kind }
    }

    /// Whether it is the operation `f`, and took effect.
    pub fn is_ok(&self, f: &str) -> bool {
        self.end.kind == Kind::Ok && self.end.f == f
    }

    /// The scope, from either line.
    pub fn scope(&self) -> &'a str {
        if self.end.scope.is_empty() { &self.invoke.scope } else { &self.end.scope }
    }

    /// The path, from either line.
    pub fn path(&self) -> &'a str {
        if self.end.path.is_empty() { &self.invoke.path } else { &self.end.path }
    }

    /// Whether it surely ended before `later` began.
    pub fn precedes(&self, later: &Call<'_>, promises: &Promises) -> bool {
        surely_before(self.end.time, later.invoke.time, promises)
    }
}

/// By how much two recorded times may be wrong against each other: each has the error of one clock.
pub(crate) fn slack_ns(promises: &Promises) -> u64 {
    promises.clock_error_ns.saturating_mul(2)
}

/// Whether the first recorded time is the earlier one, whatever the clocks' error was.
pub(crate) fn surely_before(first_ns: u64, second_ns: u64, promises: &Promises) -> bool {
    first_ns.saturating_add(slack_ns(promises)) < second_ns
}

/// The operations of a well-formed history, in the order of their last lines.
pub(crate) fn pair(ops: &[Op]) -> Vec<Call<'_>> {
    let mut open = HashMap::new();
    let mut calls = Vec::with_capacity(ops.len() / 2);
    for (place, op) in ops.iter().enumerate() {
        if op.kind == Kind::Invoke {
            open.insert(op.process, Call { invoke: op, end: op, place });
        } else if let Some(begun) = open.remove(&op.process) {
            calls.push(Call { end: op, place, ..begun });
        }
    }
    calls.extend(open.into_values());
    calls.sort_by_key(|call| call.place);
    calls
}

/// The operations `f` that took effect.
pub(crate) fn acknowledged<'a>(calls: &[Call<'a>], f: &str) -> Vec<Call<'a>> {
    calls.iter().filter(|call| call.is_ok(f)).copied().collect()
}

/// Splits items by a key. Each group keeps their order.
pub(crate) fn group<T, K: Ord>(
    items: impl IntoIterator<Item = T>,
    key: impl Fn(&T) -> K,
) -> BTreeMap<K, Vec<T>> {
    let mut groups: BTreeMap<K, Vec<T>> = BTreeMap::new();
    for item in items {
        groups.entry(key(&item)).or_default().push(item);
    }
    groups
}
