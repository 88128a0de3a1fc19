//! Simulates the instances of a service for a forecast. Each starts from its agent's last report,
//! and carries out the coordinators' commands immediately.

use std::collections::BTreeMap;

use super::{Forecast, ForecastEvent, PrimaryRoleOutcome};
use crate::agent::host_shutdown::SWITCHOVER_ANNOUNCED_WITHIN;
use crate::authz::{AccessRole, Principal};
use crate::command::{ExpiredSession, RoleCommand, SessionCommand, StateCommand};
use crate::decide::LeaderObservations;
use crate::decide::health::ServiceHealth;
use crate::decide::replay::ReplayTime;
use crate::decide::roles::{is_in_scope, verdict};
use crate::id::InstanceName;
use crate::lease::ClockMargins;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::condition::{ConditionKind, InstanceCondition, is_last_resort_candidate};
use crate::role::observe::{
    AgentLossOutcome, InstanceStatusReport, PeerReachability, ServerRunState, WalSenderStatus,
};
use crate::role::{
    DesiredRole, FenceAckKind, FencerGuarantee, Lsn, Position, PrimaryStopInstant, Receipt,
};
use crate::spec::{InstanceSpec, OnCoordinatorLoss, ReplicationMode};
use crate::state::ReplicatedState;
use crate::state::role::announcement;
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::ServiceRole;
use crate::time::{ClockReading, Micros};
use crate::timing::TtlRequest;

/// A streaming standby that lags by less than this counts as up to date, because agents report at
/// different moments.
const CURRENT_WITHIN_MS: u64 = 1_000;
/// Time after which an agent restarts a crashed primary, unless fencing has started by then.
const RESTARTS_AFTER_MS: u64 = 1_000;
/// Cap on estimated replay times. It also represents a replay whose duration is unknown.
pub(super) const LONGEST_REPLAY_MS: u64 = 86_400_000;

/// Conditions in which a primary refuses writes, whatever its standbys do.
const WRITE_REFUSING_CONDITIONS: [ConditionKind; 5] = [
    ConditionKind::WritesRefused,
    ConditionKind::ClientsShutOut,
    ConditionKind::ApplicationRefused,
    ConditionKind::DiskFull,
    ConditionKind::DiskStalled,
];

/// The simulated instances and agents of one service.
pub(super) struct SimulatedInstances<'p> {
    pub health: ServiceHealth<'p>,
    events: &'p [ForecastEvent],
    /// The simulated report of each agent that is still running.
    reports: BTreeMap<InstanceName, InstanceStatusReport>,
    /// The time that each standby with a backlog needs for its replay.
    replays_ms: BTreeMap<InstanceName, u64>,
    /// True if the primary is running although its agent is not reporting.
    primary_runs_unreported: bool,
    /// When the fence hook was first seen running.
    hook_began_ms: Option<u64>,
}

impl<'p> SimulatedInstances<'p> {
    pub fn new(health: ServiceHealth<'p>, events: &'p [ForecastEvent]) -> Self {
        let ServiceHealth { view, spec, primary, .. } = health;
        let replay = |one: &InstanceSpec| {
            let ms = match view.facts.replay_time(&spec.name, &one.name) {
                ReplayTime::Ms(ms) => ms.min(LONGEST_REPLAY_MS),
                ReplayTime::Unknown => LONGEST_REPLAY_MS,
            };
            (ms >= CURRENT_WITHIN_MS).then(|| (one.name.clone(), ms))
        };
        let replays_ms = spec.instances.iter().filter_map(replay).collect();
        let mut simulated = Self {
            health,
            events,
            reports: BTreeMap::new(),
            replays_ms,
            primary_runs_unreported: false,
            hook_began_ms: None,
        };
        for one in &spec.instances {
            let is_primary = one.name == *primary;
            let dies =
                events.iter().filter(|event| event.affects_instance(one)).any(
                    |event| match event {
                        ForecastEvent::Cut(_, ms) => {
                            is_primary && !simulated.survives_without_renewal(*ms)
                        }
                        // On a host shutdown, a primary whose agent is reporting first tries to switch
                        // over.
                        ForecastEvent::Shutdown(_) if is_primary => {
                            health.fresh_report(primary).is_none()
                        }
                        event => event.stops_instance(one),
                    },
                );
            match health.fresh_report(&one.name) {
                _ if dies => {}
                Some(seen) => drop(
                    simulated.reports.insert(one.name.clone(), simulated.initial_report(one, seen)),
                ),
                None if is_primary => {
                    simulated.primary_runs_unreported = !verdict::collect_peer_votes(
                        spec, &spec.name, primary, view.facts, view.now,
                    )
                    .reached_by
                    .is_empty();
                }
                None => {}
            }
        }
        simulated
    }

    fn initial_report(
        &self,
        one: &InstanceSpec,
        seen: &InstanceStatusReport,
    ) -> InstanceStatusReport {
        let (mut seen, marks) = (
            InstanceStatusReport { idle_interval_ms: 0, ..seen.clone() },
            self.health.watermarks(),
        );
        let head = marks
            .last()
            .map(|mark| mark.at)
            .or_else(|| self.health.fresh_report(self.health.primary)?.position);
        // A primary whose first commit is still waiting does not report its new epoch yet, but its
        // final position will include that epoch.
        let ServiceHealth { spec, role, .. } = self.health;
        let mut positions =
            spec.instances.iter().filter_map(|it| self.health.fresh_report(&it.name)?.position);
        let is_written = role.promoted.is_none() && positions.any(|at| at.epoch == role.epoch);
        let head =
            head.map(|at| if is_written { Position { epoch: role.epoch, ..at } } else { at });
        let follows = seen.run_state == ServerRunState::Primary
            || seen.receiver.as_ref().is_some_and(|it| it.is_streaming);
        if follows
            && seen.position.is_some_and(|at| self.health.position_lag_ms(at) < CURRENT_WITHIN_MS)
        {
            seen.position = head.or(seen.position);
            if !self.replays_ms.contains_key(&one.name) {
                seen.replay_lag_bytes = 0;
            }
        }
        for event in self.events.iter().filter(|event| event.affects_instance(one)) {
            match (event, one.name == *self.health.primary) {
                (ForecastEvent::Crash(_), true) => seen.run_state = ServerRunState::Down,
                (ForecastEvent::Shutdown(_), true) => {
                    seen.conditions.push(InstanceCondition::new(ConditionKind::HostStops, 0, ""))
                }
                (ForecastEvent::Lag(_, ms), false) => {
                    let newest = marks.last().map(|mark| mark.sampled);
                    let held = marks.iter().rev().find(|mark| {
                        newest.is_some_and(|it| it.since(mark.sampled).as_ms() >= *ms)
                    });
                    // If the lag reaches back before all recorded positions of the primary, use an
                    // earlier position, so that the loss counts as unknown.
                    let before = marks
                        .first()
                        .map(|mark| mark.at)
                        .or(head)
                        .map(|at| Position { end: Lsn(at.end.0.saturating_sub(*ms)), ..at });
                    seen.position = seen.position.min(held.map(|mark| mark.at).or(before));
                }
                _ => {}
            }
        }
        seen
    }

    /// True if the primary keeps running for `ms` without a lease renewal: within its lease, in
    /// failsafe mode, or because a maintenance pause (E5) has removed its fencer's deadline.
    pub fn survives_without_renewal(&self, ms: u64) -> bool {
        let ServiceHealth { view, spec, role, .. } = self.health;
        let (policy, case) = (&spec.policy, FailoverEvidence::of(view.state, &spec.name, None));
        let is_stopped = |name: &InstanceName| {
            let one = spec.instance(name);
            one.is_some_and(|one| self.events.iter().any(|event| event.stops_instance(one)))
                && !is_rule_disabled(Mutant::ForecastSeesWitnesses)
        };
        let holds_by_witnesses = case.is_some_and(|it| {
            it.promised_failsafe_terms().is_some() && !it.failsafe_witnesses().any(is_stopped)
        });
        let holds_by_sync_set = policy.on_coordinator_loss == OnCoordinatorLoss::Hold
            && role.set.as_ref().is_some_and(|set| !set.is_degraded());
        let is_disarmed = policy.mode == ReplicationMode::Lease
            && self.health.fresh_report(self.health.primary).and_then(|it| it.fencer.without_agent)
                == Some(AgentLossOutcome::KeepsRunning);
        let limit_ms = policy.placement.hold_limit_ms;
        let is_within_limit = limit_ms == 0 || ms < limit_ms.saturating_sub(policy.ttl_ms);
        ms < policy.ttl_ms / 2
            || (holds_by_witnesses || holds_by_sync_set || is_disarmed) && is_within_limit
    }

    /// Whether the primary still runs on a host that shuts down.
    pub fn is_shutting_down(&self) -> bool {
        let seen = self.reports.get(self.health.primary);
        seen.is_some_and(|seen| seen.condition(ConditionKind::HostStops).is_some())
    }

    /// True if the instance survives the events with its data.
    pub fn is_up(&self, name: &InstanceName) -> bool {
        self.reports.get(name).is_some_and(|seen| seen.position.is_some())
            || self.primary_runs_unreported && name == self.health.primary
    }

    /// Returns the running standbys whose WAL replay may never finish.
    pub fn stalled_standbys(&self) -> impl Iterator<Item = &InstanceName> {
        let stalled = self.replays_ms.iter().filter(|(_, ms)| **ms == LONGEST_REPLAY_MS);
        stalled.map(|(name, _)| name).filter(|name| self.is_up(name))
    }

    /// Returns the running standby with the longest replay that finishes within `within_ms`, and
    /// the replay time.
    pub fn slowest_replay(&self, within_ms: u64) -> Option<(InstanceName, u64)> {
        let ended =
            self.replays_ms.iter().filter(|(name, ms)| self.is_up(name) && **ms <= within_ms);
        ended.max_by_key(|(_, ms)| **ms).map(|(name, ms)| (name.clone(), *ms))
    }

    /// Returns when the next standby finishes its WAL replay, if a failover still needs that
    /// standby's final LSN for a quorum. The leader requests no approval during this wait.
    pub fn awaited_replay_end_ms(&self, state: &ReplicatedState, ms: u64) -> Option<u64> {
        let role = state.roles().get(&self.health.spec.name)?;
        let (fence, set) =
            (role.fence.as_ref()?, role.set.as_ref().filter(|it| !it.is_degraded())?);
        let has_end = |name: &&InstanceName| {
            fence.receipts.get(*name).is_some_and(|it| it.position.is_some())
        };
        let is_short = !fence.kind.is_switchover()
            && !set.has_fencing_quorum(set.members.iter().filter(has_end));
        let open = self.replays_ms.iter().filter(|(name, until)| {
            is_short && **until > ms && set.members.contains(*name) && self.is_up(name)
        });
        open.map(|(_, until)| *until).min()
    }

    /// True if the original primary is still running.
    pub fn is_primary_running(&self) -> bool {
        self.primary_runs_unreported
            || self
                .reports
                .get(self.health.primary)
                .is_some_and(|seen| seen.run_state == ServerRunState::Primary)
    }

    /// Returns the standbys that would be promoted instead of `chosen` if they had a few more bytes
    /// of WAL.
    pub fn tied_candidates(&self, chosen: Option<&InstanceName>) -> Vec<InstanceName> {
        let ServiceHealth { view, spec, primary, .. } = self.health;
        let standing = |one: &InstanceSpec| {
            let seen = self
                .reports
                .get(&one.name)
                .filter(|_| spec.can_be_primary(one) && one.name != *primary)?;
            Some((
                seen.position,
                (
                    is_last_resort_candidate(&seen.conditions),
                    seen.is_poor_promotion_candidate(),
                    self.replays_ms.contains_key(&one.name),
                ),
                view.state.is_in_evacuated_area(&one.locality),
                is_in_scope(spec, spec.instance(primary), one),
            ))
        };
        let Some(best) = chosen.and_then(|name| standing(spec.instance(name)?)) else {
            return Vec::new();
        };
        let equal = spec
            .instances
            .iter()
            .filter(|one| Some(&one.name) != chosen && standing(one) == Some(best));
        equal.map(|one| one.name.clone()).collect()
    }

    /// Returns an existing fault that may keep writes from resuming as forecast. Simulated
    /// instances always obey at once, but a real instance with this fault would not.
    pub fn find_blocking_fault(&self, forecast: &Forecast) -> Option<Reason> {
        match forecast.role_outcome {
            PrimaryRoleOutcome::Changes => {
                self.doubt_about_standbys(&Vec::from_iter(forecast.possible_primaries()))
            }
            PrimaryRoleOutcome::Stays => {
                let (instance, seen) = self.reports.get_key_value(self.health.primary)?;
                let found =
                    WRITE_REFUSING_CONDITIONS.iter().find_map(|kind| seen.condition(*kind))?;
                Some(reason!(doubt_primary_refuses, instance, kind = found.kind.as_str()))
            }
            PrimaryRoleOutcome::Asks | PrimaryRoleOutcome::Stuck => None,
        }
    }

    fn doubt_about_standbys(&self, heirs: &[&InstanceName]) -> Option<Reason> {
        let ServiceHealth { spec, primary, .. } = self.health;
        let standbys = || self.reports.iter().filter(|(name, _)| *name != primary);
        let is_needed = |name| heirs.contains(&name) || spec.policy.mode == ReplicationMode::Quorum;
        let blocked =
            standbys().filter(|(name, _)| is_needed(name)).find_map(|(instance, seen)| {
                let refused = seen
                    .condition(ConditionKind::PeerRefuses)
                    .map(|_| reason!(doubt_refused, instance));
                seen.is_hung().then(|| reason!(doubt_hangs, instance)).or(refused)
            });
        let differs = |(name, seen): &(&InstanceName, &InstanceStatusReport)| {
            heirs.contains(name) && seen.condition(ConditionKind::HostDiffers).is_some()
        };
        blocked.or_else(|| {
            standbys().find(differs).map(|(instance, _)| reason!(doubt_differs, instance))
        })
    }

    /// Returns the WAL sender that the primary gains when a cascading standby, as the candidate of
    /// a planned switchover, starts streaming from it directly.
    fn direct_stream(&self, candidate: &InstanceName) -> Option<WalSenderStatus> {
        self.health
            .cascading_upstream_of(candidate)
            .filter(|_| self.health.is_streaming(candidate))?;
        let flush_lsn = self.reports.get(candidate)?.position?.end;
        Some(WalSenderStatus {
            standby: candidate.clone(),
            is_streaming: true,
            is_sync: false,
            flush_lsn,
        })
    }

    /// What the agents report `ms` after the event.
    pub fn simulate_reports(
        &self,
        state: &ReplicatedState,
        now: ClockReading,
        ms: u64,
    ) -> LeaderObservations {
        let (name, serves) = (&self.health.spec.name, self.is_primary_running());
        let announced = state
            .roles()
            .get(name)
            .and_then(|role| announcement::announced_switchover(state, name, role));
        let mut facts = LeaderObservations::default();
        for (instance, seen) in &self.reports {
            let sight = PeerReachability {
                instance: self.health.primary.clone(),
                last_answer_age_ms: Some(0),
                refused: !serves,
                last_attempt_age_ms: 0,
            };
            let mut seen = InstanceStatusReport {
                peer_probes: vec![sight],
                // The agent runs no checkpoint on a primary that is not open for clients.
                checkpointed_switchover: announced
                    .filter(|_| !self.health.is_awaiting_sync_standbys())
                    .map(|(id, _)| id),
                ..seen.clone()
            };
            if self.replays_ms.get(instance).is_some_and(|until| ms >= *until) {
                seen.replay_lag_bytes = 0;
            }
            if instance == self.health.primary {
                let candidate = announced.and_then(|(_, row)| row.kind.requested_candidate());
                seen.senders.extend(candidate.and_then(|it| self.direct_stream(it)));
            }
            seen.senders.retain(|sender| self.is_up(&sender.standby));
            let is_running_relay =
                |from: &InstanceName| from != self.health.primary && self.is_up(from);
            seen.receiver = seen
                .receiver
                .filter(|it| serves || it.upstream.as_ref().is_some_and(is_running_relay));
            facts.record_observation(name, instance, seen, Micros(0), now);
        }
        facts
    }

    /// Advances the simulation to `ms`, and returns the commands that agents, lease expiry and the
    /// fence hook would add to the Raft log at that time.
    pub fn advance(&mut self, state: &ReplicatedState, ms: u64) -> Vec<(Principal, StateCommand)> {
        let (service, primary) = (&self.health.spec.name, self.health.primary);
        let Some(role) = state.roles().get(service) else { return Vec::new() };
        let mut own = Vec::new();
        let is_changing = role.fence.is_some()
            || announcement::announced_switchover(state, service, role).is_some();
        if self.is_shutting_down() && !is_changing && ms >= SWITCHOVER_ANNOUNCED_WITHIN.as_ms() {
            self.reports.remove(primary);
        }
        for event in self.events {
            match (event, self.reports.get_mut(primary)) {
                (ForecastEvent::Switchover(to), _) if ms == 0 => {
                    own.push(StateCommand::Role(
                        service.clone(),
                        RoleCommand::PlanSwitchover {
                            to: Some(to.clone()),
                            seen: role.epoch,
                            reason: Reason::NONE,
                        },
                    ));
                }
                (ForecastEvent::Crash(at), Some(seen))
                    if at == primary
                        && ms >= RESTARTS_AFTER_MS
                        && role.fence.is_none()
                        && self.health.spec.engine != crate::spec::EngineKind::Driver =>
                {
                    seen.run_state = ServerRunState::Primary
                }
                _ => {}
            }
        }
        let lease = role.lease.as_ref().filter(|_| {
            role.epoch == self.health.role.epoch && !self.reports.contains_key(primary)
        });
        if let Some((session, row)) =
            lease.and_then(|lease| state.sessions().get_key_value(&lease.session))
            && Micros::from_ms(ms) >= ClockMargins::PRODUCTION.extended_ttl(row.ttl_ms)
        {
            own.push(StateCommand::Session(SessionCommand::Expire {
                lapsed: vec![ExpiredSession { session: *session, seen: row.renewed }],
            }));
        }
        if let Some(call) = state
            .outs()
            .get(service)
            .and_then(|row| row.call.as_ref())
            .filter(|call| call.end.is_none())
            // The hook's duration is unknown, so assume that it succeeds just as its timeout ends.
            && ms >= *self.hook_began_ms.get_or_insert(ms) + call.timeout_ms
        {
            own.push(StateCommand::Role(
                service.clone(),
                RoleCommand::EndHook { call: call.id, is_off: true, detail: String::new() },
            ));
        }
        let receipts = role.instances.keys().filter_map(|name| {
            Some((
                Principal::new(AccessRole::Agent, format!("{service}/{name}")),
                self.acknowledge_fence(state, role, name, ms)?,
            ))
        });
        own.into_iter()
            .map(|command| (Principal::cluster_identity(), command))
            .chain(receipts)
            .collect()
    }

    fn acknowledge_fence(
        &mut self,
        state: &ReplicatedState,
        role: &ServiceRole,
        name: &InstanceName,
        ms: u64,
    ) -> Option<StateCommand> {
        let replays = self.replays_ms.get(name).is_some_and(|until| ms < *until);
        let (row, seen, open) =
            (role.instances.get(name)?, self.reports.get_mut(name)?, role.fence.as_ref()?);
        let proof = match &row.directive.order {
            DesiredRole::Detach { .. } if seen.position.is_none() || replays => {
                FenceAckKind::Detached
            }
            DesiredRole::Detach { .. } => FenceAckKind::Recruited,
            DesiredRole::Fetch { upto, .. } => {
                seen.position = Some(*upto);
                FenceAckKind::Recruited
            }
            DesiredRole::Stop { .. } => FenceAckKind::Stopped,
            DesiredRole::Resign { .. } => FenceAckKind::Resigned,
            _ => return None,
        };
        let position = seen.position.filter(|_| proof != FenceAckKind::Detached);
        if open.receipts.get(name).is_some_and(|it| it.proof >= proof && it.position >= position) {
            return None;
        }
        let (service, generation) =
            (self.health.spec.name.clone(), row.data.map_or(0, |data| data.generation));
        let receipt = Box::new(Receipt {
            instance: name.clone(),
            fence: open.fence,
            proof,
            position,
            boot: row.boot,
            nonce: row.nonce,
            generation,
            is_proven: proof != FenceAckKind::Stopped || row.fencer == FencerGuarantee::Armed,
        });
        if proof >= FenceAckKind::Stopped {
            seen.run_state = ServerRunState::Down;
            if let Some(last) = state.holders().get(&service).and_then(|row| row.renewal.as_ref()) {
                let at = last
                    .report
                    .sent
                    .plus(Micros::from_ms(TtlRequest::default_interval_ms(last.ttl_ms)));
                return Some(StateCommand::Role(
                    service,
                    RoleCommand::RecordReceipt {
                        receipt,
                        stopped: Some(PrimaryStopInstant { boot: last.report.boot, at }),
                    },
                ));
            }
        }
        Some(StateCommand::Role(service, RoleCommand::RecordReceipt { receipt, stopped: None }))
    }
}
