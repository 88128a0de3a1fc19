//! Failure detection: turns the agents' reports into one verdict on the health of a primary, such
//! as "healthy" or "its host is silent". The conditions are tried in order, by pure functions, so
//! that each condition can be tested.
//!
//! A primary that does not report is considered gone only if more than half of all observers fail
//! to reach it. Each other instance with a recent report is one observer. All coordinators together
//! count as a single observer, because an agent leaves a coordinator that cannot reach a majority
//! of the coordinators. The coordinators never decide alone: at least one other instance must also
//! fail to reach the primary. Otherwise one broken link between the agent and the coordinators
//! would fail over a healthy primary.

use crate::agent::idle_polling::TICK_INTERVAL;
use crate::decide::facts::{InstanceReportState, LeaderObservations};
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_text;
use crate::role::condition::ConditionKind;
use crate::role::observe::{
    InstanceStatusReport, LoginProbeResult, PeerReachability, ServerRunState,
};
use crate::spec::ServiceSpec;
use crate::time::{ClockReading, Micros};

pub use crate::agent::idle_polling::AGENT_UNRESPONSIVE_AFTER;
pub use crate::decide::facts::is_report_fresh;

/// An agent that has not reopened its broken connection to the coordinators within this time is
/// considered gone.
pub(super) const CONNECTION_LOST_AFTER: Micros = Micros::from_ms(60);
/// Time within which an agent resumes its reports through another coordinator after its own
/// coordinator has stopped.
const RECONNECTS_WITHIN: Micros = Micros::from_ms(2_000);
/// If a standby lost contact with the primary this long before the primary's agent stopped
/// reporting, the fault is assumed to be the standby's own.
const EARLIER_CONTACT_LOSS_MS: u64 = 5_000;
/// A walreceiver that has received nothing for this long is no evidence that the primary is alive,
/// even if its status is still "streaming". A dead host does not close its TCP connections.
const RECEIVER_SILENT_MS: u64 = 900;
/// A primary that has not answered a standby's direct probes for this long no longer counts as
/// reachable by those probes.
///
/// An idle agent probes and reports every 290 ms, so the last answer of a live primary can appear
/// up to 580 ms old. If the answer is older, WAL that still arrives can show that the primary is
/// alive.
pub(super) const PEER_PROBE_SILENT_MS: u64 = 600;
/// Longest interval between two polls of the walreceiver by its agent. The reported time since the
/// walreceiver's last message may be too short by this much.
const RECEIVER_POLL_MS: u64 = 300;
/// A test commit that returned within this time shows that the primary is alive. An agent whose
/// logins fail begins a test commit every 300 ms.
const COMMITTED_WITHIN_MS: u64 = 1_000;

/// The Raft leader's diagnosis of a service's primary. Only some verdicts call for a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PrimaryHealthVerdict {
    /// The primary serves clients.
    Healthy,
    /// The primary's agent is alive, and reports that no database process is left.
    PrimaryProcessDead,
    /// The primary's agent is alive, and reports that the database was shut down cleanly.
    PrimaryStopped,
    /// More than half of the observers (the other instances, and the coordinators as one) get no
    /// response from the primary's agent or database.
    PrimaryHostSilent,
    /// Like `PrimaryHostSilent`, but all other instances in the primary's zone have stopped
    /// reporting too.
    ZoneDown,
    /// Like `PrimaryHostSilent`, but all other instances in the primary's region have stopped
    /// reporting too.
    RegionDown,
    /// The primary's agent has stopped reporting, but standbys still reach the database. This
    /// causes no failover.
    PrimaryUnreachableButReplicating,
    /// The connection from the primary's agent broke, but standbys still reach the database. This
    /// causes no failover.
    AgentDead,
    /// The primary's agent reports, but the standbys cannot reach the primary, so no commit
    /// completes.
    PrimaryIsolated,
    /// The primary is running, but answers no client.
    PrimaryStalled,
    /// The primary is starting or stopping, and `restart_grace_ms` has not run out. This causes no
    /// failover yet.
    PrimaryRestarting,
    /// The primary serves clients, but its commits hang or are refused. This causes no failover,
    /// because a new primary would have the same problem.
    WritesBlocked,
    /// The primary serves clients, but its own agent cannot log in. This causes no failover.
    AgentShutOut,
    /// The primary serves clients, but some commits do not wait for the synchronous standbys as
    /// configured. A failover may lose those commits.
    SyncSetTampered,
    /// The primary serves clients, but a standby whose agent reports does not stream from it.
    ReplicationBroken,
    /// The primary serves clients, but a streaming standby is far behind.
    StandbyLagging,
    /// The primary serves clients, but replication to another region lags by more than the policy's
    /// `rpo_ms`.
    RegionBehind,
    /// There are too few recent reports to assess the primary. This causes no failover.
    NotEnoughObservers,
}

worded!(PrimaryHealthVerdict {
    Healthy = "Healthy",
    PrimaryProcessDead = "PrimaryProcessDead",
    PrimaryStopped = "PrimaryStopped",
    PrimaryHostSilent = "PrimaryHostSilent",
    ZoneDown = "ZoneDown",
    RegionDown = "RegionDown",
    PrimaryUnreachableButReplicating = "PrimaryUnreachableButReplicating",
    AgentDead = "AgentDead",
    PrimaryIsolated = "PrimaryIsolated",
    PrimaryStalled = "PrimaryStalled",
    PrimaryRestarting = "PrimaryRestarting",
    WritesBlocked = "WritesBlocked",
    AgentShutOut = "AgentShutOut",
    SyncSetTampered = "SyncSetTampered",
    ReplicationBroken = "ReplicationBroken",
    StandbyLagging = "StandbyLagging",
    RegionBehind = "RegionBehind",
    NotEnoughObservers = "NotEnoughObservers",
});

impl PrimaryHealthVerdict {
    /// True if this verdict is a reason to replace the primary. The policy, or a pause of the
    /// service, may still prevent the failover.
    pub const fn calls_for_failover(self) -> bool {
        self.is_host_silent()
            || matches!(
                self,
                Self::PrimaryProcessDead | Self::PrimaryStalled | Self::PrimaryIsolated
            )
    }

    /// True if the primary's host has stopped responding, alone or together with its zone or
    /// region.
    pub const fn is_host_silent(self) -> bool {
        matches!(self, Self::PrimaryHostSilent | Self::ZoneDown | Self::RegionDown)
    }
}

fields_as_text!(PrimaryHealthVerdict);

/// A verdict on a primary, together with the evidence for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryDiagnosis {
    pub verdict: PrimaryHealthVerdict,
    /// One sentence for operators that states the evidence for the verdict.
    pub reason: Reason,
}

impl PrimaryDiagnosis {
    pub(super) fn new(verdict: PrimaryHealthVerdict, why: impl Into<Reason>) -> Self {
        Self { verdict, reason: why.into() }
    }
}

/// True if the agent's last report is too old, or if its connection broke and was not reopened in
/// time.
fn is_agent_gone(fact: &InstanceReportState, now: ClockReading) -> bool {
    fact.age(now) > fact.silence_timeout()
        || fact.disconnected_at.is_some_and(|at| now.since(at) >= CONNECTION_LOST_AFTER)
}

/// True if the service has instances besides `primary`, and each of them has recently reported a
/// probe of `primary` whose result passes `test`.
pub(super) fn all_peer_probes_match(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderObservations,
    now: ClockReading,
    test: impl Fn(&PeerReachability) -> bool,
) -> bool {
    let mut others = spec.instances.iter().filter(|other| other.name != *primary).peekable();
    others.peek().is_some()
        && others.all(|other| {
            let fact =
                facts.latest_report(service, &other.name).filter(|fact| is_report_fresh(fact, now));
            let mut probes = fact.iter().flat_map(|fact| &fact.observation.peer_probes);
            probes.any(|probe| probe.instance == *primary && test(probe))
        })
}

/// Diagnoses `primary` from the latest reports of its own agent and of the service's other
/// instances.
pub fn diagnose_primary(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderObservations,
    now: ClockReading,
) -> PrimaryDiagnosis {
    let Some(fact) = facts.latest_report(service, primary) else {
        return diagnose_without_agent(spec, service, primary, facts, now);
    };
    // If the primary's host refuses the connections of all other instances, there is no need to
    // wait for the agent to reconnect. The agent could only confirm that the server has died.
    let has_died = fact.disconnected_at.is_some()
        && fact.observation.run_state == ServerRunState::Primary
        && all_peer_probes_match(spec, service, primary, facts, now, |probe| probe.refused);
    if has_died || is_agent_gone(fact, now) {
        return diagnose_without_agent(spec, service, primary, facts, now);
    }
    if fact.disconnected_at.is_some() {
        return PrimaryDiagnosis::new(
            PrimaryHealthVerdict::NotEnoughObservers,
            reason!(stream_just_broke),
        );
    }
    let seen = &fact.observation;
    match seen.run_state {
        ServerRunState::Down if seen.was_stopped_cleanly => {
            PrimaryDiagnosis::new(PrimaryHealthVerdict::PrimaryStopped, reason!(stopped_in_order))
        }
        ServerRunState::Down => {
            PrimaryDiagnosis::new(PrimaryHealthVerdict::PrimaryProcessDead, reason!(no_process))
        }
        ServerRunState::Primary => match stall_reason(spec, service, primary, facts, now) {
            Some(why) => PrimaryDiagnosis::new(PrimaryHealthVerdict::PrimaryStalled, why),
            None => PrimaryDiagnosis::new(PrimaryHealthVerdict::Healthy, HEALTHY_REASON),
        },
        _ => PrimaryDiagnosis::new(PrimaryHealthVerdict::Healthy, HEALTHY_REASON),
    }
}

const HEALTHY_REASON: Reason = reason!(answers);

/// Returns the reason to replace a primary that is still running: its disk has stalled, or logins
/// have failed, for longer than the policy allows. Returns `None` if neither is the case.
///
/// A slow probe alone is no reason, because the load that slows the primary would move to the next
/// primary too.
fn stall_reason(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderObservations,
    now: ClockReading,
) -> Option<Reason> {
    let seen = &facts.latest_report(service, primary)?.observation;
    let detection = spec.policy.detection;
    // While the disk is stalled, logins may be waiting for that same disk, so only the time limit
    // for the disk applies.
    if let Some(stalled_ms) = disk_stalled_ms(seen) {
        let text = reason!(disk_stalled, limit_ms = detection.stalled_disk_ms);
        return (stalled_ms >= detection.disk_dead_after().as_ms()).then_some(text);
    }
    let LoginProbeResult::Failed { since_ms, reason: why } = &seen.probe else { return None };
    let limit_ms = match shows_activity(spec, service, primary, facts, now) {
        true => detection.no_login_ms,
        false => detection.no_login_ms.min(detection.frozen_after_ms()),
    };
    (*since_ms >= limit_ms).then(|| reason!(no_login, since_ms, why))
}

/// Returns how long the instance's disk has completed no write, or `None` if the agent reports no
/// disk stall.
fn disk_stalled_ms(seen: &InstanceStatusReport) -> Option<u64> {
    seen.condition(ConditionKind::DiskStalled).map(|condition| condition.since_ms)
}

/// The other instances of a service, grouped by whether they can reach the primary. Instances
/// without recent evidence are in neither list.
#[derive(Clone, Debug, Default)]
pub struct PrimaryReachabilityVotes<'a> {
    /// Names of the instances that reach the primary.
    pub reached_by: Vec<&'a str>,
    /// Names of the instances that tried to reach the primary and failed.
    pub missed_by: Vec<&'a str>,
}

/// Determines from their recent reports which of the other instances can reach `primary`.
pub fn collect_peer_votes<'a>(
    spec: &'a ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderObservations,
    now: ClockReading,
) -> PrimaryReachabilityVotes<'a> {
    let mut others = PrimaryReachabilityVotes::default();
    for other in spec.instances.iter().filter(|other| other.name != *primary) {
        let fact =
            facts.latest_report(service, &other.name).filter(|fact| is_report_fresh(fact, now));
        let Some(fact) = fact else { continue };
        match reachability_vote(fact, primary, now) {
            ReachabilityVote::Sees => others.reached_by.push(other.name.as_str()),
            ReachabilityVote::Misses => others.missed_by.push(other.name.as_str()),
            ReachabilityVote::Abstains => {}
        }
    }
    others
}

/// True if the primary has shown any activity since its logins began to fail: its postmaster ran, a
/// test commit returned, or a standby received a message from it. A frozen server shows none of
/// these. Also true if logins are not failing.
pub fn shows_activity(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderObservations,
    now: ClockReading,
) -> bool {
    let Some(seen) = facts.latest_report(service, primary).map(|fact| &fact.observation) else {
        return false;
    };
    let LoginProbeResult::Failed { since_ms, .. } = seen.probe else { return true };
    let has_committed = seen.test_commit.as_ref().is_some_and(|commit| {
        commit.succeeded == Some(true) && commit.age_ms < since_ms.min(COMMITTED_WITHIN_MS)
    });
    let within_ms = since_ms.saturating_sub(RECEIVER_POLL_MS).min(RECEIVER_SILENT_MS);
    let mut reports =
        spec.instances.iter().filter_map(|instance| facts.latest_report(service, &instance.name));
    seen.is_postmaster_active
        || has_committed
        || reports.any(|report| wal_age_ms(report, primary, now).is_some_and(|ms| ms < within_ms))
}

/// True if the primary is alive and its disk is not stalled, but its logins are slow or fail.
pub(super) fn is_overloaded(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderObservations,
    now: ClockReading,
) -> bool {
    let Some(fact) =
        facts.latest_report(service, primary).filter(|fact| is_report_fresh(fact, now))
    else {
        return false;
    };
    let seen = &fact.observation;
    let is_slow = matches!(seen.probe, LoginProbeResult::Failed { .. })
        || seen.condition(ConditionKind::LoginsSlow).is_some();
    seen.run_state == ServerRunState::Primary
        && is_slow
        && disk_stalled_ms(seen).is_none()
        && shows_activity(spec, service, primary, facts, now)
}

/// Returns how long ago the standby that sent this report last received a message from `primary`,
/// or `None` if it does not stream from `primary`.
fn wal_age_ms(
    fact: &InstanceReportState,
    primary: &InstanceName,
    now: ClockReading,
) -> Option<u64> {
    let receiver = fact.observation.receiver.as_ref()?;
    let is_streaming = receiver.is_streaming && receiver.upstream.as_ref() == Some(primary);
    is_streaming.then(|| receiver.silent_ms.saturating_add(fact.age(now).as_ms()))
}

/// Returns the time since the last response from the primary's host, either a report of its agent
/// or an answer to another instance's probe. Returns `None` if no response is known, or if the host
/// refuses connections, which shows that no database is listening.
fn host_silent_ms(
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderObservations,
    now: ClockReading,
) -> Option<u64> {
    let mut ages =
        Vec::from_iter(facts.latest_report(service, primary).map(|fact| fact.age(now).as_ms()));
    for fact in facts.service_reports(service).filter(|fact| is_report_fresh(fact, now)) {
        for probe in fact.observation.peer_probes.iter().filter(|probe| probe.instance == *primary)
        {
            if probe.refused {
                return None;
            }
            ages.extend(
                probe.last_answer_age_ms.map(|ms| ms.saturating_add(fact.age(now).as_ms())),
            );
        }
    }
    ages.into_iter().min()
}

/// Diagnoses a primary whose own agent does not report, by a majority vote of the observers on
/// whether the primary is reachable.
fn diagnose_without_agent(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderObservations,
    now: ClockReading,
) -> PrimaryDiagnosis {
    let PrimaryReachabilityVotes { reached_by, missed_by: mut misses } =
        collect_peer_votes(spec, service, primary, facts, now);
    // A standby that is partitioned from the primary always votes against it. Together with the
    // coordinators' vote, that would replace a healthy primary whenever the primary's agent
    // switches to another coordinator. So, while the agent may still be reconnecting, ignore
    // standbys that lost contact much earlier.
    let silent_for = facts.time_since_last_report(service, primary, now);
    if silent_for < RECONNECTS_WITHIN {
        let earlier_loss_ms = Some(silent_for.as_ms() + EARLIER_CONTACT_LOSS_MS);
        let lost_contact_earlier = |probe: &PeerReachability| {
            probe.instance == *primary
                && !probe.refused
                && probe.last_answer_age_ms > earlier_loss_ms
        };
        misses.retain(|name| {
            let standby = spec.instances.iter().find(|instance| instance.name.as_str() == *name);
            let fact = standby.and_then(|standby| facts.latest_report(service, &standby.name));
            !fact.is_some_and(|fact| fact.observation.peer_probes.iter().any(lost_contact_earlier))
        });
    }
    let voting_instances = misses.len() + reached_by.len();
    if voting_instances == 0 {
        let why = reason!(silent_without_observers);
        return PrimaryDiagnosis::new(PrimaryHealthVerdict::NotEnoughObservers, why);
    }
    // All coordinators together are one more observer. They vote against the primary, because its
    // agent does not report to them.
    let votes_against = misses.len() + 1;
    let text = reason!(silent, seen_by = reached_by, missed_by = misses);
    let is_majority = votes_against * 2 > voting_instances + 1;
    if !misses.is_empty() && is_majority {
        // The observers need the default timeout to vote against the primary, so only a longer
        // `silent_host_ms` adds a wait.
        let limit_ms = spec.policy.detection.silent_host_ms;
        let is_too_brief = |ms: &u64| limit_ms > AGENT_UNRESPONSIVE_AFTER.as_ms() && *ms < limit_ms;
        return match host_silent_ms(service, primary, facts, now).filter(is_too_brief) {
            None => PrimaryDiagnosis::new(PrimaryHealthVerdict::PrimaryHostSilent, text),
            Some(ms) => {
                let why = reason!(host_silent_briefly, ms, limit_ms);
                PrimaryDiagnosis::new(PrimaryHealthVerdict::NotEnoughObservers, why)
            }
        };
    }
    // A dead or partitioned host cannot close a connection. So a broken connection means that only
    // the agent has died.
    let is_disconnected =
        facts.latest_report(service, primary).is_some_and(|fact| fact.disconnected_at.is_some());
    let verdict = match is_disconnected {
        true => PrimaryHealthVerdict::AgentDead,
        false => PrimaryHealthVerdict::PrimaryUnreachableButReplicating,
    };
    PrimaryDiagnosis::new(verdict, text)
}

/// One instance's evidence, from a recent report, on whether the primary is reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReachabilityVote {
    /// The instance receives WAL from the primary, or the primary answers its probes.
    Sees,
    /// The instance's probe of the primary failed, or WAL has stopped arriving.
    Misses,
    /// The instance has no evidence: it never probed the primary, or its last success is too old by
    /// now. A report that was delayed, or whose successor was lost when a coordinator failed, must
    /// not be mistaken for a failed probe.
    Abstains,
}

/// Derives an instance's vote on `primary` from the state of its walreceiver and from its direct
/// probes of the primary.
fn reachability_vote(
    fact: &InstanceReportState,
    primary: &InstanceName,
    now: ClockReading,
) -> ReachabilityVote {
    let seen = &fact.observation;
    // An idle standby reports rarely, but it would have reported a late ping at once, under the
    // immediate fault reporting rule (Q2). So its last report counts as current, unless the leader
    // has since asked it for a new one.
    let counts_as_current =
        seen.idle_interval_ms > TICK_INTERVAL.as_ms() && fact.wake_sent_at.is_none();
    let age_ms = if counts_as_current { 0 } else { fact.age(now).as_ms() };
    let receiver =
        seen.receiver.as_ref().filter(|receiver| receiver.upstream.as_ref() == Some(primary));
    let wal_vote = receiver.map_or(ReachabilityVote::Abstains, |receiver| {
        if !receiver.is_streaming || receiver.silent_ms >= RECEIVER_SILENT_MS {
            ReachabilityVote::Misses
        } else if receiver.silent_ms.saturating_add(age_ms) < RECEIVER_SILENT_MS {
            ReachabilityVote::Sees
        } else {
            ReachabilityVote::Abstains
        }
    });
    let Some(probe) = seen.peer_probes.iter().find(|probe| probe.instance == *primary) else {
        return wal_vote;
    };
    // A refused connection shows that the host is up and that no database is listening there.
    if probe.refused {
        return ReachabilityVote::Misses;
    }
    let has_wal_newer_than = |ms: u64| {
        receiver
            .is_some_and(|receiver| receiver.silent_ms.saturating_add(2 * RECEIVER_POLL_MS) < ms)
    };
    match probe.last_answer_age_ms {
        // No probe was ever answered. The probed address may be wrong, so arriving WAL is the
        // better evidence.
        None if wal_vote == ReachabilityVote::Sees => ReachabilityVote::Sees,
        None => ReachabilityVote::Misses,
        Some(ms) if ms.saturating_add(age_ms) < PEER_PROBE_SILENT_MS => ReachabilityVote::Sees,
        // WAL has arrived well after the last answered probe, so the server is alive and only slow
        // to answer.
        Some(ms) if wal_vote == ReachabilityVote::Sees && has_wal_newer_than(ms) => {
            ReachabilityVote::Sees
        }
        // An unanswered probe outweighs a walreceiver that has not noticed the failure yet.
        Some(ms) if probe.last_attempt_age_ms < ms => ReachabilityVote::Misses,
        // The last probe was answered. A quiet WAL stream proves nothing here, because an idle
        // primary sends nothing for a second at a time.
        Some(_)
            if wal_vote == ReachabilityVote::Misses
                && receiver.is_some_and(|receiver| receiver.is_streaming) =>
        {
            ReachabilityVote::Abstains
        }
        Some(_) => wal_vote,
    }
}
