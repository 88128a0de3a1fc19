//! The stop check: turns a forecast into the answer to "may this instance or host stop now?" (V1).
//!
//! `apply` enforces a deterministic part of V1 from the log alone (`state::permits`). Each answer here is the
//! stricter one of that check and the forecast. So the leader requests no permit that the forecast refuses,
//! and no command promises a stop that the log would refuse.

use std::collections::BTreeSet;

use super::commits::ServiceAfterEvents;
use super::{CoordinatorForecast, Forecast, ForecastEvent, Forecaster, HostSelector, RoleOutcome};
use crate::decide::health::ServiceHealth;
use crate::decide::roles::{LeaderView, is_in_scope};
use crate::decide::summary::approximate_duration;
use crate::decide::voters::Voter;
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::role::DataLoss;
use crate::role::condition::ConditionKind;
use crate::role::observe::ServerRunState;
use crate::spec::{ServiceSpec, TopologyKind};
use crate::state::permits::StopCheckResult;
use crate::state::role::grant_checks::check_promotable;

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
    pub answer: StopCheckResult,
    /// One of the instances is the primary. The answer is safe if it would switch over without harm.
    pub has_primary: bool,
    /// What would happen, or what the stop waits for.
    pub why: Reason,
}

/// Whether a host may shut down now, for the coordinators and for each of these services that it affects.
pub fn may_shut_down<'s>(
    view: &LeaderView<'_>,
    host: &HostSelector,
    voters: &[Voter],
    services: impl Iterator<Item = &'s ServiceSpec>,
) -> Vec<StopVerdict> {
    let events = [ForecastEvent::Shutdown(host.clone())];
    // No fence hook is counted on, because a planned stop must not need one.
    let mut forecaster = Forecaster::new(view, &events, voters, None);
    let has_majority = forecaster.coordinators().have_majority();
    let mut verdicts = Vec::from_iter(coordinators_verdict(forecaster.coordinators()));
    for spec in services.filter(|spec| spec.topology == TopologyKind::ActivePassive) {
        let on_host = spec.instances.iter().filter(|one| host.runs_instance(one));
        let instances = Vec::from_iter(on_host.map(|one| one.name.clone()));
        if instances.is_empty() && has_majority {
            continue;
        }
        let health = ServiceHealth::of(view, &spec.name);
        let has_primary = health.as_ref().is_ok_and(|it| instances.contains(it.primary));
        let follows = view.state.external_primary(&spec.name).is_some_and(|it| it.begun.is_none());
        let (answer, remark) = match health {
            Ok(health) => health.may_shut_down(&instances, &mut forecaster),
            Err(_) if follows => (StopCheckResult::Safe, Some(reason!(stop_follows_source))),
            // No wait would help, and the servers may be running under another manager.
            Err(_) if !view.state.roles().contains_key(&spec.name) => {
                (StopCheckResult::Pauses(reason!(stop_of_unmanaged)), None)
            }
            Err(why) => (StopCheckResult::Waits(why), None),
        };
        let why =
            remark.filter(|_| answer == StopCheckResult::Safe).unwrap_or_else(|| answer.reason());
        let service = Some(spec.name.clone());
        verdicts.push(StopVerdict { service, instances, answer, has_primary, why });
    }
    verdicts
}

/// `None`: the host runs no voter.
fn coordinators_verdict(after: &CoordinatorForecast) -> Option<StopVerdict> {
    let absent = Vec::from_iter(after.absent.iter().map(|node| node.0));
    let (left, count) = (after.remaining_count(), after.voter_count);
    let answer = match (after.have_majority(), after.possibly_stopped) {
        (true, Some(node)) => {
            StopCheckResult::Waits(reason!(stop_coordinator_unplaced, absent, node = node.0))
        }
        (true, None) if after.stopped.is_empty() => return None,
        (true, None) => StopCheckResult::Safe,
        (false, _) if (left + absent.len()) * 2 > count => {
            StopCheckResult::Waits(reason!(stop_needs_coordinators, absent, left, count))
        }
        (false, _) => StopCheckResult::Unprotected(reason!(stop_ends_majority, left, count)),
    };
    let why = match answer {
        StopCheckResult::Safe => reason!(stop_keeps_majority, left, count),
        _ => answer.reason(),
    };
    Some(StopVerdict { service: None, instances: Vec::new(), answer, has_primary: false, why })
}

impl ServiceHealth<'_> {
    /// The input of the log's check for `instance`: the other standbys that the forecast counts on, and
    /// `instance` itself if commits may depend on it.
    pub fn streaming_for_stop_check(&self, instance: &InstanceName) -> BTreeSet<InstanceName> {
        let events = [ForecastEvent::Kill(instance.clone())];
        let mut streaming =
            ServiceAfterEvents { health: *self, events: &events }.dependable_standbys();
        streaming.extend(
            (instance != self.primary && self.may_stream(instance)).then(|| instance.clone()),
        );
        streaming
    }

    /// The answer for a stop of one instance whose host keeps running.
    pub fn may_stop_now(&self, instance: &InstanceName) -> StopCheckResult {
        self.may_stop(instance, &self.streaming_for_stop_check(instance))
    }

    /// The same, where the caller knows better whether `instance` streams.
    pub fn may_stop(
        &self,
        instance: &InstanceName,
        streaming: &BTreeSet<InstanceName>,
    ) -> StopCheckResult {
        let by_log = self.may_stop_by_log(instance, streaming);
        let by_forecast = match by_log {
            StopCheckResult::Waits(_) => return by_log,
            _ if instance == self.primary => self.check_successor(),
            // The service has nothing of this standby to lose, so its repair waits for no other instance.
            _ if !streaming.contains(instance) => StopCheckResult::Safe,
            _ => self.answer_from_forecast(
                std::slice::from_ref(instance),
                &self.forecast(&[ForecastEvent::Kill(instance.clone())]),
            ),
        };
        by_log.or_stricter(by_forecast)
    }

    /// The check that `apply` enforces, after the obstacles that only the leader sees.
    pub fn may_stop_by_log(
        &self,
        instance: &InstanceName,
        streaming: &BTreeSet<InstanceName>,
    ) -> StopCheckResult {
        let (state, name) = (self.view.state, &self.spec.name);
        if let Some(id) = self.open_role_change() {
            return StopCheckResult::Waits(reason!(operation_open, id));
        }
        if state.cutovers().get(name).is_some_and(|row| row.is_open()) {
            return StopCheckResult::Waits(reason!(cutover_in_progress));
        }
        // A primary starts closed, and only a session of its agent opens it. Where there are standbys, the
        // check demands one whose agent can log in.
        let refusal =
            self.fresh_report(instance).and_then(|it| it.condition(ConditionKind::LoginRefused));
        if refusal.is_some() && self.spec.instances.len() == 1 {
            return StopCheckResult::Waits(reason!(stop_needs_login, instance));
        }
        match self.fresh_report(self.primary).map(|seen| seen.run_state) {
            Some(ServerRunState::Primary) => state.check_stop(name, instance, streaming),
            Some(_) => StopCheckResult::Waits(reason!(takes_no_writes, name = self.primary)),
            None => StopCheckResult::Waits(reason!(not_heard, name = self.primary)),
        }
    }

    fn forecast(&self, events: &[ForecastEvent]) -> Forecast {
        Forecaster::new(self.view, events, &[], None).predict(&self.spec.name)
    }

    /// A primary that is stopped may not start again, so its stop waits until some standby could replace it.
    fn check_successor(&self) -> StopCheckResult {
        let (spec, stopped) = (self.spec, std::slice::from_ref(self.primary));
        let mut successors = self.streaming_for_stop_check(self.primary);
        successors.retain(|name| {
            check_promotable(spec, self.role, name).is_ok()
                && spec
                    .instance(name)
                    .is_some_and(|it| is_in_scope(spec, spec.instance(self.primary), it))
        });
        let answers = successors.into_iter().map(|name| {
            let events = [ForecastEvent::Kill(self.primary.clone()), ForecastEvent::Promoted(name)];
            self.answer_from_forecast(stopped, &self.forecast(&events))
        });
        // The log announces the cost of a primary's stop, so only a reason to wait matters here.
        let best = answers.min_by_key(StopCheckResult::strictness);
        best.filter(|it| matches!(it, StopCheckResult::Waits(_))).unwrap_or(StopCheckResult::Safe)
    }

    /// The answer for the shutdown of a host with these instances, and what happens if it is safe.
    fn may_shut_down(
        &self,
        stopped: &[InstanceName],
        forecaster: &mut Forecaster<'_>,
    ) -> (StopCheckResult, Option<Reason>) {
        let (primary, has_majority) = (self.primary, forecaster.coordinators().have_majority());
        let by_log = stopped.iter().map(|instance| {
            match self.may_stop_by_log(instance, &self.streaming_for_stop_check(instance)) {
                // The forecast knows whether the primary switches over.
                StopCheckResult::Pauses(_) if instance == primary => StopCheckResult::Safe,
                answer => answer,
            }
        });
        let by_log = by_log.fold(StopCheckResult::Safe, StopCheckResult::or_stricter);
        let is_idle = |name: &InstanceName| name != primary && !self.may_stream(name);
        if matches!(by_log, StopCheckResult::Waits(_))
            || has_majority && stopped.iter().all(is_idle)
        {
            return (by_log, Some(reason!(stop_of_idle, instances = stopped)));
        }
        let forecast = forecaster.predict(&self.spec.name);
        // The log's check does not know that `degrade` ends the pause.
        let by_log = if forecast.degrades_to_async { StopCheckResult::Safe } else { by_log };
        let answer = by_log.or_stricter(self.answer_from_forecast(stopped, &forecast));
        let Some(pause_ms) = forecast.pause_ms else { return (answer, None) };
        if forecast.role_outcome == RoleOutcome::Stays {
            let mut others = self.spec.instances.iter().map(|one| &one.name);
            let has_current = others.any(|one| {
                !stopped.contains(one) && self.is_streaming(one) && !self.is_catching_up(one)
            });
            let caveat = forecast.caveat().or((!has_current).then(|| reason!(caveat_copies_lag)));
            return (answer, caveat.map(|why| reason!(stop_in_doubt, why)));
        }
        let (to, time) = (forecast.primaries_text(), approximate_duration(pause_ms));
        let cost = match &forecast.doubt {
            _ if !forecast.is_switchover || forecast.loss != DataLoss::ZERO => {
                StopCheckResult::Pauses(reason!(
                    stop_without_switchover,
                    primary,
                    then = forecast.to_string()
                ))
            }
            Some(why) => StopCheckResult::Pauses(reason!(stop_switches_in_doubt, primary, to, why)),
            None => StopCheckResult::Safe,
        };
        (answer.or_stricter(cost), Some(reason!(stop_switches_over, primary, to, time)))
    }

    /// Harm that a wait can avoid makes the stop wait. Any other harm is its cost.
    fn answer_from_forecast(
        &self,
        stopped: &[InstanceName],
        forecast: &Forecast,
    ) -> StopCheckResult {
        let waits = || {
            StopCheckResult::Waits(reason!(
                stop_needs,
                instance = stopped,
                missing = forecast.awaited_standbys
            ))
        };
        let (is_avoidable, stays) =
            (!forecast.awaited_standbys.is_empty(), forecast.role_outcome == RoleOutcome::Stays);
        let longest_ms = if stays { BRIEF_PAUSE_MS } else { LONG_REPLAY_MS };
        match (forecast.pause_ms, &forecast.replay) {
            (None, _) if is_avoidable => waits(),
            (None, _) => {
                StopCheckResult::Pauses(reason!(stop_ends_writes, then = forecast.to_string()))
            }
            (Some(ms), Some((instance, _))) if ms > longest_ms => {
                StopCheckResult::Waits(reason!(stop_awaits_replay, instance))
            }
            (Some(ms), None) if stays && ms > BRIEF_PAUSE_MS => StopCheckResult::Pauses(reason!(
                stop_pauses_briefly,
                time = approximate_duration(ms)
            )),
            _ if !forecast.has_copy && is_avoidable => waits(),
            _ if !forecast.has_copy => StopCheckResult::Unprotected(reason!(
                stop_last_copy,
                primary = forecast.primaries_text()
            )),
            _ if forecast.degrades_to_async => {
                StopCheckResult::Unprotected(reason!(caveat_degrades))
            }
            _ => StopCheckResult::Safe,
        }
    }
}
