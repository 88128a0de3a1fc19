//! Checks transactions that are missing from the final reads against the commit durability (S2) and
//! bounded data loss (S7) rules. A promotion may only truncate the old primary's WAL at a single
//! point:
//!
//! ```text
//! epoch 1   a  b  c │ d  e        d and e are lost: each as a whole, and within the grant's bound
//! epoch 2           └─ f  g       nothing here has seen d or e
//! ```
//!
//! A commit with an unknown outcome is only counted, and may vanish in both lease and quorum mode
//! even after a read-only transaction saw it, because a cancelled wait for the standbys makes it
//! visible without any guarantee from Regent (docs/postgres-replication.md, "Commits that bypass
//! synchronous replication").

use std::collections::{BTreeMap, BTreeSet};

use super::lists::{Fate, Lists, TxnId};
use super::txn::{Element, Key, Txn};
use crate::call::{Call, NS_PER_MS, group, slack_ns};
use crate::epochs::Terms;
use crate::history::{Epoch, Kind};
use crate::promises::Promises;
use crate::tally::Tally;

pub(super) const LOST: &str = "lost-write";
pub(super) const HALF: &str = "half-transaction";
pub(super) const DEPENDS: &str = "survivor-depends";

/// One WAL: a scope, an epoch and an instance.
type Wal<'a> = (&'a str, Option<Epoch>, &'a str);

fn wal<'a>(call: &Call<'a>) -> Wal<'a> {
    (call.scope(), call.end.epoch, &call.end.at)
}

struct Survivors<'l, 'a> {
    lists: &'l Lists<'a>,
    promises: &'l Promises,
    /// The epochs of which an acknowledged write survived.
    terms: Terms,
    /// The surviving write of each WAL that began last.
    newest: BTreeMap<Wal<'a>, Call<'a>>,
}

pub(super) fn check(lists: &Lists<'_>, promises: &Promises, tally: &mut Tally) {
    let with_fate = |fate| {
        let all = lists.txns.iter().zip(&lists.fates);
        all.filter(move |(_, its)| **its == fate).map(|(txn, _)| txn)
    };
    for txn in with_fate(Fate::Half).filter(|txn| txn.call.outcome() != Kind::Fail) {
        let Some((key, element, last)) = lists.witness(txn) else { continue };
        let text = format!(
            "Key {key} lacks element {element}. Other appends of its transaction survived."
        );
        tally.find(HALF, &[txn.call, last], text);
    }
    let mut kept: Vec<_> =
        with_fate(Fate::Survived).filter(|it| it.is_ok()).map(|it| it.call).collect();
    kept.sort_by_key(|call| call.invoke.time);
    let newest = kept.iter().map(|call| (wal(call), *call)).collect();
    let survivors = Survivors { lists, promises, terms: Terms::of(&kept), newest };

    let lost: Vec<_> = with_fate(Fate::Vanished).filter(|txn| txn.is_ok()).collect();
    tally.count("lost", lost.len());
    let mut span_max_ns = 0;
    for ((scope, epoch), lost) in group(lost, |txn| (txn.call.scope(), txn.epoch())) {
        let Some(epoch) = epoch else { continue };
        span_max_ns = span_max_ns.max(survivors.check_loss(scope, epoch, &lost, tally));
    }
    tally.count("lost_span_max_ms", span_max_ns.div_ceil(NS_PER_MS));
    survivors.check_reads(tally);
}

impl<'a> Survivors<'_, 'a> {
    /// How much of an epoch may be lost. `None`: nothing.
    ///
    /// Each grant may cut the WAL further back, until a write of a later epoch survives. So bounds add up.
    fn bound_ms(&self, scope: &str, epoch: Epoch) -> Option<u64> {
        let until = self.terms.after(scope, epoch).map(|term| term.epoch);
        let grants = self.promises.grants.iter().filter(|grant| {
            grant.scope == scope && grant.epoch > epoch && until.is_none_or(|it| grant.epoch <= it)
        });
        grants.filter_map(|grant| grant.loss_ms).reduce(u64::saturating_add)
    }

    /// A surviving write that stands in the same WAL behind everything that `call` wrote or saw.
    fn behind(&self, call: &Call<'a>) -> Option<Call<'a>> {
        self.newest.get(&wal(call)).copied().filter(|newest| call.precedes(newest, self.promises))
    }

    /// Checks the lost writes of one epoch, which are in the order of their ends. Returns their sure span.
    fn check_loss(&self, scope: &str, epoch: Epoch, lost: &[&Txn<'a>], tally: &mut Tally) -> u64 {
        let (first, count) = (lost[0].call, lost.len());
        let last =
            lost.iter().map(|txn| txn.call).max_by_key(|call| call.invoke.time).unwrap_or(first);
        let span_ns = last.invoke.time.saturating_sub(first.end.time);
        let span_ns = span_ns.saturating_sub(slack_ns(self.promises));
        let (key, element, read) =
            self.lists.witness(lost[0]).expect("a lost write lacks an element");
        let fact = format!(
            "Epoch {epoch} of {scope:?} lost {count} of its acknowledged transactions, first element \
             {element} of key {key}."
        );
        let Some(bound_ms) = self.bound_ms(scope, epoch) else {
            tally.find(LOST, &[first, read], format!("{fact} No grant allows a loss."));
            return span_ns;
        };
        if span_ns > bound_ms.saturating_mul(NS_PER_MS) {
            let span_ms = span_ns.div_ceil(NS_PER_MS);
            let text = format!("{fact} They span {span_ms} ms, and the bound is {bound_ms} ms.");
            tally.find("loss-bound", &[first, last, read], text);
        }
        if let Some(later) = self.behind(&first) {
            let text = format!("{fact} A later write of the same primary survived.");
            tally.find(DEPENDS, &[first, later, read], text);
        }
        span_ns
    }

    /// Checks each read that shows an element of a vanished transaction.
    fn check_reads(&self, tally: &mut Tally) {
        let lists = self.lists;
        let mut unknown = BTreeSet::new();
        for (id, reader) in lists.txns.iter().enumerate() {
            for (key, list) in reader.reads().filter(|(key, list)| !lists.is_prefix(*key, list)) {
                for (at, element) in list.iter().enumerate() {
                    let Some(sender_id) = lists.sender(key, *element) else { continue };
                    let sender = &lists.txns[sender_id];
                    if lists.fates[sender_id] != Fate::Vanished
                        || sender.call.outcome() == Kind::Fail
                    {
                        continue;
                    }
                    if !sender.is_ok() {
                        unknown.insert(sender_id);
                    }
                    if let Some(why) = self.objection(id, sender, key, list.get(at + 1).copied()) {
                        let text = format!(
                            "A read shows element {element} of key {key}, which is lost. {why}"
                        );
                        tally.find(DEPENDS, &[sender.call, reader.call], text);
                        break;
                    }
                }
            }
        }
        tally.count("unknown_seen_then_lost", unknown.len());
    }

    /// Why the reader must not see the vanished element of `sender`, which `next` follows in the list.
    fn objection(
        &self,
        id: TxnId,
        sender: &Txn<'a>,
        key: Key,
        next: Option<Element>,
    ) -> Option<&'static str> {
        let (reader, scope) = (&self.lists.txns[id], sender.call.scope());
        if self.lists.fates[id] == Fate::Survived {
            return Some("The reader's own write survived.");
        }
        if next.is_some_and(|next| self.lists.is_there(key, next) == Some(true)) {
            return Some("The element after it survived.");
        }
        if sender.is_ok() {
            let successor = self.terms.after(scope, sender.epoch()?)?;
            return (reader.epoch()? >= successor.epoch).then_some("A later primary still had it.");
        }
        // The instances of a site fail over within one epoch of a partition, so that epoch is not one WAL.
        let mut grants = self.promises.grants.iter().filter(|it| it.scope == reader.call.scope());
        if grants.any(|grant| Some(grant.epoch) == reader.epoch() && grant.instances.len() > 1) {
            return None;
        }
        let last = &self.lists.txns[self.lists.last.get(&key)?.0];
        if reader.epoch().is_some() && wal(&last.call) == wal(&reader.call) {
            return Some("The primary has not changed since.");
        }
        self.behind(&reader.call).map(|_| "A later write of the same primary survived.")
    }
}
