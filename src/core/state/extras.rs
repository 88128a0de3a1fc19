//! Stores additional per-service data for which the older row formats have no field, such as each
//! agent's feature level and the target region of a switchover. This module also derives the names
//! of the replication streams. The table is empty below [`SERVICE_EXTRAS_LEVEL`].

use std::collections::{BTreeMap, BTreeSet};

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::ReplicatedState;
use super::journal::Transaction;
use super::moves::ZoneOrRegion;
use super::role::external_source::ExternalPrimaryState;
use super::role::row::ServiceRole;
use super::tables::Tables;
use super::version::{DISRUPTION_PERMITS_LEVEL, SERVICE_EXTRAS_LEVEL};
use crate::cutover::ArchiveTimelineSelector;
use crate::id::{Epoch, Incarnation, InstanceName, Revision, ServiceName};
use crate::reason;
use crate::role::lineage::Lineage;
use crate::spec::ServiceSpec;

/// Maximum length of the instance name within a replication stream name. PostgreSQL keeps 63 bytes
/// of that name, and the tag with its separator takes 17.
const MAX_STREAM_PREFIX_CHARS: usize = 46;

/// Additional replicated data of one service, for which the older row formats have no field.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct ServiceExtras {
    /// The feature level that each agent reported at its most recent start. Agents of older
    /// releases report no level and have no entry.
    #[n(0)]
    pub agent_levels: BTreeMap<InstanceName, u32>,
    /// The id of the most recent failover or switchover that targeted a region, and the name of
    /// that region.
    #[n(1)]
    pub region: Option<(Revision, String)>,
    /// The id of the most recent restore for which an operator chose which WAL history to follow,
    /// and the chosen history.
    #[n(2)]
    pub history: Option<(Revision, ArchiveTimelineSelector)>,
    /// The id of the most recent restore for which an operator chose the backup, and the name of
    /// that backup.
    #[n(3)]
    #[serde(skip)]
    pub backup: Option<(Revision, String)>,
    /// The instances that still replicate under an outdated stream name, each with its disk id and
    /// that name. Renaming a stream interrupts it, so the rename waits for a disruption permit. The
    /// map is `None` rather than empty.
    #[n(4)]
    #[serde(skip)]
    pub former_names: Option<BTreeMap<InstanceName, (u64, String)>>,
    /// The id of the most recent failover that approvers allowed to begin, and the region of its
    /// candidate. See the automatic failover approval rule (H9).
    #[n(5)]
    #[serde(skip)]
    pub allowed: Option<(Revision, String)>,
    /// Revision of the promotion that suspended the hard RPO limit of the recovery point deadline
    /// rule (H7). Reset to `None` when a lease renewal promises that limit again.
    #[n(6)]
    #[serde(skip)]
    pub rpo_lifted: Option<Revision>,
    /// The most recent zone or region outage that a drill has simulated.
    #[n(7)]
    #[serde(skip)]
    pub staged: Option<SimulatedOutage>,
    /// The external primary (not managed by Regent) that the service replicates from, or has taken
    /// over from.
    #[n(8)]
    #[serde(skip)]
    pub outside: Option<Box<ExternalPrimaryState>>,
    /// The recent replication histories, one per promotion, of a non-PostgreSQL database that is
    /// managed through a driver.
    #[n(9)]
    #[serde(skip)]
    pub lineage: Option<Lineage>,
    /// The epoch for which the Raft leader chose relays, and the relay of each region. A relay is
    /// the standby from which the other standbys of its region stream, under the cascading
    /// replication rule (D20).
    #[n(10)]
    #[serde(skip)]
    pub relays: Option<(Epoch, BTreeSet<InstanceName>)>,
}

/// A drill's simulated outage of the primary's zone or region. Under the lossless drill rule (V4),
/// it is carried out as a switchover.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SimulatedOutage {
    /// Operation id of the switchover that moves the primary out of the zone or region.
    #[n(0)]
    pub operation: Revision,
    /// True if the promotion needs an approval, as it would in a real failover.
    #[n(1)]
    pub asks: bool,
    /// The zone or region whose instances must stay stopped. `None` once the drill has moved to its
    /// next step or has ended.
    #[n(2)]
    pub down: Option<ZoneOrRegion>,
}

impl ServiceExtras {
    /// Returns true if this instance's agent reported at least [`SERVICE_EXTRAS_LEVEL`] at its most
    /// recent start.
    pub fn supports_tagged_streams(&self, instance: &InstanceName) -> bool {
        self.agent_supports_level(instance, SERVICE_EXTRAS_LEVEL)
    }

    /// Returns true if this instance's agent reported at least feature level `level` at its most
    /// recent start.
    pub fn agent_supports_level(&self, instance: &InstanceName, level: u32) -> bool {
        self.agent_levels.get(instance).is_some_and(|own| *own >= level)
    }

    /// Returns the region that was requested as the target of this failover or switchover, if any.
    pub fn target_region_of(&self, operation: Revision) -> Option<&str> {
        self.region.as_ref().filter(|(of, _)| *of == operation).map(|(_, region)| region.as_str())
    }

    /// Returns true if a drill that simulates a zone or region outage requires this instance to
    /// stay stopped. Under the lossless drill rule (V4), instances stop only once the candidate has
    /// all WAL of the old primary, and never during a real failover.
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
                fence.kind.is_switchover()
                    && is_inside(holder)
                    && ends.is_some_and(|(own, end)| own.is_at_or_beyond(&end))
            })
    }

    /// Returns the region in which approvers have allowed this failover to promote a standby, if
    /// any.
    pub fn approved_region_of(&self, operation: Revision) -> Option<&str> {
        self.allowed.as_ref().filter(|(of, _)| *of == operation).map(|(_, region)| region.as_str())
    }

    /// Returns the WAL history that an operator chose for this restore, if any.
    pub fn restore_history_of(&self, cutover: Revision) -> Option<ArchiveTimelineSelector> {
        self.history.filter(|(of, _)| *of == cutover).map(|(_, history)| history)
    }

    /// Returns the backup that an operator chose for this restore, if any.
    pub fn restore_backup_of(&self, cutover: Revision) -> Option<&str> {
        self.backup.as_ref().filter(|(of, _)| *of == cutover).map(|(_, backup)| backup.as_str())
    }

    /// Returns the replication stream name of each instance, such as `pg2:5f0c9a41d27e83b6`.
    ///
    /// The tag after the colon differs between clusters, between services, and between an instance
    /// and its replacement host. This implements the replication stream identity rule (D18).
    /// Otherwise a foreign standby with the same name could acknowledge commits that a failover
    /// would then lose.
    ///
    /// Agents of older releases know only the plain instance name, so that name is used while such
    /// an agent runs at either end of the stream. Every other change of a name waits for a permit,
    /// under the disruption permit rule (V1).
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
    /// Returns the state of the service's replication from an external primary, or `None` if the
    /// service follows none or has taken over from it. Coordinators that were restored from a
    /// backup older than the takeover can see that only in the instances' data.
    pub fn external_primary(&self, name: &ServiceName) -> Option<&ExternalPrimaryState> {
        let has_taken_over = self.roles().get(name).is_some_and(|role| role.has_epoch_in_data());
        self.tables.external_primary(name).filter(|_| !has_taken_over)
    }
}

/// Records that the service now has its own primary and no longer follows an external one.
pub(super) fn end_external_replication(tx: &mut Transaction<'_>, name: &ServiceName) {
    update(tx, name, |row| {
        if let Some(it) = &mut row.outside {
            it.request.take_if(|it| !it.approval.is_granted());
            (it.is_taken, it.begun) = (true, None);
        }
    });
}

/// Applies `edit` to a service's extras. If the result equals the default value, the row is
/// deleted.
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

/// Records the feature level of an agent whose start was accepted. `level` is `None` for an agent
/// of an older release. Streams whose names would now gain a tag keep their plain names until a
/// permit allows the rename.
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

/// Returns the disk id and current stream name of each known instance. The map is empty if the
/// service has no primary, or if the feature level is too low for permits.
fn current_stream_names(
    tx: &Transaction<'_>,
    name: &ServiceName,
) -> BTreeMap<InstanceName, (u64, String)> {
    let rows = tx.tables();
    let role = rows.roles().get(name).filter(|_| tx.feature_level() >= DISRUPTION_PERMITS_LEVEL);
    let Some((service, role)) =
        rows.services().get(name).zip(role.filter(|it| it.holder.is_some()))
    else {
        return BTreeMap::new();
    };
    let extras = rows.extras().get(name).cloned().unwrap_or_default();
    let names =
        extras.stream_names(rows.cluster_row().incarnation, &service.spec, role).into_iter();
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

/// Pins the current replication stream names before a new cluster incarnation changes every tag.
/// The streams keep these names until a permit allows the rename.
pub(super) fn pin_stream_names(tx: &mut Transaction<'_>) {
    for name in tx.tables().roles().keys().cloned().collect::<Vec<_>>() {
        keep_former_names(tx, &name, current_stream_names(tx, &name).into_iter());
    }
}

/// Switches each instance for which `kept` returns false from its former replication stream name to
/// the current one.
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

/// Records the target region of the failover or switchover that the current log entry has begun.
pub(super) fn set_target_region(tx: &mut Transaction<'_>, name: &ServiceName, region: String) {
    let operation = tx.revision;
    update(tx, name, |row| row.region = Some((operation, region)));
}

/// Suspends the hard RPO limit after operators or approvers have moved the primary to another
/// region, where it may have no remote standby for a long time.
pub(super) fn suspend_hard_rpo(tx: &mut Transaction<'_>, name: &ServiceName) {
    let grant = tx.revision;
    update(tx, name, |row| row.rpo_lifted = Some(grant));
    tx.audit("rpo.lifted", name.as_str(), "", reason!(rpo_lifted));
}

/// Ends the suspension of the hard RPO limit, because the limit is enforced again or is no longer
/// declared.
pub(super) fn end_rpo_suspension(tx: &mut Transaction<'_>, name: &ServiceName) {
    if tx.tables().extras().get(name).is_some_and(|row| row.rpo_lifted.is_some()) {
        update(tx, name, |row| row.rpo_lifted = None);
        tx.audit("rpo.lift_ended", name.as_str(), "", reason!(rpo_lift_ended));
    }
}

/// Deletes the extras of a service that is being deleted.
pub(super) fn remove_extras(tx: &mut Transaction<'_>, name: &ServiceName) {
    update(tx, name, |row| *row = ServiceExtras::default());
}
