//! The sync set follows the streams (protocol.md D, changing a set): a member that neither streams
//! nor has a live agent is removed, one that streams is added.

use std::collections::BTreeSet;

use super::verdict::is_fresh;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::InstanceName;
use crate::role::observe::Observation;
use crate::spec::{ReplicationMode, TooFewSync};
use crate::time::Micros;

/// How long a member may be away before the set is changed without it (protocol.md D).
pub(super) const SYNC_MEMBER_TIMEOUT: Micros = Micros::from_ms(1_000);

impl ReconcilePass<'_> {
    pub(super) fn reconcile_sync_set(&mut self) -> ReconcileAction {
        let (Some(set), Some(holder)) = (&self.role.set, &self.role.holder) else {
            return ReconcileAction::Fine;
        };
        let binds = self.view.state.policy_in_force(self.name);
        let policy = binds.as_ref().unwrap_or(&self.spec.policy);
        if policy.mode != ReplicationMode::Quorum || !self.has_collected_reports {
            return ReconcileAction::Fine;
        }
        let facts = self.view.facts.latest_report(self.name, holder);
        let Some(fact) = facts.filter(|fact| is_fresh(fact, self.view.now)) else {
            return ReconcileAction::Fine;
        };
        let mut desired = self.desired_sync_standbys(holder, &fact.observation);
        // One change at a time: the sets of before are covered first. Unless that cannot be, because
        // members that it needs are away: what waits for them would wait for ever.
        // (The degraded set covers nothing: what follows it does.)
        let in_force = fact.observation.active_sync_set == Some(set.revision);
        let settled = in_force && (self.role.is_covered() || set.is_degraded());
        let staying = desired.iter().filter(|name| set.members.contains(*name)).count();
        if !settled && staying >= set.k as usize {
            return ReconcileAction::Fine;
        }
        let (mut k, least) = self.spec.required_acks(policy, holder, &desired);
        if !self.spec.has_enough_sync_standbys(policy, holder, &desired) {
            match policy.on_too_few_sync {
                // Without another region the standbys near the primary go on protecting it.
                TooFewSync::Degrade if desired.len() >= least as usize => {
                    k = policy.sync_standbys.min(k).max(least);
                }
                TooFewSync::Degrade => (desired, k) = (BTreeSet::new(), 0),
                TooFewSync::Block if !set.is_degraded() => return ReconcileAction::Fine,
                // The policy was changed meanwhile: the set waits for the first standby that comes back.
                TooFewSync::Block => desired = self.eligible_sync_standbys(holder),
            }
        }
        if k as usize > desired.len() {
            return ReconcileAction::Fine;
        }
        if (&desired, k) == (&set.members, set.k) {
            return ReconcileAction::Fine;
        }
        let names: Vec<_> = desired.iter().map(InstanceName::as_str).collect();
        let text = format!(
            "changing the synchronous standbys from {set} to {k} of \
            [{}]",
            names.join(", ")
        );
        let (service, seen) = (self.name.clone(), set.revision);
        ReconcileAction::Do(
            StateCommand::Role(service, RoleCommand::ChangeSet { seen, members: desired, k }),
            text,
        )
    }

    /// Members that are to be: standbys that stream, and members that are away for a moment only.
    fn desired_sync_standbys(
        &mut self,
        holder: &InstanceName,
        seen: &Observation,
    ) -> BTreeSet<InstanceName> {
        let now = self.view.now;
        let streaming: BTreeSet<&InstanceName> = self.streaming_standbys(seen).collect();
        let mut desired = BTreeSet::new();
        for name in self.eligible_sync_standbys(holder) {
            let member = self.role.set.as_ref().is_some_and(|set| set.members.contains(&name));
            if streaming.contains(&name) {
                self.memory.absent_sync_standbys.remove(&name);
                desired.insert(name);
                continue;
            }
            let since = *self.memory.absent_sync_standbys.entry(name.clone()).or_insert(now);
            if member && now.since(since) < SYNC_MEMBER_TIMEOUT {
                desired.insert(name);
            }
        }
        desired
    }

    /// The standbys that can acknowledge for the holder at all.
    fn eligible_sync_standbys(&self, holder: &InstanceName) -> BTreeSet<InstanceName> {
        let maintenance = self.view.state.maintenance().get(self.name);
        let barred = maintenance.map(|row| row.settings.never_sync()).unwrap_or_default();
        let sound = |name: &&InstanceName| {
            let row = self.role.instances.get(*name);
            !barred.contains(name) && row.is_some_and(|row| row.quarantined.is_none())
        };
        self.spec.sync_candidates(holder).map(|one| &one.name).filter(sound).cloned().collect()
    }

    fn streaming_standbys<'o>(
        &self,
        seen: &'o Observation,
    ) -> impl Iterator<Item = &'o InstanceName> {
        seen.senders.iter().filter(|sender| sender.is_streaming).map(|sender| &sender.standby)
    }
}
