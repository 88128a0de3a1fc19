//! What the facts say of a primary, in one named verdict. A table of conditions, tried in order;
//! pure, so that each row has a test.
//!
//! The silence of one observer never counts as the death of a primary. A primary is gone only if
//! more than half of all observers miss it. All nodes together are one observer, because an agent
//! leaves a node that does not reach a majority of them. Each other instance with fresh facts is
//! another observer. The nodes never decide alone: at least one other instance must miss the
//! primary too.

use crate::agent::idle_polling::TICK_INTERVAL;
use crate::decide::facts::{InstanceFact, LeaderFacts};
use crate::id::{InstanceName, ServiceName};
use crate::reason;
use crate::reason::Reason;
use crate::reason::fields_as_text;
use crate::role::condition::ConditionKind;
use crate::role::observe::{LoginProbeResult, Observation, PeerReachability, ServerRunState};
use crate::spec::ServiceSpec;
use crate::time::{ClockReading, Micros};

pub use crate::agent::idle_polling::SILENT_AFTER;
pub use crate::decide::facts::is_fresh;

/// A connection that broke is not reopened within this long: its agent is gone, not reconnecting.
pub(super) const CONNECTION_LOST_AFTER: Micros = Micros::from_ms(60);
/// An agent whose coordinator has stopped reports through another one within this time.
const RECONNECTS_WITHIN: Micros = Micros::from_ms(2_000);
/// A standby that lost the primary this long before its agent fell silent has a fault of its own.
const EARLIER_CONTACT_LOSS_MS: u64 = 5_000;
/// A walreceiver that heard nothing for this long does not speak for its sender, whatever it says: a dead
/// host sends no FIN.
const RECEIVER_SILENT_MS: u64 = 900;
/// A neighbour that did not answer for this long does not see us either. A calm agent tries its
/// neighbours and reports each 290 ms, so a living one looks up to 580 ms old. Where that is exceeded, its
/// WAL still speaks for it.
pub(super) const PEER_PROBE_SILENT_MS: u64 = 600;
/// An agent looks at its walreceiver this often at least, so a reported silence may be too short by this
/// much.
const RECEIVER_POLL_MS: u64 = 300;
/// An agent whose logins fail begins an own commit each 300 ms.
const COMMITTED_WITHIN_MS: u64 = 1_000;

/// What is the matter with a primary.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum PrimaryVerdict {
    /// It serves.
    Healthy,
    /// Its agent lives and says that no process is left.
    PrimaryProcessDead,
    /// Its agent lives and says that it was stopped in order.
    PrimaryStopped,
    /// Neither its agent nor its database is heard of by more than half of the observers.
    PrimaryHostSilent,
    /// As `PrimaryHostSilent`, and all other instances of its zone are silent too.
    ZoneDown,
    /// As `PrimaryHostSilent`, and all other instances of its region are silent too.
    RegionDown,
    /// Its agent is silent, but it streams to standbys: no failover.
    PrimaryUnreachableButReplicating,
    /// Its agent's stream broke, and its database answers: no failover.
    AgentDead,
    /// Its agent reports, but its standbys do not reach it, so that no commit returns.
    PrimaryIsolated,
    /// It runs and answers no client.
    PrimaryStalled,
    /// It comes up or goes down, within the time that is left to it: no failover yet.
    PrimaryRestarting,
    /// It serves, but its commits do not return or are refused. Another primary would not end the
    /// cause: no failover.
    WritesBlocked,
    /// It serves, but its own agent cannot open a session: no failover.
    AgentShutOut,
    /// It serves, but its commits wait for less than the sync set: Regent promises nothing for
    /// those.
    SyncSetTampered,
    /// It serves, and a standby whose agent reports does not stream from it.
    ReplicationBroken,
    /// It serves, and a standby that streams is far behind it.
    StandbyLagging,
    /// It serves, and another region is older than the policy wants (`rpo_ms`).
    RegionBehind,
    /// Too few fresh facts to say anything: no failover.
    NotEnoughObservers,
}

worded!(PrimaryVerdict {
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

impl PrimaryVerdict {
    /// Whether the primary is to be replaced, as far as facts alone say.
    pub const fn calls_for_failover(self) -> bool {
        self.is_host_silent()
            || matches!(
                self,
                Self::PrimaryProcessDead | Self::PrimaryStalled | Self::PrimaryIsolated
            )
    }

    /// Whether nothing is heard of the primary's host.
    pub const fn is_host_silent(self) -> bool {
        matches!(self, Self::PrimaryHostSilent | Self::ZoneDown | Self::RegionDown)
    }
}

fields_as_text!(PrimaryVerdict);

/// A verdict and what it rests on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PrimaryDiagnosis {
    /// The verdict.
    pub verdict: PrimaryVerdict,
    /// One sentence with the facts.
    pub reason: Reason,
}

impl PrimaryDiagnosis {
    pub(super) fn new(verdict: PrimaryVerdict, why: impl Into<Reason>) -> Self {
        Self { verdict, reason: why.into() }
    }
}

fn is_agent_gone(fact: &InstanceFact, now: ClockReading) -> bool {
    fact.age(now) > fact.silence_timeout()
        || fact.disconnected_at.is_some_and(|at| now.since(at) >= CONNECTION_LOST_AFTER)
}

/// Whether there are other instances, and each has a fresh report whose sight of `primary` passes `test`.
pub(super) fn all_peer_probes_match(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderFacts,
    now: ClockReading,
    test: impl Fn(&PeerReachability) -> bool,
) -> bool {
    let mut others = spec.instances.iter().filter(|other| other.name != *primary).peekable();
    others.peek().is_some()
        && others.all(|other| {
            let fact = facts.latest_report(service, &other.name).filter(|fact| is_fresh(fact, now));
            let mut sights = fact.iter().flat_map(|fact| &fact.observation.peer_probes);
            sights.any(|sight| sight.instance == *primary && test(sight))
        })
}

/// What the facts say of `primary`.
pub fn diagnose_primary(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderFacts,
    now: ClockReading,
) -> PrimaryDiagnosis {
    let Some(fact) = facts.latest_report(service, primary) else {
        return diagnose_without_agent(spec, service, primary, facts, now);
    };
    // An agent that reconnects could only confirm that a server which ran has gone.
    let has_died = fact.disconnected_at.is_some()
        && fact.observation.run_state == ServerRunState::Primary
        && all_peer_probes_match(spec, service, primary, facts, now, |sight| sight.refused);
    if has_died || is_agent_gone(fact, now) {
        return diagnose_without_agent(spec, service, primary, facts, now);
    }
    if fact.disconnected_at.is_some() {
        return PrimaryDiagnosis::new(
            PrimaryVerdict::NotEnoughObservers,
            reason!(stream_just_broke),
        );
    }
    let seen = &fact.observation;
    match seen.run_state {
        ServerRunState::Down if seen.was_stopped_cleanly => {
            PrimaryDiagnosis::new(PrimaryVerdict::PrimaryStopped, reason!(stopped_in_order))
        }
        ServerRunState::Down => {
            PrimaryDiagnosis::new(PrimaryVerdict::PrimaryProcessDead, reason!(no_process))
        }
        ServerRunState::Primary => match stall_reason(spec, service, primary, facts, now) {
            Some(why) => PrimaryDiagnosis::new(PrimaryVerdict::PrimaryStalled, why),
            None => PrimaryDiagnosis::new(PrimaryVerdict::Healthy, HEALTHY_REASON),
        },
        _ => PrimaryDiagnosis::new(PrimaryVerdict::Healthy, HEALTHY_REASON),
    }
}

const HEALTHY_REASON: Reason = reason!(answers);

/// Why a primary that runs is to be replaced. A slow probe alone is no reason: the load would follow the role
/// to the next host.
fn stall_reason(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderFacts,
    now: ClockReading,
) -> Option<Reason> {
    let (seen, times) =
        (&facts.latest_report(service, primary)?.observation, spec.policy.detection);
    // Logins may wait for the same disk, so only the disk's time counts then.
    if let Some(stalled_ms) = disk_stalled_ms(seen) {
        let text = reason!(disk_stalled, limit_ms = times.stalled_disk_ms);
        return (stalled_ms >= times.disk_dead_after().as_ms()).then_some(text);
    }
    let LoginProbeResult::Failed { since_ms, reason: why } = &seen.probe else { return None };
    let limit_ms = match shows_activity(spec, service, primary, facts, now) {
        true => times.no_login_ms,
        false => times.no_login_ms.min(times.frozen_after_ms()),
    };
    (*since_ms >= limit_ms).then(|| reason!(no_login, since_ms, why))
}

/// For how long its disk has finished no write.
fn disk_stalled_ms(seen: &Observation) -> Option<u64> {
    seen.condition(ConditionKind::DiskStalled).map(|condition| condition.since_ms)
}

/// What the other instances with fresh reports say of a primary.
#[derive(Clone, Debug, Default)]
pub struct PeerVotes<'a> {
    /// The instances that see it.
    pub reached_by: Vec<&'a str>,
    /// The instances that tried to reach it and failed.
    pub missed_by: Vec<&'a str>,
}

/// Asks all others about `primary`.
pub fn collect_peer_votes<'a>(
    spec: &'a ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderFacts,
    now: ClockReading,
) -> PeerVotes<'a> {
    let mut others = PeerVotes::default();
    for other in spec.instances.iter().filter(|other| other.name != *primary) {
        let fact = facts.latest_report(service, &other.name).filter(|fact| is_fresh(fact, now));
        match fact.map_or(ReachabilityVote::Abstains, |fact| reachability_vote(fact, primary, now))
        {
            ReachabilityVote::Sees => others.reached_by.push(other.name.as_str()),
            ReachabilityVote::Misses => others.missed_by.push(other.name.as_str()),
            ReachabilityVote::Abstains => {}
        }
    }
    others
}

/// Whether a primary whose logins fail has done anything since they began to fail: its postmaster ran, a
/// commit returned, or a standby heard from it. A frozen server shows none of these.
fn shows_activity(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderFacts,
    now: ClockReading,
) -> bool {
    let Some(seen) = facts.latest_report(service, primary).map(|fact| &fact.observation) else {
        return false;
    };
    let LoginProbeResult::Failed { since_ms, .. } = seen.probe else { return true };
    let commits = seen.test_commit.as_ref().is_some_and(|canary| {
        canary.succeeded == Some(true) && canary.age_ms < since_ms.min(COMMITTED_WITHIN_MS)
    });
    let within_ms = since_ms.saturating_sub(RECEIVER_POLL_MS).min(RECEIVER_SILENT_MS);
    let mut heard = spec.instances.iter().filter_map(|one| facts.latest_report(service, &one.name));
    seen.is_postmaster_active
        || commits
        || heard.any(|it| wal_age_ms(it, primary, now).is_some_and(|ms| ms < within_ms))
}

/// Whether the primary lives, and only its logins are slow or fail.
pub(super) fn is_overloaded(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderFacts,
    now: ClockReading,
) -> bool {
    facts.latest_report(service, primary).filter(|fact| is_fresh(fact, now)).is_some_and(|fact| {
        let seen = &fact.observation;
        let is_slow = matches!(seen.probe, LoginProbeResult::Failed { .. })
            || seen.condition(ConditionKind::LoginsSlow).is_some();
        seen.run_state == ServerRunState::Primary
            && is_slow
            && disk_stalled_ms(seen).is_none()
            && shows_activity(spec, service, primary, facts, now)
    })
}

/// How long ago a standby that streams from `primary` heard from it.
fn wal_age_ms(fact: &InstanceFact, primary: &InstanceName, now: ClockReading) -> Option<u64> {
    let receiver = fact.observation.receiver.as_ref()?;
    let streams = receiver.is_streaming && receiver.upstream.as_ref() == Some(primary);
    streams.then(|| receiver.silent_ms.saturating_add(fact.age(now).as_ms()))
}

/// For how long nothing was heard of the primary's host. `None`: that is not known, or the host says that no
/// database listens.
fn host_silent_ms(
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderFacts,
    now: ClockReading,
) -> Option<u64> {
    let mut ages =
        Vec::from_iter(facts.latest_report(service, primary).map(|fact| fact.age(now).as_ms()));
    for fact in facts.service_reports(service).filter(|fact| is_fresh(fact, now)) {
        for sight in fact.observation.peer_probes.iter().filter(|it| it.instance == *primary) {
            if sight.refused {
                return None;
            }
            ages.extend(
                sight.last_answer_age_ms.map(|ms| ms.saturating_add(fact.age(now).as_ms())),
            );
        }
    }
    ages.into_iter().min()
}

/// The verdict when the agent is silent: it follows from what the other instances see.
fn diagnose_without_agent(
    spec: &ServiceSpec,
    service: &ServiceName,
    primary: &InstanceName,
    facts: &LeaderFacts,
    now: ClockReading,
) -> PrimaryDiagnosis {
    let PeerVotes { reached_by, missed_by: mut misses } =
        collect_peer_votes(spec, service, primary, facts, now);
    // A standby that is cut off from the primary always votes against it. Together with the coordinators it
    // would replace a healthy primary whenever that primary's agent changes its coordinator.
    let silent_for = facts.silent_for(service, primary, now);
    if silent_for < RECONNECTS_WITHIN {
        let lasting_ms = Some(silent_for.as_ms() + EARLIER_CONTACT_LOSS_MS);
        let is_lasting = |it: &PeerReachability| {
            it.instance == *primary && !it.refused && it.last_answer_age_ms > lasting_ms
        };
        misses.retain(|name| {
            let one = spec.instances.iter().find(|one| one.name.as_str() == *name);
            let fact = one.and_then(|one| facts.latest_report(service, &one.name));
            !fact.is_some_and(|it| it.observation.peer_probes.iter().any(is_lasting))
        });
    }
    let observers = misses.len() + reached_by.len();
    if observers == 0 {
        let why = reason!(silent_without_observers);
        return PrimaryDiagnosis::new(PrimaryVerdict::NotEnoughObservers, why);
    }
    // All nodes together are one more observer, and they do not hear the agent.
    let votes = misses.len() + 1;
    let text = reason!(silent, seen_by = reached_by, missed_by = misses);
    if !misses.is_empty() && votes * 2 > observers + 1 {
        // The votes themselves take the default time.
        let limit_ms = spec.policy.detection.silent_host_ms;
        let waits = |ms: &u64| limit_ms > SILENT_AFTER.as_ms() && *ms < limit_ms;
        return match host_silent_ms(service, primary, facts, now).filter(waits) {
            None => PrimaryDiagnosis::new(PrimaryVerdict::PrimaryHostSilent, text),
            Some(ms) => {
                let why = reason!(host_silent_briefly, ms, limit_ms);
                PrimaryDiagnosis::new(PrimaryVerdict::NotEnoughObservers, why)
            }
        };
    }
    // A host that is gone, or cut off, sends no end of a stream.
    let broke =
        facts.latest_report(service, primary).is_some_and(|fact| fact.disconnected_at.is_some());
    let verdict = match broke {
        true => PrimaryVerdict::AgentDead,
        false => PrimaryVerdict::PrimaryUnreachableButReplicating,
    };
    PrimaryDiagnosis::new(verdict, text)
}

/// What one observer's fresh report says of `primary`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReachabilityVote {
    /// WAL arrives from it, or its address answers.
    Sees,
    /// It was tried and failed, or its WAL ceased to come.
    Misses,
    /// Nothing: it was never tried, or what was seen then is too old by now. A report that grew old
    /// on its way, or whose next one is lost with a coordinator, must not pass for a failed attempt.
    Abstains,
}

fn reachability_vote(
    fact: &InstanceFact,
    primary: &InstanceName,
    now: ClockReading,
) -> ReachabilityVote {
    let seen = &fact.observation;
    // Q2: a resting standby would have reported a late ping.
    let vouches = seen.idle_interval_ms > TICK_INTERVAL.as_ms() && fact.wake_sent_at.is_none();
    let age_ms = if vouches { 0 } else { fact.age(now).as_ms() };
    let receiver = seen.receiver.as_ref().filter(|one| one.upstream.as_ref() == Some(primary));
    let streams = receiver.map_or(ReachabilityVote::Abstains, |receiver| {
        if !receiver.is_streaming || receiver.silent_ms >= RECEIVER_SILENT_MS {
            ReachabilityVote::Misses
        } else if receiver.silent_ms.saturating_add(age_ms) < RECEIVER_SILENT_MS {
            ReachabilityVote::Sees
        } else {
            ReachabilityVote::Abstains
        }
    });
    let Some(sight) = seen.peer_probes.iter().find(|sight| sight.instance == *primary) else {
        return streams;
    };
    // A refused connection is an answer of the host, and says that no database listens there.
    if sight.refused {
        return ReachabilityVote::Misses;
    }
    let is_newer_than =
        |ms: u64| receiver.is_some_and(|it| it.silent_ms.saturating_add(2 * RECEIVER_POLL_MS) < ms);
    match sight.last_answer_age_ms {
        // Never yet: WAL that arrives says more than an address that may be wrong.
        None if streams == ReachabilityVote::Sees => ReachabilityVote::Sees,
        None => ReachabilityVote::Misses,
        Some(ms) if ms.saturating_add(age_ms) < PEER_PROBE_SILENT_MS => ReachabilityVote::Sees,
        // WAL has come well after the last answer: the server lives, and is only slow to answer.
        Some(ms) if streams == ReachabilityVote::Sees && is_newer_than(ms) => {
            ReachabilityVote::Sees
        }
        // Tried and not answered weighs more than a walreceiver that has not noticed yet.
        Some(ms) if sight.last_attempt_age_ms < ms => ReachabilityVote::Misses,
        // The last attempt was answered, and the stream of an idle primary is silent for a second at a time.
        Some(_)
            if streams == ReachabilityVote::Misses
                && receiver.is_some_and(|it| it.is_streaming) =>
        {
            ReachabilityVote::Abstains
        }
        Some(_) => streams,
    }
}
