//! Facts of a service that its older rows have no field for: the feature level of each agent, and the goal
//! of an operation. The table is empty below [`ANNEX_LEVEL`].

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::ReplicatedState;
use super::journal::Transaction;
use super::moves::Area;
use super::role::external_source::ExternalPrimaryState;
use super::role::row::ServiceRole;
use super::tables::Tables;
use super::version::{PERMITS_LEVEL, SERVICE_EXTRAS_LEVEL};
use crate::cutover::ArchiveHistory;
use crate::id::{Epoch, Incarnation, InstanceName, Revision, ServiceName};
use crate::reason;
use crate::role::lineage::Lineage;
use crate::spec::ServiceSpec;

/// PostgreSQL keeps 63 bytes of a stream's name. The tag and its separator take 17.
const MAX_STREAM_PREFIX_CHARS: usize = 46;

/// The annex of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServiceExtras {
    /// The level that each agent stated with its newest start. An agent of an older release states none.
    #[n(0)]
    pub agent_levels: BTreeMap<InstanceName, u32>,
    /// The newest role change that was asked for a region, and that region.
    #[n(1)]
    pub region: Option<(Revision, String)>,
    /// The newest restore for which an operator chose the history, and that history.
    #[n(2)]
    pub history: Option<(Revision, ArchiveHistory)>,
    /// The newest restore for which an operator chose the backup, and that backup.
    #[n(3)]
    #[serde(skip)]
    pub backup: Option<(Revision, String)>,
    /// The instances that keep the former name of their stream until a permit renames it, with their disk and
    /// that name. It is never empty.
    #[n(4)]
    #[serde(skip)]
    pub former_names: Option<BTreeMap<InstanceName, (u64, String)>>,
    /// The newest failover that approvers have let begin, and the region of its candidate (H9).
    #[n(5)]
    #[serde(skip)]
    pub allowed: Option<(Revision, String)>,
    /// The grant that has lifted the hard RPO, until a renewal promises it again (H7).
    #[n(6)]
    #[serde(skip)]
    pub rpo_lifted: Option<Revision>,
    /// The newest loss of an area that a drill has staged.
    #[n(7)]
    #[serde(skip)]
    pub staged: Option<SimulatedOutage>,
    /// The outside primary that the service follows, or has taken over from.
    #[n(8)]
    #[serde(skip)]
    pub outside: Option<Box<ExternalPrimaryState>>,
    /// The histories of a database behind a driver.
    #[n(9)]
    #[serde(skip)]
    pub lineage: Option<Lineage>,
    /// The relay of each region, and the epoch for which the leader chose them (D20).
    #[n(10)]
    #[serde(skip)]
    pub relays: Option<(Epoch, BTreeSet<InstanceName>)>,
}

/// A switchover that stands for the loss of the primary's zone or region (V4).
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SimulatedOutage {
    /// The switchover.
    #[n(0)]
    pub operation: Revision,
    /// Its grant needs a yes, as that of a failover would.
    #[n(1)]
    pub asks: bool,
    /// The area whose instances stay down; `None`: the drill has gone on, or has stopped.
    #[n(2)]
    pub down: Option<Area>,
}

impl ServiceExtras {
    /// Whether the newest start of this instance's agent knows [`ANNEX_LEVEL`].
    pub fn supports_tagged_streams(&self, instance: &InstanceName) -> bool {
        self.agent_supports_level(instance, SERVICE_EXTRAS_LEVEL)
    }

    /// Whether the newest start of this instance's agent knows a feature level.
    pub fn agent_supports_level(&self, instance: &InstanceName, level: u32) -> bool {
        self.agent_levels.get(instance).is_some_and(|own| *own >= level)
    }

    /// The region that this role change was asked for.
    pub fn target_region_of(&self, operation: Revision) -> Option<&str> {
        self.region.as_ref().filter(|(of, _)| *of == operation).map(|(_, region)| region.as_str())
    }

    /// V4: whether a drill keeps this instance down. It does so once the candidate has the end of the old
    /// primary's WAL, and never during a failover.
    pub fn is_stopped_by_drill(
        &self,
        spec: &ServiceSpec,
        role: &ServiceRole,
        name: &InstanceName,
    ) -> bool {
        let (Some(area), Some(holder)) =
            (self.staged.as_ref().and_then(|it| it.down.as_ref()), &role.holder)
        else {
            return false;
        };
        let is_inside = |name| spec.instance(name).is_some_and(|one| area.contains(&one.locality));
        is_inside(name)
            && role.fence.as_ref().map_or(!is_inside(holder), |fence| {
                let end = |name| fence.receipts.get(name).and_then(|receipt| receipt.position);
                let ends = fence.kind.requested_candidate().and_then(end).zip(end(holder));
                fence.kind.is_planned()
                    && is_inside(holder)
                    && ends.is_some_and(|(own, end)| own.covers(&end))
            })
    }

    /// The region to which approvers have let this failover go.
    pub fn approved_region_of(&self, operation: Revision) -> Option<&str> {
        self.allowed.as_ref().filter(|(of, _)| *of == operation).map(|(_, region)| region.as_str())
    }

    /// The history that was chosen for this cutover.
    pub fn restore_history_of(&self, cutover: Revision) -> Option<ArchiveHistory> {
        self.history.filter(|(of, _)| *of == cutover).map(|(_, history)| history)
    }

    /// The backup that was chosen for this cutover.
    pub fn restore_backup_of(&self, cutover: Revision) -> Option<&str> {
        self.backup.as_ref().filter(|(of, _)| *of == cutover).map(|(_, backup)| backup.as_str())
    }

    /// D18: the one name under which each instance streams, such as `pg2:5f0c9a41d27e83b6`.
    ///
    /// The tag differs between clusters, between services, and between an instance and its replaced host.
    /// An agent of an older release knows only the instance's own name. So that name stays while the agent at
    /// either end of the stream is such an agent. Each other change of a name waits for a permit (V1).
    pub fn stream_names(
        &self,
        incarnation: Incarnation,
        spec: &ServiceSpec,
        role: &ServiceRole,
    ) -> BTreeMap<InstanceName, String> {
        let is_old =
            |name| role.instances.contains_key(name) && !self.supports_tagged_streams(name);
        let name_of = |name| {
            if is_old(name) || role.holder.as_ref().is_some_and(is_old) {
                return name.to_string();
            }
            let disk = role.instances.get(name).map(|row| row.disk);
            let former = self.former_names.as_ref().and_then(|names| names.get(name));
            if let Some((_, former)) = former.filter(|(of, _)| disk.is_none_or(|it| it == *of)) {
                return former.clone();
            }
            let disk = disk.unwrap_or(0);
            let tag = xxh3_64(format!("{} {disk} {} {name}", incarnation.id, spec.name).as_bytes());
            let kept: String = name.as_str().chars().take(MAX_STREAM_PREFIX_CHARS).collect();
            format!("{kept}:{tag:016x}")
        };
        spec.instances.iter().map(|one| (one.name.clone(), name_of(&one.name))).collect()
    }
}

impl Tables {
    pub(super) fn external_primary(&self, name: &ServiceName) -> Option<&ExternalPrimaryState> {
        self.extras().get(name)?.outside.as_deref().filter(|it| !it.is_taken)
    }
}

impl ReplicatedState {
    /// The row of a service that follows an outside primary now.
    pub fn external_primary(&self, name: &ServiceName) -> Option<&ExternalPrimaryState> {
        self.tables.external_primary(name)
    }
}

/// The service has a primary of its own.
pub(super) fn end_external_replication(tx: &mut Transaction<'_>, name: &ServiceName) {
    update(tx, name, |row| {
        if let Some(it) = &mut row.outside {
            it.request.take_if(|it| !it.approval.is_granted());
            (it.is_taken, it.begun) = (true, None);
        }
    });
}

/// Changes the annex of a service. An annex without content has no row.
pub(super) fn update(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    edit: impl FnOnce(&mut ServiceExtras),
) {
    let was =
        tx.tables().extras().get(name).map(|row| ServiceExtras::clone(row)).unwrap_or_default();
    let mut row = was.clone();
    edit(&mut row);
    if row != was {
        tx.set_extras(name, (row != ServiceExtras::default()).then_some(row));
    }
}

/// A start of this instance's agent was accepted. `level` is `None` for an agent of an older release.
pub(super) fn record_agent_start(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    instance: &InstanceName,
    level: Option<u32>,
) {
    let role = tx.tables().roles().get(name).cloned();
    let is_known = |one: &InstanceName| role.iter().any(|it| it.instances.contains_key(one));
    let before = current_stream_names(tx, name);
    update(tx, name, |row| {
        row.agent_levels.retain(|one, _| one != instance && is_known(one));
        row.agent_levels.extend(level.map(|level| (instance.clone(), level)));
    });
    let now = current_stream_names(tx, name);
    let is_tagged_now = |(of, (_, was)): &(InstanceName, (u64, String))| {
        was == of.as_str() && now.get(of).is_some_and(|(_, now)| now != was)
    };
    keep_former_names(tx, name, before.into_iter().filter(is_tagged_now));
}

/// The disk and the stream's name of each known instance of a service with a primary.
fn current_stream_names(
    tx: &Transaction<'_>,
    name: &ServiceName,
) -> BTreeMap<InstanceName, (u64, String)> {
    let rows = tx.tables();
    let role = rows.roles().get(name).filter(|_| tx.feature_level() >= PERMITS_LEVEL);
    let Some((service, role)) =
        rows.services().get(name).zip(role.filter(|it| it.holder.is_some()))
    else {
        return BTreeMap::new();
    };
    let extras = rows.extras().get(name).cloned().unwrap_or_default();
    let names = extras.stream_names(rows.cluster().incarnation, &service.spec, role).into_iter();
    names
        .filter_map(|(of, name)| Some((of.clone(), (role.instances.get(&of)?.disk, name))))
        .collect()
}

fn keep_former_names(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    names: impl Iterator<Item = (InstanceName, (u64, String))>,
) {
    update(tx, name, |row| {
        names.for_each(|(of, was)| _ = row.former_names.get_or_insert_default().insert(of, was));
    });
}

/// A new life of the cluster changes each tag. The streams go on under their former names meanwhile.
pub(super) fn pin_stream_names(tx: &mut Transaction<'_>) {
    for name in tx.tables().roles().keys().cloned().collect::<Vec<_>>() {
        keep_former_names(tx, &name, current_stream_names(tx, &name).into_iter());
    }
}

/// The instances that are not `kept` take the present name of their stream.
pub(super) fn rename_streams(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    kept: impl Fn(&InstanceName) -> bool,
) {
    update(tx, name, |row| {
        row.former_names.iter_mut().for_each(|names| names.retain(|of, _| kept(of)));
        row.former_names.take_if(|names| names.is_empty());
    });
}

/// The role change that this entry has begun is for a region.
pub(super) fn set_target_region(tx: &mut Transaction<'_>, name: &ServiceName, region: String) {
    let operation = tx.revision;
    update(tx, name, |row| row.region = Some((operation, region)));
}

/// People have sent the role to another region, whose primary may have no remote standby for a long time.
pub(super) fn suspend_hard_rpo(tx: &mut Transaction<'_>, name: &ServiceName) {
    let grant = tx.revision;
    update(tx, name, |row| row.rpo_lifted = Some(grant));
    tx.audit("rpo.lifted", name.as_str(), "", reason!(rpo_lifted));
}

/// The hard RPO is in force again, or is declared no more.
pub(super) fn end_rpo_suspension(tx: &mut Transaction<'_>, name: &ServiceName) {
    if tx.tables().extras().get(name).is_some_and(|row| row.rpo_lifted.is_some()) {
        update(tx, name, |row| row.rpo_lifted = None);
        tx.audit("rpo.lift_ended", name.as_str(), "", reason!(rpo_lift_ended));
    }
}

/// The row goes with its service.
pub(super) fn remove_extras(tx: &mut Transaction<'_>, name: &ServiceName) {
    update(tx, name, |row| *row = ServiceExtras::default());
}
