//! The live rows and the indexes derived from them.
//!
//! Only the journal may call the `set_*` functions here: a write that it does not know of could be
//! neither rolled back nor checked nor hashed. Indexes are kept by the same functions, so that a
//! rollback restores them too; they are not in snapshots.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::allowance::Allowance;
use super::annex::Annex;
use super::cluster::ClusterRow;
use super::cutover::row::Cutover;
use super::drills::Drill;
use super::election::{Election, moved};
use super::index::Index;
use super::moves::Move;
use super::pair::row::Pair;
use super::partition::Partition;
use super::recovery::{Record, TierTargets};
use super::role::holder::HolderRow;
use super::role::out::OutRow;
use super::role::owed::Owed;
use super::role::row::{Operation, ServiceRole};
use super::service::Service;
use super::session::{Marks, Session};
use super::snapshot::shared_map;
use super::upkeep::Upkeep;
use super::windows::Window;
use super::{OperationKey, PartitionKey};
use crate::authz::Principal;
use crate::id::{ElectionName, PartitionName, Revision, ServiceName, SessionId};

/// All tables.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tables {
    cluster: ClusterRow,
    #[serde(with = "shared_map")]
    services: BTreeMap<ServiceName, Arc<Service>>,
    sessions: BTreeMap<SessionId, Session>,
    #[serde(with = "shared_map")]
    elections: BTreeMap<ElectionName, Arc<Election>>,
    #[serde(with = "shared_map")]
    partitions: BTreeMap<PartitionKey, Arc<Partition>>,
    #[serde(skip)]
    roles: BTreeMap<ServiceName, Arc<ServiceRole>>,
    #[serde(skip)]
    operations: BTreeMap<OperationKey, Arc<Operation>>,
    #[serde(skip)]
    holders: BTreeMap<ServiceName, Arc<HolderRow>>,
    #[serde(skip)]
    owed: BTreeMap<ServiceName, Arc<Owed>>,
    #[serde(skip)]
    upkeep: BTreeMap<ServiceName, Arc<Upkeep>>,
    #[serde(skip)]
    sixth: Sixth,
    #[serde(skip)]
    seventh: Seventh,
    #[serde(skip)]
    eighth: Eighth,
    #[serde(skip)]
    ninth: Ninth,
    #[serde(skip)]
    tenth: Tenth,
    #[serde(skip)]
    index: Index,
}

/// A row, or its absence.
type Slot<Row> = Option<Arc<Row>>;

/// The tables of the second layout, as they lie in snapshots behind those of the first.
#[derive(Deserialize)]
pub(super) struct Roles {
    #[serde(with = "shared_map")]
    roles: BTreeMap<ServiceName, Arc<ServiceRole>>,
    #[serde(with = "shared_map")]
    operations: BTreeMap<OperationKey, Arc<Operation>>,
}

/// The same, borrowed.
#[derive(Serialize)]
pub(super) struct RolesRef<'a> {
    #[serde(serialize_with = "shared_map::serialize")]
    roles: &'a BTreeMap<ServiceName, Arc<ServiceRole>>,
    #[serde(serialize_with = "shared_map::serialize")]
    operations: &'a BTreeMap<OperationKey, Arc<Operation>>,
}

/// The table of the third layout.
#[derive(Deserialize)]
pub(super) struct Holders {
    #[serde(with = "shared_map")]
    holders: BTreeMap<ServiceName, Arc<HolderRow>>,
}

/// The same, borrowed.
#[derive(Serialize)]
pub(super) struct HoldersRef<'a> {
    #[serde(serialize_with = "shared_map::serialize")]
    holders: &'a BTreeMap<ServiceName, Arc<HolderRow>>,
}

/// The table of the fourth layout.
#[derive(Deserialize)]
pub(super) struct AllOwed {
    #[serde(with = "shared_map")]
    owed: BTreeMap<ServiceName, Arc<Owed>>,
}

/// The same, borrowed.
#[derive(Serialize)]
pub(super) struct AllOwedRef<'a> {
    #[serde(serialize_with = "shared_map::serialize")]
    owed: &'a BTreeMap<ServiceName, Arc<Owed>>,
}

/// The table of the fifth layout.
#[derive(Deserialize)]
pub(super) struct AllUpkeep {
    #[serde(with = "shared_map")]
    upkeep: BTreeMap<ServiceName, Arc<Upkeep>>,
}

/// The same, borrowed.
#[derive(Serialize)]
pub(super) struct AllUpkeepRef<'a> {
    #[serde(serialize_with = "shared_map::serialize")]
    upkeep: &'a BTreeMap<ServiceName, Arc<Upkeep>>,
}

/// The tables of the sixth layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Sixth {
    #[serde(with = "shared_map")]
    outs: BTreeMap<ServiceName, Arc<OutRow>>,
    #[serde(with = "shared_map")]
    allowances: BTreeMap<ServiceName, Arc<Allowance>>,
    #[serde(with = "shared_map")]
    moves: BTreeMap<Revision, Arc<Move>>,
}

/// The tables of the seventh layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Seventh {
    #[serde(with = "shared_map")]
    windows: BTreeMap<Revision, Arc<Window>>,
    #[serde(with = "shared_map")]
    drills: BTreeMap<Revision, Arc<Drill>>,
    #[serde(with = "shared_map")]
    tiers: BTreeMap<u32, Arc<TierTargets>>,
    #[serde(with = "shared_map")]
    records: BTreeMap<ServiceName, Arc<Record>>,
}

/// The table of the eighth layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Eighth {
    #[serde(with = "shared_map")]
    pairs: BTreeMap<ServiceName, Arc<Pair>>,
}

/// The table of the ninth layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ninth {
    #[serde(with = "shared_map")]
    cutovers: BTreeMap<ServiceName, Arc<Cutover>>,
}

/// The table of the tenth layout.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tenth {
    #[serde(with = "shared_map")]
    annexes: BTreeMap<ServiceName, Arc<Annex>>,
}

impl Tables {
    pub fn cluster(&self) -> &ClusterRow {
        &self.cluster
    }

    pub fn services(&self) -> &BTreeMap<ServiceName, Arc<Service>> {
        &self.services
    }

    pub fn sessions(&self) -> &BTreeMap<SessionId, Session> {
        &self.sessions
    }

    pub fn elections(&self) -> &BTreeMap<ElectionName, Arc<Election>> {
        &self.elections
    }

    pub fn partitions(&self) -> &BTreeMap<PartitionKey, Arc<Partition>> {
        &self.partitions
    }

    pub fn roles(&self) -> &BTreeMap<ServiceName, Arc<ServiceRole>> {
        &self.roles
    }

    pub fn holders(&self) -> &BTreeMap<ServiceName, Arc<HolderRow>> {
        &self.holders
    }

    pub fn owed(&self) -> &BTreeMap<ServiceName, Arc<Owed>> {
        &self.owed
    }

    pub fn upkeep(&self) -> &BTreeMap<ServiceName, Arc<Upkeep>> {
        &self.upkeep
    }

    pub fn outs(&self) -> &BTreeMap<ServiceName, Arc<OutRow>> {
        &self.sixth.outs
    }

    pub fn allowances(&self) -> &BTreeMap<ServiceName, Arc<Allowance>> {
        &self.sixth.allowances
    }

    pub fn moves(&self) -> &BTreeMap<Revision, Arc<Move>> {
        &self.sixth.moves
    }

    pub fn windows(&self) -> &BTreeMap<Revision, Arc<Window>> {
        &self.seventh.windows
    }

    pub fn drills(&self) -> &BTreeMap<Revision, Arc<Drill>> {
        &self.seventh.drills
    }

    pub fn tiers(&self) -> &BTreeMap<u32, Arc<TierTargets>> {
        &self.seventh.tiers
    }

    pub fn records(&self) -> &BTreeMap<ServiceName, Arc<Record>> {
        &self.seventh.records
    }

    pub fn operations(&self) -> &BTreeMap<OperationKey, Arc<Operation>> {
        &self.operations
    }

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

    /// The operations of one service, oldest first.
    pub fn operations_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl DoubleEndedIterator<Item = (Revision, &'a Arc<Operation>)> {
        let key = |revision| (service.clone(), Revision(revision));
        self.operations.range(key(0)..=key(u64::MAX)).map(|((_, id), row)| (*id, row))
    }

    /// Sessions that have a place anywhere.
    pub fn placed_sessions(&self) -> impl Iterator<Item = SessionId> {
        self.index.places.keys().copied()
    }

    /// The partitions of one service, in order of their names.
    pub fn partitions_of<'a>(
        &'a self,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = (&'a PartitionName, &'a Arc<Partition>)> {
        // A partition's name cannot be empty, so no range has a least key to begin with but the
        // shortest, least text that is a name.
        let least = PartitionName::parse("0").expect("\"0\" is a name");
        self.partitions
            .range((service.clone(), least)..)
            .take_while(move |((owner, _), _)| owner == service)
            .map(|((_, partition), row)| (partition, row))
    }

    pub(super) fn set_cluster(&mut self, row: ClusterRow) -> ClusterRow {
        std::mem::replace(&mut self.cluster, row)
    }

    pub(super) fn set_service(&mut self, name: &ServiceName, row: Slot<Service>) -> Slot<Service> {
        put(&mut self.services, name, row)
    }

    pub(super) fn set_partition(
        &mut self,
        key: &PartitionKey,
        row: Slot<Partition>,
    ) -> Slot<Partition> {
        put(&mut self.partitions, key, row)
    }

    pub(super) fn set_role(
        &mut self,
        name: &ServiceName,
        row: Slot<ServiceRole>,
    ) -> Slot<ServiceRole> {
        let leased = |row: Option<&ServiceRole>| Some(row?.lease.as_ref()?.session);
        let new = leased(row.as_deref());
        let old = put(&mut self.roles, name, row);
        if let Some(session) = leased(old.as_deref()) {
            self.index.leases.remove(&session);
        }
        if let Some(session) = new {
            self.index.leases.insert(session, name.clone());
        }
        old
    }

    pub(super) fn set_operation(
        &mut self,
        key: &OperationKey,
        row: Slot<Operation>,
    ) -> Slot<Operation> {
        put(&mut self.operations, key, row)
    }

    pub(super) fn set_holder(
        &mut self,
        name: &ServiceName,
        row: Slot<HolderRow>,
    ) -> Slot<HolderRow> {
        put(&mut self.holders, name, row)
    }

    pub(super) fn set_owed(&mut self, name: &ServiceName, row: Slot<Owed>) -> Slot<Owed> {
        put(&mut self.owed, name, row)
    }

    pub(super) fn set_upkeep(&mut self, name: &ServiceName, row: Slot<Upkeep>) -> Slot<Upkeep> {
        put(&mut self.upkeep, name, row)
    }

    pub(super) fn set_out(&mut self, key: &ServiceName, row: Slot<OutRow>) -> Slot<OutRow> {
        put(&mut self.sixth.outs, key, row)
    }

    pub(super) fn set_allowance(
        &mut self,
        key: &ServiceName,
        row: Slot<Allowance>,
    ) -> Slot<Allowance> {
        put(&mut self.sixth.allowances, key, row)
    }

    pub(super) fn set_move(&mut self, key: &Revision, row: Slot<Move>) -> Slot<Move> {
        put(&mut self.sixth.moves, key, row)
    }

    pub(super) fn set_window(&mut self, key: &Revision, row: Slot<Window>) -> Slot<Window> {
        put(&mut self.seventh.windows, key, row)
    }

    pub(super) fn set_drill(&mut self, key: &Revision, row: Slot<Drill>) -> Slot<Drill> {
        put(&mut self.seventh.drills, key, row)
    }

    pub(super) fn set_tier(&mut self, key: &u32, row: Slot<TierTargets>) -> Slot<TierTargets> {
        put(&mut self.seventh.tiers, key, row)
    }

    pub(super) fn set_record(&mut self, key: &ServiceName, row: Slot<Record>) -> Slot<Record> {
        put(&mut self.seventh.records, key, row)
    }

    pub fn pairs(&self) -> &BTreeMap<ServiceName, Arc<Pair>> {
        &self.eighth.pairs
    }

    pub(super) fn set_pair(&mut self, key: &ServiceName, row: Slot<Pair>) -> Slot<Pair> {
        put(&mut self.eighth.pairs, key, row)
    }

    pub fn cutovers(&self) -> &BTreeMap<ServiceName, Arc<Cutover>> {
        &self.ninth.cutovers
    }

    pub(super) fn set_cutover(&mut self, key: &ServiceName, row: Slot<Cutover>) -> Slot<Cutover> {
        put(&mut self.ninth.cutovers, key, row)
    }

    pub(super) fn set_ninth(&mut self, ninth: Ninth) {
        self.ninth = ninth;
    }

    pub(super) fn ninth(&self) -> &Ninth {
        &self.ninth
    }

    pub fn annexes(&self) -> &BTreeMap<ServiceName, Arc<Annex>> {
        &self.tenth.annexes
    }

    pub(super) fn set_annex(&mut self, key: &ServiceName, row: Slot<Annex>) -> Slot<Annex> {
        put(&mut self.tenth.annexes, key, row)
    }

    pub(super) fn set_tenth(&mut self, tenth: Tenth) {
        self.tenth = tenth;
    }

    pub(super) fn tenth(&self) -> &Tenth {
        &self.tenth
    }

    pub(super) fn set_eighth(&mut self, eighth: Eighth) {
        self.eighth = eighth;
    }

    pub(super) fn eighth(&self) -> &Eighth {
        &self.eighth
    }

    pub(super) fn set_seventh(&mut self, seventh: Seventh) {
        self.seventh = seventh;
    }

    pub(super) fn seventh(&self) -> &Seventh {
        &self.seventh
    }

    pub(super) fn set_sixth(&mut self, sixth: Sixth) {
        self.sixth = sixth;
    }

    pub(super) fn sixth(&self) -> &Sixth {
        &self.sixth
    }

    pub(super) fn set_all_upkeep(&mut self, upkeep: AllUpkeep) {
        self.upkeep = upkeep.upkeep;
    }

    pub(super) fn all_upkeep_ref(&self) -> AllUpkeepRef<'_> {
        AllUpkeepRef { upkeep: &self.upkeep }
    }

    pub(super) fn set_all_owed(&mut self, owed: AllOwed) {
        self.owed = owed.owed;
    }

    pub(super) fn all_owed_ref(&self) -> AllOwedRef<'_> {
        AllOwedRef { owed: &self.owed }
    }

    pub(super) fn set_holders(&mut self, holders: Holders) {
        self.holders = holders.holders;
    }

    pub(super) fn holders_ref(&self) -> HoldersRef<'_> {
        HoldersRef { holders: &self.holders }
    }

    /// Takes over the tables that snapshots of the first layout have not.
    pub(super) fn set_roles(&mut self, roles: Roles) {
        self.roles = roles.roles;
        self.operations = roles.operations;
    }

    pub(super) fn roles_ref(&self) -> RolesRef<'_> {
        RolesRef { roles: &self.roles, operations: &self.operations }
    }

    /// Writes an election; gives back the row before and the sessions that joined or left it.
    pub(super) fn set_election(
        &mut self,
        name: &ElectionName,
        row: Slot<Election>,
    ) -> (Option<Arc<Election>>, Vec<SessionId>) {
        let new = row.clone();
        let old = put(&mut self.elections, name, row);
        let moved = moved(old.as_deref(), new.as_deref());
        for session in &moved {
            let stays = new.as_deref().is_some_and(|row| row.has(*session));
            self.index.note_place(*session, name, stays);
        }
        self.refresh(name);
        (old, moved)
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

    /// Makes the indexes anew from the rows, after a snapshot was read.
    pub(super) fn rebuild(&mut self) {
        self.index = Index::default();
        self.count_all_owned();
        self.note_leases();
        let names: Vec<_> = self.elections.keys().cloned().collect();
        for name in &names {
            let row = self.elections.get(name).cloned();
            for session in moved(None, row.as_deref()) {
                self.index.note_place(session, name, true);
            }
            self.refresh(name);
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

fn put<K: Ord + Clone, V>(map: &mut BTreeMap<K, V>, key: &K, row: Option<V>) -> Option<V> {
    match (row, map.get_mut(key)) {
        (None, _) => map.remove(key),
        (Some(row), Some(slot)) => Some(std::mem::replace(slot, row)),
        (Some(row), None) => map.insert(key.clone(), row),
    }
}
