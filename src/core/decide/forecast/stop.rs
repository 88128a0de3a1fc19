//! The stop check: turns a forecast into the answer to "may this instance or host stop now?" (V1).
//!
//! `apply` enforces a deterministic part of V1 from the log alone (`state::permits`). Each answer here is the
//! stricter one of that check and the forecast. So the leader requests no permit that the forecast refuses,
//! and no command promises a stop that the log would refuse.

use std::collections::BTreeSet;

use super::commits::Survivors;
use super::{Coordinators, Event, Fate, Forecast, Forecaster, Host};
use crate::decide::health::Health;
use crate::decide::roles::{View, is_in_scope};
use crate::decide::summary::about;
use crate::decide::voters::Voter;
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::Loss;
use crate::role::condition::ConditionKind;
use crate::role::observe::Run;
use crate::spec::{ServiceSpec, TopologyKind};
use crate::state::permits::Answer;
use crate::state::role::judge::electable;

/// Applications hardly notice a pause of this length, in which the leader replaces a synchronous standby.
const BRIEF_PAUSE_MS: u64 = 3_000;
/// A planned role change waits for a standby whose replay would take longer than this.
const LONG_REPLAY_MS: u64 = 10_000;

/// The stop check for one service on a host, or for the coordinators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopVerdict {
    /// `None`: the verdict is about the coordinators.
    pub service: Option<ServiceName>,
    /// The instances of the service on that host.
    pub instances: Vec<InstanceName>,
    /// The answer.
    pub answer: Answer,
    /// One of the instances is the primary. The answer is safe if it would switch over without harm.
    pub has_primary: bool,
    /// What would happen, or what the stop waits for.
    pub why: Reason,
}

/// Whether a host may shut down now, for the coordinators and for each of these services that it affects.
pub fn may_shut_down<'s>(
    view: &View<'_>,
    host: &Host,
    voters: &[Voter],
    services: impl Iterator<Item = &'s ServiceSpec>,
) -> Vec<StopVerdict> {
    let events = [Event::Shutdown(host.clone())];
    // No fence hook is counted on, because a planned stop must not need one.
    let mut forecaster = Forecaster::new(view, &events, voters, None);
    let has_majority = forecaster.coordinators().have_majority();
    let mut verdicts = Vec::from_iter(of_coordinators(forecaster.coordinators()));
    for spec in services.filter(|spec| spec.topology == TopologyKind::ActivePassive) {
        let on_host = spec.instances.iter().filter(|one| host.runs(one));
        let instances = Vec::from_iter(on_host.map(|one| one.name.clone()));
        if instances.is_empty() && has_majority {
            continue;
        }
        let health = Health::of(view, &spec.name);
        let has_primary = health.as_ref().is_ok_and(|it| instances.contains(it.primary));
        let follows = view.state.following(&spec.name).is_some_and(|it| it.begun.is_none());
        let (answer, remark) = match health {
            Ok(health) => health.may_shut_down(&instances, &mut forecaster),
            Err(_) if follows => (Answer::Safe, Some(reason!(stop_follows_source))),
            // No wait would help, and the servers may be running under another manager.
            Err(_) if !view.state.roles().contains_key(&spec.name) => {
                (Answer::Pauses(reason!(stop_of_unmanaged)), None)
            }
            Err(why) => (Answer::Waits(why), None),
        };
        let why = remark.filter(|_| answer == Answer::Safe).unwrap_or_else(|| answer.why());
        let service = Some(spec.name.clone());
        verdicts.push(StopVerdict { service, instances, answer, has_primary, why });
    }
    verdicts
}

/// `None`: the host runs no voter.
fn of_coordinators(after: &Coordinators) -> Option<StopVerdict> {
    let absent = Vec::from_iter(after.absent.iter().map(|node| node.0));
    let (left, count) = (after.left(), after.count);
    let answer = match (after.have_majority(), after.unplaced) {
        (true, Some(node)) => {
            Answer::Waits(reason!(stop_coordinator_unplaced, absent, node = node.0))
        }
        (true, None) if after.stopped.is_empty() => return None,
        (true, None) => Answer::Safe,
        (false, _) if (left + absent.len()) * 2 > count => {
            Answer::Waits(reason!(stop_needs_coordinators, absent, left, count))
        }
        (false, _) => Answer::Unprotected(reason!(stop_ends_majority, left, count)),
    };
    let why = match answer {
        Answer::Safe => reason!(stop_keeps_majority, left, count),
        _ => answer.why(),
    };
    Some(StopVerdict { service: None, instances: Vec::new(), answer, has_primary: false, why })
}

impl Health<'_> {
    /// The input of the log's check for `instance`: the other standbys that the forecast counts on, and
    /// `instance` itself if commits may depend on it.
    pub fn streaming_beside(&self, instance: &InstanceName) -> BTreeSet<InstanceName> {
        let events = [Event::Kill(instance.clone())];
        let mut streaming = Survivors { health: *self, events: &events }.dependable();
        streaming.extend(
            (instance != self.primary && self.may_stream(instance)).then(|| instance.clone()),
        );
        streaming
    }

    /// The answer for a stop of one instance whose host keeps running.
    pub fn may_stop_now(&self, instance: &InstanceName) -> Answer {
        self.may_stop(instance, &self.streaming_beside(instance))
    }

    /// The same, where the caller knows better whether `instance` streams.
    pub fn may_stop(&self, instance: &InstanceName, streaming: &BTreeSet<InstanceName>) -> Answer {
        let by_log = self.may_stop_by_log(instance, streaming);
        let by_forecast = match by_log {
            Answer::Waits(_) => return by_log,
            _ if instance == self.primary => self.has_successor(),
            // The service has nothing of this standby to lose, so its repair waits for no other instance.
            _ if !streaming.contains(instance) => Answer::Safe,
            _ => self.judge(
                std::slice::from_ref(instance),
                &self.forecast(&[Event::Kill(instance.clone())]),
            ),
        };
        by_log.or_stricter(by_forecast)
    }

    /// The check that `apply` enforces, after the obstacles that only the leader sees.
    pub fn may_stop_by_log(
        &self,
        instance: &InstanceName,
        streaming: &BTreeSet<InstanceName>,
    ) -> Answer {
        let (state, name) = (self.view.state, &self.spec.name);
        if let Some(id) = self.open_role_change() {
            return Answer::Waits(reason!(operation_open, id));
        }
        if state.cutovers().get(name).is_some_and(|row| row.is_open()) {
            return Answer::Waits(reason!(cutover_in_progress));
        }
        // A primary starts closed, and only a session of its agent opens it. Where there are standbys, the
        // check demands one whose agent can log in.
        let refusal = self.seen(instance).and_then(|it| it.condition(ConditionKind::LoginRefused));
        if refusal.is_some() && self.spec.instances.len() == 1 {
            return Answer::Waits(reason!(stop_needs_login, instance));
        }
        match self.seen(self.primary).map(|seen| seen.run) {
            Some(Run::Primary) => state.may_stop(name, instance, streaming),
            Some(_) => Answer::Waits(reason!(takes_no_writes, name = self.primary)),
            None => Answer::Waits(reason!(not_heard, name = self.primary)),
        }
    }

    fn forecast(&self, events: &[Event]) -> Forecast {
        Forecaster::new(self.view, events, &[], None).of(&self.spec.name)
    }

    /// A primary that is stopped may not start again, so its stop waits until some standby could replace it.
    fn has_successor(&self) -> Answer {
        let (spec, stopped) = (self.spec, std::slice::from_ref(self.primary));
        let mut successors = self.streaming_beside(self.primary);
        successors.retain(|name| {
            electable(spec, self.role, name).is_ok()
                && spec
                    .instance(name)
                    .is_some_and(|it| is_in_scope(spec, spec.instance(self.primary), it))
        });
        let answers = successors.into_iter().map(|name| {
            let events = [Event::Kill(self.primary.clone()), Event::Promoted(name)];
            self.judge(stopped, &self.forecast(&events))
        });
        // The log announces the cost of a primary's stop, so only a reason to wait matters here.
        let best = answers.min_by_key(Answer::strictness);
        best.filter(|it| matches!(it, Answer::Waits(_))).unwrap_or(Answer::Safe)
    }

    /// The answer for the shutdown of a host with these instances, and what happens if it is safe.
    fn may_shut_down(
        &self,
        stopped: &[InstanceName],
        forecaster: &mut Forecaster<'_>,
    ) -> (Answer, Option<Reason>) {
        let (primary, has_majority) = (self.primary, forecaster.coordinators().have_majority());
        let by_log = stopped.iter().map(|instance| {
            match self.may_stop_by_log(instance, &self.streaming_beside(instance)) {
                // The forecast knows whether the primary switches over.
                Answer::Pauses(_) if instance == primary => Answer::Safe,
                answer => answer,
            }
        });
        let by_log = by_log.fold(Answer::Safe, Answer::or_stricter);
        let is_idle = |name: &InstanceName| name != primary && !self.may_stream(name);
        if matches!(by_log, Answer::Waits(_)) || has_majority && stopped.iter().all(is_idle) {
            return (by_log, Some(reason!(stop_of_idle, instances = stopped)));
        }
        let forecast = forecaster.of(&self.spec.name);
        // The log's check does not know that `degrade` ends the pause.
        let by_log = if forecast.degrades { Answer::Safe } else { by_log };
        let answer = by_log.or_stricter(self.judge(stopped, &forecast));
        let Some(pause_ms) = forecast.pause_ms else { return (answer, None) };
        if forecast.fate == Fate::Stays {
            let mut others = self.spec.instances.iter().map(|one| &one.name);
            let has_current = others.any(|one| {
                !stopped.contains(one) && self.streams(one) && !self.is_catching_up(one)
            });
            let caveat = forecast.caveat().or((!has_current).then(|| reason!(caveat_copies_lag)));
            return (answer, caveat.map(|why| reason!(stop_in_doubt, why)));
        }
        let (to, time) = (forecast.primaries_text(), about(pause_ms));
        let cost = match &forecast.doubt {
            _ if !forecast.is_switchover || forecast.loss != Loss::NOTHING => Answer::Pauses(
                reason!(stop_without_switchover, primary, then = forecast.to_string()),
            ),
            Some(why) => Answer::Pauses(reason!(stop_switches_in_doubt, primary, to, why)),
            None => Answer::Safe,
        };
        (answer.or_stricter(cost), Some(reason!(stop_switches_over, primary, to, time)))
    }

    /// Harm that a wait can avoid makes the stop wait. Any other harm is its cost.
    fn judge(&self, stopped: &[InstanceName], forecast: &Forecast) -> Answer {
        let waits =
            || Answer::Waits(reason!(stop_needs, instance = stopped, missing = forecast.awaited));
        let (is_avoidable, stays) = (!forecast.awaited.is_empty(), forecast.fate == Fate::Stays);
        let longest_ms = if stays { BRIEF_PAUSE_MS } else { LONG_REPLAY_MS };
        match (forecast.pause_ms, &forecast.replay) {
            (None, _) if is_avoidable => waits(),
            (None, _) => Answer::Pauses(reason!(stop_ends_writes, then = forecast.to_string())),
            (Some(ms), Some((instance, _))) if ms > longest_ms => {
                Answer::Waits(reason!(stop_awaits_replay, instance))
            }
            (Some(ms), None) if stays && ms > BRIEF_PAUSE_MS => {
                Answer::Pauses(reason!(stop_pauses_briefly, time = about(ms)))
            }
            _ if !forecast.has_copy && is_avoidable => waits(),
            _ if !forecast.has_copy => {
                Answer::Unprotected(reason!(stop_last_copy, primary = forecast.primaries_text()))
            }
            _ if forecast.degrades => Answer::Unprotected(reason!(caveat_degrades)),
            _ => Answer::Safe,
        }
    }
}
