//! The indexes of the tables. A draft changes them together with their rows; they are not in snapshots.

use std::collections::{BTreeMap, BTreeSet};

use super::election::{Election, moved};
use super::role::row::ServiceRole;
use super::session::{Marks, Session};
use super::tables::Tables;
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

impl Tables {
    pub fn unconfirmed(&self) -> &BTreeSet<ElectionName> {
        &self.index.unconfirmed
    }

    /// Open sessions of `owner`.
    pub fn sessions_of(&self, owner: &Principal) -> usize {
        self.index.owned.get(owner).copied().unwrap_or(0)
    }

    /// Elections that `session` leads or waits in, by name.
    pub fn places_of(&self, session: SessionId) -> &[ElectionName] {
        self.index.places.get(&session).map_or(&[], Vec::as_slice)
    }

    /// The service whose role `session` is the lease of.
    pub fn lease_of(&self, session: SessionId) -> Option<&ServiceName> {
        self.index.leases.get(&session)
    }

    /// Sessions that have a place anywhere.
    pub fn placed_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.index.places.keys().copied()
    }

    /// The role of this service has replaced `old`.
    pub(super) fn index_role(&mut self, name: &ServiceName, old: Option<&ServiceRole>) {
        let leased = |row: Option<&ServiceRole>| Some(row?.lease.as_ref()?.session);
        if let Some(session) = leased(old) {
            self.index.leases.remove(&session);
        }
        if let Some(session) = leased(self.roles.get(name).map(|row| &**row)) {
            self.index.leases.insert(session, name.clone());
        }
    }

    /// This election has replaced `old`. Returns the sessions that joined or left it.
    pub(super) fn index_election(
        &mut self,
        name: &ElectionName,
        old: Option<&Election>,
    ) -> Vec<SessionId> {
        let new = self.elections.get(name).map(|row| &**row);
        let moved = moved(old, new);
        for session in &moved {
            self.index.note_place(*session, name, new.is_some_and(|row| row.has(*session)));
        }
        self.refresh(name);
        moved
    }

    pub(super) fn set_session(&mut self, id: SessionId, row: Option<Session>) -> Option<Session> {
        if let Some(row) = &row {
            self.index.count_owned(&row.owner);
        }
        let old = match row {
            Some(row) => self.sessions.insert(id, row),
            None => self.sessions.remove(&id),
        };
        if let Some(old) = &old {
            self.index.discount_owned(&old.owner);
        }
        self.refresh_all_of(id);
        old
    }

    /// Changes what renewals and grants change of a session; `None` if there is no such session.
    pub(super) fn set_marks(&mut self, id: SessionId, marks: Marks) -> Option<Marks> {
        let row = self.sessions.get_mut(&id)?;
        let old = row.marks();
        row.set_marks(marks);
        if old.known_grant != marks.known_grant {
            self.refresh_all_of(id);
        }
        Some(old)
    }

    pub(super) fn swap_sessions(
        &mut self,
        rows: BTreeMap<SessionId, Session>,
    ) -> BTreeMap<SessionId, Session> {
        let old = std::mem::replace(&mut self.sessions, rows);
        self.count_all_owned();
        let names: Vec<_> = self.elections.keys().cloned().collect();
        for name in &names {
            self.refresh(name);
        }
        old
    }

    /// Makes the indexes again from the rows, after a snapshot was read or an entry was rolled back.
    pub(super) fn rebuild(&mut self) {
        self.index = Index::default();
        self.count_all_owned();
        self.note_leases();
        let names: Vec<_> = self.elections.keys().cloned().collect();
        for name in &names {
            self.index_election(name, None);
        }
    }

    fn note_leases(&mut self) {
        let leases = self.roles.iter().filter_map(|(name, row)| {
            row.lease.as_ref().map(|lease| (lease.session, name.clone()))
        });
        self.index.leases = leases.collect();
    }

    fn count_all_owned(&mut self) {
        self.index.owned.clear();
        for row in self.sessions.values() {
            self.index.count_owned(&row.owner);
        }
    }

    fn refresh_all_of(&mut self, session: SessionId) {
        if !self.index.places.contains_key(&session) {
            return;
        }
        let names = self.places_of(session).to_vec();
        for name in &names {
            self.refresh(name);
        }
    }

    fn refresh(&mut self, name: &ElectionName) {
        let holder = self.elections.get(name).and_then(|row| row.holder.as_ref());
        let open = holder.is_some_and(|holder| {
            let session = self.sessions.get(&holder.session);
            session.is_none_or(|session| session.known_grant < holder.epoch.revision)
        });
        if open {
            self.index.unconfirmed.insert(name.clone());
        } else if !self.index.unconfirmed.is_empty() {
            self.index.unconfirmed.remove(name);
        }
    }
}
