//! Predicts what would happen to a service after hypothetical events: whether writes continue, the
//! expected pause, the possible data loss, and why. `regent status`, `regent simulate`,
//! `regent doctor`, dry runs, drills, evacuations and the check before stopping an instance all use
//! this one model.
//!
//! The model has no failover rules of its own. It runs the Raft leader's real decision code and the
//! real state machine on a copy of the state, with simulated instances that obey at once, or after
//! replaying their WAL. The `commits` module then checks whether the resulting primary has the
//! standbys that its commits wait for.
//!
//! A forecast may be too pessimistic, but never too optimistic, which
//! `tests/sim/databases/predictions.rs` checks.

mod commits;
mod event;
mod next_failover;
mod outcome;
mod simulated;
mod stop;

use std::borrow::Cow;

use self::commits::{CommitBlocker, CommitWait, ServiceAfterEvents};
pub use self::event::{CoordinatorForecast, ForecastEvent, HostSelector};
pub use self::next_failover::NextFailover;
pub use self::outcome::{Forecast, PrimaryRoleOutcome};
use self::simulated::{LONGEST_REPLAY_MS, SimulatedInstances};
pub use self::stop::{HostStopVerdict, may_shut_down};
use super::health::ServiceHealth;
use super::logical_slots::check_slots;
use super::roles::{LeaderView, NO_FAILOVER, REPORT_COLLECTION_TIME, SimulatedLeader};
use super::voters::Voter;
use crate::agent::idle_polling::AGENT_UNRESPONSIVE_AFTER;
use crate::authz::Principal;
use crate::command::{CommandEntry, StateCommand};
use crate::id::ServiceName;
use crate::lease::skew::SkewVerdict;
use crate::reason;
use crate::reason::Reason;
use crate::reply::Reply;
use crate::role::logical_slots::SlotCheck;
use crate::role::{DataLoss, RoleChangePhase};
use crate::spec::PROMOTION_MS;
use crate::state::ReplicatedState;
use crate::state::role::row::RoleOperation;
use crate::time::{Micros, WallMs};

/// Simulated time after which a forecast gives up, in addition to the waits that follow from the
/// policy. Apart from leases and failsafe mode, the leader waits for nothing longer than this.
const SIMULATION_TIMEOUT_MS: u64 = 60_000;
/// Shortest time between two decisions of the simulated leader. While the leader proposes nothing,
/// the step grows with the elapsed time.
const TICK_MS: u64 = 100;
/// Maximum number of lines in a forecast's plan.
const MAX_PLAN_LINES: usize = 24;
/// Typical time for coordinators on a LAN to elect a leader, and for that leader to receive reports
/// from all agents.
const ELECTION_MS: u64 = 2_000;
/// Extra time that a primary needs to notice a standby that lost power, compared with one that was
/// stopped. The connection is not closed, so the primary waits for `wal_sender_timeout`.
const STANDBY_POWER_LOSS_DELAY_MS: u64 = 1_500;

/// Predicts the effect of a set of hypothetical events on each service of a cluster.
pub struct Forecaster<'f> {
    live_view: &'f LeaderView<'f>,
    events: &'f [ForecastEvent],
    coordinators: CoordinatorForecast,
    hook_timeout_ms: Option<u64>,
    /// The state that the simulation modifies. It is cloned only when a log entry is applied, so a
    /// forecast in which the primary does not change is cheap.
    simulated_state: Cow<'f, ReplicatedState>,
    /// A failover or switchover command to apply at the start of the simulation, with its
    /// requester.
    request: Option<(Principal, StateCommand)>,
}

impl<'f> Forecaster<'f> {
    /// Creates a forecaster for `events`. `voters` may be empty if the events stop only single
    /// instances. If `hook_timeout_ms` is set, the forecast assumes a working fence hook with that
    /// timeout.
    pub fn new(
        live_view: &'f LeaderView<'f>,
        events: &'f [ForecastEvent],
        voters: &[Voter],
        hook_timeout_ms: Option<u64>,
    ) -> Self {
        let (coordinators, simulated_state) =
            (CoordinatorForecast::after_events(events, voters), Cow::Borrowed(live_view.state));
        Self { live_view, events, coordinators, hook_timeout_ms, simulated_state, request: None }
    }

    /// Replaces the events for the services that have not been forecast yet, which avoids copying
    /// the state again.
    pub(super) fn set_events(&mut self, events: &'f [ForecastEvent], voters: &[Voter]) {
        (self.events, self.coordinators) =
            (events, CoordinatorForecast::after_events(events, voters));
    }

    /// Predicts the outcome if `by` requested the failover or switchover `command` now.
    pub fn predict_request(
        mut self,
        service: &ServiceName,
        by: Principal,
        command: StateCommand,
    ) -> Forecast {
        self.request = Some((by, command));
        self.predict(service)
    }

    /// The coordinators after the events.
    pub const fn coordinators(&self) -> &CoordinatorForecast {
        &self.coordinators
    }

    /// Predicts the outcome for one service. This modifies the simulated state, so call it only
    /// once per service.
    pub fn predict(&mut self, service: &ServiceName) -> Forecast {
        let health = match ServiceHealth::of(self.live_view, service) {
            Ok(health) => health,
            Err(why) => {
                let plan = vec![(0, why.to_string())];
                return Forecast { plan, blocker: Some(why), ..Forecast::default() };
            }
        };
        let survivors = ServiceAfterEvents { health, events: self.events };
        let (mut instances, mut forecast) =
            (SimulatedInstances::new(health, self.events), Forecast::default());
        let promoted = self.events.iter().find_map(|event| match event {
            ForecastEvent::Promoted(name) => Some(name.clone()),
            _ => None,
        });
        // Time during which the service has no primary, or `None` if the primary keeps running.
        let vacancy_ms = if promoted.is_some() {
            (forecast.role_outcome, forecast.candidate) = (PrimaryRoleOutcome::Changes, promoted);
            Some(0)
        } else if self.coordinators.have_majority() {
            self.simulate_leader(&mut instances, &mut forecast)
        } else {
            self.predict_without_majority(&instances, &survivors, &mut forecast);
            None
        };
        self.finish_forecast(&instances, &survivors, vacancy_ms, &mut forecast);
        forecast.logical_slots = self.predict_slots(health, &forecast);
        forecast.doubt = instances.find_blocking_fault(&forecast).or_else(|| {
            let node = self
                .coordinators
                .possibly_stopped
                .filter(|_| forecast.accepts_writes_unattended())?;
            Some(reason!(doubt_coordinator_unplaced, node = node.0))
        });
        forecast
    }

    /// Checks the logical slots on each possible new primary. It uses the real leader's reports,
    /// because the simulated leader lacks those of a dead primary.
    fn predict_slots(&self, health: ServiceHealth<'_>, forecast: &Forecast) -> Option<SlotCheck> {
        let service = &health.spec.name;
        let newest = self.simulated_state.role_operations_of(service).last().map(|(_, row)| row);
        let granted = newest.filter(|row| row.epoch > Some(health.role.epoch));
        let proof = granted.and_then(|row| row.complete);
        let successors = forecast.possible_primaries().filter(|it| *it != health.primary);
        let checks = successors.filter_map(|it| check_slots(self.live_view, service, it, proof));
        checks.reduce(SlotCheck::worst)
    }

    /// Completes `forecast` with the expected pause in writes, or the reason why writes do not
    /// resume.
    fn finish_forecast(
        &self,
        instances: &SimulatedInstances<'_>,
        survivors: &ServiceAfterEvents<'_>,
        vacancy_ms: Option<u64>,
        forecast: &mut Forecast,
    ) {
        let (health, service) = (survivors.health, &survivors.health.spec.name);
        // A switchover that fails returns the role to a primary whose host then stops.
        if forecast.role_outcome == PrimaryRoleOutcome::Stays
            && survivors.is_stopped(health.primary)
        {
            (forecast.role_outcome, forecast.candidate, forecast.loss) =
                (PrimaryRoleOutcome::Stuck, None, DataLoss::default());
            forecast.blocker = Some(reason!(no_heir));
        }
        let has_fenced = self
            .simulated_state
            .roles()
            .get(service)
            .is_some_and(|it| it.fence.is_some() || it.epoch > health.role.epoch);
        if let (PrimaryRoleOutcome::Stuck, true, Some(instance)) =
            (forecast.role_outcome, has_fenced, instances.stalled_standbys().next())
        {
            forecast.blocker = Some(reason!(blocked_by_replay, instance));
        }
        if matches!(forecast.role_outcome, PrimaryRoleOutcome::Asks | PrimaryRoleOutcome::Stuck)
            && self.coordinators.have_majority()
        {
            forecast.awaited_standbys =
                survivors.standbys_of(health.primary, true).awaited_standbys(|_| true);
        }
        match forecast.role_outcome {
            PrimaryRoleOutcome::Stays | PrimaryRoleOutcome::Changes => {
                self.predict_write_pause(survivors, vacancy_ms, forecast)
            }
            PrimaryRoleOutcome::Asks => {
                forecast.blocker = Some(reason!(blocked_by_approval));
                // An agent that leaves ends its session, and the simulation does not know which proofs go
                // with it.
                if self.events.iter().any(|it| matches!(it, ForecastEvent::Shutdown(_))) {
                    forecast.loss = DataLoss::default();
                }
            }
            PrimaryRoleOutcome::Stuck if forecast.blocker.is_some() => {}
            PrimaryRoleOutcome::Stuck
                if health.spec.instances.len() == 1 && survivors.is_stopped(health.primary) =>
            {
                forecast.blocker = Some(reason!(blocked_without_standby));
            }
            PrimaryRoleOutcome::Stuck => forecast.blocker = Some(stuck_reason(&forecast.plan)),
        }
    }

    /// Forecasts the case in which the coordinators lose their majority. No failover is possible,
    /// so writes continue only if the primary can run without renewing its lease.
    fn predict_without_majority(
        &self,
        instances: &SimulatedInstances<'_>,
        survivors: &ServiceAfterEvents<'_>,
        forecast: &mut Forecast,
    ) {
        let primary = survivors.health.primary;
        let (left, count) = (self.coordinators.remaining_count(), self.coordinators.voter_count);
        let why = reason!(blocked_without_majority, left, count);
        forecast.plan.push((0, why.to_string()));
        if instances.is_primary_running()
            && !survivors.is_stopped(primary)
            && instances.survives_without_renewal(u64::MAX)
        {
            (forecast.role_outcome, forecast.candidate) =
                (PrimaryRoleOutcome::Stays, Some(primary.clone()));
            forecast.loss = DataLoss::ZERO;
        } else {
            forecast.blocker = Some(why);
        }
    }

    /// Adds to `forecast` whether and when commits resume. If several candidates are equally
    /// likely, the worst result is used.
    fn predict_write_pause(
        &self,
        survivors: &ServiceAfterEvents<'_>,
        vacancy_ms: Option<u64>,
        forecast: &mut Forecast,
    ) {
        let ServiceHealth { spec, primary: former, .. } = survivors.health;
        // Under the recovery point bound rule (H8), a promotion in another region that an operator
        // chose lifts the hard RPO's block on commits.
        let is_rpo_lifted = self
            .simulated_state
            .extras()
            .get(&spec.name)
            .is_some_and(|it| it.rpo_lifted.is_some())
            || self.events.iter().any(
                |it| matches!(it, ForecastEvent::Promoted(to) if !spec.is_same_region(former, to)),
            );
        // The failover or switchover waited for this standby's WAL replay, whose duration may be
        // unknown.
        let replayed = forecast.replay.take().map(|(instance, _)| survivors.replay_wait(&instance));
        let mut waits = Vec::from_iter(replayed);
        let mut lacks_copy = None;
        for primary in forecast.possible_primaries() {
            let standbys = survivors.standbys_of(primary, vacancy_ms.is_some());
            // If a switchover has only one candidate, the simulation has already included its
            // replay time.
            let is_covered = forecast.is_switchover && forecast.tied_candidates.is_empty();
            if forecast.role_outcome == PrimaryRoleOutcome::Changes && !is_covered {
                waits.push(survivors.replay_wait(primary));
            }
            waits.push(survivors.catch_up_wait(primary));
            waits.push(standbys.commit_wait(&self.coordinators, is_rpo_lifted));
            lacks_copy = lacks_copy
                .or((!standbys.has_receiving_standby())
                    .then(|| standbys.awaited_standbys(|_| true)));
        }
        forecast.has_copy = lacks_copy.is_none();
        let longest = waits
            .into_iter()
            .try_fold(CommitWait::default(), |all, one| Ok(all.combine_concurrent(one?)));
        let longest = match longest {
            Ok(longest) => longest,
            Err(CommitBlocker { why, awaited_standbys }) => {
                (forecast.blocker, forecast.awaited_standbys) = (Some(why), awaited_standbys);
                return;
            }
        };
        // Standbys replay WAL during the failover or switchover, so the two waits overlap.
        let loses_power = self
            .events
            .iter()
            .any(|it| matches!(it, ForecastEvent::HostDown(_) | ForecastEvent::Down(_)));
        let pause_ms = match vacancy_ms {
            Some(ms) => ms.max(longest.ms) + PROMOTION_MS,
            // Commits wait until a leader has noticed the loss of their standby, and has replaced it.
            None if loses_power && longest.ms > 0 => {
                longest.ms + STANDBY_POWER_LOSS_DELAY_MS + self.election_ms()
            }
            None => longest.ms,
        };
        forecast.replay = longest.replay;
        (forecast.pause_ms, forecast.degrades_to_async) = (Some(pause_ms), longest.degrades);
        forecast.awaited_standbys = lacks_copy.unwrap_or_default();
    }

    /// How long the events leave the coordinators without a leader that can decide.
    fn election_ms(&self) -> u64 {
        let timing = self.live_view.state.cluster_row().timing;
        let longest_ms =
            timing.max_leaderless_ms() + timing.dial_ms + REPORT_COLLECTION_TIME.as_ms();
        if self.coordinators.loses_leader { longest_ms.max(ELECTION_MS) } else { 0 }
    }

    /// Simulates the Raft leader until it is settled which instance is the primary. Returns how
    /// long the service has no primary, or `None` if the primary never stops or no instance takes
    /// over.
    fn simulate_leader(
        &mut self,
        instances: &mut SimulatedInstances<'_>,
        forecast: &mut Forecast,
    ) -> Option<u64> {
        let ServiceHealth { spec, role, primary, .. } = instances.health;
        let (name, policy) = (&spec.name, &spec.policy);
        let mut end_ms = SIMULATION_TIMEOUT_MS
            + self.hook_timeout_ms.unwrap_or(0)
            + policy.restart_grace_ms
            + 3 * policy.ttl_ms
            + 2 * policy.placement.hold_limit_ms
            + instances.slowest_replay(LONGEST_REPLAY_MS - 1).map_or(0, |(_, ms)| ms);
        let (mut leader, mut ms, mut stopped_ms) =
            (SimulatedLeader::new(self.hook_timeout_ms), 0, None);
        // The plan counts from the moment in which the leader notices the failure.
        let unnoticed_ms =
            if instances.is_up(primary) { 0 } else { AGENT_UNRESPONSIVE_AFTER.as_ms() }
                + self.election_ms();
        // The policy can give an unresponsive host more time than the default detection timeout.
        // The lease keeps running out meanwhile.
        let is_silent = !instances.is_up(primary) && role.fence.is_none() && self.request.is_none();
        let idle_until_ms = match is_silent {
            true => {
                policy.detection.silent_host_ms.saturating_sub(AGENT_UNRESPONSIVE_AFTER.as_ms())
            }
            false => 0,
        };
        while ms < end_ms {
            let wall = WallMs(self.live_view.wall.0 + ms);
            let request = self.request.take();
            for (by, command) in
                request.into_iter().chain(instances.advance(&self.simulated_state, ms))
            {
                if let Reply::Rejected(why) = self.apply(wall, by, &command)
                    && ms == 0
                {
                    forecast.plan.push((ms, why.to_string()));
                    return None;
                }
            }
            let newest = self.simulated_state.role_operations_of(name).last().map(|(_, row)| row);
            let open = newest.filter(|row| {
                matches!(
                    row.phase,
                    RoleChangePhase::Prepare
                        | RoleChangePhase::Drain
                        | RoleChangePhase::Fence
                        | RoleChangePhase::Approval
                )
            });
            if !instances.is_primary_running()
                || open.is_some_and(|row| row.phase != RoleChangePhase::Prepare)
            {
                stopped_ms.get_or_insert(ms);
            }
            let vacancy_ms = stopped_ms.map(|since| ms - since + unnoticed_ms);
            if let Some(row) = newest.filter(|row| row.epoch > Some(role.epoch)) {
                self.record_promotion(instances, row, ms, forecast);
                // A switchover waits for its candidate's replay while the old primary still accepts writes.
                forecast.replay.take_if(|(_, ms)| stopped_ms >= Some(*ms));
                return vacancy_ms.or(Some(unnoticed_ms));
            }
            forecast.approval_request =
                open.and_then(|row| row.approval.clone()).filter(|it| it.answer.is_none());
            if open.is_none() && instances.is_primary_running() && !instances.is_shutting_down() {
                (forecast.role_outcome, forecast.candidate) =
                    (PrimaryRoleOutcome::Stays, Some(primary.clone()));
                forecast.loss = DataLoss::ZERO;
                return vacancy_ms;
            }
            ms = match instances.awaited_replay_end_ms(&self.simulated_state, ms) {
                Some(until_ms) => {
                    end_ms = end_ms.max(until_ms + SIMULATION_TIMEOUT_MS);
                    until_ms
                }
                None if ms < idle_until_ms => idle_until_ms,
                None if self.step_leader(&mut leader, instances, ms, &mut forecast.plan) => {
                    ms + TICK_MS
                }
                None => ms + TICK_MS.max(ms / 16),
            };
        }
        if let Some(asked) = &forecast.approval_request {
            (forecast.role_outcome, forecast.candidate, forecast.loss) =
                (PrimaryRoleOutcome::Asks, Some(asked.candidate.clone()), asked.loss);
            forecast.tied_candidates = instances.tied_candidates(Some(&asked.candidate));
        }
        None
    }

    fn record_promotion(
        &self,
        instances: &SimulatedInstances<'_>,
        row: &RoleOperation,
        ms: u64,
        forecast: &mut Forecast,
    ) {
        let ServiceHealth { spec, primary, .. } = instances.health;
        (forecast.candidate, forecast.missed_goal) = (row.to.clone(), row.missed_goal());
        // Use the real leader's reports, because the simulated leader lacks the dead primary's last
        // report.
        let named =
            |proof| self.live_view.facts.data_loss_to_declare(&spec.name, primary, proof, row.loss);
        forecast.loss = row.complete.map_or(row.loss, named);
        // The outcome depends on whether the stalled replay of the requested candidate resumes.
        let stalled =
            instances.stalled_standbys().find(|name| row.kind.requested_candidate() == Some(*name));
        forecast.replay = stalled
            .map(|name| (name.clone(), LONGEST_REPLAY_MS))
            .or_else(|| instances.slowest_replay(ms));
        forecast.is_switchover = row.kind.is_switchover();
        forecast.role_outcome = if row.to.as_ref() == Some(primary) {
            PrimaryRoleOutcome::Stays
        } else {
            PrimaryRoleOutcome::Changes
        };
        let is_open_choice = row.kind.requested_candidate().is_none()
            || !row.kind.is_switchover() && row.is_automatic();
        if forecast.role_outcome == PrimaryRoleOutcome::Changes && is_open_choice {
            forecast.tied_candidates = instances.tied_candidates(row.to.as_ref());
        }
    }

    /// Runs one round of the simulated leader's decisions and applies the commands. Returns true if
    /// there were any.
    fn step_leader(
        &mut self,
        leader: &mut SimulatedLeader,
        instances: &SimulatedInstances<'_>,
        ms: u64,
        plan: &mut Vec<(u64, String)>,
    ) -> bool {
        let (now, wall) =
            (self.live_view.now.plus(Micros::from_ms(ms)), WallMs(self.live_view.wall.0 + ms));
        let (facts, skew) =
            (instances.simulate_reports(&self.simulated_state, now, ms), SkewVerdict::Agrees);
        let view = LeaderView {
            state: &self.simulated_state,
            facts: &facts,
            term: Some(0),
            skew,
            now,
            wall,
        };
        let decision = leader.reconcile(&view, &instances.health.spec.name);
        for line in decision.report {
            plan.truncate(MAX_PLAN_LINES - 1);
            plan.push((ms, line.text.split_once(": ").map_or("", |(_, text)| text).to_owned()));
        }
        for command in &decision.commands {
            self.apply(wall, Principal::cluster_identity(), command);
        }
        !decision.commands.is_empty()
    }

    fn apply(&mut self, wall: WallMs, by: Principal, command: &StateCommand) -> Reply {
        let state = self.simulated_state.to_mut();
        let entry =
            CommandEntry::encode_for_feature_level(state.feature_level(), wall, by, None, command)
                .encode();
        state.apply(state.revision().next(), &entry).reply
    }
}

/// Returns why no failover happens: the last line of the plan, without the leader's diagnosis of
/// the assumed failure.
fn stuck_reason(plan: &[(u64, String)]) -> Reason {
    let line = plan.last().map_or("", |(_, text)| text);
    let is_verdict = |word: &str| word.starts_with(char::is_uppercase) && !word.contains(' ');
    let why = line.split_once(NO_FAILOVER).or(line.split_once(": ").filter(|it| is_verdict(it.0)));
    why.map_or(line, |(_, why)| why).into()
}
