//! Secondary indexes over the sessions, elections and primary leases of the replicated state.
//!
//! Every write updates the indexes together with the rows. They are not stored in snapshots, and
//! are rebuilt after a snapshot is loaded or an entry is rolled back.

use std::collections::{BTreeMap, BTreeSet};

use super::election::{Election, joined_or_left};
use super::role::row::ServiceRole;
use super::session::{SessionCounters, SessionRow};
use super::tables::Tables;
use crate::authz::Principal;
use crate::id::{ElectionName, ServiceName, SessionId};

/// Lookup tables that are derived from the rows, and kept because scanning the rows would be too
/// slow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct TableIndexes {
    /// The elections in which each session leads or waits, so that an ending session can leave them
    /// without a scan. Each list is a vector sorted by name, because most sessions have at most one
    /// election.
    pub elections_by_session: BTreeMap<SessionId, Vec<ElectionName>>,
    /// Elections whose winner has not yet confirmed its win, as the grant confirmation rule (C8)
    /// requires. The Raft leader checks them on every tick.
    pub unconfirmed_elections: BTreeSet<ElectionName>,
    /// Number of open sessions of each principal. A principal without sessions has no entry.
    pub session_counts: BTreeMap<Principal, usize>,
    /// Maps each session that is the lease of a primary to that primary's service.
    pub service_by_lease: BTreeMap<SessionId, ServiceName>,
}

impl TableIndexes {
    pub fn increment_session_count(&mut self, owner: &Principal) {
        match self.session_counts.get_mut(owner) {
            Some(count) => *count += 1,
            None => drop(self.session_counts.insert(owner.clone(), 1)),
        }
    }

    pub fn decrement_session_count(&mut self, owner: &Principal) {
        if let Some(count) = self.session_counts.get_mut(owner) {
            *count -= 1;
            if *count == 0 {
                self.session_counts.remove(owner);
            }
        }
    }

    pub fn set_election_participation(
        &mut self,
        session: SessionId,
        election: &ElectionName,
        participates: bool,
    ) {
        if participates {
            let names = self.elections_by_session.entry(session).or_default();
            if let Err(at) = names.binary_search(election) {
                names.insert(at, election.clone());
            }
        } else if let Some(names) = self.elections_by_session.get_mut(&session) {
            if let Ok(at) = names.binary_search(election) {
                names.remove(at);
            }
            if names.is_empty() {
                self.elections_by_session.remove(&session);
            }
        }
    }
}

impl Tables {
    pub fn unconfirmed_elections(&self) -> &BTreeSet<ElectionName> {
        &self.index.unconfirmed_elections
    }

    /// Returns the number of open sessions of `owner`.
    pub fn session_count_of(&self, owner: &Principal) -> usize {
        self.index.session_counts.get(owner).copied().unwrap_or(0)
    }

    /// Returns the elections in which `session` is the leader or a waiting candidate, in name
    /// order.
    pub fn elections_of(&self, session: SessionId) -> &[ElectionName] {
        self.index.elections_by_session.get(&session).map_or(&[], Vec::as_slice)
    }

    /// Returns the service whose primary uses `session` as its lease, if any.
    pub fn service_leased_by(&self, session: SessionId) -> Option<&ServiceName> {
        self.index.service_by_lease.get(&session)
    }

    /// Returns the sessions that lead or wait in at least one election.
    pub fn sessions_in_elections(&self) -> impl Iterator<Item = SessionId> {
        self.index.elections_by_session.keys().copied()
    }

    /// Updates the lease index after the service's role row was written. `old` is the previous row.
    pub(super) fn index_role(&mut self, name: &ServiceName, old: Option<&ServiceRole>) {
        let leased = |row: Option<&ServiceRole>| Some(row?.lease.as_ref()?.session);
        if let Some(session) = leased(old) {
            self.index.service_by_lease.remove(&session);
        }
        if let Some(session) = leased(self.roles.get(name).map(|row| &**row)) {
            self.index.service_by_lease.insert(session, name.clone());
        }
    }

    /// Updates the indexes after an election row was written. `old` is the previous row. Returns
    /// the sessions that joined or left the election.
    pub(super) fn index_election(
        &mut self,
        name: &ElectionName,
        old: Option<&Election>,
    ) -> Vec<SessionId> {
        let new = self.elections.get(name).map(|row| &**row);
        let moved = joined_or_left(old, new);
        for session in &moved {
            self.index.set_election_participation(
                *session,
                name,
                new.is_some_and(|row| row.has_session(*session)),
            );
        }
        self.refresh_unconfirmed(name);
        moved
    }

    pub(super) fn set_session(
        &mut self,
        id: SessionId,
        row: Option<SessionRow>,
    ) -> Option<SessionRow> {
        if let Some(row) = &row {
            self.index.increment_session_count(&row.owner);
        }
        let old = match row {
            Some(row) => self.sessions.insert(id, row),
            None => self.sessions.remove(&id),
        };
        if let Some(old) = &old {
            self.index.decrement_session_count(&old.owner);
        }
        self.refresh_unconfirmed_for_session(id);
        old
    }

    /// Replaces a session's renewal and grant counters, and returns their previous values. Returns
    /// `None` if the session does not exist.
    pub(super) fn set_session_counters(
        &mut self,
        id: SessionId,
        marks: SessionCounters,
    ) -> Option<SessionCounters> {
        let row = self.sessions.get_mut(&id)?;
        let old = row.counters();
        row.set_counters(marks);
        if old.known_grant != marks.known_grant {
            self.refresh_unconfirmed_for_session(id);
        }
        Some(old)
    }

    pub(super) fn replace_all_sessions(
        &mut self,
        rows: BTreeMap<SessionId, SessionRow>,
    ) -> BTreeMap<SessionId, SessionRow> {
        let old = std::mem::replace(&mut self.sessions, rows);
        self.recount_sessions();
        let names: Vec<_> = self.elections.keys().cloned().collect();
        for name in &names {
            self.refresh_unconfirmed(name);
        }
        old
    }

    /// Rebuilds all indexes from the rows, after a snapshot was loaded or an entry was rolled back.
    pub(super) fn rebuild_indexes(&mut self) {
        self.index = TableIndexes::default();
        self.recount_sessions();
        self.rebuild_lease_index();
        let names: Vec<_> = self.elections.keys().cloned().collect();
        for name in &names {
            self.index_election(name, None);
        }
    }

    fn rebuild_lease_index(&mut self) {
        let leases = self.roles.iter().filter_map(|(name, row)| {
            row.lease.as_ref().map(|lease| (lease.session, name.clone()))
        });
        self.index.service_by_lease = leases.collect();
    }

    fn recount_sessions(&mut self) {
        self.index.session_counts.clear();
        for row in self.sessions.values() {
            self.index.increment_session_count(&row.owner);
        }
    }

    fn refresh_unconfirmed_for_session(&mut self, session: SessionId) {
        if !self.index.elections_by_session.contains_key(&session) {
            return;
        }
        let names = self.elections_of(session).to_vec();
        for name in &names {
            self.refresh_unconfirmed(name);
        }
    }

    fn refresh_unconfirmed(&mut self, name: &ElectionName) {
        let holder = self.elections.get(name).and_then(|row| row.holder.as_ref());
        let open = holder.is_some_and(|holder| {
            let session = self.sessions.get(&holder.session);
            session.is_none_or(|session| session.known_grant < holder.epoch.revision)
        });
        if open {
            self.index.unconfirmed_elections.insert(name.clone());
        } else if !self.index.unconfirmed_elections.is_empty() {
            self.index.unconfirmed_elections.remove(name);
        }
    }
}
