//! Detects instances that may have become primary after the backup from which the coordinators were
//! restored.
//!
//! The old coordinators may have run a failover that the restored Raft log does not contain. Regent
//! normally notices this when it compares the data of all instances to choose the first primary.
//! That comparison misses a later primary that was removed from the declaration or got another
//! disk, and the older primary would then restart without the newer commits. The possible later
//! primary rule (G4) requires an approval in that case.

use std::collections::{BTreeMap, BTreeSet};

use super::grant_checks::FailoverEvidence;
use super::row::FormerPrimary;
use crate::id::{Epoch, InstanceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::spec::{EngineKind, OnTooFewSyncStandbys, ReplicationMode, ServiceSpec};

/// Maps each instance that may become primary to the standbys of which at least one would have each
/// of its commits. The set is empty if commits can complete without a standby. The result is stored
/// in `FormerPrimary::promotable`.
pub(super) fn promotable_instances(
    spec: &ServiceSpec,
) -> BTreeMap<InstanceName, BTreeSet<InstanceName>> {
    let commits_wait = spec.policy.mode == ReplicationMode::Quorum
        && spec.policy.on_too_few_sync == OnTooFewSyncStandbys::Block;
    let standbys = |name: &InstanceName| {
        spec.sync_candidates(name).filter(|_| commits_wait).map(|one| one.name.clone()).collect()
    };
    let promotable = spec.instances.iter().filter(|one| spec.can_be_primary(one));
    promotable.map(|one| (one.name.clone(), standbys(&one.name))).collect()
}

impl FormerPrimary {
    /// Returns the id of the disk that the instance `name` had while this former primary was
    /// running, or `None` if no disk was recorded.
    pub(super) fn disk_of(&self, name: &InstanceName) -> Option<u64> {
        if *name == self.instance { Some(self.disk) } else { self.standby_disks.get(name).copied() }
    }
}

impl<'a> FailoverEvidence<'a> {
    /// Returns the instances that may have become primary after the restored backup, and
    /// acknowledged commits of which the reporting instances have no trace. The last known primary
    /// is excluded, because the missing former primary rule (G1) handles it.
    pub fn possible_later_primaries(&self) -> Vec<&'a InstanceName> {
        let former = self.former_primary().filter(|_| !is_rule_disabled(Mutant::LaterPrimaryAsks));
        let Some(former) = former
            .filter(|_| self.role.holder.is_none() && self.spec.engine == EngineKind::Postgres)
        else {
            return Vec::new();
        };
        let is_original = |name: &InstanceName| {
            let row = self.role.instances.get(name).filter(|row| row.data.is_some());
            row.is_some_and(|row| former.disk_of(name).is_none_or(|disk| disk == row.disk))
        };
        // If no instance has data from any earlier epoch, and one has a new database, the operator
        // has deliberately started afresh, and there is nothing to protect.
        let is_new = |epoch| epoch == Epoch::NONE && self.role.has_data_out_of_recovery();
        if self.highest_data_epoch().is_none_or(is_new) {
            return Vec::new();
        }
        let last_known = self.last_known_primary().map(|known| &known.instance);
        let possible = former.promotable.iter().filter(|(name, standbys)| {
            let would_show = !standbys.is_empty() && standbys.iter().all(is_original);
            // A primary's data directory on a different disk stays suspect. It may be an old copy,
            // which would be preferred over standbys with newer data.
            let data = self.role.instances.get(*name).and_then(|row| row.data);
            let is_primary = data.is_some_and(|data| data.out_of_recovery);
            !is_original(name) && (!would_show || is_primary) && Some(*name) != last_known
        });
        possible.map(|(name, _)| name).collect()
    }

    /// Builds a `FormerPrimary` record for an instance that became primary after the restored
    /// backup and now reports from its original disk. Returns `None` if there is no such instance.
    ///
    /// The fence turns that instance into a standby. Without this record, Regent would afterwards
    /// conclude that the latest primary is missing.
    pub(super) fn later_primary_record(&self) -> Option<FormerPrimary> {
        let (former, instance) = (self.former_primary()?, self.reporting_former_primary()?);
        let disk = self.role.instances.get(instance)?.disk;
        let is_copy = former.disk_of(instance).is_some_and(|original| original != disk);
        if is_copy || self.last_known_primary().is_some() {
            return None;
        }
        let mut standby_disks = former.standby_disks.clone();
        standby_disks.insert(former.instance.clone(), former.disk);
        Some(FormerPrimary {
            instance: instance.clone(),
            disk,
            epoch: self.highest_data_epoch()?,
            depends_on: None,
            synchronous: None,
            standby_disks,
            locality: self.spec.instance(instance)?.locality.clone(),
            ..former.clone()
        })
    }
}
