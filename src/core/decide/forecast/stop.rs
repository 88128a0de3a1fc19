//! Uses a forecast to decide whether an instance or host may stop now, under the disruption permit
//! rule (V1).
//!
//! The state machine enforces the deterministic part of that rule from the replicated state alone
//! (`state::permits`). Each answer here is the stricter of that check and the forecast. So the
//! leader never requests a permit that the forecast rejects, and no command promises a stop that
//! the state machine would refuse.

use std::collections::BTreeSet;

use super::commits::ServiceAfterEvents;
use super::{
    CoordinatorForecast, Forecast, ForecastEvent, Forecaster, HostSelector, PrimaryRoleOutcome,
};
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
/// A planned change of primary is postponed if a standby's WAL replay would take longer than this.
const LONG_REPLAY_MS: u64 = 10_000;

/// The result of checking whether a host may stop, for one service or for the coordinators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostStopVerdict {
    /// The service that was checked, or `None` if the verdict is about the coordinators.
    pub service: Option<ServiceName>,
    /// The service's instances on the host that would stop.
    pub instances: Vec<InstanceName>,
    /// Whether the stop is safe, must wait, or has a cost.
    pub answer: StopCheckResult,
    /// True if the primary is on the host. The stop is then safe if the primary would switch over
    /// without harm.
    pub has_primary: bool,
    /// What would happen, or what the stop waits for.
    pub why: Reason,
}

/// Checks whether `host` may shut down now. Returns a verdict for the coordinators, if they are
/// affected, and one for each affected service.
pub fn may_shut_down<'s>(
    view: &LeaderView<'_>,
    host: &HostSelector,
    voters: &[Voter],
    services: impl Iterator<Item = &'s ServiceSpec>,
) -> Vec<HostStopVerdict> {
    let events = [ForecastEvent::Shutdown(host.clone())];
    // Assume no fence hook, because a planned stop must not depend on one.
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
        verdicts.push(HostStopVerdict { service, instances, answer, has_primary, why });
    }
    verdicts
}

/// Returns the verdict for the coordinators, or `None` if the stop affects no voter.
fn coordinators_verdict(after: &CoordinatorForecast) -> Option<HostStopVerdict> {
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
    Some(HostStopVerdict { service: None, instances: Vec::new(), answer, has_primary: false, why })
}

impl ServiceHealth<'_> {
    /// Returns the standbys that the state machine's stop check should treat as streaming: the
    /// others that the forecast can rely on, and `instance` itself if commits may depend on it.
    pub fn streaming_for_stop_check(&self, instance: &InstanceName) -> BTreeSet<InstanceName> {
        let events = [ForecastEvent::Kill(instance.clone())];
        let mut streaming =
            ServiceAfterEvents { health: *self, events: &events }.dependable_standbys();
        streaming.extend(
            (instance != self.primary && self.may_stream(instance)).then(|| instance.clone()),
        );
        streaming
    }

    /// Checks whether `instance` may stop now, while its host keeps running.
    pub fn may_stop_now(&self, instance: &InstanceName) -> StopCheckResult {
        self.may_stop_given_standbys(instance, &self.streaming_for_stop_check(instance))
    }

    /// Checks whether `instance` may stop now, given the caller's own set of `streaming` standbys.
    pub fn may_stop_given_standbys(
        &self,
        instance: &InstanceName,
        streaming: &BTreeSet<InstanceName>,
    ) -> StopCheckResult {
        let by_log = self.may_stop_per_state_machine(instance, streaming);
        let by_forecast = match by_log {
            StopCheckResult::Waits(_) => return by_log,
            _ if instance == self.primary => self.check_successor(),
            // The service does not depend on a standby that is not streaming, so stopping it for
            // repair waits for no other instance.
            _ if !streaming.contains(instance) => StopCheckResult::Safe,
            _ => self.answer_from_forecast(
                std::slice::from_ref(instance),
                &self.forecast(&[ForecastEvent::Kill(instance.clone())]),
            ),
        };
        by_log.or_stricter(by_forecast)
    }

    /// Runs the stop check that the state machine enforces, after first checking for obstacles that
    /// only the leader can see.
    pub fn may_stop_per_state_machine(
        &self,
        instance: &InstanceName,
        streaming: &BTreeSet<InstanceName>,
    ) -> StopCheckResult {
        let (state, name) = (self.view.state, &self.spec.name);
        if let Some(id) = self.role_change_in_progress() {
            return StopCheckResult::Waits(reason!(operation_open, id));
        }
        if state.cutovers().get(name).is_some_and(|row| row.is_in_progress()) {
            return StopCheckResult::Waits(reason!(cutover_in_progress));
        }
        // A restarted primary rejects clients until its agent logs in and admits them. If there are
        // standbys, the check instead requires one whose agent can log in.
        let refusal =
            self.fresh_report(instance).and_then(|it| it.condition(ConditionKind::LoginRefused));
        if refusal.is_some() && self.spec.instances.len() == 1 {
            return StopCheckResult::Waits(reason!(stop_needs_login, instance));
        }
        match self.fresh_report(self.primary).map(|seen| seen.run_state) {
            Some(ServerRunState::Primary) => state.check_instance_stop(name, instance, streaming),
            Some(_) => StopCheckResult::Waits(reason!(takes_no_writes, name = self.primary)),
            None => StopCheckResult::Waits(reason!(not_heard, name = self.primary)),
        }
    }

    fn forecast(&self, events: &[ForecastEvent]) -> Forecast {
        Forecaster::new(self.view, events, &[], None).predict(&self.spec.name)
    }

    /// Checks that a standby could replace the primary. A stopped primary might not start again, so
    /// its stop waits until one could.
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
        // The state machine's check already reports the cost of stopping a primary, so only a
        // reason to wait matters here.
        let best = answers.min_by_key(StopCheckResult::strictness);
        best.filter(|it| matches!(it, StopCheckResult::Waits(_))).unwrap_or(StopCheckResult::Safe)
    }

    /// Checks the shutdown of a host that runs the `stopped` instances. Also returns a remark to
    /// show if the shutdown is safe.
    fn may_shut_down(
        &self,
        stopped: &[InstanceName],
        forecaster: &mut Forecaster<'_>,
    ) -> (StopCheckResult, Option<Reason>) {
        let (primary, has_majority) = (self.primary, forecaster.coordinators().have_majority());
        let by_log = stopped.iter().map(|instance| {
            match self
                .may_stop_per_state_machine(instance, &self.streaming_for_stop_check(instance))
            {
                // Leave this to the forecast, which predicts whether the primary switches over
                // first.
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
        // The state machine's check does not account for the `degrade` policy ending the pause.
        let by_log = if forecast.degrades_to_async { StopCheckResult::Safe } else { by_log };
        let answer = by_log.or_stricter(self.answer_from_forecast(stopped, &forecast));
        let Some(pause_ms) = forecast.pause_ms else { return (answer, None) };
        if forecast.role_outcome == PrimaryRoleOutcome::Stays {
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

    /// Turns a forecast into the answer for a stop. If waiting could avoid the harm, the stop must
    /// wait. Any other harm is reported as the cost of the stop.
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
        let (is_avoidable, stays) = (
            !forecast.awaited_standbys.is_empty(),
            forecast.role_outcome == PrimaryRoleOutcome::Stays,
        );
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
