//! The leader chooses the relay of each region, and replaces one that dies or lags (protocol.md D20).
//!
//! No standby waits for this. An agent whose relay sends nothing returns to the primary by itself.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, Look};
use crate::agent::SILENT_MS;
use crate::command::{Command, RoleCommand};
use crate::decide::health::Health;
use crate::decide::streams::lags;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::observe::{Observation, Run};
use crate::state::role::relays::Chains;
use crate::time::{Micros, Reading};

/// A new relay gets its own stream within this time, and an agent restarts within it.
const AWAY_FOR: Micros = Micros::from_ms(3_000);
const LAGS_FOR: Micros = Micros::from_ms(10_000);
const LAG_MS: u64 = 5_000;
/// A replaced relay is passed over for so long. On a line that is too slow, each relay lags.
const PASSED_OVER_FOR: Micros = Micros::from_ms(300_000);

#[derive(Clone, Debug, Default)]
pub(super) struct Memory {
    /// Since when each relay has a fault.
    faulty: BTreeMap<InstanceName, Reading>,
    replaced: BTreeMap<InstanceName, Reading>,
}

fn receives(seen: &Observation) -> bool {
    seen.run == Run::Standby
        && seen.receiver.as_ref().is_some_and(|it| it.streams && it.silent_ms < SILENT_MS)
}

impl Health<'_> {
    fn is_behind(&self, seen: &Observation) -> bool {
        self.seen(self.primary).is_some_and(|primary| lags(primary, Some(seen)))
            || seen.position.is_some_and(|at| self.behind_ms(at) >= LAG_MS)
    }
}

impl Look<'_> {
    pub(super) fn relays(&mut self) -> Action {
        let Some((relays, reason)) = self.other_relays() else { return Action::Fine };
        let names = Vec::from_iter(relays.iter().map(InstanceName::as_str)).join(", ");
        let text = format!(
            "{reason}; changing the relays (standbys from which other standbys \
            stream) to [{names}]"
        );
        let command = RoleCommand::ChooseRelays { epoch: self.role.epoch, relays, reason };
        Action::Do(Command::Role(self.name.clone(), command), text)
    }

    /// One change of the relays, with its reason.
    fn other_relays(&mut self) -> Option<(BTreeSet<InstanceName>, Reason)> {
        let state = self.view.state;
        self.spec.policy.relays.filter(|_| self.has_facts)?;
        let (annex, upkeep) = (state.annexes().get(self.name), state.upkeep().get(self.name));
        let chains =
            Chains::of(self.spec, self.role, annex.map(|it| &**it), upkeep.map(|it| &**it))?;
        let health =
            Health::of(self.view, self.name).ok().filter(|it| it.open_role_change().is_none())?;
        let primary = health.seen(health.primary).filter(|it| it.run == Run::Primary)?;
        let chosen = BTreeSet::from_iter(chains.chosen().cloned());
        self.memory.relays.faulty.retain(|it, _| chosen.contains(it));
        // PostgreSQL synchronizes logical slots only to a standby that streams from the primary.
        if primary.gauges.has_failover_slots {
            return (!chosen.is_empty())
                .then(|| (BTreeSet::new(), reason!(relays_and_logical_slots)));
        }
        let regions = BTreeSet::from_iter(self.spec.instances.iter().map(|it| &it.locality.region));
        regions.into_iter().find_map(|region| {
            let is_elsewhere = |it: &InstanceName| {
                self.spec.instance(it).is_some_and(|it| it.locality.region != *region)
            };
            let mut others = chosen.clone();
            others.retain(is_elsewhere);
            let present = chosen.difference(&others).find(|it| self.spec.instance(it).is_some());
            let (next, reason) = self.relay_of(chains, &health, region, present)?;
            others.extend(next);
            Some((others, reason))
        })
    }

    /// `None`: the region keeps its relay, or stays without one.
    fn relay_of(
        &mut self,
        chains: Chains<'_>,
        health: &Health<'_>,
        region: &str,
        present: Option<&InstanceName>,
    ) -> Option<(Option<InstanceName>, Reason)> {
        let (now, Memory { faulty, replaced }) = (self.view.now, &mut self.memory.relays);
        replaced.retain(|_, at| now.since(*at) < PASSED_OVER_FOR);
        let direct =
            |name| health.seen(name).filter(|it| receives(it) && it.follows(health.primary));
        let here = self.spec.instances.iter().filter(|it| it.locality.region == region);
        let ranked = here.filter(|it| Some(&it.name) != present).filter_map(|one| {
            let (name, count) = (&one.name, chains.behind(&one.name).len());
            let seen = health.seen(name).filter(|it| receives(it) && count > 0)?;
            let (is_untried, keeps_up) = (!replaced.contains_key(name), !health.is_behind(seen));
            // A standby behind a relay has yet to show that it reaches the primary.
            (is_untried || direct(name).is_some() && keeps_up)
                .then_some(((keeps_up, count, is_untried, one.priority), std::cmp::Reverse(name)))
        });
        let best = ranked.max().map(|(rank, name)| (rank, name.0.clone()));
        let Some(relay) = present else {
            return Some((Some(best?.1), reason!(region_without_relay, region)));
        };
        let (limit, reason) = match direct(relay) {
            None => (AWAY_FOR, reason!(relay_away, relay)),
            Some(seen) if health.is_behind(seen) && best.is_some() => {
                (LAGS_FOR, reason!(relay_lags, relay))
            }
            Some(_) => {
                faulty.remove(relay);
                let ((keeps_up, count, is_untried, _), other) = best?;
                let is_better = keeps_up && is_untried && count > chains.behind(relay).len();
                return is_better.then(|| (Some(other), reason!(relay_serves_fewer, relay)));
            }
        };
        if now.since(*faulty.entry(relay.clone()).or_insert(now)) < limit {
            return None;
        }
        replaced.insert(relay.clone(), now);
        Some((best.map(|(_, name)| name), reason))
    }
}
