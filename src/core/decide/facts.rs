//! The Raft leader's in-memory observations, which are not in the Raft log: the newest report of
//! each instance, and whether its agent is connected. A new leader starts with none, and makes no
//! decisions until fresh reports arrive.

use std::collections::BTreeMap;

use super::replay::{LAGGING_BYTES, ReplayRate, ReplayStallDetector, ReplayTime};
use crate::agent::idle_polling::{
    AGENT_UNRESPONSIVE_AFTER, STANDBY_IDLE_INTERVAL, TICK_INTERVAL, WAKE_UP_TIMEOUT,
};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::role::lineage::DataExtent;
use crate::role::observe::{InstanceStatusReport, ServerRunState};
use crate::role::{CompletenessProof, DataLoss, Position};
use crate::time::{ClockReading, Micros};

/// The latest report of one instance, and the state of its agent's connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceReportState {
    /// The agent's most recent report.
    pub observation: InstanceStatusReport,
    /// When the report first reached a coordinator, on this leader's clock. Time spent forwarding
    /// it to the leader is subtracted.
    pub received_at: ClockReading,
    /// When the agent's report stream was disconnected; `None` while it is connected.
    pub disconnected_at: Option<ClockReading>,
    /// When the Raft leader first sent the agent a wake-up call after this report; `None` if it has
    /// not.
    pub wake_sent_at: Option<ClockReading>,
}

/// The Raft leader's in-memory observations of all services and their routers.
#[derive(Clone, Debug, Default)]
pub struct LeaderObservations {
    rows: BTreeMap<ServiceName, ServiceFacts>,
    routers: BTreeMap<ServiceName, RouterProgress>,
    /// Number of significant changes observed across all services.
    change_count: u64,
    /// Each service, keyed by the value of the change counter at its last significant change.
    services_by_change: BTreeMap<u64, ServiceName>,
}

/// The Raft leader's in-memory observations of one service.
#[derive(Clone, Debug, Default)]
struct ServiceFacts {
    instances: BTreeMap<InstanceName, InstanceReportState>,
    /// The replay rate of each standby that has WAL left to replay.
    replays: BTreeMap<InstanceName, ReplayRate>,
    /// Tracks whether replay has stalled on each standby with a backlog, even a small one.
    standstills: BTreeMap<InstanceName, ReplayStallDetector>,
    /// For each instance that ran as primary, whether all its commits waited for the synchronous
    /// standbys. See [`LeaderObservations::were_commits_synchronous`].
    commits_wait: BTreeMap<InstanceName, bool>,
    /// The last known position of each server whose newest report has none.
    former_positions: BTreeMap<InstanceName, Position>,
    /// The highest position that each instance has reported, and when that position last advanced.
    advances: BTreeMap<InstanceName, (Position, Option<ClockReading>)>,
    /// When this leader received the first report of any instance of the service.
    first_report_at: Option<ClockReading>,
    /// The value of [`LeaderObservations::change_count`] at this service's last significant change.
    last_change: u64,
}

impl ServiceFacts {
    /// Records whether the primary's commits wait for its synchronous standbys. The last value is
    /// kept while the server is down, because a crashed server no longer reports a lowered setting.
    fn record_commit_mode(&mut self, instance: &InstanceName, seen: &InstanceStatusReport) {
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

    /// Records when the instance's position advanced. Must be called before `seen` replaces the
    /// previous report.
    fn record_advance(
        &mut self,
        instance: &InstanceName,
        seen: &InstanceStatusReport,
        heard: ClockReading,
    ) {
        let Some(position) = seen.position else { return };
        // The primary may have reported this position already (`advance_standbys`).
        let previous = self.instances.get(instance).and_then(|it| it.observation.position);
        let is_known = previous.is_some_and(|it| it.is_at_or_beyond(&position));
        match self.advances.get_mut(instance) {
            Some((highest, _)) if is_known || highest.is_at_or_beyond(&position) => {}
            Some(advance) => *advance = (position, Some(heard)),
            None => _ = self.advances.insert(instance.clone(), (position, None)),
        }
    }

    /// Advances the positions of idle standbys to the flush LSNs that their primary reports.
    /// Otherwise an idle standby would appear to lag by the age of its own report.
    fn advance_standbys(&mut self, primary: &InstanceName, seen: &InstanceStatusReport) {
        for sender in seen.senders.iter().filter(|it| it.is_streaming) {
            let Some(InstanceReportState { observation: own, .. }) =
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

/// The progress of the routers that watch a service's routes, across all coordinators.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouterProgress {
    /// The newest revision that each router has applied.
    pub applied: Vec<Revision>,
    /// Number of coordinators that did not reply, and whose routers are therefore unknown.
    pub silent_coordinators: usize,
}

impl RouterProgress {
    /// Returns the number of routers that have applied `revision`.
    pub fn applied_count(&self, revision: Revision) -> usize {
        self.applied.iter().filter(|applied| **applied >= revision).count()
    }

    /// True if at least `percent` percent of the routers have applied `revision`, and every
    /// coordinator replied.
    pub fn has_percent_applied(&self, revision: Revision, percent: u32) -> bool {
        let (all, have) = (self.applied.len() as u64, self.applied_count(revision) as u64);
        self.silent_coordinators == 0 && have * 100 >= all * u64::from(percent)
    }
}

impl LeaderObservations {
    /// Returns a copy that contains only the reports of one service.
    #[must_use]
    pub fn copy_for_service(&self, service: &ServiceName) -> Self {
        let own =
            self.rows.get_key_value(service).map(|(name, known)| (name.clone(), known.clone()));
        Self { rows: own.into_iter().collect(), ..Self::default() }
    }

    /// Estimates the milliseconds that a standby needs to replay its backlog at its recent rate.
    /// Returns `None` if the backlog is negligible or replay is not advancing.
    pub fn estimated_replay_ms(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<u64> {
        let bytes = self.latest_report(service, instance)?.observation.replay_lag_bytes;
        self.rows.get(service)?.replays.get(instance)?.estimate_ms(bytes)
    }

    /// Like `estimated_replay_ms`, but distinguishes a negligible backlog from a replay that may
    /// never finish, as a forecast requires.
    pub(super) fn replay_time(&self, service: &ServiceName, instance: &InstanceName) -> ReplayTime {
        let standstill = self.rows.get(service).and_then(|known| known.standstills.get(instance));
        let bytes = self
            .latest_report(service, instance)
            .map_or(0, |fact| fact.observation.replay_lag_bytes);
        match (self.estimated_replay_ms(service, instance), standstill) {
            // A single WAL record can take many seconds to replay, so an earlier rate is still the
            // best estimate.
            (Some(ms), _) => ReplayTime::Ms(ms),
            (None, Some(it)) if it.has_stalled || bytes >= LAGGING_BYTES => ReplayTime::Unknown,
            (None, _) => ReplayTime::Ms(0),
        }
    }

    /// Returns when this leader first learned of the instance's newest WAL position, or `None` if
    /// it has not seen the position advance.
    pub fn wal_advanced_at(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<ClockReading> {
        self.rows.get(service)?.advances.get(instance)?.1
    }

    /// Returns whether all commits of a primary waited for its synchronous standbys, according to
    /// the last report in which it was running. Returns `None` if this leader has no such report,
    /// or the agent could not query the server.
    pub fn were_commits_synchronous(
        &self,
        service: &ServiceName,
        primary: &InstanceName,
    ) -> Option<bool> {
        self.rows.get(service)?.commits_wait.get(primary).copied()
    }

    /// Returns the loss to declare for a role change away from `primary`, given the `loss` that the
    /// state machine computed.
    ///
    /// The standbys' fence acknowledgements prove nothing about commits that did not wait for them,
    /// for example under `synchronous_commit = off`. The loss is therefore unknown if the primary
    /// has reported such commits. The state machine knows this too, except below feature level 20
    /// or if the report arrived after fencing began.
    pub fn data_loss_to_declare(
        &self,
        service: &ServiceName,
        primary: &InstanceName,
        complete: CompletenessProof,
        loss: DataLoss,
    ) -> DataLoss {
        let skipped_standbys = self.were_commits_synchronous(service, primary) == Some(false);
        if complete == CompletenessProof::Recruits && skipped_standbys {
            DataLoss::default()
        } else {
            loss
        }
    }

    /// Records an agent's report. `age` is the time that other coordinators spent forwarding it.
    pub fn record_observation(
        &mut self,
        service: &ServiceName,
        instance: &InstanceName,
        mut observation: InstanceStatusReport,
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
                // A forwarded report from before the disconnection does not show that the agent has
                // reconnected.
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
                // An agent that has restarted cannot read the slots of a server that is down, but the
                // failover must still report them.
                if observation.logical_slots.is_none() {
                    let elapsed_ms = received_at.since(fact.received_at).as_ms();
                    let last = fact.observation.logical_slots.take();
                    observation.logical_slots = last.map(|sample| sample.aged_by(elapsed_ms));
                }
                *fact =
                    InstanceReportState { observation, received_at, disconnected_at, wake_sent_at };
                is_news
            }
            None => {
                let fact = InstanceReportState {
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

    /// Records that the Raft leader has sent a wake-up call to the service's agents; see the idle
    /// agent wake-up rule (Q3).
    pub fn record_wake_call(&mut self, service: &ServiceName, now: ClockReading) {
        let known = self.rows.get_mut(service).into_iter();
        for fact in known.flat_map(|known| known.instances.values_mut()) {
            fact.wake_sent_at.get_or_insert(now);
        }
    }

    /// Records that the agent's report stream has ended or failed.
    pub fn record_agent_disconnect(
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

    /// Returns the services with a significant change since [`Self::change_count`] returned
    /// `count`.
    pub(super) fn services_changed_since(&self, count: u64) -> impl Iterator<Item = &ServiceName> {
        self.services_by_change.range(count.saturating_add(1)..).map(|(_, name)| name)
    }

    /// True if another instance has recently reported that this instance's host refuses
    /// connections.
    pub fn host_refuses_connections(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
        now: ClockReading,
    ) -> bool {
        let fresh = self.service_reports(service).filter(|fact| is_report_fresh(fact, now));
        fresh
            .flat_map(|it| &it.observation.peer_probes)
            .any(|it| it.instance == *instance && it.refused)
    }

    /// Returns a counter that increases on each significant change, which is any change other than
    /// to positions and ages.
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Returns the value of the change counter at this service's last significant change.
    pub(super) fn last_change_of(&self, service: &ServiceName) -> u64 {
        self.rows.get(service).map_or(0, |known| known.last_change)
    }

    /// Returns the latest report of each instance of the service.
    pub(super) fn service_reports(
        &self,
        service: &ServiceName,
    ) -> impl Iterator<Item = &InstanceReportState> {
        self.rows.get(service).into_iter().flat_map(|known| known.instances.values())
    }

    /// Returns how long an agent has not reported. If it never reported to this leader, the time
    /// counts from the service's first report.
    pub fn time_since_last_report(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
        now: ClockReading,
    ) -> Micros {
        let heard = self.latest_report(service, instance).map(|fact| fact.received_at);
        let since = heard.or_else(|| self.rows.get(service)?.first_report_at);
        since.map_or(Micros(0), |since| now.since(since))
    }

    /// Returns the latest report of an instance, or `None` if this leader has received none.
    pub fn latest_report(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<&InstanceReportState> {
        self.rows.get(service)?.instances.get(instance)
    }

    /// Returns the newest position that this leader has seen for a driver-managed server, unless
    /// the server has been empty since. The value survives a restart that makes the position
    /// unknown; see the unknown replication position rule (N15).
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

    /// Returns the intermediate standby through which the standby in `seen` receives the WAL of
    /// `primary`; see the cascading replication rule (D20).
    pub fn cascading_upstream_of<'o>(
        &self,
        service: &ServiceName,
        seen: &'o InstanceStatusReport,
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

    /// True if the standby in `seen` streams from `primary`, either directly or through one
    /// intermediate standby.
    pub fn receives_wal_from(
        &self,
        service: &ServiceName,
        seen: &InstanceStatusReport,
        primary: &InstanceName,
    ) -> bool {
        seen.is_following(primary) || self.cascading_upstream_of(service, seen, primary).is_some()
    }

    /// Records the current progress of the routers that watch the service's routes.
    pub fn record_router_progress(&mut self, service: &ServiceName, routers: RouterProgress) {
        self.routers.insert(service.clone(), routers);
    }

    /// Returns the progress of the routers that watch the service's routes, or `None` if it has not
    /// been queried yet.
    pub fn router_progress(&self, service: &ServiceName) -> Option<&RouterProgress> {
        self.routers.get(service)
    }

    /// Discards the router progress of every service for which `is_awaited` is false.
    pub fn retain_router_progress(&mut self, is_awaited: impl Fn(&ServiceName) -> bool) {
        self.routers.retain(|service, _| is_awaited(service));
    }

    /// Discards all observations. Called when another coordinator becomes the Raft leader.
    pub fn clear(&mut self) {
        self.rows.clear();
        self.services_by_change.clear();
        self.routers.clear();
    }

    /// Discards the observations of a deleted service.
    pub fn forget_service(&mut self, service: &ServiceName) {
        if let Some(known) = self.rows.remove(service) {
            self.services_by_change.remove(&known.last_change);
        }
        self.routers.remove(service);
    }
}

impl InstanceReportState {
    /// Returns the time since the report was received.
    pub fn age(&self, now: ClockReading) -> Micros {
        now.since(self.received_at)
    }

    /// Returns the report age above which the agent counts as unresponsive. An idle agent's longer
    /// report interval is added, until the agent misses a wake-up call; see the idle agent wake-up
    /// rule (Q3).
    pub fn silence_timeout(&self) -> Micros {
        let rest =
            Micros::from_ms(self.observation.idle_interval_ms.min(STANDBY_IDLE_INTERVAL.as_ms()));
        if rest <= TICK_INTERVAL {
            return AGENT_UNRESPONSIVE_AFTER;
        }
        let longest = rest.saturating_add(AGENT_UNRESPONSIVE_AFTER);
        let answer =
            self.wake_sent_at.map(|at| at.since(self.received_at).saturating_add(WAKE_UP_TIMEOUT));
        answer.unwrap_or(longest).clamp(AGENT_UNRESPONSIVE_AFTER, longest)
    }

    /// True if the report is older than the normal timeout, and is still accepted only because its
    /// agent is idle.
    pub fn is_presumed_fresh(&self, now: ClockReading) -> bool {
        self.disconnected_at.is_none()
            && AGENT_UNRESPONSIVE_AFTER < self.age(now)
            && self.age(now) <= self.silence_timeout()
    }
}

/// True if the agent is connected and its report is recent enough to base decisions on.
pub fn is_report_fresh(fact: &InstanceReportState, now: ClockReading) -> bool {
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

    fn seen(run_state: ServerRunState) -> InstanceStatusReport {
        InstanceStatusReport { run_state, ..InstanceStatusReport::default() }
    }

    #[test]
    fn a_report_that_was_delayed_on_its_way_replaces_no_newer_one() {
        let (service, a) = ("s".parse().unwrap(), "a".parse().unwrap());
        let mut facts = LeaderObservations::default();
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
        let mut facts = LeaderObservations::default();
        facts.record_agent_disconnect(&service, &a, at(900));
        assert_eq!(facts.latest_report(&service, &a), None, "nothing was ever heard of it");
        facts.record_observation(&service, &a, seen(ServerRunState::Primary), MS(0), at(1_000));
        facts.record_agent_disconnect(&service, &a, at(1_100));
        facts.record_agent_disconnect(&service, &a, at(1_200));
        let lost =
            |facts: &LeaderObservations| facts.latest_report(&service, &a).unwrap().disconnected_at;
        assert_eq!(lost(&facts), Some(at(1_100)), "since the first word of it");
        facts.record_observation(&service, &a, seen(ServerRunState::Primary), MS(100), at(1_150));
        assert_eq!(lost(&facts), Some(at(1_100)), "a relay had it from before");
        facts.record_observation(&service, &a, seen(ServerRunState::Primary), MS(0), at(1_250));
        assert_eq!(lost(&facts), None);
    }
}
