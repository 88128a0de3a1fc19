//! Remembers the recent pauses of each service's primary, in the Raft leader's memory, so that
//! `regent doctor` can warn before a longer pause causes a needless failover.
//!
//! A pause is a fault that failure detection was timing, and that ended without a repair. The history
//! only reads the reports that failure detection uses, and no decision depends on it. It is sampled
//! a few times a second, so a recorded length is a lower bound.
//!
//! A late report alone is not a pause of the host, because a restart of the agent or a slow
//! coordinator delays reports too. The standbys must also fail to reach the primary.

use std::collections::BTreeMap;

use super::DoctorFinding;
use super::finding::{InstanceFinding, LongPause, PauseKind};
use crate::decide::facts::is_report_fresh;
use crate::decide::health::ServiceHealth;
use crate::decide::roles::LeaderView;
use crate::decide::roles::verdict::shows_activity;
use crate::id::{InstanceName, ServiceName};
use crate::role::condition::ConditionKind;
use crate::role::observe::{LoginProbeResult, PeerReachability, ServerRunState};
use crate::spec::{
    LossBound, OnRpoExceeded, Policy, RPO_BEYOND_TTL_MS, ReplicationMode, ServiceSpec,
};
use crate::time::{ClockReading, Micros};

/// How long a pause is reported. A day includes the nightly backup or snapshot.
const REMEMBERED_FOR: Micros = Micros::from_ms(86_400_000);
/// Shorter pauses are ignored, because a healthy host answers a probe only every 290 ms.
const SHORTEST_PAUSE_MS: u64 = 450;
/// A host that is unreachable for longer than both this and its timeout had an outage, for which a
/// failover is the right response.
const LONGEST_HOST_PAUSE_MS: u64 = 10_000;
/// Until a primary has been observed for this long, its pauses count as not checked.
const CHECKED_AFTER_MS: u64 = 10_000;
/// Until a primary has been observed for this long, a note says how short the history is.
const REPRESENTATIVE_AFTER_MS: u64 = 3_600_000;
/// How much longer than `silent_host_ms` a suggested lease is. The lease has to cover the pause, the
/// renewals before and after it, and the time for fencing.
const LEASE_MARGIN_MS: u64 = 3_000;

impl PauseKind {
    /// Returns the key of the timeout in the table `[policy]`, and its value.
    const fn timeout(self, policy: &Policy) -> (&'static str, u64) {
        match self {
            Self::Host | Self::Server => {
                ("detection.silent_host_ms", policy.detection.silent_host_ms)
            }
            Self::Disk => ("detection.stalled_disk_ms", policy.detection.stalled_disk_ms),
            Self::Logins => ("detection.no_login_ms", policy.detection.no_login_ms),
        }
    }
}

#[derive(Clone, Debug)]
struct Pause {
    instance: InstanceName,
    kind: PauseKind,
    length_ms: u64,
    /// When the pause was last seen to continue.
    seen_at: ClockReading,
}

#[derive(Clone, Debug, Default)]
struct ServicePauses {
    /// How long the service has had a primary whose pauses would have been noticed.
    observed_ms: u64,
    /// The primary at the last sample.
    primary: Option<InstanceName>,
    ongoing: Option<Pause>,
    /// A pause of the kind [`PauseKind::Server`]. It overlaps with a pause of logins, but has a much
    /// shorter timeout.
    ongoing_hang: Option<Pause>,
    /// Pauses that have ended, oldest first. A pause replaces the earlier ones of its instance and
    /// kind that were no longer, which keeps the list short.
    ended: Vec<Pause>,
}

/// The recent pauses of all services. A new Raft leader starts without any.
#[derive(Clone, Debug, Default)]
pub(super) struct PauseHistory {
    sampled_at: Option<ClockReading>,
    services: BTreeMap<ServiceName, ServicePauses>,
}

impl PauseHistory {
    pub fn sample(&mut self, view: &LeaderView<'_>) {
        let elapsed_ms =
            self.sampled_at.replace(view.now).map_or(0, |at| view.now.since(at).as_ms());
        self.services.retain(|name, _| view.state.services().contains_key(name));
        for health in view.state.roles().keys().filter_map(|it| ServiceHealth::of(view, it).ok()) {
            match self.services.get_mut(&health.spec.name) {
                Some(pauses) => pauses.sample(&health, elapsed_ms),
                None => _ = self.services.insert(health.spec.name.clone(), Default::default()),
            }
        }
    }

    /// Reports the longest pause of each instance and kind, if it was close to the current timeout.
    /// Raising the timeout therefore clears the finding at once.
    pub fn examine(&self, spec: &ServiceSpec, now: ClockReading) -> Vec<DoctorFinding> {
        let pauses = self.services.get(&spec.name);
        let recent = pauses.iter().flat_map(|it| &it.ended).filter(|it| it.is_recent(now));
        let mut found = Vec::new();
        for instance in &spec.instances {
            for kind in [PauseKind::Host, PauseKind::Server, PauseKind::Disk, PauseKind::Logins] {
                let own =
                    recent.clone().filter(|it| it.instance == instance.name && it.kind == kind);
                let Some(pause) = own.max_by_key(|it| it.length_ms) else { continue };
                let timeout = kind.timeout(&spec.policy);
                if pause.length_ms < timeout.1.div_ceil(2) {
                    continue;
                }
                let host = &instance.locality.host;
                let finding = InstanceFinding::LongPause(LongPause {
                    kind,
                    host: if host.is_empty() { &instance.address } else { host }.clone(),
                    length_ms: pause.length_ms,
                    age_ms: now.since(pause.seen_at).as_ms(),
                    timeout,
                    changes: pause.policy_changes(&spec.policy),
                });
                found.push(DoctorFinding::Instance(instance.name.clone(), finding));
            }
        }
        // Without a standby, nothing probes the primary and no pause can cause a failover.
        if spec.instances.len() < 2 {
            return found;
        }
        match pauses.map_or(0, |it| it.observed_ms) {
            ..CHECKED_AFTER_MS => found.push(DoctorFinding::PausesUnchecked),
            observed_ms @ CHECKED_AFTER_MS..REPRESENTATIVE_AFTER_MS => {
                found.push(DoctorFinding::PauseHistoryShort { observed_ms });
            }
            _ => {}
        }
        found
    }
}

impl ServicePauses {
    fn sample(&mut self, health: &ServiceHealth<'_>, elapsed_ms: u64) {
        let (primary, now) = (health.primary, health.view.now);
        if health.fresh_report(primary).is_some() && fresh_probes(health, primary).next().is_some()
        {
            self.observed_ms = self.observed_ms.saturating_add(elapsed_ms);
        }
        self.ended.retain(|it| it.is_recent(now));
        let (ongoing, ongoing_hang) = (self.ongoing.take(), self.ongoing_hang.take());
        self.ongoing = ongoing.and_then(|pause| self.follow(pause, health));
        self.ongoing_hang = ongoing_hang.and_then(|pause| self.follow(pause, health));
        if self.ongoing_hang.is_none()
            && let Some(length_ms) = server_hung_ms(health)
        {
            let (instance, kind) = (primary.clone(), PauseKind::Server);
            self.ongoing_hang = Some(Pause { instance, kind, length_ms, seen_at: now });
        }
        let mut fault = primary_fault(health).map(|(kind, ms)| (primary.clone(), kind, ms));
        if self.primary.as_ref() != Some(primary)
            && let Some(former) = self.primary.replace(primary.clone())
            && let Some(ms) = replaced_host_silent_ms(health, &former)
        {
            fault = Some((former, PauseKind::Host, ms));
        }
        if self.ongoing.is_none()
            && let Some((instance, kind, length_ms)) = fault
        {
            self.ongoing = Some(Pause { instance, kind, length_ms, seen_at: now });
        }
    }

    /// Returns a pause that continues, records one that has ended, and drops one that has turned
    /// out to be an outage or a restart. A host's pause is followed through a failover, because a
    /// host that soon responds again shows that the failover was needless. It also counts if the
    /// agent then restarts, because a pause that outlasts the lease kills the agent's fencer.
    fn follow(&mut self, pause: Pause, health: &ServiceHealth<'_>) -> Option<Pause> {
        let name = &pause.instance;
        let length_ms = if pause.kind == PauseKind::Host {
            let limit_ms = LONGEST_HOST_PAUSE_MS.max(health.spec.policy.detection.silent_host_ms);
            if pause.length_ms > limit_ms || fresh_probes(health, name).any(|it| it.refused) {
                return None;
            }
            host_silent_ms(health, name)
        } else {
            let is_running = health.fresh_report(name).map(|it| it.run_state);
            if name != health.primary || is_running != Some(ServerRunState::Primary) {
                return None;
            }
            if pause.kind == PauseKind::Server {
                server_hung_ms(health)
            } else {
                primary_fault(health).filter(|(kind, _)| *kind == pause.kind).map(|(_, ms)| ms)
            }
        };
        match length_ms.filter(|ms| *ms >= pause.length_ms) {
            Some(length_ms) => Some(Pause { length_ms, seen_at: health.view.now, ..pause }),
            None if pause.length_ms >= SHORTEST_PAUSE_MS => {
                self.ended.retain(|it| {
                    (&it.instance, it.kind) != (name, pause.kind) || it.length_ms > pause.length_ms
                });
                self.ended.push(pause);
                None
            }
            None => None,
        }
    }
}

impl Pause {
    fn is_recent(&self, now: ClockReading) -> bool {
        now.since(self.seen_at) < REMEMBERED_FOR
    }

    /// Returns a timeout of more than twice the pause, and the keys that must grow with it.
    fn policy_changes(&self, policy: &Policy) -> Vec<(&'static str, u64)> {
        let timeout_ms = (self.length_ms / 500 + 1).saturating_mul(1_000);
        let mut changes = vec![(self.kind.timeout(policy).0, timeout_ms)];
        let ttl_ms = timeout_ms.saturating_add(LEASE_MARGIN_MS);
        if matches!(self.kind, PauseKind::Host | PauseKind::Server) && ttl_ms > policy.ttl_ms {
            changes.push(("ttl_ms", ttl_ms));
            let loss_ms = LossBound::default_max_ms(ttl_ms);
            if policy.mode == ReplicationMode::Lease && loss_ms > policy.loss_bound.max_ms {
                changes.push(("loss_bound.max_ms", loss_ms));
            }
            // Without these two changes, `regent services apply` would refuse the longer lease.
            if (1..ttl_ms).contains(&policy.placement.hold_limit_ms) {
                changes.push(("hold_limit_ms", ttl_ms));
            }
            let rpo_ms = ttl_ms.saturating_add(RPO_BEYOND_TTL_MS);
            if policy.placement.on_rpo == OnRpoExceeded::Block && rpo_ms > policy.placement.rpo_ms {
                changes.push(("rpo_ms", rpo_ms));
            }
        }
        changes
    }
}

/// Returns the fault of the primary that failure detection is timing now, and how long it has
/// lasted.
fn primary_fault(health: &ServiceHealth<'_>) -> Option<(PauseKind, u64)> {
    let primary = health.primary;
    let mut probes = fresh_probes(health, primary).peekable();
    if probes.peek().is_some()
        && probes.all(|it| it.has_failed() && !it.refused)
        && is_agent_connected(health, primary)
        && let Some(ms) = host_silent_ms(health, primary)
        && (SHORTEST_PAUSE_MS..LONGEST_HOST_PAUSE_MS).contains(&ms)
    {
        return Some((PauseKind::Host, ms));
    }
    let seen = health.fresh_report(primary).filter(|it| it.run_state == ServerRunState::Primary)?;
    match (seen.condition(ConditionKind::DiskStalled), &seen.probe) {
        (Some(stall), _) => Some((PauseKind::Disk, stall.since_ms)),
        (None, LoginProbeResult::Failed { since_ms, .. }) => Some((PauseKind::Logins, *since_ms)),
        (None, _) => None,
    }
}

/// Returns how long the primary's logins have failed, if it has shown no sign of life meanwhile.
/// Failure detection then waits only for `silent_host_ms`, and not for `no_login_ms`.
fn server_hung_ms(health: &ServiceHealth<'_>) -> Option<u64> {
    let (view, spec, primary) = (health.view, health.spec, health.primary);
    if shows_activity(spec, &spec.name, primary, view.facts, view.now) {
        return None;
    }
    let seen = health.fresh_report(primary).filter(|it| it.run_state == ServerRunState::Primary)?;
    match (seen.condition(ConditionKind::DiskStalled), &seen.probe) {
        (None, LoginProbeResult::Failed { since_ms, .. }) => Some(*since_ms),
        _ => None,
    }
}

/// Returns how long a primary that has just been replaced has been silent, or `None` if its agent is
/// reporting or has closed its connection. With short timeouts, a whole failover can fall between
/// two samples, and afterwards the standbys no longer probe the former primary.
fn replaced_host_silent_ms(health: &ServiceHealth<'_>, former: &InstanceName) -> Option<u64> {
    let is_silent = is_agent_connected(health, former) && health.fresh_report(former).is_none();
    host_silent_ms(health, former).filter(|ms| is_silent && *ms < LONGEST_HOST_PAUSE_MS)
}

/// True if the agent's connection is open. A paused host closes no connection, whereas an agent that
/// is stopped or killed does.
fn is_agent_connected(health: &ServiceHealth<'_>, instance: &InstanceName) -> bool {
    let report = health.view.facts.latest_report(&health.spec.name, instance);
    report.is_some_and(|it| it.disconnected_at.is_none())
}

/// Returns the latest probe of `instance` by each other instance that is reporting.
fn fresh_probes<'v>(
    health: &ServiceHealth<'v>,
    instance: &'v InstanceName,
) -> impl Iterator<Item = &'v PeerReachability> + use<'v> {
    let (view, spec) = (health.view, health.spec);
    let fresh = view.facts.service_reports(&spec.name).filter(|it| is_report_fresh(it, view.now));
    fresh.flat_map(|it| &it.observation.peer_probes).filter(move |it| it.instance == *instance)
}

/// Returns the time since the instance last reported or answered a probe, or `None` if it has never
/// reported to this leader.
fn host_silent_ms(health: &ServiceHealth<'_>, instance: &InstanceName) -> Option<u64> {
    let (view, service) = (health.view, &health.spec.name);
    let mut silent_ms = view.facts.latest_report(service, instance)?.age(view.now).as_ms();
    for report in view.facts.service_reports(service) {
        let probes = report.observation.peer_probes.iter().filter(|it| it.instance == *instance);
        for answer_age_ms in probes.filter_map(|it| it.last_answer_age_ms) {
            silent_ms = silent_ms.min(answer_age_ms.saturating_add(report.age(view.now).as_ms()));
        }
    }
    Some(silent_ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_that_must_cover_the_lease_grow_with_the_suggested_lease() {
        let instance = InstanceName::parse("a").expect("a name");
        let pause = Pause {
            instance,
            kind: PauseKind::Host,
            length_ms: 2_000,
            seen_at: ClockReading::default(),
        };
        let mut policy = Policy::default_for(ReplicationMode::Quorum);
        let needed = [("detection.silent_host_ms", 5_000), ("ttl_ms", 8_000)];
        assert_eq!(pause.policy_changes(&policy), needed);

        (policy.placement.hold_limit_ms, policy.placement.rpo_ms) = (5_000, 6_000);
        assert_eq!(pause.policy_changes(&policy)[2..], [("hold_limit_ms", 8_000)]);

        policy.placement.hold_limit_ms = 60_000;
        policy.placement.on_rpo = OnRpoExceeded::Block;
        assert_eq!(pause.policy_changes(&policy)[2..], [("rpo_ms", 10_000)]);
    }
}
