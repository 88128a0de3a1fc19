//! Uses `adya`, which implements Elle's method, to check that all transactions that were not lost
//! satisfy snapshot isolation. Writers and final reads must also respect real-time order, but other
//! reads need not, because an old primary may serve stale data until it stops. Serializability is
//! not checked, because the clients use REPEATABLE READ, which allows write skew.

use std::collections::HashMap;
use std::time::Duration;

use adya::history::{History, Id, Interner, Mop, Op, OpType, ReadValue, Scalar};
use adya::{Anomaly, Opts};

use super::lists::{Fate, Lists, TxnId};
use super::txn::{Element, Key, Step, Txn};
use crate::call::slack_ns;
use crate::history::Kind;
use crate::promises::Promises;
use crate::tally::Tally;

pub(super) const ISOLATION: &str = "snapshot-isolation";
/// How long `adya` looks for a short example in one tangle of transactions. Whether a forbidden cycle
/// exists is decided before that, so the verdict does not depend on this time.
const EXAMPLE_TIME: Duration = Duration::from_millis(200);
/// Without a short example, an anomaly names a whole tangle. A finding keeps so many of its lines.
const MAX_LINES: usize = 12;
/// These reports are no anomalies.
const REMARKS: [&str; 2] = ["cycle-search-timeout", "empty-transaction-graph"];

pub(super) fn check(lists: &Lists<'_>, promises: &Promises, tally: &mut Tally) {
    let is_kept = |id: &TxnId| {
        lists.fates[*id] != Fate::Vanished && lists.txns[*id].call.outcome() != Kind::Fail
    };
    let mut ids: Vec<_> = (0..lists.txns.len()).filter(is_kept).collect();
    for (rule, model) in [(ISOLATION, ISOLATION), ("real-time-order", "strong-snapshot-isolation")]
    {
        let opts =
            Opts { models: vec![model.to_owned()], timeout: EXAMPLE_TIME, ..Opts::default() };
        let report =
            adya::check(&history(lists, &ids, promises), adya::Workload::ListAppend, &opts);
        for anomaly in report.anomalies.values().flatten() {
            if !REMARKS.contains(&anomaly.kind.as_str()) {
                report_anomaly(rule, anomaly, lists, tally);
            }
        }
        if !tally.check.findings.is_empty() {
            return;
        }
        ids.retain(|id| lists.txns[*id].wrote() || lists.txns[*id].is_last());
    }
}

fn report_anomaly(rule: &'static str, anomaly: &Anomaly, lists: &Lists<'_>, tally: &mut Tally) {
    let with_index = |index: &u64| {
        let at = lists.txns.binary_search_by_key(index, |txn| txn.call.end.index).ok()?;
        Some(lists.txns[at].call)
    };
    let mut proof: Vec<_> = anomaly.ops.iter().filter_map(with_index).take(MAX_LINES).collect();
    // Two reads that contradict each other come without lines.
    if proof.is_empty()
        && let Some(key) = anomaly.detail["key"].as_i64()
        && let Some((last, _)) = lists.last.get(&key)
    {
        let differs = |txn: &&Txn<'_>| {
            txn.reads()
                .any(|(its, list)| its == key && !lists.is_prefix(key, &kept(lists, key, list)))
        };
        proof.extend(lists.txns.iter().find(differs).map(|txn| txn.call));
        proof.push(lists.txns[*last].call);
    }
    // The explanation of a cycle first repeats its transactions, which the lines already show.
    let why = anomaly.explanation.rsplit("Then:").next().unwrap_or_default();
    let why = why.split_whitespace().filter(|word| *word != "-").collect::<Vec<_>>().join(" ");
    tally.find(rule, &proof, format!("{}: {why}", anomaly.kind));
}

/// A read without the elements of vanished transactions.
fn kept(lists: &Lists<'_>, key: Key, list: &[Element]) -> Vec<Element> {
    let mut list = list.to_vec();
    if !lists.is_prefix(key, &list) {
        list.retain(|it| lists.sender(key, *it).is_none_or(|id| lists.fates[id] != Fate::Vanished));
    }
    list
}

/// The history for `adya`, which takes real time from the order of the lines.
fn history(lists: &Lists<'_>, ids: &[TxnId], promises: &Promises) -> History {
    let mut interner = Interner::default();
    let mut intern = |number: i64| interner.intern(Scalar::Int(number));
    // Most reads are prefixes of a last read, so its elements are interned once.
    let mut lasts: HashMap<Key, Vec<Id>> = HashMap::new();
    for (key, (_, list)) in &lists.last {
        lasts.insert(*key, list.iter().map(|it| intern(*it)).collect());
    }
    let mut ops = Vec::with_capacity(2 * ids.len());
    for (process, txn) in (0..).zip(ids.iter().map(|id| &lists.txns[*id])) {
        let mop = |step: &Step| match step {
            Step::Append(key, element) => {
                Mop::Append { key: intern(*key), value: intern(*element) }
            }
            Step::Read(key, list) => {
                let list = match lasts.get(key) {
                    Some(last) if lists.is_prefix(*key, list) => last[..list.len()].to_vec(),
                    _ => kept(lists, *key, list).into_iter().map(&mut intern).collect(),
                };
                Mop::Read { key: intern(*key), value: ReadValue::List(list) }
            }
        };
        let steps: Vec<_> = txn.steps.iter().map(mop).collect();
        let appends =
            steps.iter().filter(|mop| matches!(mop, Mop::Append { .. })).cloned().collect();
        let op = |index, kind, value, time: u64| Op {
            index,
            kind,
            process: Some(process),
            value,
            time: time.try_into().ok(),
        };
        let (invoke, end) = (txn.call.invoke, txn.call.end);
        let kind = if txn.is_ok() { OpType::Ok } else { OpType::Info };
        ops.push(op(invoke.index, OpType::Invoke, appends, invoke.time));
        ops.push(op(end.index, kind, steps, end.time.saturating_add(slack_ns(promises))));
    }
    ops.sort_by_key(|op| (op.time.unwrap_or(i64::MAX), op.kind != OpType::Invoke));
    History::from_ops(ops, interner)
}
