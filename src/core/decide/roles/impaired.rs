//! What conditions of an instance mean for its role: which of them people are told of, and which keep it
//! from being primary.

use super::ReconcilePass;
use super::verdict::{PrimaryDiagnosis, PrimaryVerdict, is_fresh};
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::spec::ReplicationMode;

/// What blocks the writes of a primary that lives, the cause before what follows from it.
const WRITE_BLOCKING_CONDITIONS: [ConditionKind; 5] = [
    ConditionKind::DiskStalled,
    ConditionKind::DiskFull,
    ConditionKind::RpoBlocks,
    ConditionKind::CommitsWait,
    ConditionKind::WritesRefused,
];
/// A primary needs a disk that takes writes. A shared one that stalls is in the way of all instances: a
/// role that went from one to the next would be of no use.
const UNWRITABLE_DISK_CONDITIONS: [ConditionKind; 2] =
    [ConditionKind::DiskStalled, ConditionKind::DiskFull];
/// Temporary files of a large query fill a disk for moments, and go with the query that finds no room.
const DISK_FULL_GRACE_MS: u64 = 15_000;

impl<'l> ReconcilePass<'l> {
    /// Why a primary that stays is not well. Its people have a way out; a failover is none.
    pub(super) fn primary_impairment(&self) -> Option<(PrimaryVerdict, Reason)> {
        let holder = self.role.holder.as_ref()?;
        let say = |found: &InstanceCondition| reason!(about, subject = holder, why = found.detail);
        let shut_out = [ConditionKind::LoginRefused, ConditionKind::ConnectionsFull];
        let blocked = self
            .first_condition(holder, &WRITE_BLOCKING_CONDITIONS)
            .map(|it| (PrimaryVerdict::WritesBlocked, say(it)));
        blocked.or_else(|| {
            let found = self.first_condition(holder, &shut_out)?;
            let why = reason!(agent_shut_out, why = say(found));
            Some((PrimaryVerdict::AgentShutOut, why))
        })
    }

    /// A primary whose disk stays full is replaced by an instance that has room. Where none has, another
    /// primary would be of no use. In lease mode a failover can lose the newest commits, and this primary
    /// still has them: there people decide.
    pub(super) fn escalate_full_disk(&self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        let Some(holder) = self.role.holder.as_ref() else { return finding };
        let full = self.first_condition(holder, &[ConditionKind::DiskFull]);
        let lasts = full.is_some_and(|it| it.since_ms >= DISK_FULL_GRACE_MS);
        let loses_nothing = self.spec.policy.mode == ReplicationMode::Quorum;
        if finding.verdict != PrimaryVerdict::Healthy || !lasts || !loses_nothing {
            return finding;
        }
        let others = self.spec.instances.iter().filter(|one| one.name != *holder);
        match others
            .filter(|one| self.could_take_over(one))
            .any(|one| self.has_writable_disk(&one.name))
        {
            true => {
                let why = reason!(disk_full);
                PrimaryDiagnosis { verdict: PrimaryVerdict::PrimaryStalled, reason: why }
            }
            false => finding,
        }
    }

    /// Whether the disk of the primary has no room.
    pub(super) fn is_primary_disk_full(&self) -> bool {
        let holder = self.role.holder.as_ref();
        holder.is_some_and(|it| self.first_condition(it, &[ConditionKind::DiskFull]).is_some())
    }

    /// Whether an instance can take writes, as far as it says.
    pub(super) fn has_writable_disk(&self, name: &InstanceName) -> bool {
        self.first_condition(name, &UNWRITABLE_DISK_CONDITIONS).is_none()
    }

    fn first_condition(
        &self,
        name: &InstanceName,
        kinds: &[ConditionKind],
    ) -> Option<&'l InstanceCondition> {
        let fact = self.view.facts.latest_report(self.name, name)?;
        let seen = is_fresh(fact, self.view.now).then_some(&fact.observation)?;
        kinds.iter().find_map(|kind| seen.condition(*kind))
    }
}
