//! The deliberate errors that are injected into an `append` history to test its checker: one for
//! the loss check, one for the epoch check and one for `adya`.

use serde_json::Value;

use super::isolation::ISOLATION;
use super::lists::{Fate, Lists};
use super::loss::{DEPENDS, HALF, LOST};
use super::txn::{Key, Txn, writes};
use crate::call::{Call, group};
use crate::epochs;
use crate::history::{Op, Workload};
use crate::plant::{Plant, edited};
use crate::promises::Promises;
use crate::tally::Tally;

pub(crate) fn plants(calls: &[Call<'_>], promises: &Promises) -> Vec<Plant> {
    let lists = Lists::of(calls, &mut Tally::new(Workload::Append));
    let removed = lists.as_ref().and_then(|lists| remove(lists, promises)).unwrap_or_default();
    let reordered = lists.as_ref().and_then(reorder).unwrap_or_default();
    vec![
        Plant { what: "a removed append", rules: &[LOST, HALF, DEPENDS], lines: removed },
        epochs::plant(&writes(calls), promises),
        Plant { what: "a read in the wrong order", rules: &[ISOLATION], lines: reordered },
    ]
}

/// The last line of a transaction, with a change to each of its reads of `key`.
fn with_reads(txn: &Txn<'_>, key: Key, change: impl Fn(&mut Vec<Value>)) -> (usize, Op) {
    edited(&txn.call, |line| {
        for step in line.value.as_array_mut().into_iter().flatten() {
            if step[0] == "r" && step[1] == key {
                step[2].as_array_mut().into_iter().for_each(&change);
            }
        }
    })
}

/// Takes an acknowledged append out of every read. A later write of its primary survives, so that no grant
/// can allow this loss.
fn remove(lists: &Lists<'_>, promises: &Promises) -> Option<Vec<(usize, Op)>> {
    let all = lists.txns.iter().zip(&lists.fates);
    let survivors: Vec<_> = all
        .filter(|(txn, fate)| txn.is_ok() && **fate == Fate::Survived)
        .map(|(txn, _)| txn)
        .collect();
    let is_followed = |txn: &Txn<'_>, later: &Txn<'_>| {
        let [one, other] = [txn, later].map(|it| (it.call.scope(), it.epoch(), &it.call.end.at));
        one == other && txn.call.precedes(&later.call, promises)
    };
    let by_primary = group(survivors, |txn| (txn.call.scope(), txn.epoch()));
    let victim = by_primary.values().find(|txns| is_followed(txns[0], txns[txns.len() - 1]))?[0];
    let (key, element) = victim.appends().find(|(key, _)| lists.last.contains_key(key))?;
    let shows =
        |txn: &&Txn<'_>| txn.reads().any(|(its, list)| its == key && list.contains(&element));
    let readers = lists.txns.iter().filter(shows);
    Some(readers.map(|txn| with_reads(txn, key, |list| list.retain(|it| *it != element))).collect())
}

/// Swaps the first two elements in one read.
fn reorder(lists: &Lists<'_>) -> Option<Vec<(usize, Op)>> {
    lists.txns.iter().filter(|txn| !txn.is_last()).find_map(|txn| {
        let (key, _) =
            txn.reads().find(|(key, list)| list.len() > 1 && lists.is_prefix(*key, list))?;
        let swap = |list: &mut Vec<Value>| {
            if let [first, second, ..] = list.as_mut_slice() {
                std::mem::swap(first, second);
            }
        };
        Some(vec![with_reads(txn, key, swap)])
    })
}
