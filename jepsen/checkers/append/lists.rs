//! Reconstructs the lists at the end of a run, and the transaction that sent each element. The
//! final reads determine which elements survived. Elements of a key without a final read are never
//! reported as lost.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::txn::{Element, Key, Txn};
use crate::call::Call;
use crate::history::Kind;
use crate::tally::Tally;

/// The place of a transaction in [`Lists::txns`].
pub(super) type TxnId = usize;

/// What the last reads show of a transaction's appends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    /// It has no append to a key with a last read.
    Open,
    Survived,
    Vanished,
    Half,
}

pub(super) struct Lists<'a> {
    /// In the order of their ends.
    pub txns: Vec<Txn<'a>>,
    /// The fate of each transaction.
    pub fates: Vec<Fate>,
    /// The longest last read of each key, with its reader.
    pub last: BTreeMap<Key, (TxnId, Vec<Element>)>,
    senders: HashMap<(Key, Element), TxnId>,
}

impl<'a> Lists<'a> {
    /// `None`: a client broke the rules of the workload, which is a gap.
    pub fn of(calls: &[Call<'a>], tally: &mut Tally) -> Option<Self> {
        let (txns, fates) = (Vec::new(), Vec::new());
        let mut lists = Self { txns, fates, last: BTreeMap::new(), senders: HashMap::new() };
        for (id, call) in calls.iter().enumerate() {
            let Some(txn) = Txn::parse(*call) else {
                tally.lacks(call, "a list of statements");
                return None;
            };
            if txn.appends().any(|append| lists.senders.insert(append, id).is_some()) {
                tally.lacks(call, "a unique element");
                return None;
            }
            for (key, list) in txn.reads().filter(|_| txn.is_last()) {
                if lists.last.get(&key).is_none_or(|(_, known)| known.len() < list.len()) {
                    lists.last.insert(key, (id, list.to_vec()));
                }
            }
            lists.txns.push(txn);
        }
        lists.fates = lists.txns.iter().map(|txn| lists.fate(txn)).collect();
        Some(lists)
    }

    fn fate(&self, txn: &Txn<'_>) -> Fate {
        let any =
            |expected| txn.appends().any(|(key, it)| self.is_there(key, it) == Some(expected));
        match (any(true), any(false)) {
            (false, false) => Fate::Open,
            (true, false) => Fate::Survived,
            (false, true) => Fate::Vanished,
            (true, true) => Fate::Half,
        }
    }

    /// Whether the last read of the key has the element. `None`: the key has no last read.
    pub fn is_there(&self, key: Key, element: Element) -> Option<bool> {
        self.last.get(&key).map(|(_, list)| list.contains(&element))
    }

    pub fn sender(&self, key: Key, element: Element) -> Option<TxnId> {
        self.senders.get(&(key, element)).copied()
    }

    /// Whether the last read of the key begins with `list`. Almost every read is such a prefix.
    pub fn is_prefix(&self, key: Key, list: &[Element]) -> bool {
        self.last.get(&key).is_some_and(|(_, last)| last.starts_with(list))
    }

    /// A last read that lacks an element of the transaction.
    pub fn witness(&self, txn: &Txn<'_>) -> Option<(Key, Element, Call<'a>)> {
        let (key, element) =
            txn.appends().find(|(key, it)| self.is_there(*key, *it) == Some(false))?;
        Some((key, element, self.txns[self.last[&key].0].call))
    }

    /// Checks that reads show only what was sent and not refused, and that all sites end equal.
    pub fn check(&self, tally: &mut Tally) {
        for (key, (reader, list)) in &self.last {
            self.check_elements(*key, list, &self.txns[*reader], tally);
        }
        for txn in &self.txns {
            for (key, list) in txn.reads() {
                if !self.is_prefix(key, list) {
                    self.check_elements(key, list, txn, tally);
                }
                if txn.is_last() {
                    self.check_site(key, list, txn, tally);
                }
            }
        }
        if let Some((key, count)) = self.first_unread() {
            tally.gap(format!(
                "No last read covers {count} acknowledged appends, first to key {key}."
            ));
        }
    }

    /// The first key with an acknowledged append and no last read, and the number of all such appends.
    pub fn first_unread(&self) -> Option<(Key, usize)> {
        let appends = self.txns.iter().filter(|txn| txn.is_ok()).flat_map(Txn::appends);
        let mut unread = appends.filter(|(key, _)| !self.last.contains_key(key));
        unread.next().map(|(key, _)| (key, unread.count() + 1))
    }

    fn check_elements(&self, key: Key, list: &[Element], reader: &Txn<'_>, tally: &mut Tally) {
        let mut seen = HashSet::with_capacity(list.len());
        for element in list {
            let fact = || format!("{} shows element {element} in key {key}", reader.call.end.at);
            let sender = self.sender(key, *element).map(|id| self.txns[id].call);
            match sender {
                None => {
                    let text = format!("{}, but no client sent it.", fact());
                    tally.find("phantom-element", &[reader.call], text);
                }
                Some(sender) if !seen.insert(element) => {
                    tally.find(
                        "repeated-element",
                        &[sender, reader.call],
                        format!("{} twice.", fact()),
                    );
                }
                Some(sender) if sender.outcome() == Kind::Fail => {
                    let text = format!("{}, but its transaction was refused.", fact());
                    tally.find("refused-write", &[sender, reader.call], text);
                }
                Some(_) => {}
            }
        }
    }

    fn check_site(&self, key: Key, list: &[Element], reader: &Txn<'_>, tally: &mut Tally) {
        let (other, longest) = &self.last[&key];
        if list != longest {
            let proof = [reader.call, self.txns[*other].call];
            let [here, there] = proof.map(|call| &call.end.at);
            let text =
                format!("Key {key} ends as {list:?} on {here}, and as {longest:?} on {there}.");
            tally.find("sites-differ", &proof, text);
        }
    }
}
