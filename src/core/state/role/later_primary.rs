//! A primary that the restored log does not know (protocol.md G4).
//!
//! The old coordinators may have failed over after the state from which the log was restored. The first
//! grant notices that by comparing the data of all instances, so it cannot notice it if the later primary
//! was removed from the declaration, or replaced by another disk.

use std::collections::{BTreeMap, BTreeSet};

use super::grant_checks::FailoverEvidence;
use super::row::FormerPrimary;
use crate::id::{Epoch, InstanceName};
use crate::mutant::{Mutant, leaves_out};
use crate::spec::{EngineKind, ReplicationMode, ServiceSpec, TooFewSync};

/// The value of [`FormerPrimary::promotable`] for this declaration.
pub(super) fn promotable_instances(
    spec: &ServiceSpec,
) -> BTreeMap<InstanceName, BTreeSet<InstanceName>> {
    let commits_wait = spec.policy.mode == ReplicationMode::Quorum
        && spec.policy.on_too_few_sync == TooFewSync::Block;
    let standbys = |name: &InstanceName| {
        spec.sync_candidates(name).filter(|_| commits_wait).map(|one| one.name.clone()).collect()
    };
    let promotable = spec.instances.iter().filter(|one| spec.can_be_primary(one));
    promotable.map(|one| (one.name.clone(), standbys(&one.name))).collect()
}

impl FormerPrimary {
    /// The disk that an instance had under this primary.
    pub(super) fn disk_of(&self, name: &InstanceName) -> Option<u64> {
        if *name == self.instance { Some(self.disk) } else { self.standby_disks.get(name).copied() }
    }
}

impl<'a> FailoverEvidence<'a> {
    /// The instances that may have acknowledged commits as a later primary, without any trace in the data
    /// that the reporting instances have. The last known primary is not among them, because G1 covers it.
    pub fn possible_later_primaries(&self) -> Vec<&'a InstanceName> {
        let former = self.former_primary().filter(|_| !leaves_out(Mutant::LaterPrimaryAsks));
        let Some(former) = former
            .filter(|_| self.role.holder.is_none() && self.spec.engine == EngineKind::Postgres)
        else {
            return Vec::new();
        };
        let is_original = |name: &InstanceName| {
            let row = self.role.instances.get(name).filter(|row| row.data.is_some());
            row.is_some_and(|row| former.disk_of(name).is_none_or(|disk| disk == row.disk))
        };
        // An operator who starts again without any of the former data has chosen that.
        if self.highest_data_epoch() <= Some(Epoch::NONE) {
            return Vec::new();
        }
        let last_known = self.last_known_primary().map(|known| &known.instance);
        let possible = former.promotable.iter().filter(|(name, standbys)| {
            let would_show = !standbys.is_empty() && standbys.iter().all(is_original);
            // A primary's data on another disk may be an old copy, which would win over newer standbys.
            let data = self.role.instances.get(*name).and_then(|row| row.data);
            let is_primary = data.is_some_and(|it| it.out_of_recovery);
            !is_original(name) && (!would_show || is_primary) && Some(*name) != last_known
        });
        possible.map(|(name, _)| name).collect()
    }

    /// The record of a later primary that reports from its original disk. The fence turns its data into a
    /// standby's, so without this record it would afterwards count as a primary that does not report.
    pub(super) fn later_primary_record(&self) -> Option<FormerPrimary> {
        let (former, instance) = (self.former_primary()?, self.returned_primary()?);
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
