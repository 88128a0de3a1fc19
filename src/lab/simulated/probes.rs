//! Produces the observations that a simulated agent reports. The timing follows the real agent's
//! probes, so that a simulated agent never detects a silent host sooner than a real one would.

use regent_core::agent::idle_polling::{
    IDLE_TEST_PROBE_INTERVAL, PRIMARY_PING_TIMEOUT, PollingMode, TICK_INTERVAL,
};
use regent_core::id::InstanceName;
use regent_core::role::DesiredRole;
use regent_core::role::observe::{
    InstanceStatusReport, LoginProbeResult, PeerReachability, ServerRunState, TestCommitStatus,
    WalReceiverStatus, WalSenderStatus,
};
use regent_core::time::{ClockReading, Micros};
use regent_rpc::clock::{Clock as _, SystemClock, time_since_report_tick};
use regent_rpc::convert::agent::Instruction;

use super::SimulatedInstance;
use super::shared::{HostFailure, SimulatedServiceState};

/// The real agent's default interval between reports.
const REPORT_EVERY: Micros = Micros::from_ms(200);
/// How long an agent that is not idle waits for another instance to answer a ping.
const BUSY_PING_TIMEOUT: Micros = Micros::from_ms(250);
/// The value of `wal_receiver_timeout` and `wal_sender_timeout`. An idle stream carries a keepalive
/// after half of this time.
const STREAM_TIMEOUT: Micros = Micros::from_ms(2_000);

/// The probe timers of one simulated agent.
pub(super) struct SimulatedProbes {
    pub poll_mode: PollingMode,
    /// The instant from which the agent's periodic ticks are counted.
    origin: ClockReading,
    /// Timeout of the first ping after a host is lost.
    ping_timeout: Micros,
    committed_at: ClockReading,
}

impl SimulatedProbes {
    pub fn new(service: &str, now: ClockReading) -> Self {
        let origin = now.minus(time_since_report_tick(service, SystemClock.wall()));
        Self {
            poll_mode: PollingMode::Busy,
            origin,
            ping_timeout: BUSY_PING_TIMEOUT,
            committed_at: now,
        }
    }

    /// Chooses the ping timeout for the current polling mode. Called when a host has just been lost
    /// or has returned.
    pub fn update_ping_timeout(&mut self) {
        self.ping_timeout = if self.poll_mode.idle_polling_interval().is_some() {
            PRIMARY_PING_TIMEOUT
        } else {
            BUSY_PING_TIMEOUT
        };
    }

    /// Returns the latest tick at or before `at` of a timer that fires every `period`.
    fn last_tick(&self, period: Micros, at: ClockReading) -> ClockReading {
        at.minus(Micros(at.since(self.origin).0 % period.0))
    }

    /// Returns when the next report is due, given a report at `now`.
    pub fn next_report_at(&self, now: ClockReading) -> ClockReading {
        let every = self.poll_mode.report_interval(REPORT_EVERY);
        // The 5 ms margin keeps a timer that fires slightly early from causing a second report in
        // the same tick.
        let tick = || self.last_tick(every, now.plus(Micros::from_ms(5)));
        if self.poll_mode == PollingMode::Busy { now } else { tick() }.plus(every)
    }

    /// Returns when the first ping to the host times out, or `None` if the host is not silent.
    pub fn ping_times_out_at(
        &self,
        shared: &SimulatedServiceState,
        name: &InstanceName,
    ) -> Option<ClockReading> {
        let HostFailure::Silent(since) = shared.failure_of(name)? else { return None };
        Some(self.last_tick(TICK_INTERVAL, since).plus(TICK_INTERVAL).plus(self.ping_timeout))
    }

    fn observe_peer(
        &self,
        shared: &SimulatedServiceState,
        name: &InstanceName,
        now: ClockReading,
    ) -> PeerReachability {
        let loss = shared.failure_of(name);
        let lived = if let Some(HostFailure::Silent(since)) = loss { since } else { now };
        let answered_ms = now.since(self.last_tick(TICK_INTERVAL, lived)).as_ms();
        let is_missed = self.ping_times_out_at(shared, name).is_some_and(|at| !now.is_before(at));
        PeerReachability {
            instance: name.clone(),
            last_answer_age_ms: Some(answered_ms),
            refused: matches!(loss, Some(HostFailure::Killed)),
            last_attempt_age_ms: if is_missed { self.ping_timeout.as_ms() } else { answered_ms },
        }
    }

    /// Returns whether the WAL stream between this instance and `other` is open, and how long it
    /// has been silent.
    fn stream_state(
        &self,
        shared: &SimulatedServiceState,
        other: &InstanceName,
        now: ClockReading,
    ) -> (bool, Micros) {
        let idle = |until| now.since(self.last_tick(Micros(STREAM_TIMEOUT.0 / 2), until));
        match shared.failure_of(other) {
            None if self.poll_mode.idle_polling_interval().is_some() => (true, idle(now)),
            None => (true, Micros(0)),
            Some(HostFailure::Killed) => (false, Micros(0)),
            Some(HostFailure::Silent(since)) => {
                (shared.promoted_at().is_before(since) && idle(since) < STREAM_TIMEOUT, idle(since))
            }
        }
    }

    /// Makes a test commit if one is due, and returns the simulated state of the instance and its
    /// peers.
    pub fn observe(
        &mut self,
        one: &SimulatedInstance,
        shared: &SimulatedServiceState,
        instruction: &Instruction,
        now: ClockReading,
    ) -> InstanceStatusReport {
        let commit = self.last_tick(
            if self.poll_mode.idle_polling_interval().is_some() {
                IDLE_TEST_PROBE_INTERVAL
            } else {
                TICK_INTERVAL
            },
            now,
        );
        if one.is_writable()
            && self.committed_at.plus(Micros(TICK_INTERVAL.0 / 2)).is_before(commit)
        {
            self.committed_at = commit;
            shared.commit();
        }
        let at = shared.wal_position();
        let mut seen = InstanceStatusReport {
            position: Some(at),
            probe: LoginProbeResult::Answered(1),
            accepted_directive: instruction.directive.number(),
            health_check_address: one.check_address.clone(),
            peer_probes: instruction
                .peers_to_probe(&one.name)
                .map(|it| self.observe_peer(shared, &it.name, now))
                .collect(),
            idle_interval_ms: self.poll_mode.idle_polling_interval_ms(),
            ..InstanceStatusReport::default()
        };
        match &instruction.directive.order {
            DesiredRole::Lead { set } => {
                seen.run_state = if one.is_writable() {
                    ServerRunState::Primary
                } else {
                    ServerRunState::Standby
                };
                seen.test_commit = Some(TestCommitStatus {
                    age_ms: now.since(commit).as_ms(),
                    succeeded: Some(true),
                });
                seen.active_sync_set = Some(set.revision);
                seen.replicated_sync_set = Some(set.revision);
                seen.checkpointed_switchover = instruction.switchover_to_prepare;
                seen.serving_epoch = instruction.epoch;
                let sender = |standby| WalSenderStatus {
                    standby,
                    is_streaming: true,
                    is_sync: true,
                    flush_lsn: at.end,
                };
                let all = instruction.spec.instances.iter().map(|it| it.name.clone());
                let here = all.filter(|it| *it != one.name && self.stream_state(shared, it, now).0);
                seen.senders = here.map(sender).collect();
            }
            DesiredRole::Resign { .. } | DesiredRole::Stop { .. } => {
                seen.run_state = ServerRunState::Down
            }
            _ => {
                seen.run_state = ServerRunState::Standby;
                let upstream = instruction.holder.clone();
                let (is_streaming, silent) = upstream
                    .as_ref()
                    .map_or((true, Micros(0)), |it| self.stream_state(shared, it, now));
                seen.receiver =
                    Some(WalReceiverStatus { upstream, is_streaming, silent_ms: silent.as_ms() });
            }
        }
        seen
    }
}

#[cfg(test)]
mod tests {
    use regent_core::agent::idle_polling::STANDBY_IDLE_INTERVAL;

    use super::*;

    #[test]
    fn a_resting_standby_misses_a_silent_primary_only_when_its_next_ping_is_late() {
        let at = |ms: u64| ClockReading::at_us(ms * 1_000);
        let (shared, primary) = (SimulatedServiceState::new(), "a".parse().expect("a name"));
        let poll_mode = PollingMode::Rest(STANDBY_IDLE_INTERVAL);
        let mut probes = SimulatedProbes {
            poll_mode,
            origin: at(0),
            ..SimulatedProbes::new("orders", at(10_000))
        };
        shared.set_failure(&primary, HostFailure::Silent(at(300)));
        probes.update_ping_timeout();
        assert!(!probes.observe_peer(&shared, &primary, at(699)).has_failed());
        let sight = probes.observe_peer(&shared, &primary, at(700));
        assert!(sight.has_failed() && !sight.refused && sight.last_answer_age_ms == Some(410));
        assert!(probes.stream_state(&shared, &primary, at(1_999)).0);
        assert!(!probes.stream_state(&shared, &primary, at(2_000)).0);
    }
}
