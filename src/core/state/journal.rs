//! The only way to write: every row write of an entry goes through a [`Draft`] into its
//! [`Journal`].
//!
//! The journal keeps each touched row as it was before the entry. That one list serves four ends:
//! rolling back an entry that broke an invariant, checking what was touched, telling watchers what
//! changed, and hashing what came out. Nothing of an entry is visible elsewhere before it stands.

use std::collections::BTreeMap;

use super::audit::Note;
use super::cluster::ClusterRow;
use super::election::Election;
use super::role::row::ServiceRole;
use super::session::{Marks, Session};
use super::table::{Before, Slot, Table};
use super::tables::{Tables, Touched};
use crate::authz::Principal;
use crate::effect::{Change, ClockEffect};
use crate::id::{ElectionName, Epoch, Revision, ServiceName, SessionId};
use crate::reason::Reason;
use crate::reply::Rejection;
use crate::time::WallMs;

/// What an entry has done so far.
#[derive(Debug, Default)]
pub(super) struct Journal {
    pub cluster: Option<ClusterRow>,
    pub rows: Touched,
    /// In the order of the writes; a session may stand here several times.
    pub sessions: Vec<SessionWas>,
    /// All sessions of before, when they were made void together.
    pub voided: Option<BTreeMap<SessionId, Session>>,
    pub notes: Vec<Note>,
    /// Refused attempts: the record, the rule that refused, how often.
    pub refused: Vec<(Note, String, u64)>,
    pub clocks: Vec<ClockEffect>,
}

/// A session before a write.
#[derive(Debug)]
pub(super) enum SessionWas {
    /// The whole row; `None` when the entry opened it.
    Row(SessionId, Option<Box<Session>>),
    /// Only its marks changed.
    Marks(SessionId, Marks),
}

impl SessionWas {
    pub fn id(&self) -> SessionId {
        match self {
            Self::Row(id, _) | Self::Marks(id, _) => *id,
        }
    }
}

impl Journal {
    /// Whether any row was written.
    pub fn is_clean(&self) -> bool {
        self.cluster.is_none()
            && self.rows.is_empty()
            && self.sessions.is_empty()
            && self.voided.is_none()
    }

    /// Puts every row back as it was before the entry.
    pub fn roll_back(self, tables: &mut Tables) {
        if let Some(row) = self.cluster {
            tables.cluster = row;
        }
        self.rows.roll_back(tables);
        // Voiding is the last write to sessions in an entry, so it is the first to be undone.
        if let Some(rows) = self.voided {
            tables.swap_sessions(rows);
        }
        for was in self.sessions.into_iter().rev() {
            match was {
                SessionWas::Row(id, row) => drop(tables.set_session(id, row.map(|row| *row))),
                SessionWas::Marks(id, marks) => drop(tables.set_marks(id, marks)),
            }
        }
        tables.rebuild();
    }

    /// What watchers are told. They hear nothing of a table that is not named here.
    pub fn changes(&self, tables: &Tables) -> Vec<Change> {
        let mut changes = Vec::new();
        if self.voided.is_some() {
            changes.push(Change::Incarnation);
        }
        if self.cluster.is_some() {
            changes.push(Change::Cluster);
        }
        for name in self.rows.services.keys() {
            changes.push(Change::Service(name.clone(), tables.services().get(name).cloned()));
        }
        for key in self.rows.partitions.keys() {
            let row = tables.partitions().get(key).cloned();
            changes.push(Change::Partition(key.0.clone(), key.1.clone(), row));
        }
        // Before cutover and role, whose instructions are made with it.
        for name in self.rows.annexes.keys() {
            changes.push(Change::Annex(name.clone(), tables.annexes().get(name).cloned()));
        }
        // Before the role: an agent that saw closed routes and no halt would open them again.
        for name in self.rows.cutovers.keys() {
            changes.push(Change::Cutover(name.clone(), tables.cutovers().get(name).cloned()));
        }
        for name in self.rows.roles.keys() {
            changes.push(Change::Role(name.clone(), tables.roles().get(name).cloned()));
        }
        for key in self.rows.operations.keys() {
            let row = tables.operations().get(key).cloned();
            changes.push(Change::Operation(key.0.clone(), key.1, row));
        }
        for name in self.rows.upkeep.keys() {
            changes.push(Change::Upkeep(name.clone(), tables.upkeep().get(name).cloned()));
        }
        for (id, was) in &self.rows.drills {
            let (Some(was), Some(row)) = (was, tables.drills().get(id)) else { continue };
            if was.running() != row.running() {
                changes.push(Change::Drill(row.plan.service.clone(), row.clone()));
            }
        }
        for (name, was) in &self.rows.pairs {
            changes.extend(tables.pairs().get(name).or(was.as_ref()).cloned().map(Change::Pair));
        }
        for name in self.rows.verifications.keys() {
            let pair = tables.pairs().get(name);
            for site in pair.map_or(std::slice::from_ref(name), |pair| &pair.spec.sites[..]) {
                changes.push(Change::Verifications(site.clone(), tables.verifications_of(site)));
            }
        }
        for name in self.rows.elections.keys() {
            changes.push(Change::Election(name.clone(), tables.elections().get(name).cloned()));
        }
        changes
    }
}

/// Names one table, and its part of the journal.
type Pick<K, V> =
    for<'t> fn(&'t mut Tables, &'t mut Touched) -> (&'t mut Table<K, V>, &'t mut Before<K, V>);

/// One entry at work: the rows as they are now, and the only functions that write them.
pub(super) struct Draft<'a> {
    tables: &'a mut Tables,
    journal: &'a mut Journal,
    /// The entry's index.
    pub revision: Revision,
    /// The principal that asked.
    pub by: &'a Principal,
    /// The proposer's wall clock, for people and for flap control.
    pub at: WallMs,
}

impl<'a> Draft<'a> {
    pub fn new(
        tables: &'a mut Tables,
        journal: &'a mut Journal,
        revision: Revision,
        by: &'a Principal,
        at: WallMs,
    ) -> Self {
        Self { tables, journal, revision, by, at }
    }

    /// The rows, with what this entry has written so far.
    pub fn rows(&self) -> &Tables {
        self.tables
    }

    /// The rows that this entry has written, as they were before it.
    pub fn touched(&self) -> &Touched {
        &self.journal.rows
    }

    /// The sessions that this entry has written, as they were before it.
    pub fn touched_sessions(&self) -> &[SessionWas] {
        &self.journal.sessions
    }

    /// The reason in the entry's last audit record.
    pub fn why(&self) -> &Reason {
        static NONE: Reason = Reason::NONE;
        self.journal.notes.last().map_or(&NONE, |note| &note.why)
    }

    /// The epoch of everything this entry grants.
    pub fn epoch(&self) -> Epoch {
        let incarnation = self.tables.cluster().incarnation.counter;
        Epoch { incarnation, revision: self.revision }
    }

    /// The feature level of the cluster.
    pub fn level(&self) -> u32 {
        self.tables.cluster().feature_level
    }

    /// Refuses what makes no sense before the cluster is bootstrapped.
    pub fn bootstrapped(&self) -> Result<(), Rejection> {
        self.tables.bootstrapped()
    }

    pub fn set_cluster(&mut self, row: ClusterRow) {
        let old = std::mem::replace(&mut self.tables.cluster, row);
        self.journal.cluster.get_or_insert(old);
    }

    /// Writes a row of the table that `pick` names. `tables.rs` makes one caller for each table.
    pub fn write<K: Ord + Clone, V>(
        &mut self,
        pick: Pick<K, V>,
        key: &K,
        row: Option<V>,
    ) -> Slot<V> {
        let (table, before) = pick(self.tables, &mut self.journal.rows);
        table.write(before, key, row)
    }

    pub fn set_role(&mut self, name: &ServiceName, row: Option<ServiceRole>) {
        let old = self.set_role_without_index(name, row);
        self.tables.index_role(name, old.as_deref());
    }

    /// Writes an election and counts the places of the sessions that joined or left it.
    pub fn set_election(&mut self, name: &ElectionName, row: Option<Election>) {
        let old = self.set_election_without_index(name, row);
        for session in self.tables.index_election(name, old.as_deref()) {
            let places = u32::try_from(self.tables.places_of(session).len()).unwrap_or(u32::MAX);
            if let Some(row) = self.tables.sessions().get(&session) {
                self.mark_session(session, Marks { places, ..row.marks() });
            }
        }
    }

    pub fn open_session(&mut self, id: SessionId, row: Session) {
        let old = self.tables.set_session(id, Some(row));
        self.journal.sessions.push(SessionWas::Row(id, old.map(Box::new)));
    }

    pub fn end_session(&mut self, id: SessionId) {
        let old = self.tables.set_session(id, None);
        self.journal.sessions.push(SessionWas::Row(id, old.map(Box::new)));
    }

    pub fn mark_session(&mut self, id: SessionId, marks: Marks) {
        if let Some(old) = self.tables.set_marks(id, marks) {
            self.journal.sessions.push(SessionWas::Marks(id, old));
        }
    }

    /// Ends all sessions at once. It must be the entry's last write to sessions (rolling back
    /// relies on it), so the elections are to be emptied first.
    pub fn void_sessions(&mut self) {
        let old = self.tables.swap_sessions(BTreeMap::new());
        self.journal.voided.get_or_insert(old);
    }

    pub fn clock(&mut self, effect: ClockEffect) {
        self.journal.clocks.push(effect);
    }

    /// Records what was done, and the principal that asked for it.
    pub fn note(
        &mut self,
        what: &'static str,
        resource: &str,
        why: impl Into<Reason>,
        outcome: impl Into<Reason>,
    ) {
        self.journal.notes.push(Note {
            who: self.by.to_string(),
            what,
            resource: resource.to_owned(),
            why: why.into(),
            outcome: outcome.into(),
        });
    }

    /// Records attempts that were refused.
    pub fn refuse(&mut self, note: Note, rule: String, count: u64) {
        self.journal.refused.push((note, rule, count));
    }
}
