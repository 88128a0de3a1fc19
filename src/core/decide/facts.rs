//! The leader's memory of hot facts: the newest observation of each instance, and whether its agent
//! is connected. A new leader starts with none and decides nothing until fresh ones have come.

use std::collections::BTreeMap;

use super::replay::{LAGGING_BYTES, Pace, ReplayTime, Standstill};
use crate::agent::calm::{BEAT, CALL_WITHIN, SILENT_AFTER, STANDBY_REST};
use crate::id::{InstanceName, Revision, ServiceName};
use crate::role::lineage::Extent;
use crate::role::observe::{Observation, Run};
use crate::role::{CompleteProof, Loss, Position};
use crate::time::{Micros, Reading};

/// What is known of one instance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fact {
    /// What its agent said last.
    pub observation: Observation,
    /// When that reached a node, on this leader's clock: a relay's delay is subtracted.
    pub heard: Reading,
    /// Since when its agent's stream is gone; `None`: it is there.
    pub lost: Option<Reading>,
    /// When the leader first called the agent after that report.
    pub called: Option<Reading>,
}

/// What is known of all.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    rows: BTreeMap<ServiceName, Known>,
    routers: BTreeMap<ServiceName, Routers>,
    /// How often something new was heard, of any service.
    news: u64,
    /// Each service, by the count at its last news.
    newest: BTreeMap<u64, ServiceName>,
}

/// What is known of one service.
#[derive(Clone, Debug, Default)]
struct Known {
    instances: BTreeMap<InstanceName, Fact>,
    /// The standbys that have WAL to replay.
    replays: BTreeMap<InstanceName, Pace>,
    /// The same standbys, and those with a small backlog.
    standstills: BTreeMap<InstanceName, Standstill>,
    /// See [`Facts::commits_wait`].
    commits_wait: BTreeMap<InstanceName, bool>,
    /// The last known position of each server whose newest report has none.
    former_positions: BTreeMap<InstanceName, Position>,
    /// The highest position that each instance has reported, and when it last rose.
    advances: BTreeMap<InstanceName, (Position, Option<Reading>)>,
    /// When this leader got the first report of any instance.
    first_heard: Option<Reading>,
    /// The count of [`Facts::news`] at its last news.
    news: u64,
}

impl Known {
    /// A server that has crashed reports no lowered setting any more, so its last answer is kept.
    fn note_commits(&mut self, instance: &InstanceName, seen: &Observation) {
        match seen.run {
            Run::Primary if seen.position.is_some() => {
                self.commits_wait.insert(instance.clone(), seen.tampered.is_empty());
            }
            // The agent cannot query its server, so it would not notice a lowered setting.
            Run::Primary => self.commits_wait.retain(|name, waits| name != instance || !*waits),
            Run::Standby | Run::Rebuilding => _ = self.commits_wait.remove(instance),
            Run::Down | Run::Starting | Run::Stopping => {}
        }
    }

    /// Must be called before `seen` replaces the previous report.
    fn note_advance(&mut self, instance: &InstanceName, seen: &Observation, heard: Reading) {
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
        for sender in seen.senders.iter().filter(|it| it.streams) {
            let Some(Fact { observation: own, .. }) = self.instances.get_mut(&sender.to) else {
                continue;
            };
            let follows = own.receiver.as_ref().is_some_and(|it| it.from.as_ref() == Some(primary));
            if let Some(position) = own.position.as_mut().filter(|_| follows && own.rest_ms > 0) {
                position.end = position.end.max(sender.flushed);
            }
        }
    }
}

/// The routers that follow the routes of a service, at any node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Routers {
    /// The newest revision that each of them has applied.
    pub applied: Vec<Revision>,
    /// Nodes that did not answer: their routers are not known.
    pub silent_nodes: usize,
}

impl Routers {
    /// How many have applied what was decided at `revision`.
    pub fn have(&self, revision: Revision) -> usize {
        self.applied.iter().filter(|applied| **applied >= revision).count()
    }

    /// Whether that share of them has, in percent.
    pub fn share_has(&self, revision: Revision, percent: u32) -> bool {
        let (all, have) = (self.applied.len() as u64, self.have(revision) as u64);
        self.silent_nodes == 0 && have * 100 >= all * u64::from(percent)
    }
}

impl Facts {
    /// A copy of the reports of one service.
    #[must_use]
    pub fn only_of(&self, service: &ServiceName) -> Self {
        let own =
            self.rows.get_key_value(service).map(|(name, known)| (name.clone(), known.clone()));
        Self { rows: own.into_iter().collect(), ..Self::default() }
    }

    /// The time that a standby needs for the WAL that it has not replayed, at its recent rate. `None`: it
    /// has next to none, or its replay does not advance.
    pub fn replay_ms(&self, service: &ServiceName, instance: &InstanceName) -> Option<u64> {
        let bytes = self.of(service, instance)?.observation.replay_lag_bytes;
        self.rows.get(service)?.replays.get(instance)?.time_ms(bytes)
    }

    /// The same time for a forecast, which must tell a short replay from one that may never end.
    pub(super) fn replay_time(&self, service: &ServiceName, instance: &InstanceName) -> ReplayTime {
        let standstill = self.rows.get(service).and_then(|known| known.standstills.get(instance));
        let bytes = self.of(service, instance).map_or(0, |fact| fact.observation.replay_lag_bytes);
        match (self.replay_ms(service, instance), standstill) {
            // One record can take many seconds, so an earlier rate is still the best estimate.
            (Some(ms), _) => ReplayTime::Ms(ms),
            (None, Some(it)) if it.has_stalled || bytes >= LAGGING_BYTES => ReplayTime::Unknown,
            (None, _) => ReplayTime::Ms(0),
        }
    }

    /// When this leader first heard of the newest WAL position of an instance. `None`: it has not seen that
    /// position advance.
    pub fn advanced_at(&self, service: &ServiceName, instance: &InstanceName) -> Option<Reading> {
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
    pub fn loss_to_name(
        &self,
        service: &ServiceName,
        primary: &InstanceName,
        complete: CompleteProof,
        loss: Loss,
    ) -> Loss {
        let skipped_standbys = self.commits_wait(service, primary) == Some(false);
        if complete == CompleteProof::Recruits && skipped_standbys { Loss::default() } else { loss }
    }

    /// An observation arrived; `age` is how long relays had it.
    pub fn observed(
        &mut self,
        service: &ServiceName,
        instance: &InstanceName,
        observation: Observation,
        age: Micros,
        now: Reading,
    ) {
        let heard = now.minus(age);
        let known = self.rows.entry(service.clone()).or_default();
        known.first_heard.get_or_insert(now);
        known.advance_standbys(instance, &observation);
        if known.instances.get(instance).is_none_or(|fact| fact.heard.since(heard) == Micros(0)) {
            known.note_commits(instance, &observation);
            known.note_advance(instance, &observation, heard);
        }
        match Pace::after(known.replays.get(instance), &observation, heard) {
            Some(pace) => drop(known.replays.insert(instance.clone(), pace)),
            None => drop(known.replays.remove(instance)),
        }
        match Standstill::after(known.standstills.get(instance), &observation, heard) {
            Some(standstill) => drop(known.standstills.insert(instance.clone(), standstill)),
            None => drop(known.standstills.remove(instance)),
        }
        let is_news = match known.instances.get_mut(instance) {
            Some(fact) if fact.heard.since(heard) > Micros(0) => false,
            Some(fact) => {
                // What a relay still had from before the break does not undo it.
                let lost = fact.lost.filter(|at| at.since(heard) > Micros(0));
                let is_news = observation.is_news(&fact.observation) || lost != fact.lost;
                let called = fact.called.filter(|at| heard.is_before(*at));
                match [&fact.observation, &observation].map(|it| it.position.map(Extent::of)) {
                    [Some(Extent::Known(was)), None | Some(Extent::Unknown)] => {
                        known.former_positions.insert(instance.clone(), was);
                    }
                    [_, None | Some(Extent::Unknown)] => {}
                    _ => _ = known.former_positions.remove(instance),
                }
                *fact = Fact { observation, heard, lost, called };
                is_news
            }
            None => {
                let fact = Fact { observation, heard, lost: None, called: None };
                known.instances.insert(instance.clone(), fact);
                true
            }
        };
        if is_news {
            self.note_news(service);
        }
    }

    /// The leader calls the agents of a service (Q3).
    pub fn called(&mut self, service: &ServiceName, now: Reading) {
        let known = self.rows.get_mut(service).into_iter();
        for fact in known.flat_map(|known| known.instances.values_mut()) {
            fact.called.get_or_insert(now);
        }
    }

    /// The agent's stream ended or broke.
    pub fn lost(&mut self, service: &ServiceName, instance: &InstanceName, now: Reading) {
        let Some(known) = self.rows.get_mut(service) else { return };
        if let Some(fact) = known.instances.get_mut(instance).filter(|fact| fact.lost.is_none()) {
            fact.lost = Some(now);
            self.note_news(service);
        }
    }

    fn note_news(&mut self, service: &ServiceName) {
        let Some(known) = self.rows.get_mut(service) else { return };
        self.news += 1;
        let name = self.newest.remove(&std::mem::replace(&mut known.news, self.news));
        self.newest.insert(self.news, name.unwrap_or_else(|| service.clone()));
    }

    /// The services with news since [`Self::news`] was `count`.
    pub(super) fn with_news_since(&self, count: u64) -> impl Iterator<Item = &ServiceName> {
        self.newest.range(count.saturating_add(1)..).map(|(_, name)| name)
    }

    /// Whether another instance reports that the host of this one refuses its connections.
    pub fn is_refused(&self, service: &ServiceName, instance: &InstanceName, now: Reading) -> bool {
        let fresh = self.all_of(service).filter(|fact| is_fresh(fact, now));
        fresh.flat_map(|it| &it.observation.sights).any(|it| it.instance == *instance && it.refused)
    }

    /// Rises with each word that changes more than positions and ages.
    pub fn news(&self) -> u64 {
        self.news
    }

    /// The same, for one service.
    pub(super) fn news_of(&self, service: &ServiceName) -> u64 {
        self.rows.get(service).map_or(0, |known| known.news)
    }

    /// What is known of each instance of a service.
    pub(super) fn all_of(&self, service: &ServiceName) -> impl Iterator<Item = &Fact> {
        self.rows.get(service).into_iter().flat_map(|known| known.instances.values())
    }

    /// For how long an agent has not reported, while this leader could have heard it.
    pub fn silent_for(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
        now: Reading,
    ) -> Micros {
        let heard = self.of(service, instance).map(|fact| fact.heard);
        let since = heard.or_else(|| self.rows.get(service)?.first_heard);
        since.map_or(Micros(0), |since| now.since(since))
    }

    /// What is known of one instance.
    pub fn of(&self, service: &ServiceName, instance: &InstanceName) -> Option<&Fact> {
        self.rows.get(service)?.instances.get(instance)
    }

    /// The newest position that this leader has seen of a server behind a driver, unless the server has been
    /// empty since. It survives a restart that makes the position unknown (N15).
    pub fn last_known_position(
        &self,
        service: &ServiceName,
        instance: &InstanceName,
    ) -> Option<Position> {
        match self.of(service, instance)?.observation.position.map(Extent::of) {
            Some(Extent::Known(position)) => Some(position),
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
            .from
            .as_ref()
            .filter(|it| *it != primary && seen.follows(it))?;
        self.of(service, from)?.observation.follows(primary).then_some(from)
    }

    /// Whether `seen` streams from `primary`, or from a relay that does.
    pub fn is_fed(
        &self,
        service: &ServiceName,
        seen: &Observation,
        primary: &InstanceName,
    ) -> bool {
        seen.follows(primary) || self.relay_of(service, seen, primary).is_some()
    }

    /// The routers that follow the routes of a service now.
    pub fn followed(&mut self, service: &ServiceName, routers: Routers) {
        self.routers.insert(service.clone(), routers);
    }

    /// The routers that follow the routes of a service; `None`: not asked for yet.
    pub fn routers(&self, service: &ServiceName) -> Option<&Routers> {
        self.routers.get(service)
    }

    /// Only the routers of these services are waited for from here on.
    pub fn followed_only(&mut self, is_awaited: impl Fn(&ServiceName) -> bool) {
        self.routers.retain(|service, _| is_awaited(service));
    }

    /// Another node leads: what is known here is forgotten.
    pub fn clear(&mut self) {
        self.rows.clear();
        self.newest.clear();
        self.routers.clear();
    }

    /// A service is gone.
    pub fn forget(&mut self, service: &ServiceName) {
        if let Some(known) = self.rows.remove(service) {
            self.newest.remove(&known.news);
        }
        self.routers.remove(service);
    }
}

impl Fact {
    /// How long ago it was heard.
    pub fn age(&self, now: Reading) -> Micros {
        now.since(self.heard)
    }

    /// The age above which the agent is silent. A rest adds to it, until the agent misses a call (Q3).
    pub fn silent_after(&self) -> Micros {
        let rest = Micros::from_ms(self.observation.rest_ms.min(STANDBY_REST.as_ms()));
        if rest <= BEAT {
            return SILENT_AFTER;
        }
        let longest = rest.saturating_add(SILENT_AFTER);
        let answer = self.called.map(|at| at.since(self.heard).saturating_add(CALL_WITHIN));
        answer.unwrap_or(longest).clamp(SILENT_AFTER, longest)
    }

    /// Whether the report only counts because its agent rests.
    pub fn is_presumed(&self, now: Reading) -> bool {
        self.lost.is_none() && SILENT_AFTER < self.age(now) && self.age(now) <= self.silent_after()
    }
}

/// Whether an agent has been heard lately enough for its words to count.
pub fn is_fresh(fact: &Fact, now: Reading) -> bool {
    fact.lost.is_none() && fact.age(now) <= fact.silent_after()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::role::observe::Run;

    const MS: fn(u64) -> Micros = Micros::from_ms;

    fn at(ms: u64) -> Reading {
        Reading::at_us(ms * 1_000)
    }

    fn seen(run: Run) -> Observation {
        Observation { run, ..Observation::default() }
    }

    #[test]
    fn a_report_that_was_delayed_on_its_way_replaces_no_newer_one() {
        let (service, a) = ("s".parse().unwrap(), "a".parse().unwrap());
        let mut facts = Facts::default();
        facts.observed(&service, &a, seen(Run::Primary), MS(0), at(1_000));
        facts.observed(&service, &a, seen(Run::Down), MS(300), at(1_100));
        assert_eq!(facts.of(&service, &a).unwrap().observation.run, Run::Primary);
        facts.observed(&service, &a, seen(Run::Down), MS(50), at(1_100));
        let fact = facts.of(&service, &a).unwrap();
        assert_eq!((fact.observation.run, fact.age(at(1_200))), (Run::Down, MS(150)));
    }

    #[test]
    fn a_lost_stream_is_back_only_with_a_report_of_after_the_loss() {
        let (service, a) = ("s".parse().unwrap(), "a".parse().unwrap());
        let mut facts = Facts::default();
        facts.lost(&service, &a, at(900));
        assert_eq!(facts.of(&service, &a), None, "nothing was ever heard of it");
        facts.observed(&service, &a, seen(Run::Primary), MS(0), at(1_000));
        facts.lost(&service, &a, at(1_100));
        facts.lost(&service, &a, at(1_200));
        let lost = |facts: &Facts| facts.of(&service, &a).unwrap().lost;
        assert_eq!(lost(&facts), Some(at(1_100)), "since the first word of it");
        facts.observed(&service, &a, seen(Run::Primary), MS(100), at(1_150));
        assert_eq!(lost(&facts), Some(at(1_100)), "a relay had it from before");
        facts.observed(&service, &a, seen(Run::Primary), MS(0), at(1_250));
        assert_eq!(lost(&facts), None);
    }
}
