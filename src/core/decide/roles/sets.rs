//! The sync set follows the streams (protocol.md D, changing a set): a member that neither streams
//! nor has a live agent is removed, one that streams is added.

use std::collections::BTreeSet;

use super::verdict::is_fresh;
use super::{Action, Look};
use crate::command::{Command, RoleCommand};
use crate::id::InstanceName;
use crate::role::observe::Observation;
use crate::spec::{Mode, TooFewSync};
use crate::time::Micros;

/// How long a member may be away before the set is changed without it (protocol.md D).
pub(super) const SYNC_MEMBER_TIMEOUT: Micros = Micros::from_ms(1_000);

impl Look<'_> {
    pub(super) fn sets(&mut self) -> Action {
        let (Some(set), Some(holder)) = (&self.role.set, &self.role.holder) else {
            return Action::Fine;
        };
        let binds = self.view.state.policy_in_force(self.name);
        let policy = binds.as_ref().unwrap_or(&self.spec.policy);
        if policy.mode != Mode::Quorum || !self.has_facts {
            return Action::Fine;
        }
        let facts = self.view.facts.of(self.name, holder);
        let Some(fact) = facts.filter(|fact| is_fresh(fact, self.view.now)) else {
            return Action::Fine;
        };
        let mut wanted = self.wanted(holder, &fact.observation);
        // One change at a time: the sets of before are covered first. Unless that cannot be, because
        // members that it needs are away: what waits for them would wait for ever.
        // (The degraded set covers nothing: what follows it does.)
        let in_force = fact.observation.set_in_force == Some(set.revision);
        let settled = in_force && (self.role.is_covered() || set.is_degraded());
        let staying = wanted.iter().filter(|name| set.members.contains(*name)).count();
        if !settled && staying >= set.k as usize {
            return Action::Fine;
        }
        let (mut k, least) = self.spec.acknowledgements(policy, holder, &wanted);
        if !self.spec.are_enough(policy, holder, &wanted) {
            match policy.on_too_few_sync {
                // Without another region the standbys near the primary go on protecting it.
                TooFewSync::Degrade if wanted.len() >= least as usize => {
                    k = policy.sync_standbys.min(k).max(least);
                }
                TooFewSync::Degrade => (wanted, k) = (BTreeSet::new(), 0),
                TooFewSync::Block if !set.is_degraded() => return Action::Fine,
                // The policy was changed meanwhile: the set waits for the first standby that comes back.
                TooFewSync::Block => wanted = self.sound(holder),
            }
        }
        if k as usize > wanted.len() {
            return Action::Fine;
        }
        if (&wanted, k) == (&set.members, set.k) {
            return Action::Fine;
        }
        let names: Vec<_> = wanted.iter().map(InstanceName::as_str).collect();
        let text = format!(
            "changing the synchronous standbys from {set} to {k} of \
            [{}]",
            names.join(", ")
        );
        let (service, seen) = (self.name.clone(), set.revision);
        Action::Do(
            Command::Role(service, RoleCommand::ChangeSet { seen, members: wanted, k }),
            text,
        )
    }

    /// Members that are to be: standbys that stream, and members that are away for a moment only.
    fn wanted(&mut self, holder: &InstanceName, seen: &Observation) -> BTreeSet<InstanceName> {
        let now = self.view.now;
        let streaming: BTreeSet<&InstanceName> = self.streaming(seen).collect();
        let mut wanted = BTreeSet::new();
        for name in self.sound(holder) {
            let member = self.role.set.as_ref().is_some_and(|set| set.members.contains(&name));
            if streaming.contains(&name) {
                self.memory.absent.remove(&name);
                wanted.insert(name);
                continue;
            }
            let since = *self.memory.absent.entry(name.clone()).or_insert(now);
            if member && now.since(since) < SYNC_MEMBER_TIMEOUT {
                wanted.insert(name);
            }
        }
        wanted
    }

    /// The standbys that can acknowledge for the holder at all.
    fn sound(&self, holder: &InstanceName) -> BTreeSet<InstanceName> {
        let upkeep = self.view.state.upkeep().get(self.name);
        let barred = upkeep.map(|row| row.settings.never_sync()).unwrap_or_default();
        let sound = |name: &&InstanceName| {
            let row = self.role.instances.get(*name);
            !barred.contains(name) && row.is_some_and(|row| row.quarantined.is_none())
        };
        self.spec.peers(holder).map(|one| &one.name).filter(sound).cloned().collect()
    }

    fn streaming<'o>(&self, seen: &'o Observation) -> impl Iterator<Item = &'o InstanceName> {
        seen.senders.iter().filter(|sender| sender.streams).map(|sender| &sender.to)
    }
}
