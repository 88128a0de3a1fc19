//! The transaction through which a log entry writes the replicated state. Every write goes through
//! a [`Transaction`], which records it in a [`Journal`].
//!
//! The journal keeps the previous value of each written row. It serves four purposes: rolling back
//! an entry that violated an invariant, limiting the invariant checks to the written rows,
//! notifying watchers of changes, and hashing the results. No write is visible outside the
//! transaction until the entry's result is committed.

use std::collections::BTreeMap;

use super::audit::PendingAuditRecord;
use super::cluster::ClusterRow;
use super::election::Election;
use super::role::row::ServiceRole;
use super::session::{SessionCounters, SessionRow};
use super::table::{OptionalRow, PreviousRows, RowTable};
use super::tables::{Tables, Touched};
use crate::authz::Principal;
use crate::effect::{LeaseClockEvent, RowChange};
use crate::id::{ElectionName, Epoch, Revision, ServiceName, SessionId};
use crate::reason::Reason;
use crate::reply::Rejection;
use crate::time::WallMs;

/// The undo log and the pending side effects of the log entry that is being applied.
#[derive(Debug, Default)]
pub(super) struct Journal {
    pub old_cluster: Option<ClusterRow>,
    pub old_rows: Touched,
    /// The previous value for each write to a session, in write order. A session can appear several
    /// times.
    pub old_sessions: Vec<SessionUndo>,
    /// The previous contents of the sessions table, if the entry voided all sessions at once.
    pub voided_sessions: Option<BTreeMap<SessionId, SessionRow>>,
    pub audit_records: Vec<PendingAuditRecord>,
    /// Rejected attempts to audit. Each has the audit record, the rule that rejected it, and the
    /// number of attempts.
    pub rejected_attempts: Vec<(PendingAuditRecord, String, u64)>,
    pub clock_effects: Vec<LeaseClockEvent>,
}

/// The state of a session before one write, kept for rollback.
#[derive(Debug)]
pub(super) enum SessionUndo {
    /// The whole previous row, or `None` if the write opened the session.
    Row(SessionId, Option<Box<SessionRow>>),
    /// The previous renewal and grant counters, for a write that changed nothing else.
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
    /// Returns true if the entry has not written any row.
    pub fn has_no_writes(&self) -> bool {
        self.old_cluster.is_none()
            && self.old_rows.is_empty()
            && self.old_sessions.is_empty()
            && self.voided_sessions.is_none()
    }

    /// Restores every row to its value before the entry.
    pub fn roll_back(self, tables: &mut Tables) {
        if let Some(row) = self.old_cluster {
            tables.cluster = row;
        }
        self.old_rows.roll_back(tables);
        // Voiding all sessions is always an entry's last write to sessions, so it must be undone
        // first.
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

    /// Returns the change events to send to watchers. Changes to tables that this function does not
    /// list produce no event.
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
        // Send the extras before the cutover and the role, because the instructions for agents that
        // those two produce depend on the extras.
        for name in self.old_rows.extras.keys() {
            changes.push(RowChange::Extras(name.clone(), tables.extras().get(name).cloned()));
        }
        // Send the cutover before the role. An agent that saw closed routes without the cutover's
        // halt would reopen the routes.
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

/// A function that selects one table and the journal's previous values for that table.
type TableSelector<K, V> = for<'t> fn(
    &'t mut Tables,
    &'t mut Touched,
) -> (&'t mut RowTable<K, V>, &'t mut PreviousRows<K, V>);

/// The transaction in which one Raft log entry is applied. It gives a handler read access to the
/// current rows, and is the only way to write them.
pub(super) struct Transaction<'a> {
    tables: &'a mut Tables,
    journal: &'a mut Journal,
    /// Raft log index of the entry that is being applied.
    pub revision: Revision,
    /// The principal that submitted the command.
    pub principal: &'a Principal,
    /// Wall-clock time on the coordinator that proposed the entry. It is used for display and for
    /// time-based policies, such as limiting repeated failovers.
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

    /// Returns all tables, including the writes of this transaction so far.
    pub fn tables(&self) -> &Tables {
        self.tables
    }

    /// Returns the previous values of the rows that this transaction has written.
    pub fn old_rows(&self) -> &Touched {
        &self.journal.old_rows
    }

    /// Returns the previous values of the sessions that this transaction has written.
    pub fn old_sessions(&self) -> &[SessionUndo] {
        &self.journal.old_sessions
    }

    /// Returns the reason in this transaction's most recent audit record, or an empty reason if
    /// there is no record.
    pub fn last_audit_reason(&self) -> &Reason {
        static NONE: Reason = Reason::NONE;
        self.journal.audit_records.last().map_or(&NONE, |note| &note.why)
    }

    /// Returns the epoch for any grant that this log entry makes: the incarnation counter and the
    /// entry's revision.
    pub fn epoch_for_new_grant(&self) -> Epoch {
        let incarnation = self.tables.cluster_row().incarnation.counter;
        Epoch { incarnation, revision: self.revision }
    }

    /// Returns the cluster's feature level.
    pub fn feature_level(&self) -> u32 {
        self.tables.cluster_row().feature_level
    }

    /// Returns a rejection if the cluster has not been bootstrapped yet.
    pub fn require_bootstrapped(&self) -> Result<(), Rejection> {
        self.tables.require_bootstrapped()
    }

    pub fn set_cluster(&mut self, row: ClusterRow) {
        let old = std::mem::replace(&mut self.tables.cluster, row);
        self.journal.old_cluster.get_or_insert(old);
    }

    /// Writes a row of the table that `pick` selects, or deletes the row if `row` is `None`.
    /// Returns the replaced row. The `tables!` macro generates a typed wrapper for each table.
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

    /// Writes an election, and updates the election count of each session that joined or left it.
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

    /// Ends all sessions at once. Rollback relies on this being the entry's last write to sessions,
    /// so the caller must empty the elections first, because that also writes to sessions.
    pub fn end_all_sessions(&mut self) {
        let old = self.tables.replace_all_sessions(BTreeMap::new());
        self.journal.voided_sessions.get_or_insert(old);
    }

    pub fn push_clock_effect(&mut self, effect: LeaseClockEvent) {
        self.journal.clock_effects.push(effect);
    }

    /// Adds an audit record for an action, attributed to the principal that submitted the command.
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

    /// Adds `count` attempts that `rule` rejected to the audit log.
    pub fn audit_rejections(&mut self, note: PendingAuditRecord, rule: String, count: u64) {
        self.journal.rejected_attempts.push((note, rule, count));
    }
}
