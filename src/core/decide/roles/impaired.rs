//! Decides how an instance's reported conditions, such as a full or stalled disk, affect its role.
//!
//! Most conditions of a primary are only reported to operators, because a failover would not fix
//! them. Disk problems also make an instance unfit for promotion. A disk that stays full causes a
//! failover if that loses no commit and a standby can still write.

use super::ReconcilePass;
use super::verdict::{PrimaryDiagnosis, PrimaryHealthVerdict, is_report_fresh};
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::{ConditionKind, InstanceCondition};
use crate::spec::ReplicationMode;

/// Conditions that block writes on a running primary. Causes are listed before their effects, so
/// that the first match is the root cause.
const WRITE_BLOCKING_CONDITIONS: [ConditionKind; 5] = [
    ConditionKind::DiskStalled,
    ConditionKind::DiskFull,
    ConditionKind::RpoBlocks,
    ConditionKind::CommitsWait,
    ConditionKind::WritesRefused,
];
/// Conditions that make an instance unfit to become primary, because its disk accepts no writes. If
/// shared storage stalls, all instances have the condition, which prevents pointless failovers from
/// one to the next.
const UNWRITABLE_DISK_CONDITIONS: [ConditionKind; 2] =
    [ConditionKind::DiskStalled, ConditionKind::DiskFull];
/// How long a primary's disk must stay full before a failover, in milliseconds. A large query can
/// fill the disk briefly with temporary files, which are removed when that query fails.
const DISK_FULL_GRACE_MS: u64 = 15_000;

impl<'l> ReconcilePass<'l> {
    /// Returns the verdict and reason if the primary's writes are blocked or its agent cannot log
    /// in. These problems are reported for an operator to fix, and do not cause a failover.
    pub(super) fn primary_impairment(&self) -> Option<(PrimaryHealthVerdict, Reason)> {
        let holder = self.role.holder.as_ref()?;
        let say = |found: &InstanceCondition| reason!(about, subject = holder, why = found.detail);
        let shut_out = [ConditionKind::LoginRefused, ConditionKind::ConnectionsFull];
        let blocked = self
            .first_condition(holder, &WRITE_BLOCKING_CONDITIONS)
            .map(|condition| (PrimaryHealthVerdict::WritesBlocked, say(condition)));
        blocked.or_else(|| {
            let found = self.first_condition(holder, &shut_out)?;
            let why = reason!(agent_shut_out, why = say(found));
            Some((PrimaryHealthVerdict::AgentShutOut, why))
        })
    }

    /// Changes a healthy `finding` to `PrimaryStalled` if the primary's disk has stayed full and a
    /// promotable standby can still write. Without such a standby, a failover would not help.
    ///
    /// This applies only in quorum mode. In lease mode a failover can lose the newest commits,
    /// which this primary still has, so an operator decides.
    pub(super) fn escalate_full_disk(&self, finding: PrimaryDiagnosis) -> PrimaryDiagnosis {
        let Some(holder) = self.role.holder.as_ref() else { return finding };
        let full = self.first_condition(holder, &[ConditionKind::DiskFull]);
        let lasts = full.is_some_and(|condition| condition.since_ms >= DISK_FULL_GRACE_MS);
        let loses_nothing = self.spec.policy.mode == ReplicationMode::Quorum;
        if finding.verdict != PrimaryHealthVerdict::Healthy || !lasts || !loses_nothing {
            return finding;
        }
        let others = self.spec.instances.iter().filter(|one| one.name != *holder);
        match others
            .filter(|one| self.could_take_over(one))
            .any(|one| self.has_writable_disk(&one.name))
        {
            true => {
                let why = reason!(disk_full);
                PrimaryDiagnosis { verdict: PrimaryHealthVerdict::PrimaryStalled, reason: why }
            }
            false => finding,
        }
    }

    /// Returns true if the primary's agent has recently reported a full disk.
    pub(super) fn is_primary_disk_full(&self) -> bool {
        let holder = self.role.holder.as_ref();
        holder.is_some_and(|holder| {
            self.first_condition(holder, &[ConditionKind::DiskFull]).is_some()
        })
    }

    /// Returns true unless the instance has recently reported a full or stalled disk.
    pub(super) fn has_writable_disk(&self, name: &InstanceName) -> bool {
        self.first_condition(name, &UNWRITABLE_DISK_CONDITIONS).is_none()
    }

    /// Returns the first condition in `kinds` that the instance reports. Returns `None` if it
    /// reports none of them, or has not reported recently.
    fn first_condition(
        &self,
        name: &InstanceName,
        kinds: &[ConditionKind],
    ) -> Option<&'l InstanceCondition> {
        let fact = self.view.facts.latest_report(self.name, name)?;
        let seen = is_report_fresh(fact, self.view.now).then_some(&fact.observation)?;
        kinds.iter().find_map(|kind| seen.condition(*kind))
    }
}
