//! The leader's memory of hot facts: the newest observation of each instance, and whether its agent
//! is connected. A new leader starts with none and decides nothing until fresh ones have come.

use std::collections::BTreeMap;

use super::replay::{LAGGING_BYTES, ReplayRate, ReplayStallDetector, ReplayTime};
use crate::agent::idle_polling::{
    SILENT_AFTER, STANDBY_IDLE_INTERVAL, TICK_INTERVAL, WAKE_UP_TIMEOUT,
};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::role::lineage::DataExtent;
use crate::role::observe::{Observation, ServerRunState};
use crate::role::{CompletenessProof, DataLoss, Position};
use crate::time::{ClockReading, Micros};

/// What is known of one instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceFact {
    /// What its agent said last.
    pub observation: Observation,
    /// When that reached a node, on this leader's clock: a relay's delay is subtracted.
    pub received_at: ClockReading,
    /// Since when its agent's stream is gone; `None`: it is there.
    pub disconnected_at: Option<ClockReading>,
    /// When the leader first called the agent after that report.
    pub wake_sent_at: Option<ClockReading>,
}

/// What is known of all.
#[derive(Clone, Debug, Default)]
pub struct LeaderFacts {
    rows: BTreeMap<ServiceName, ServiceFacts>,
    routers: BTreeMap<ServiceName, RouterProgress>,
    /// How often something new was heard, of any service.
    change_count: u64,
    /// Each service, by the count at its last news.
    services_by_change: BTreeMap<u64, ServiceName>,
}

/// What is known of one service.
#[derive(Clone, Debug, Default)]
struct ServiceFacts {
    instances: BTreeMap<InstanceName, InstanceFact>,
    /// The standbys that have WAL to replay.
    replays: BTreeMap<InstanceName, ReplayRate>,
    /// The same standbys, and those with a small backlog.
    standstills: BTreeMap<InstanceName, ReplayStallDetector>,
    /// See [`Facts::commits_wait`].
    commits_wait: BTreeMap<InstanceName, bool>,
    /// The last known position of each server whose newest report has none.
    former_positions: BTreeMap<InstanceName, Position>,
    /// The highest position that each instance has reported, and when it last rose.
    advances: BTreeMap<InstanceName, (Position, Option<ClockReading>)>,
    /// When this leader got the first report of any instance.
    first_report_at: Option<ClockReading>,
    /// The count of [`Facts::news`] at its last news.
    last_change: u64,
}

impl ServiceFacts {
    /// A server that has crashed reports no lowered setting any more, so its last answer is kept.
    fn record_commit_mode(&mut self, instance: &InstanceName, seen: &Observation) {
        match seen.run_state {
            ServerRunState::Primary if seen.position.is_some() => {
                self.commits_wait.insert(instance.clone(), seen.sync_commit_tampering.is_empty());
            }
            // The agent cannot query its server, so it would not notice a lowered setting.
            ServerRunState::Primary => {
                self.commits_wait.retain(|name, waits| name != instance || !*waits)
            }
            ServerRunState::Standby | ServerRunState::Rebuilding => {
                _ = self.commits_wait.remove(instance)
            }
            ServerRunState::Down | ServerRunState::Starting | ServerRunState::Stopping => {}
        }
    }

    /// Must be called before `seen` replaces the previous report.
    fn record_advance(&mut self, instance: &InstanceName, seen: &Observation, heard: ClockReading) {
        let Some(position) = seen.position else { return };
        // The primary may have reported this position already (`advance_standbys`).
        let previous = self.instances.get(instance).and_then(|it| it.observation.position);
        let is_known = previous.is_some_and(|it| it.covers(&position));
        match self.advances.get_mut(instance) {
            Some((highest, _)) if is_known || highest.covers(&position) => {}
            Some(advance) => *advance = (position, Some(heard)),
            None => _ = self.advances.insert(instance.clone(), (position, None)),
        }
    }

    /// A primary reports how far its standbys have flushed. Without that, a resting standby would seem to lag
    /// by the age of its report.
    fn advance_standbys(&mut self, primary: &InstanceName, seen: &Observation) {
        for sender in seen.senders.iter().filter(|it| it.is_streaming) {
            let Some(InstanceFact { observation: own, .. }) =
                self.instances.get_mut(&sender.standby)
            else {
                continue;
            };
            let follows =
                own.receiver.as_ref().is_some_and(|it| it.upstream.as_ref() == Some(primary));
            if let Some(position) =
                own.position.as_mut().filter(|_| follows && own.idle_interval_ms > 0)
            {
                position.end = position.end.max(sender.flush_lsn);
            }
        }
    }
}

/// The routers that follow the routes of a service, at any node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouterProgress {
    /// The newest revision that each of them has applied.
    pub applied: Vec<Revision>,
    /// Nodes that did not answer: their routers are not known.
    pub silent_coordinators: usize,
}

impl RouterProgress {
    /// How many have applied what was decided at `revision`.
    pub fn applied_count(&self, revision: Revision) -> usize {
        self.applied.iter().filter(|applied| **applied >= revision).count()
    }

    /// Whether that share of them has, in percent.
    pub fn has_share_applied(&self, revision: Revision, percent: u32) -> bool {
        let (all, have) = (self.applied.len() as u64, self.applied_count(revision) as u64);
        self.silent_coordinators == 0 && have * 100 >= all * u64::from(percent)
    }
}

impl LeaderFacts {
    /// A copy of the reports of one service.
    #[must_use]
    pub fn copy_for_service(&self, service: &ServiceName) -> Self {
        let own =
            self.rows.get_key_value(service).map(|(name, known)| (name.clone(), known.clone()));
        Self { rows: own.into_iter().collect(), ..Self::default() }
    }

    /// The time that a standby needs for the WAL that it has not replayed, at its recent rate. `None`: it
    /// has next to none, or its replay does not advance.
    pub fn replay_ms(&self, service: &ServiceName, instance: &InstanceName) -> Option<u64> {
        let bytes = self.latest_report(service, instance)?.observation.replay_lag_bytes;
        self.rows.get(service)?.replays.get(instance)?.estimate_ms(bytes)
    }

    /// The same time for a forecast, which must tell a short replay from one that may never end.
    pub(super) fn replay_time(&self, service: &ServiceName, instance: &InstanceName) -> ReplayTime {
        let standstill = self.rows.get(service).and_then(|known| known.standstills.get(instance));
        let bytes = self
            .latest_report(service, instance)
            .map_or(0, |fact| fact.observation.replay_lag_bytes);
        match (self.replay_ms(service, instance), standstill) {
            // One record can take many seconds, so an earlier rate is still the best estimate.
            (Some(ms), _) => ReplayTime::Ms(ms),
            (None, Some(it)) if it.has_stalled || bytes >= LAGGING_BYTES => ReplayTime::Unknown,
            (None, _) => ReplayTime::Ms(0),
        }
    }

    /// When this leader first heard of the newest WAL position of an instance. `None`: it has not seen that
    /// position advance.
    pub fn advanced_at(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<ClockReading> {
        self.rows.get(service)?.advances.get(instance)?.1
    }

    /// Whether all commits of a primary waited for its sync set, by the last report in which it ran.
    /// `None`: this leader has no such report, or the agent could not query the server.
    pub fn commits_wait(&self, service: &ServiceName, primary: &InstanceName) -> Option<bool> {
        self.rows.get(service)?.commits_wait.get(primary).copied()
    }

    /// The loss to name for a role change away from `primary`, for which the log has computed `loss`. The
    /// receipts of standbys prove nothing about commits that did not wait for them, for example under
    /// `synchronous_commit = off`. So the loss is unknown if the primary has reported such commits. The log
    /// knows that too, except below feature level 20 and for a report that arrives after the fence.
    pub fn loss_to_declare(
        &self,
        service: &ServiceName,
        primary: &InstanceName,
        complete: CompletenessProof,
        loss: DataLoss,
    ) -> DataLoss {
        let skipped_standbys = self.commits_wait(service, primary) == Some(false);
        if complete == CompletenessProof::Recruits && skipped_standbys {
            DataLoss::default()
        } else {
            loss
        }
    }

    /// An observation arrived; `age` is how long relays had it.
    pub fn record_observation(
        &mut self,
        service: &ServiceName,
        instance: &InstanceName,
        observation: Observation,
        age: Micros,
        now: ClockReading,
    ) {
        let received_at = now.minus(age);
        let known = self.rows.entry(service.clone()).or_default();
        known.first_report_at.get_or_insert(now);
        known.advance_standbys(instance, &observation);
        if known
            .instances
            .get(instance)
            .is_none_or(|fact| fact.received_at.since(received_at) == Micros(0))
        {
            known.record_commit_mode(instance, &observation);
            known.record_advance(instance, &observation, received_at);
        }
        match ReplayRate::after_report(known.replays.get(instance), &observation, received_at) {
            Some(replay_rate) => drop(known.replays.insert(instance.clone(), replay_rate)),
            None => drop(known.replays.remove(instance)),
        }
        match ReplayStallDetector::after_report(
            known.standstills.get(instance),
            &observation,
            received_at,
        ) {
            Some(standstill) => drop(known.standstills.insert(instance.clone(), standstill)),
            None => drop(known.standstills.remove(instance)),
        }
        let is_news = match known.instances.get_mut(instance) {
            Some(fact) if fact.received_at.since(received_at) > Micros(0) => false,
            Some(fact) => {
                // What a relay still had from before the break does not undo it.
                let disconnected_at =
                    fact.disconnected_at.filter(|at| at.since(received_at) > Micros(0));
                let is_news = observation.has_significant_change(&fact.observation)
                    || disconnected_at != fact.disconnected_at;
                let wake_sent_at = fact.wake_sent_at.filter(|at| received_at.is_before(*at));
                match [&fact.observation, &observation]
                    .map(|it| it.position.map(DataExtent::from_position))
                {
                    [Some(DataExtent::Known(was)), None | Some(DataExtent::Unknown)] => {
                        known.former_positions.insert(instance.clone(), was);
                    }
                    [_, None | Some(DataExtent::Unknown)] => {}
                    _ => _ = known.former_positions.remove(instance),
                }
                *fact = InstanceFact { observation, received_at, disconnected_at, wake_sent_at };
                is_news
            }
            None => {
                let fact = InstanceFact {
                    observation,
                    received_at,
                    disconnected_at: None,
                    wake_sent_at: None,
                };
                known.instances.insert(instance.clone(), fact);
                true
            }
        };
        if is_news {
            self.record_change(service);
        }
    }

    /// The leader calls the agents of a service (Q3).
    pub fn record_wake_call(&mut self, service: &ServiceName, now: ClockReading) {
        let known = self.rows.get_mut(service).into_iter();
        for fact in known.flat_map(|known| known.instances.values_mut()) {
            fact.wake_sent_at.get_or_insert(now);
        }
    }

    /// The agent's stream ended or broke.
    pub fn record_disconnect(
        &mut self,
        service: &ServiceName,
        instance: &InstanceName,
        now: ClockReading,
    ) {
        let Some(known) = self.rows.get_mut(service) else { return };
        if let Some(fact) =
            known.instances.get_mut(instance).filter(|fact| fact.disconnected_at.is_none())
        {
            fact.disconnected_at = Some(now);
            self.record_change(service);
        }
    }

    fn record_change(&mut self, service: &ServiceName) {
        let Some(known) = self.rows.get_mut(service) else { return };
        self.change_count += 1;
        let name = self
            .services_by_change
            .remove(&std::mem::replace(&mut known.last_change, self.change_count));
        self.services_by_change.insert(self.change_count, name.unwrap_or_else(|| service.clone()));
    }

    /// The services with news since [`Self::news`] was `count`.
    pub(super) fn services_changed_since(&self, count: u64) -> impl Iterator<Item = &ServiceName> {
        self.services_by_change.range(count.saturating_add(1)..).map(|(_, name)| name)
    }

    /// Whether another instance reports that the host of this one refuses its connections.
    pub fn is_refused(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
        now: ClockReading,
    ) -> bool {
        let fresh = self.service_reports(service).filter(|fact| is_fresh(fact, now));
        fresh
            .flat_map(|it| &it.observation.peer_probes)
            .any(|it| it.instance == *instance && it.refused)
    }

    /// Rises with each word that changes more than positions and ages.
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// The same, for one service.
    pub(super) fn last_change_of(&self, service: &ServiceName) -> u64 {
        self.rows.get(service).map_or(0, |known| known.last_change)
    }

    /// What is known of each instance of a service.
    pub(super) fn service_reports(
        &self,
        service: &ServiceName,
    ) -> impl Iterator<Item = &InstanceFact> {
        self.rows.get(service).into_iter().flat_map(|known| known.instances.values())
    }

    /// For how long an agent has not reported, while this leader could have heard it.
    pub fn silent_for(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
        now: ClockReading,
    ) -> Micros {
        let heard = self.latest_report(service, instance).map(|fact| fact.received_at);
        let since = heard.or_else(|| self.rows.get(service)?.first_report_at);
        since.map_or(Micros(0), |since| now.since(since))
    }

    /// What is known of one instance.
    pub fn latest_report(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<&InstanceFact> {
        self.rows.get(service)?.instances.get(instance)
    }

    /// The newest position that this leader has seen of a server behind a driver, unless the server has been
    /// empty since. It survives a restart that makes the position unknown (N15).
    pub fn last_known_position(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<Position> {
        match self
            .latest_report(service, instance)?
            .observation
            .position
            .map(DataExtent::from_position)
        {
            Some(DataExtent::Known(position)) => Some(position),
            _ => self.rows.get(service)?.former_positions.get(instance).copied(),
        }
    }

    /// The standby through which `seen` gets the WAL of `primary` (D20).
    pub fn relay_of<'o>(
        &self,
        service: &ServiceName,
        seen: &'o Observation,
        primary: &InstanceName,
    ) -> Option<&'o InstanceName> {
        let from = seen
            .receiver
            .as_ref()?
            .upstream
            .as_ref()
            .filter(|it| *it != primary && seen.is_following(it))?;
        self.latest_report(service, from)?.observation.is_following(primary).then_some(from)
    }

    /// Whether `seen` streams from `primary`, or from a relay that does.
    pub fn receives_wal_from(
        &self,
        service: &ServiceName,
        seen: &Observation,
        primary: &InstanceName,
    ) -> bool {
        seen.is_following(primary) || self.relay_of(service, seen, primary).is_some()
    }

    /// The routers that follow the routes of a service now.
    pub fn record_routers(&mut self, service: &ServiceName, routers: RouterProgress) {
        self.routers.insert(service.clone(), routers);
    }

    /// The routers that follow the routes of a service; `None`: not asked for yet.
    pub fn routers(&self, service: &ServiceName) -> Option<&RouterProgress> {
        self.routers.get(service)
    }

    /// Only the routers of these services are waited for from here on.
    pub fn retain_routers(&mut self, is_awaited: impl Fn(&ServiceName) -> bool) {
        self.routers.retain(|service, _| is_awaited(service));
    }

    /// Another node leads: what is known here is forgotten.
    pub fn clear(&mut self) {
        self.rows.clear();
        self.services_by_change.clear();
        self.routers.clear();
    }

    /// A service is gone.
    pub fn forget(&mut self, service: &ServiceName) {
        if let Some(known) = self.rows.remove(service) {
            self.services_by_change.remove(&known.last_change);
        }
        self.routers.remove(service);
    }
}

impl InstanceFact {
    /// How long ago it was heard.
    pub fn age(&self, now: ClockReading) -> Micros {
        now.since(self.received_at)
    }

    /// The age above which the agent is silent. A rest adds to it, until the agent misses a call (Q3).
    pub fn silence_timeout(&self) -> Micros {
        let rest =
            Micros::from_ms(self.observation.idle_interval_ms.min(STANDBY_IDLE_INTERVAL.as_ms()));
        if rest <= TICK_INTERVAL {
            return SILENT_AFTER;
        }
        let longest = rest.saturating_add(SILENT_AFTER);
        let answer =
            self.wake_sent_at.map(|at| at.since(self.received_at).saturating_add(WAKE_UP_TIMEOUT));
        answer.unwrap_or(longest).clamp(SILENT_AFTER, longest)
    }

    /// Whether the report only counts because its agent rests.
    pub fn is_presumed_fresh(&self, now: ClockReading) -> bool {
        self.disconnected_at.is_none()
            && SILENT_AFTER < self.age(now)
            && self.age(now) <= self.silence_timeout()
    }
}

/// Whether an agent has been heard lately enough for its words to count.
pub fn is_fresh(fact: &InstanceFact, now: ClockReading) -> bool {
    fact.disconnected_at.is_none() && fact.age(now) <= fact.silence_timeout()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::role::observe::ServerRunState;

    const MS: fn(u64) -> Micros = Micros::from_ms;

    fn at(ms: u64) -> ClockReading {
        ClockReading::at_us(ms * 1_000)
    }

    fn seen(run_state: ServerRunState) -> Observation {
        Observation { run_state, ..Observation::default() }
    }

    #[test]
    fn a_report_that_was_delayed_on_its_way_replaces_no_newer_one() {
        let (service, a) = ("s".parse().unwrap(), "a".parse().unwrap());
        let mut facts = LeaderFacts::default();
        facts.record_observation(&service, &a, seen(ServerRunState::Primary), MS(0), at(1_000));
        facts.record_observation(&service, &a, seen(ServerRunState::Down), MS(300), at(1_100));
        assert_eq!(
            facts.latest_report(&service, &a).unwrap().observation.run_state,
            ServerRunState::Primary
        );
        facts.record_observation(&service, &a, seen(ServerRunState::Down), MS(50), at(1_100));
        let fact = facts.latest_report(&service, &a).unwrap();
        assert_eq!(
            (fact.observation.run_state, fact.age(at(1_200))),
            (ServerRunState::Down, MS(150))
        );
    }

    #[test]
    fn a_lost_stream_is_back_only_with_a_report_of_after_the_loss() {
        let (service, a) = ("s".parse().unwrap(), "a".parse().unwrap());
        let mut facts = LeaderFacts::default();
        facts.record_disconnect(&service, &a, at(900));
        assert_eq!(facts.latest_report(&service, &a), None, "nothing was ever heard of it");
        facts.record_observation(&service, &a, seen(ServerRunState::Primary), MS(0), at(1_000));
        facts.record_disconnect(&service, &a, at(1_100));
        facts.record_disconnect(&service, &a, at(1_200));
        let lost = |facts: &LeaderFacts| facts.latest_report(&service, &a).unwrap().disconnected_at;
        assert_eq!(lost(&facts), Some(at(1_100)), "since the first word of it");
        facts.record_observation(&service, &a, seen(ServerRunState::Primary), MS(100), at(1_150));
        assert_eq!(lost(&facts), Some(at(1_100)), "a relay had it from before");
        facts.record_observation(&service, &a, seen(ServerRunState::Primary), MS(0), at(1_250));
        assert_eq!(lost(&facts), None);
    }
}
