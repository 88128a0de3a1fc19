//! The stop check of the disruption permit rule (V1): if an instance stops or stops streaming now,
//! does its service still accept writes and keep a complete copy besides the primary?
//!
//! The state machine cannot observe replication, so the caller lists the streaming standbys, and
//! the check ignores those that are known to be lost. The Raft leader adds a forecast to the result
//! (`decide::forecast::stop`).

use std::collections::BTreeSet;

use crate::id::{InstanceName, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::SyncSet;
use crate::spec::{ReplicationMode, ServiceSpec};
use crate::state::ReplicatedState;
use crate::state::role::grant_checks::check_promotable;
use crate::state::role::row::ServiceRole;
use crate::state::tables::Tables;
use crate::state::version::STRICT_EVIDENCE_LEVEL;

/// The effect that stopping one instance would have on its service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StopCheckResult {
    /// Writes continue, and a standby with a complete copy remains.
    Safe,
    /// Writes continue, but only the primary has the newest commits. Postponing the stop would not
    /// help.
    Unprotected(Reason),
    /// Writes pause. Postponing the stop would not help.
    Pauses(Reason),
    /// The stop must be postponed for this reason.
    Waits(Reason),
}

impl StopCheckResult {
    /// Returns the one-word form used in the API and in scripts.
    pub const fn as_str(&self) -> &'static str {
        match self {
            Self::Safe => "safe",
            Self::Unprotected(_) => "unprotected",
            Self::Pauses(_) => "pauses",
            Self::Waits(_) => "waits",
        }
    }

    /// Returns the verdict's rank, from 0 for the most permissive to 3 for the strictest.
    pub const fn strictness(&self) -> u8 {
        match self {
            Self::Safe => 0,
            Self::Unprotected(_) => 1,
            Self::Pauses(_) => 2,
            Self::Waits(_) => 3,
        }
    }

    /// Returns the stricter of the two verdicts, or `self` if they are equally strict.
    #[must_use]
    pub fn or_stricter(self, other: Self) -> Self {
        if other.strictness() > self.strictness() { other } else { self }
    }

    /// Returns the explanation: the effect of the stop, or why it must wait.
    pub fn reason(&self) -> Reason {
        match self {
            Self::Safe => reason!(stop_safe),
            Self::Unprotected(why) | Self::Pauses(why) | Self::Waits(why) => why.clone(),
        }
    }
}

impl ReplicatedState {
    /// Checks what stopping `instance` now would do to the service. `streaming` lists all standbys
    /// that stream from the primary, including `instance` if it does.
    pub fn check_instance_stop(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
        streaming: &BTreeSet<InstanceName>,
    ) -> StopCheckResult {
        check_stop(&self.tables, service, instance, streaming)
    }
}

/// True if the instance has a session and is not quarantined.
pub(super) fn is_available(rows: &Tables, role: &ServiceRole, instance: &InstanceName) -> bool {
    let row = role.instances.get(instance);
    row.is_some_and(|row| row.quarantined.is_none() && rows.sessions().contains_key(&row.session))
}

pub(super) fn check_stop(
    rows: &Tables,
    name: &ServiceName,
    instance: &InstanceName,
    streaming: &BTreeSet<InstanceName>,
) -> StopCheckResult {
    let held = rows.roles().get(name).and_then(|role| Some((role, role.holder.as_ref()?)));
    let (Some(service), Some((role, primary))) = (rows.services().get(name), held) else {
        return StopCheckResult::Waits(reason!(stop_without_primary));
    };
    if let Some(fence) = &role.fence {
        return StopCheckResult::Waits(reason!(operation_open, id = fence.operation));
    }
    if instance != primary && !streaming.contains(instance) || is_rule_disabled(Mutant::StopChecked)
    {
        // A standby that is not streaming contributes nothing, so its repair need not wait for
        // other instances.
        return StopCheckResult::Safe;
    }
    let maintenance = rows.maintenance().get(name);
    let permitted = maintenance.and_then(|row| row.permit.as_ref()).map(|permit| &permit.instance);
    let stays = |one: &&InstanceName| {
        ![Some(instance), Some(primary), permitted].contains(&Some(*one))
            && is_available(rows, role, one)
    };
    let is_delayed = |one: &&InstanceName| {
        rows.cluster_row().feature_level >= STRICT_EVIDENCE_LEVEL
            && maintenance.is_some_and(|row| row.settings.is_delayed_standby(one))
    };
    let scene = StopScenario {
        delayed: service.spec.instances.iter().map(|one| &one.name).filter(is_delayed).collect(),
        spec: &service.spec,
        role,
        primary,
        instance,
        remaining_standbys: streaming.iter().filter(stays).collect(),
        never_sync: maintenance.map(|row| row.settings.never_sync_instances()).unwrap_or_default(),
    };
    if instance == primary { scene.check_primary_stop() } else { scene.check_standby_stop() }
}

struct StopScenario<'a> {
    spec: &'a ServiceSpec,
    role: &'a ServiceRole,
    primary: &'a InstanceName,
    instance: &'a InstanceName,
    /// The standbys that continue to stream after the stop.
    remaining_standbys: BTreeSet<&'a InstanceName>,
    never_sync: BTreeSet<&'a InstanceName>,
    /// The delayed standbys. A stop never waits for them, because they resume streaming only after
    /// their whole delay.
    delayed: BTreeSet<&'a InstanceName>,
}

impl StopScenario<'_> {
    fn check_standby_stop(&self) -> StopCheckResult {
        let instance = self.instance;
        let set = self.role.set.as_ref().filter(|set| !set.is_degraded());
        let is_short = |set: &SyncSet| {
            set.members.iter().filter(|it| self.remaining_standbys.contains(it)).count()
                < set.k as usize
        };
        // The primary's commits may still be waiting for an earlier set of synchronous standbys.
        let pauses = set.is_some() && self.role.ack_sets.iter().any(is_short);
        if pauses
            && (self.may_acknowledge(self.primary, instance) || self.role.is_sync_member(instance))
        {
            let helps = |one: &InstanceName| self.may_acknowledge(self.primary, one);
            return self
                .wait_or_accept(helps, StopCheckResult::Pauses(reason!(stop_pauses, instance)));
        }
        let is_remote = |one: &InstanceName| {
            self.spec.remote_promotion_candidates(self.primary).any(|it| it == one)
        };
        if self.spec.policy.placement.hard_rpo_ms().is_some()
            && is_remote(instance)
            && !self.remaining_standbys.iter().any(|one| is_remote(one))
        {
            return self.wait_or_accept(
                is_remote,
                StopCheckResult::Pauses(reason!(stop_pauses_for_rpo, instance)),
            );
        }
        if self.remaining_standbys.is_empty() {
            let primary = self.primary;
            return self.wait_or_accept(
                |_| true,
                StopCheckResult::Unprotected(reason!(stop_last_copy, primary)),
            );
        }
        StopCheckResult::Safe
    }

    /// Checks the stop of the primary. The primary might fail to start again, so a standby must be
    /// able to take over and have enough standbys of its own.
    fn check_primary_stop(&self) -> StopCheckResult {
        let (spec, primary) = (self.spec, self.primary);
        let could_serve = |heir: &&InstanceName| {
            let rest = self.remaining_standbys.iter().copied().filter(|one| one != heir);
            let members = rest.clone().filter(|one| self.may_acknowledge(heir, one)).cloned();
            check_promotable(spec, self.role, heir).is_ok()
                && rest.count() > 0
                && (spec.policy.mode == ReplicationMode::Lease
                    || spec.has_enough_sync_standbys(&spec.policy, heir, &members.collect()))
        };
        let pauses = StopCheckResult::Pauses(reason!(stop_of_primary, primary));
        if self.role.promoted.is_none() {
            StopCheckResult::Waits(reason!(takes_no_writes, name = primary))
        } else if self.remaining_standbys.iter().any(could_serve) && self.is_sync_set_settled() {
            pauses
        } else {
            self.wait_or_accept(|_| true, pauses)
        }
    }

    /// Returns `cost`, or `Waits` while a standby for which `helps` is true is missing or the set
    /// of synchronous standbys is still changing.
    fn wait_or_accept(
        &self,
        helps: impl Fn(&InstanceName) -> bool,
        cost: StopCheckResult,
    ) -> StopCheckResult {
        let is_away = |one: &&InstanceName| {
            ![self.instance, self.primary].contains(one)
                && !self.remaining_standbys.contains(one)
                && !self.delayed.contains(one)
                && helps(one)
        };
        let missing: Vec<_> =
            self.spec.instances.iter().map(|it| &it.name).filter(is_away).collect();
        if !missing.is_empty() {
            StopCheckResult::Waits(reason!(stop_needs, instance = self.instance, missing))
        } else if !self.is_sync_set_settled() {
            StopCheckResult::Waits(reason!(set_changes))
        } else {
            cost
        }
    }

    /// True unless the set of synchronous standbys still has to change to include a remaining
    /// eligible standby, or has not yet received all commits. A degraded set counts as settled.
    fn is_sync_set_settled(&self) -> bool {
        self.role.set.as_ref().is_none_or(|set| {
            let is_placed = |one: &&InstanceName| {
                set.members.contains(*one) || !self.may_acknowledge(self.primary, one)
            };
            set.is_degraded()
                || self.role.only_current_sync_set_matters()
                    && self.remaining_standbys.iter().all(is_placed)
        })
    }

    fn may_acknowledge(&self, primary: &InstanceName, standby: &InstanceName) -> bool {
        !self.never_sync.contains(standby)
            && self.spec.sync_candidates(primary).any(|it| it.name == *standby)
    }
}
