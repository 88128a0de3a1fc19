//! The indexes of the tables. Only `tables` changes them, together with their rows.

use std::collections::{BTreeMap, BTreeSet};

use crate::authz::Principal;
use crate::id::{ElectionName, ServiceName, SessionId};

/// What can be derived from the rows, kept because searching for it would be too slow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Index {
    /// Elections each session leads or waits in, in order of their names: a session that ends must
    /// find them without a search. Sorted vectors: most sessions have one or none.
    pub places: BTreeMap<SessionId, Vec<ElectionName>>,
    /// Elections whose holder has not yet named its grant (C8): the leader looks at them each tick.
    pub unconfirmed: BTreeSet<ElectionName>,
    /// Open sessions of each principal that has any.
    pub owned: BTreeMap<Principal, usize>,
    /// The service whose role each session is the lease of.
    pub leases: BTreeMap<SessionId, ServiceName>,
}

impl Index {
    pub fn count_owned(&mut self, owner: &Principal) {
        match self.owned.get_mut(owner) {
            Some(count) => *count += 1,
            None => drop(self.owned.insert(owner.clone(), 1)),
        }
    }

    pub fn discount_owned(&mut self, owner: &Principal) {
        if let Some(count) = self.owned.get_mut(owner) {
            *count -= 1;
            if *count == 0 {
                self.owned.remove(owner);
            }
        }
    }

    pub fn note_place(&mut self, session: SessionId, election: &ElectionName, has: bool) {
        if has {
            let names = self.places.entry(session).or_default();
            if let Err(at) = names.binary_search(election) {
                names.insert(at, election.clone());
            }
        } else if let Some(names) = self.places.get_mut(&session) {
            if let Ok(at) = names.binary_search(election) {
                names.remove(at);
            }
            if names.is_empty() {
                self.places.remove(&session);
            }
        }
    }
}
