//! Keeps the set of synchronous standbys in line with the standbys that actually stream from the
//! primary, in quorum mode.
//!
//! A member that has not streamed for `SYNC_MEMBER_TIMEOUT` is removed, and an eligible standby
//! that streams is added. If too few standbys remain, the `on_too_few_sync` policy decides whether
//! commits block or continue with less protection. The Raft leader only proposes the new set; the
//! primary's agent applies it under the sync set transition rule (D7).

use std::collections::BTreeSet;

use super::verdict::is_report_fresh;
use super::{ReconcileAction, ReconcilePass};
use crate::command::{RoleCommand, StateCommand};
use crate::id::InstanceName;
use crate::role::observe::InstanceStatusReport;
use crate::spec::{OnTooFewSyncStandbys, ReplicationMode};
use crate::time::Micros;

/// How long a synchronous standby may go without streaming before it is removed from the set.
pub(super) const SYNC_MEMBER_TIMEOUT: Micros = Micros::from_ms(1_000);

impl ReconcilePass<'_> {
    /// Proposes a new set of synchronous standbys if the current set no longer matches the standbys
    /// that stream.
    pub(super) fn reconcile_sync_set(&mut self) -> ReconcileAction {
        let (Some(set), Some(holder)) = (&self.role.set, &self.role.holder) else {
            return ReconcileAction::Fine;
        };
        let policy_in_force = self.view.state.policy_in_force(self.name);
        let policy = policy_in_force.as_ref().unwrap_or(&self.spec.policy);
        if policy.mode != ReplicationMode::Quorum || !self.has_collected_reports {
            return ReconcileAction::Fine;
        }
        let facts = self.view.facts.latest_report(self.name, holder);
        let Some(fact) = facts.filter(|fact| is_report_fresh(fact, self.view.now)) else {
            return ReconcileAction::Fine;
        };
        let mut desired = self.desired_sync_standbys(holder, &fact.observation);
        // Make one change at a time: wait until the current set is in force and has replicated the
        // commits of the earlier sets. The exception is when too few of its members remain, because
        // that wait would never end. A degraded set, which waits for no standby, cannot confirm
        // earlier commits, so it only has to be in force.
        let in_force = fact.observation.active_sync_set == Some(set.revision);
        let is_settled =
            in_force && (self.role.only_current_sync_set_matters() || set.is_degraded());
        let remaining_count = desired.iter().filter(|name| set.members.contains(*name)).count();
        if !is_settled && remaining_count >= set.k as usize {
            return ReconcileAction::Fine;
        }
        let (mut k, min_acks) = self.spec.required_acks(policy, holder, &desired);
        if !self.spec.has_enough_sync_standbys(policy, holder, &desired) {
            match policy.on_too_few_sync {
                // Only the remote region is missing, so the standbys in the primary's region keep
                // acknowledging commits.
                OnTooFewSyncStandbys::Degrade if desired.len() >= min_acks as usize => {
                    k = policy.sync_standbys.min(k).max(min_acks);
                }
                OnTooFewSyncStandbys::Degrade => (desired, k) = (BTreeSet::new(), 0),
                OnTooFewSyncStandbys::Block if !set.is_degraded() => return ReconcileAction::Fine,
                // The set is degraded, but the policy has since changed to blocking. List all
                // eligible standbys, so that commits wait for whichever returns first.
                OnTooFewSyncStandbys::Block => desired = self.eligible_sync_standbys(holder),
            }
        }
        if k as usize > desired.len() {
            return ReconcileAction::Fine;
        }
        if desired == set.members && k == set.k {
            return ReconcileAction::Fine;
        }
        let names: Vec<_> = desired.iter().map(InstanceName::as_str).collect();
        let text = format!(
            "changing the synchronous standbys from {set} to {k} of \
            [{}]",
            names.join(", ")
        );
        let command = RoleCommand::ChangeSet { seen: set.revision, members: desired, k };
        ReconcileAction::Do(StateCommand::Role(self.name.clone(), command), text)
    }

    /// Returns the standbys that should be synchronous: eligible standbys that stream, plus current
    /// members that stopped streaming less than `SYNC_MEMBER_TIMEOUT` ago.
    fn desired_sync_standbys(
        &mut self,
        holder: &InstanceName,
        seen: &InstanceStatusReport,
    ) -> BTreeSet<InstanceName> {
        let now = self.view.now;
        let streaming: BTreeSet<&InstanceName> = self.streaming_standbys(seen).collect();
        let mut desired = BTreeSet::new();
        for name in self.eligible_sync_standbys(holder) {
            let is_member = self.role.set.as_ref().is_some_and(|set| set.members.contains(&name));
            if streaming.contains(&name) {
                self.memory.absent_sync_standbys.remove(&name);
                desired.insert(name);
                continue;
            }
            let since = *self.memory.absent_sync_standbys.entry(name.clone()).or_insert(now);
            if is_member && now.since(since) < SYNC_MEMBER_TIMEOUT {
                desired.insert(name);
            }
        }
        desired
    }

    /// Returns the standbys that may acknowledge commits for the primary `holder`: those in its
    /// synchronous replication scope that are neither quarantined nor excluded by their settings.
    fn eligible_sync_standbys(&self, holder: &InstanceName) -> BTreeSet<InstanceName> {
        let maintenance = self.view.state.maintenance().get(self.name);
        let never_sync =
            maintenance.map(|row| row.settings.never_sync_instances()).unwrap_or_default();
        let is_eligible = |name: &&InstanceName| {
            let row = self.role.instances.get(*name);
            !never_sync.contains(name) && row.is_some_and(|row| row.quarantined.is_none())
        };
        self.spec
            .sync_candidates(holder)
            .map(|peer| &peer.name)
            .filter(is_eligible)
            .cloned()
            .collect()
    }

    fn streaming_standbys<'o>(
        &self,
        seen: &'o InstanceStatusReport,
    ) -> impl Iterator<Item = &'o InstanceName> {
        seen.senders.iter().filter(|sender| sender.is_streaming).map(|sender| &sender.standby)
    }
}
