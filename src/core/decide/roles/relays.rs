//! Chooses each region's relay: the standby from which the other standbys of that region stream.
//! See the cascading replication rule (D20).
//!
//! The Raft leader replaces a relay that fails or lags. No standby depends on that decision,
//! because an agent whose relay sends nothing reconnects to the primary automatically.

use std::collections::{BTreeMap, BTreeSet};

use super::{ReconcileAction, ReconcilePass};
use crate::agent::STREAM_SILENT_MS;
use crate::command::{RoleCommand, StateCommand};
use crate::decide::health::ServiceHealth;
use crate::decide::streams::is_lagging;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::observe::{InstanceStatusReport, ServerRunState};
use crate::state::role::relays::RelayTopology;
use crate::time::{ClockReading, Micros};

/// A relay is replaced if it has not streamed directly from the primary for this long. That is
/// enough time for a new relay to connect, or for its agent to restart.
const RELAY_ABSENCE_TIMEOUT: Micros = Micros::from_ms(3_000);
/// A relay is replaced if it has lagged for this long and another standby can take its place.
const RELAY_LAG_TIMEOUT: Micros = Micros::from_ms(10_000);
/// Replication lag, in milliseconds, from which a standby counts as lagging when relays are chosen.
const LAG_THRESHOLD_MS: u64 = 5_000;
/// For this long, a replaced relay is chosen again only if it streams directly from the primary and
/// keeps up. Otherwise the relays would keep alternating on a link that is too slow for any of
/// them.
const REPLACED_RELAY_COOLDOWN: Micros = Micros::from_ms(300_000);

/// The Raft leader's in-memory record of a service's faulty and recently replaced relays.
#[derive(Clone, Debug, Default)]
pub(super) struct RelayHistory {
    /// When each faulty relay was first seen disconnected or lagging.
    faulty_since: BTreeMap<InstanceName, ClockReading>,
    /// When each former relay was replaced.
    replaced_at: BTreeMap<InstanceName, ClockReading>,
}

/// Returns true if the instance is a standby whose stream has delivered a message recently.
fn is_receiving_wal(seen: &InstanceStatusReport) -> bool {
    seen.run_state == ServerRunState::Standby
        && seen
            .receiver
            .as_ref()
            .is_some_and(|receiver| receiver.is_streaming && receiver.silent_ms < STREAM_SILENT_MS)
}

impl ServiceHealth<'_> {
    /// Returns true if the observed standby lags too far behind the primary, in bytes or in time,
    /// to be a good relay.
    fn lags_as_relay(&self, seen: &InstanceStatusReport) -> bool {
        self.fresh_report(self.primary).is_some_and(|primary| is_lagging(primary, Some(seen)))
            || seen.position.is_some_and(|at| self.position_lag_ms(at) >= LAG_THRESHOLD_MS)
    }
}

impl ReconcilePass<'_> {
    /// Proposes a new set of relays if a region's relay should be added, replaced or removed.
    pub(super) fn reconcile_relays(&mut self) -> ReconcileAction {
        let Some((relays, reason)) = self.next_relay_set() else { return ReconcileAction::Fine };
        let names = Vec::from_iter(relays.iter().map(InstanceName::as_str)).join(", ");
        let text = format!(
            "{reason}; changing the relays (standbys from which other standbys \
            stream) to [{names}]"
        );
        let command = RoleCommand::ChooseRelays { epoch: self.role.epoch, relays, reason };
        ReconcileAction::Do(StateCommand::Role(self.name.clone(), command), text)
    }

    /// Returns the new set of relays and the reason for the change, or `None` if no change is due.
    /// Relays are replaced one region at a time.
    fn next_relay_set(&mut self) -> Option<(BTreeSet<InstanceName>, Reason)> {
        let state = self.view.state;
        self.spec.policy.relays.filter(|_| self.has_collected_reports)?;
        let (extras, maintenance) =
            (state.extras().get(self.name), state.maintenance().get(self.name));
        let chains = RelayTopology::of(
            self.spec,
            self.role,
            extras.map(|row| &**row),
            maintenance.map(|row| &**row),
        )?;
        let health = ServiceHealth::of(self.view, self.name)
            .ok()
            .filter(|health| health.role_change_in_progress().is_none())?;
        let primary = health
            .fresh_report(health.primary)
            .filter(|seen| seen.run_state == ServerRunState::Primary)?;
        let chosen = BTreeSet::from_iter(chains.chosen_relays().cloned());
        self.memory.relays.faulty_since.retain(|relay, _| chosen.contains(relay));
        // PostgreSQL synchronizes logical failover slots only to a standby that streams directly
        // from the primary, so such slots rule out relays.
        if primary.gauges.has_failover_slots {
            return (!chosen.is_empty())
                .then(|| (BTreeSet::new(), reason!(relays_and_logical_slots)));
        }
        let regions = BTreeSet::from_iter(
            self.spec.instances.iter().map(|instance| &instance.locality.region),
        );
        regions.into_iter().find_map(|region| {
            let is_elsewhere = |relay: &InstanceName| {
                self.spec
                    .instance(relay)
                    .is_some_and(|instance| instance.locality.region != *region)
            };
            let mut others = chosen.clone();
            others.retain(is_elsewhere);
            let present =
                chosen.difference(&others).find(|relay| self.spec.instance(relay).is_some());
            let (next, reason) = self.choose_region_relay(chains, &health, region, present)?;
            others.extend(next);
            Some((others, reason))
        })
    }

    /// Decides whether `region` should change its relay, which is currently `present`. Returns the
    /// new relay (`None` to have no relay) with the reason, or `None` if nothing should change.
    fn choose_region_relay(
        &mut self,
        chains: RelayTopology<'_>,
        health: &ServiceHealth<'_>,
        region: &str,
        present: Option<&InstanceName>,
    ) -> Option<(Option<InstanceName>, Reason)> {
        let (now, RelayHistory { faulty_since, replaced_at }) =
            (self.view.now, &mut self.memory.relays);
        replaced_at.retain(|_, at| now.since(*at) < REPLACED_RELAY_COOLDOWN);
        let direct = |name| {
            health
                .fresh_report(name)
                .filter(|seen| is_receiving_wal(seen) && seen.is_following(health.primary))
        };
        let here = self.spec.instances.iter().filter(|instance| instance.locality.region == region);
        let ranked = here.filter(|instance| Some(&instance.name) != present).filter_map(|one| {
            let (name, count) = (&one.name, chains.downstream_standbys(&one.name).len());
            let seen =
                health.fresh_report(name).filter(|seen| is_receiving_wal(seen) && count > 0)?;
            let (is_untried, keeps_up) =
                (!replaced_at.contains_key(name), !health.lags_as_relay(seen));
            // A recently replaced relay must first show that it streams directly from the primary
            // and keeps up. Streaming through another relay does not prove that it can reach the
            // primary.
            (is_untried || direct(name).is_some() && keeps_up)
                .then_some(((keeps_up, count, is_untried, one.priority), std::cmp::Reverse(name)))
        });
        let best = ranked.max().map(|(rank, name)| (rank, name.0.clone()));
        let Some(relay) = present else {
            return Some((Some(best?.1), reason!(region_without_relay, region)));
        };
        let (limit, reason) = match direct(relay) {
            None => (RELAY_ABSENCE_TIMEOUT, reason!(relay_away, relay)),
            Some(seen) if health.lags_as_relay(seen) && best.is_some() => {
                (RELAY_LAG_TIMEOUT, reason!(relay_lags, relay))
            }
            Some(_) => {
                faulty_since.remove(relay);
                let ((keeps_up, count, is_untried, _), other) = best?;
                let is_better =
                    keeps_up && is_untried && count > chains.downstream_standbys(relay).len();
                return is_better.then(|| (Some(other), reason!(relay_serves_fewer, relay)));
            }
        };
        if now.since(*faulty_since.entry(relay.clone()).or_insert(now)) < limit {
            return None;
        }
        replaced_at.insert(relay.clone(), now);
        Some((best.map(|(_, name)| name), reason))
    }
}
