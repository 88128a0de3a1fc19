//! Computes statistics that show how much an `append` history proves. They are informational and
//! never count as violations.

use std::collections::{BTreeSet, HashMap};

use super::lists::{Lists, TxnId};
use super::txn::{Element, Key};
use crate::call::{NS_PER_MS, slack_ns};
use crate::epochs::Terms;
use crate::promises::Promises;
use crate::tally::Tally;

pub(super) fn count(lists: &Lists<'_>, terms: &Terms, promises: &Promises, tally: &mut Tally) {
    let ages = stale_read_ages_ns(lists, terms, promises);
    tally.count("stale_reads", ages.len());
    tally.count("stale_read_max_ms", ages.iter().max().map_or(0, |ns| ns.div_ceil(NS_PER_MS)));
    if let Some(fewest) = fewest_across(lists, terms) {
        tally.count("fewest_dependencies_across", fewest);
    }
}

/// For each stale read-only transaction: how long after the first write of a later epoch it began.
fn stale_read_ages_ns(lists: &Lists<'_>, terms: &Terms, promises: &Promises) -> Vec<u64> {
    let readers = lists.txns.iter().filter(|txn| txn.is_ok() && !txn.wrote() && !txn.is_last());
    let ages = readers.filter_map(|txn| {
        let later = terms.after(txn.call.scope(), txn.epoch()?)?;
        txn.call.invoke.time.checked_sub(later.reached_ns.saturating_add(slack_ns(promises)))
    });
    ages.filter(|age| *age > 0).collect()
}

/// The pairs of acknowledged transactions in which the second, of a later epoch, overwrote or read the first.
///
/// The last reads are left out. They depend on every key of every epoch, so they would hide a workload that
/// begins with new keys after each role change.
fn dependencies(lists: &Lists<'_>) -> BTreeSet<(TxnId, TxnId)> {
    let writer = |key: Key, element: &Element| {
        lists.sender(key, *element).filter(|id| lists.txns[*id].is_ok())
    };
    let mut pairs = Vec::new();
    for (key, (_, list)) in &lists.last {
        let writers: Vec<_> = list.iter().filter_map(|element| writer(*key, element)).collect();
        pairs.extend(writers.windows(2).map(|pair| (pair[0], pair[1])));
    }
    for (id, txn) in lists.txns.iter().enumerate().filter(|(_, txn)| !txn.is_last()) {
        for (key, list) in txn.reads().filter(|(key, list)| lists.is_prefix(*key, list)) {
            let newest = list.iter().rev().find_map(|element| writer(key, element));
            pairs.extend(newest.map(|newest| (newest, id)));
        }
    }
    pairs
        .into_iter()
        .filter(|(from, to)| lists.txns[*from].epoch() < lists.txns[*to].epoch())
        .collect()
}

/// The fewest dependencies that cross one role change. `None`: there was no role change.
fn fewest_across(lists: &Lists<'_>, terms: &Terms) -> Option<i64> {
    // For each term: by how much the count differs from that of the term before.
    let mut steps: HashMap<_, _> =
        terms.scopes().map(|(scope, terms)| (scope, vec![0; terms.len() + 1])).collect();
    for (from, to) in dependencies(lists) {
        let scope = lists.txns[from].call.scope();
        let Some(steps) = steps.get_mut(scope) else { continue };
        for (id, step) in [(from, 1), (to, -1)] {
            let epoch = lists.txns[id].epoch();
            steps[terms.within(scope).partition_point(|term| Some(term.epoch) <= epoch)] += step;
        }
    }
    let counts = steps.values().flat_map(|steps| {
        let sums = steps[..steps.len() - 1].iter().scan(0, |sum, step| {
            *sum += step;
            Some(*sum)
        });
        sums.skip(1)
    });
    counts.min()
}
