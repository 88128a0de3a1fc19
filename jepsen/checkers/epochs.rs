//! Checks that no operation has a lower epoch than one that certainly ended before it began, as the
//! rules for a single writer (S1), stale commands (S4) and lease exclusivity (S5) require.
//!
//! ```text
//! epoch 2        ├──x──┤
//! epoch 1     ├────y─────┤   ├──z──┤      y overlaps x; z breaks the order
//! ```
//!
//! A client pause only lengthens an operation, so it never causes a finding. Epochs of different
//! scopes are never compared.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::call::{Call, group, surely_before};
use crate::history::Epoch;
use crate::plant::{Plant, edited};
use crate::promises::Promises;
use crate::tally::Tally;

const ORDER: &str = "epoch-order";

/// An epoch in which writes were acknowledged.
#[derive(Debug)]
pub(crate) struct Term {
    pub epoch: Epoch,
    /// The instances that acknowledged them.
    pub instances: BTreeSet<String>,
    /// When the first write of this epoch or of a later one was acknowledged.
    pub reached_ns: u64,
}

/// The terms of each scope.
#[derive(Debug, Default)]
pub(crate) struct Terms(BTreeMap<String, Vec<Term>>);

impl Terms {
    pub fn of(writes: &[Call<'_>]) -> Self {
        let mut scopes: BTreeMap<String, Vec<Term>> = BTreeMap::new();
        for ((scope, epoch), calls) in group(writes, |call| (call.scope(), call.end.epoch)) {
            let Some(epoch) = epoch else { continue };
            let names: BTreeSet<_> = calls.iter().map(|call| &call.end.at).collect();
            let instances = names.into_iter().cloned().collect();
            let reached_ns = calls.iter().map(|call| call.end.time).min().unwrap_or_default();
            scopes.entry(scope.to_owned()).or_default().push(Term { epoch, instances, reached_ns });
        }
        for terms in scopes.values_mut() {
            for at in (1..terms.len()).rev() {
                terms[at - 1].reached_ns = terms[at - 1].reached_ns.min(terms[at].reached_ns);
            }
        }
        Self(scopes)
    }

    /// The terms of one scope, oldest first.
    pub fn within(&self, scope: &str) -> &[Term] {
        self.0.get(scope).map_or(&[], Vec::as_slice)
    }

    /// The first term of a scope after `epoch`.
    pub fn after(&self, scope: &str, epoch: Epoch) -> Option<&Term> {
        let terms = self.within(scope);
        terms.get(terms.partition_point(|term| term.epoch <= epoch))
    }

    pub fn scopes(&self) -> impl Iterator<Item = (&str, &[Term])> {
        self.0.iter().map(|(scope, terms)| (scope.as_str(), terms.as_slice()))
    }
}

/// Counts the role changes that clients saw: each epoch of a scope with an acknowledged operation, except
/// the first. The verdict counts with it, and so does a run that decides whether it may end.
#[derive(Debug, Default)]
pub struct RoleChanges(BTreeMap<String, BTreeSet<Epoch>>);

impl RoleChanges {
    /// Takes an acknowledged operation.
    pub fn note(&mut self, scope: &str, epoch: Option<Epoch>) {
        self.0.entry(scope.to_owned()).or_default().extend(epoch);
    }

    /// The role changes of all scopes.
    pub fn count(&self) -> usize {
        self.0.values().map(|epochs| epochs.len().saturating_sub(1)).sum()
    }
}

/// Each operation with a lower rank than a surely earlier one, as `[earlier, later]`.
///
/// `calls` are in the order of their ends. Operations without a rank are left out.
pub(crate) fn inversions<'a, R: Ord + Copy>(
    calls: &[Call<'a>],
    rank: impl Fn(&Call<'a>) -> Option<R>,
    promises: &Promises,
) -> Vec<[Call<'a>; 2]> {
    // Each entry ended later than the entry before it, and has a higher rank.
    let mut highest: Vec<(R, Call<'a>)> = Vec::new();
    let mut found = Vec::new();
    for call in calls {
        let Some(own) = rank(call) else { continue };
        match highest.get(highest.partition_point(|(other, _)| *other <= own)) {
            Some((_, higher)) if higher.precedes(call, promises) => found.push([*higher, *call]),
            None if highest.last().is_none_or(|(top, _)| *top < own) => highest.push((own, *call)),
            _ => {}
        }
    }
    found
}

fn disorder<'a>(calls: &[Call<'a>], promises: &Promises, tally: &mut Tally) -> Vec<[Call<'a>; 2]> {
    if let Some(call) = calls.iter().find(|call| call.end.epoch.is_none()) {
        tally.lacks(call, "its epoch");
    }
    let mut changes = RoleChanges::default();
    calls.iter().for_each(|call| changes.note(call.scope(), call.end.epoch));
    tally.count("role_changes", changes.count());
    let scopes = group(calls.iter().copied(), Call::scope);
    scopes.values().flat_map(|calls| inversions(calls, |call| call.end.epoch, promises)).collect()
}

fn report(pair: [Call<'_>; 2], tally: &mut Tally) {
    let [high, low] = pair.map(|call| call.end.epoch.unwrap_or_default());
    let (scope, f) = (pair[1].scope(), &pair[1].end.f);
    let text = format!(
        "In {scope:?}, `{f}` succeeded under epoch {low}. It began after a success under epoch {high}."
    );
    tally.find(ORDER, &pair, text);
}

/// Checks the epoch order of acknowledged operations.
pub(crate) fn check_order(calls: &[Call<'_>], promises: &Promises, tally: &mut Tally) {
    for pair in disorder(calls, promises, tally) {
        report(pair, tally);
    }
}

/// Checks the answers "held". Leases may overlap when clocks run beyond their assumption (A1).
pub(crate) fn check_leases(held: &[Call<'_>], promises: &Promises, tally: &mut Tally) {
    for pair in disorder(held, promises, tally) {
        if promises.beyond_clocks {
            tally.note(ORDER);
        } else {
            report(pair, tally);
        }
    }
    tally.count("overlaps", tally.cases(ORDER));
}

/// Checks that a grant and the policy allow the instance that acknowledged each write.
pub(crate) fn check_writers(writes: &[Call<'_>], promises: &Promises, tally: &mut Tally) {
    let mut granted: HashMap<_, Vec<_>> = HashMap::new();
    for grant in &promises.grants {
        granted.entry((grant.scope.as_str(), grant.epoch)).or_default().extend(&grant.instances);
    }
    let writers = group(writes, |call| (call.scope(), call.end.epoch, &call.end.at));
    for ((scope, epoch, at), calls) in writers {
        let Some(epoch) = epoch else { continue };
        if at.is_empty() {
            tally.lacks(calls[0], "its instance");
            continue;
        }
        let fact = format!("{at} acknowledged a write of {scope:?} under epoch {epoch}.");
        let is_named = granted.get(&(scope, epoch)).is_some_and(|names| names.contains(&at));
        if !granted.is_empty() && !is_named {
            let text = format!("{fact} No grant of that epoch names this instance.");
            tally.find("silent-decision", &[*calls[0]], text);
        }
        if !promises.may_lead.is_empty() && !promises.may_lead.contains(at) {
            let text = format!("{fact} The policy does not allow it as primary.");
            tally.find("outside-policy", &[*calls[0]], text);
        }
    }
}

/// Checks the proof of each fence: an old primary acknowledges no write that began after the next grant.
///
/// Epoch order misses such a write while the new primary acknowledges nothing. A grant may allow its loss.
pub(crate) fn check_fences(writes: &[Call<'_>], promises: &Promises, tally: &mut Tally) {
    let writers = group(writes, |call| (call.scope(), call.end.epoch, &call.end.at));
    for ((scope, epoch, at), calls) in writers {
        let Some(epoch) = epoch else { continue };
        let later = promises.grants.iter().filter(|it| it.scope == scope && it.epoch > epoch);
        let of_others = later.filter(|grant| !grant.instances.contains(at));
        let first = of_others.filter_map(|grant| Some((grant.shown_ns?, grant.epoch))).min();
        let Some((shown_ns, next)) = first else { continue };
        let is_late = |call: &&&Call<'_>| surely_before(shown_ns, call.invoke.time, promises);
        if let Some(call) = calls.iter().find(is_late) {
            let text = format!(
                "{at} acknowledged a write of {scope:?} under epoch {epoch}. The write began after the \
                 grant of epoch {next} to another instance was shown."
            );
            tally.find("after-fence", &[**call], text);
        }
    }
}

/// Swaps the first and the highest epoch of a scope. With one epoch, it raises that of the first operation.
pub(crate) fn plant(calls: &[Call<'_>], promises: &Promises) -> Plant {
    let swap = |calls: &Vec<Call<'_>>| {
        let (first, last) = (calls.first()?, calls.iter().max_by_key(|call| call.end.epoch)?);
        let (low, high) = (first.end.epoch?, last.end.epoch?);
        let high = high.max(Epoch(low.0, low.1.saturating_add(1)));
        let with = |call, epoch| edited(call, |line| line.epoch = Some(epoch));
        first.precedes(last, promises).then(|| vec![with(first, high), with(last, low)])
    };
    let lines = group(calls.iter().copied(), Call::scope).values().find_map(swap);
    Plant { what: "two swapped epochs", rules: &[ORDER], lines: lines.unwrap_or_default() }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::call::pair;
    use crate::history::{Kind, Op};

    proptest! {
        #[test]
        fn the_sweep_finds_what_the_comparison_of_all_pairs_finds(
            spans in prop::collection::vec((0..40u64, 0..10u64, 0..4u64), 0..20),
            clock_error_ns in 0..3u64,
        ) {
            let mut ops = Vec::new();
            for (process, (time, length, epoch)) in (0..).zip(spans) {
                let invoke = Op { process, time, epoch: Some(Epoch(1, epoch)), ..Op::default() };
                ops.extend([invoke.clone(), Op { time: time + length, kind: Kind::Ok, ..invoke }]);
            }
            ops.sort_by_key(|op| op.time);
            let calls = pair(&ops);
            let is_inverted = |x: &Call<'_>, y: &Call<'_>| {
                x.end.time + 2 * clock_error_ns < y.invoke.time && y.end.epoch < x.end.epoch
            };
            let late = calls.iter().filter(|y| calls.iter().any(|x| is_inverted(x, y)));
            let promises = Promises { clock_error_ns, ..Promises::default() };
            let found = inversions(&calls, |call| call.end.epoch, &promises);
            prop_assert!(found.iter().all(|[x, y]| is_inverted(x, y)));
            prop_assert!(found.iter().map(|[_, y]| y.place).eq(late.map(|y| y.place)));
        }
    }
}
