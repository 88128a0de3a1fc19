//! The only way to write: every row write of an entry goes through a [`Draft`] into its
//! [`Journal`].
//!
//! The journal keeps each touched row as it was before the entry. That one list serves four ends:
//! rolling back an entry that broke an invariant, checking what was touched, telling watchers what
//! changed, and hashing what came out. Nothing of an entry is visible elsewhere before it stands.

use std::collections::BTreeMap;

use super::audit::PendingAuditRecord;
use super::cluster::ClusterRow;
use super::election::Election;
use super::role::row::ServiceRole;
use super::session::{SessionCounters, SessionRow};
use super::table::{OptionalRow, PreviousRows, RowTable};
use super::tables::{Tables, Touched};
use crate::authz::Principal;
use crate::effect::{ClockEffect, RowChange};
use crate::id::{ElectionName, Epoch, Revision, ServiceName, SessionId};
use crate::reason::Reason;
use crate::reply::Rejection;
use crate::time::WallMs;

/// What an entry has done so far.
#[derive(Debug, Default)]
pub(super) struct Journal {
    pub old_cluster: Option<ClusterRow>,
    pub old_rows: Touched,
    /// In the order of the writes; a session may stand here several times.
    pub old_sessions: Vec<SessionUndo>,
    /// All sessions of before, when they were made void together.
    pub voided_sessions: Option<BTreeMap<SessionId, SessionRow>>,
    pub audit_records: Vec<PendingAuditRecord>,
    /// Refused attempts: the record, the rule that refused, how often.
    pub rejected_attempts: Vec<(PendingAuditRecord, String, u64)>,
    pub clock_effects: Vec<ClockEffect>,
}

/// A session before a write.
#[derive(Debug)]
pub(super) enum SessionUndo {
    /// The whole row; `None` when the entry opened it.
    Row(SessionId, Option<Box<SessionRow>>),
    /// Only its marks changed.
    Marks(SessionId, SessionCounters),
}

impl SessionUndo {
    pub fn id(&self) -> SessionId {
        match self {
            Self::Row(id, _) | Self::Marks(id, _) => *id,
        }
    }
}

impl Journal {
    /// Whether any row was written.
    pub fn has_no_writes(&self) -> bool {
        self.old_cluster.is_none()
            && self.old_rows.is_empty()
            && self.old_sessions.is_empty()
            && self.voided_sessions.is_none()
    }

    /// Puts every row back as it was before the entry.
    pub fn roll_back(self, tables: &mut Tables) {
        if let Some(row) = self.old_cluster {
            tables.cluster = row;
        }
        self.old_rows.roll_back(tables);
        // Voiding is the last write to sessions in an entry, so it is the first to be undone.
        if let Some(rows) = self.voided_sessions {
            tables.replace_all_sessions(rows);
        }
        for was in self.old_sessions.into_iter().rev() {
            match was {
                SessionUndo::Row(id, row) => drop(tables.set_session(id, row.map(|row| *row))),
                SessionUndo::Marks(id, marks) => drop(tables.set_session_counters(id, marks)),
            }
        }
        tables.rebuild_indexes();
    }

    /// What watchers are told. They hear nothing of a table that is not named here.
    pub fn changes(&self, tables: &Tables) -> Vec<RowChange> {
        let mut changes = Vec::new();
        if self.voided_sessions.is_some() {
            changes.push(RowChange::Incarnation);
        }
        if self.old_cluster.is_some() {
            changes.push(RowChange::Cluster);
        }
        for name in self.old_rows.services.keys() {
            changes.push(RowChange::Service(name.clone(), tables.services().get(name).cloned()));
        }
        for key in self.old_rows.partitions.keys() {
            let row = tables.partitions().get(key).cloned();
            changes.push(RowChange::Partition(key.0.clone(), key.1.clone(), row));
        }
        // Before cutover and role, whose instructions are made with it.
        for name in self.old_rows.extras.keys() {
            changes.push(RowChange::Extras(name.clone(), tables.extras().get(name).cloned()));
        }
        // Before the role: an agent that saw closed routes and no halt would open them again.
        for name in self.old_rows.cutovers.keys() {
            changes.push(RowChange::Cutover(name.clone(), tables.cutovers().get(name).cloned()));
        }
        for name in self.old_rows.roles.keys() {
            changes.push(RowChange::Role(name.clone(), tables.roles().get(name).cloned()));
        }
        for key in self.old_rows.operations.keys() {
            let row = tables.operations().get(key).cloned();
            changes.push(RowChange::Operation(key.0.clone(), key.1, row));
        }
        for name in self.old_rows.maintenance.keys() {
            changes.push(RowChange::Maintenance(
                name.clone(),
                tables.maintenance().get(name).cloned(),
            ));
        }
        for (id, was) in &self.old_rows.drills {
            let (Some(was), Some(row)) = (was, tables.drills().get(id)) else { continue };
            if was.running_step() != row.running_step() {
                changes.push(RowChange::Drill(row.plan.service.clone(), row.clone()));
            }
        }
        for (name, was) in &self.old_rows.pairs {
            changes.extend(tables.pairs().get(name).or(was.as_ref()).cloned().map(RowChange::Pair));
        }
        for name in self.old_rows.verifications.keys() {
            let pair = tables.pairs().get(name);
            for site in pair.map_or(std::slice::from_ref(name), |pair| &pair.spec.sites[..]) {
                changes.push(RowChange::Verifications(site.clone(), tables.verifications_of(site)));
            }
        }
        for name in self.old_rows.elections.keys() {
            changes.push(RowChange::Election(name.clone(), tables.elections().get(name).cloned()));
        }
        changes
    }
}

/// Names one table, and its part of the journal.
type TableSelector<K, V> = for<'t> fn(
    &'t mut Tables,
    &'t mut Touched,
) -> (&'t mut RowTable<K, V>, &'t mut PreviousRows<K, V>);

/// One entry at work: the rows as they are now, and the only functions that write them.
pub(super) struct Transaction<'a> {
    tables: &'a mut Tables,
    journal: &'a mut Journal,
    /// The entry's index.
    pub revision: Revision,
    /// The principal that asked.
    pub principal: &'a Principal,
    /// The proposer's wall clock, for people and for flap control.
    pub proposed_at: WallMs,
}

impl<'a> Transaction<'a> {
    pub fn new(
        tables: &'a mut Tables,
        journal: &'a mut Journal,
        revision: Revision,
        principal: &'a Principal,
        proposed_at: WallMs,
    ) -> Self {
        Self { tables, journal, revision, principal, proposed_at }
    }

    /// The rows, with what this entry has written so far.
    pub fn tables(&self) -> &Tables {
        self.tables
    }

    /// The rows that this entry has written, as they were before it.
    pub fn old_rows(&self) -> &Touched {
        &self.journal.old_rows
    }

    /// The sessions that this entry has written, as they were before it.
    pub fn old_sessions(&self) -> &[SessionUndo] {
        &self.journal.old_sessions
    }

    /// The reason in the entry's last audit record.
    pub fn last_audit_reason(&self) -> &Reason {
        static NONE: Reason = Reason::NONE;
        self.journal.audit_records.last().map_or(&NONE, |note| &note.why)
    }

    /// The epoch of everything this entry grants.
    pub fn epoch(&self) -> Epoch {
        let incarnation = self.tables.cluster().incarnation.counter;
        Epoch { incarnation, revision: self.revision }
    }

    /// The feature level of the cluster.
    pub fn feature_level(&self) -> u32 {
        self.tables.cluster().feature_level
    }

    /// Refuses what makes no sense before the cluster is bootstrapped.
    pub fn require_bootstrapped(&self) -> Result<(), Rejection> {
        self.tables.require_bootstrapped()
    }

    pub fn set_cluster(&mut self, row: ClusterRow) {
        let old = std::mem::replace(&mut self.tables.cluster, row);
        self.journal.old_cluster.get_or_insert(old);
    }

    /// Writes a row of the table that `pick` names. `tables.rs` makes one caller for each table.
    pub fn write<K: Ord + Clone, V>(
        &mut self,
        pick: TableSelector<K, V>,
        key: &K,
        row: Option<V>,
    ) -> OptionalRow<V> {
        let (table, before) = pick(self.tables, &mut self.journal.old_rows);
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
            let places = u32::try_from(self.tables.elections_of(session).len()).unwrap_or(u32::MAX);
            if let Some(row) = self.tables.sessions().get(&session) {
                self.set_session_counters(session, SessionCounters { places, ..row.counters() });
            }
        }
    }

    pub fn open_session(&mut self, id: SessionId, row: SessionRow) {
        let old = self.tables.set_session(id, Some(row));
        self.journal.old_sessions.push(SessionUndo::Row(id, old.map(Box::new)));
    }

    pub fn end_session(&mut self, id: SessionId) {
        let old = self.tables.set_session(id, None);
        self.journal.old_sessions.push(SessionUndo::Row(id, old.map(Box::new)));
    }

    pub fn set_session_counters(&mut self, id: SessionId, marks: SessionCounters) {
        if let Some(old) = self.tables.set_session_counters(id, marks) {
            self.journal.old_sessions.push(SessionUndo::Marks(id, old));
        }
    }

    /// Ends all sessions at once. It must be the entry's last write to sessions (rolling back
    /// relies on it), so the elections are to be emptied first.
    pub fn void_sessions(&mut self) {
        let old = self.tables.replace_all_sessions(BTreeMap::new());
        self.journal.voided_sessions.get_or_insert(old);
    }

    pub fn push_clock_effect(&mut self, effect: ClockEffect) {
        self.journal.clock_effects.push(effect);
    }

    /// Records what was done, and the principal that asked for it.
    pub fn audit(
        &mut self,
        what: &'static str,
        resource: &str,
        why: impl Into<Reason>,
        outcome: impl Into<Reason>,
    ) {
        self.journal.audit_records.push(PendingAuditRecord {
            who: self.principal.to_string(),
            what,
            resource: resource.to_owned(),
            why: why.into(),
            outcome: outcome.into(),
        });
    }

    /// Records attempts that were refused.
    pub fn audit_rejections(&mut self, note: PendingAuditRecord, rule: String, count: u64) {
        self.journal.rejected_attempts.push((note, rule, count));
    }
}
