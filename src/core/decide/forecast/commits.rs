//! Whether commits return on a given primary after the events of a forecast, and how long they wait first.
//!
//! A commit can wait for two things: the synchronous standbys, and under a hard RPO a standby in another
//! region. Each standby is ready at some time, at an unknown time, or not at all:
//!
//! ```text
//!   streams now, and keeps its upstream      at once
//!   must connect to another upstream         after it has replayed the WAL that it has (V3)
//!   lags, or its replay does not advance     unknown
//!   stopped, or does not stream now          not at all
//! ```
//! An unknown time never counts as a short one.

use std::collections::{BTreeMap, BTreeSet};

use super::event::{CoordinatorForecast, ForecastEvent};
use crate::agent::STREAM_SILENT_MS;
use crate::decide::health::ServiceHealth;
use crate::decide::replay::ReplayTime;
use crate::decide::streams::is_login_blocked;
use crate::id::InstanceName;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::SyncSet;
use crate::role::condition::ConditionKind;
use crate::role::observe::ServerRunState;
use crate::spec::{ReplicationMode, TooFewSync};
use crate::state::role::grant_checks::FailoverEvidence;

/// The leader removes a lost standby from the sync set after about this time.
const SYNC_SET_CHANGE_MS: u64 = 2_000;
/// A server that its agent restarts streams again after about this time.
const REJOIN_MS: u64 = 2_000;
/// Under a hard RPO, the agent blocks commits about this long before the RPO is used up.
const BLOCK_LEAD_MS: u64 = 2_000;

/// When a standby can confirm commits.
#[derive(Clone, Debug, PartialEq, Eq)]
enum StandbyReadiness {
    /// After so many milliseconds, and after a replay that takes `replay_ms` of them.
    After { ms: u64, replay_ms: u64 },
    /// It receives the WAL through a relay, which makes it a copy, but confirms nothing (D20).
    Relayed,
    /// It streams, and needs an unknown time to receive the WAL that it lacks.
    CatchingUp,
    /// It needs an unknown time for its replay, and cannot connect before.
    Stalled,
    /// It is down, or does not stream. It may come back.
    Absent,
    /// The events stop it, or it is a delayed standby, which would stream only after its whole delay.
    Gone,
}

impl StandbyReadiness {
    const NOW: Self = Self::After { ms: 0, replay_ms: 0 };

    fn ready_after_ms(&self) -> Option<u64> {
        match self {
            Self::After { ms, .. } => Some(*ms),
            _ => None,
        }
    }
}

/// A limited wait of commits.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CommitWait {
    pub ms: u64,
    /// The standby whose replay causes it, and the time of that replay.
    pub replay: Option<(InstanceName, u64)>,
    /// Commits then return without any synchronous standby, because the policy is `degrade`.
    pub degrades: bool,
}

impl CommitWait {
    /// Both waits, which run at the same time.
    pub fn overlap(self, other: Self) -> Self {
        let degrades = self.degrades || other.degrades;
        Self { degrades, ..self.max(other) }
    }
}

/// Why commits do not return, or may not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CommitBlocker {
    pub why: Reason,
    /// The standbys whose recovery would end it.
    pub awaited_standbys: Vec<InstanceName>,
}

/// One service after the events.
pub(super) struct ServiceAfterEvents<'s> {
    pub health: ServiceHealth<'s>,
    pub events: &'s [ForecastEvent],
}

impl ServiceAfterEvents<'_> {
    pub fn is_stopped(&self, name: &InstanceName) -> bool {
        let one = self.health.spec.instance(name);
        one.is_some_and(|one| self.events.iter().any(|event| event.stops(one)))
    }

    /// The standbys that stream now, keep up, and have an agent that a failover could use.
    pub fn dependable_standbys(&self) -> BTreeSet<InstanceName> {
        let ServiceHealth { spec, primary, .. } = self.health;
        let loses_primary = self.is_stopped(primary);
        let is_dependable = |name: &&InstanceName| {
            // An agent without a session cannot promote its standby.
            let has_agent = self.health.fresh_report(name).is_some_and(|seen| {
                seen.run_state == ServerRunState::Standby
                    && !(loses_primary && is_login_blocked(seen))
            });
            let is_ready = matches!(
                self.readiness_with_same_primary(name),
                StandbyReadiness::After { .. } | StandbyReadiness::Relayed
            );
            has_agent && is_ready
        };
        spec.instances.iter().map(|one| &one.name).filter(is_dependable).cloned().collect()
    }

    /// The state of each standby of `primary`. `reconnects`: the primary is a new one, or has restarted.
    pub fn standbys_of<'p>(
        &'p self,
        primary: &'p InstanceName,
        reconnects: bool,
    ) -> PredictedStandbys<'p> {
        let names = self.health.spec.instances.iter().map(|one| &one.name);
        let readiness = names.filter(|name| *name != primary).map(|name| match reconnects {
            true => (name, self.readiness_after_reconnect(name, primary)),
            false => (name, self.readiness_with_same_primary(name)),
        });
        PredictedStandbys {
            health: self.health,
            primary,
            reconnects,
            readiness: readiness.collect(),
        }
    }

    /// The replay that a standby must finish before its promotion, or before it can prove where its WAL ends.
    pub fn replay_wait(&self, name: &InstanceName) -> Result<CommitWait, CommitBlocker> {
        match self.readiness_after_replay(name, 0) {
            StandbyReadiness::After { ms, .. } => {
                Ok(CommitWait { ms, replay: (ms > 0).then(|| (name.clone(), ms)), degrades: false })
            }
            _ => Err(CommitBlocker {
                why: reason!(blocked_by_replay, instance = name),
                awaited_standbys: vec![name.clone()],
            }),
        }
    }

    /// A standby is promoted only when it has the WAL that it lacks, which it may fetch from another standby.
    pub fn catch_up_wait(&self, name: &InstanceName) -> Result<CommitWait, CommitBlocker> {
        let health = &self.health;
        let mut others = health.spec.instances.iter().map(|one| &one.name);
        let has_source =
            others.any(|one| one != name && !self.is_stopped(one) && !health.is_catching_up(one));
        let is_planned = self.events.iter().any(|it| matches!(it, ForecastEvent::Shutdown(_)));
        match health.is_catching_up(name)
            && (has_source || is_planned)
            && !leaves_out(Mutant::ForecastSeesLag)
        {
            true => Err(CommitBlocker {
                why: reason!(blocked_by_lag, instance = name),
                awaited_standbys: vec![name.clone()],
            }),
            false => Ok(CommitWait::default()),
        }
    }

    /// A standby of a primary that keeps running.
    fn readiness_with_same_primary(&self, name: &InstanceName) -> StandbyReadiness {
        let health = &self.health;
        if let Some(unfit) =
            self.readiness_if_unfit(name, true, self.lags_behind_stopped_instance(name))
        {
            return unfit;
        }
        let crashes = self.events.contains(&ForecastEvent::Crash(name.clone()));
        match health.relay_of(name) {
            // Only its agent restarts a server.
            _ if crashes && health.fresh_report(name).is_none() => StandbyReadiness::Absent,
            _ if crashes => self.readiness_after_replay(name, REJOIN_MS),
            // A standby returns to the primary when its relay has been silent for that long.
            Some(relay) if self.is_stopped(relay) => {
                self.readiness_after_replay(name, STREAM_SILENT_MS)
            }
            Some(_) => StandbyReadiness::Relayed,
            None => StandbyReadiness::NOW,
        }
    }

    /// An instance that must open a new stream.
    fn readiness_after_reconnect(
        &self,
        name: &InstanceName,
        upstream: &InstanceName,
    ) -> StandbyReadiness {
        let health = &self.health;
        let Some(seen) = health.fresh_report(name) else {
            return self.readiness_when_missing(name);
        };
        if name == health.primary {
            let kinds = [ConditionKind::StartsFail, ConditionKind::DiskFull];
            let can_start = kinds.iter().all(|kind| seen.condition(*kind).is_none());
            // The network between the two may be the reason why one does not stream from the other now.
            let is_cut_off =
                seen.run_state == ServerRunState::Primary && !health.is_streaming(upstream);
            return match can_start && !is_cut_off && !self.is_stopped(name) {
                true => StandbyReadiness::After { ms: REJOIN_MS, replay_ms: 0 },
                false => self.readiness_when_missing(name),
            };
        }
        if seen.is_delayed() || seen.run_state != ServerRunState::Standby || seen.position.is_none()
        {
            return self.readiness_when_missing(name);
        }
        // Without a primary no standby streams, which says nothing against any of them.
        let should_stream = health
            .fresh_report(health.primary)
            .is_some_and(|it| it.run_state == ServerRunState::Primary);
        self.readiness_if_unfit(name, should_stream, health.is_catching_up(name))
            .unwrap_or_else(|| self.readiness_after_replay(name, 0))
    }

    /// `None`: nothing speaks against counting on this standby.
    fn readiness_if_unfit(
        &self,
        name: &InstanceName,
        should_stream: bool,
        lags: bool,
    ) -> Option<StandbyReadiness> {
        let health = &self.health;
        let is_leaving = health
            .fresh_report(name)
            .is_some_and(|it| it.condition(ConditionKind::HostStops).is_some());
        let is_quarantined =
            health.role.instances.get(name).is_none_or(|it| it.quarantined.is_some());
        let lacks_stream =
            should_stream && !health.is_streaming(name) && !leaves_out(Mutant::ForecastSeesStreams);
        if name == health.primary
            || self.is_stopped(name)
            || is_leaving
            || is_quarantined
            || lacks_stream
        {
            return Some(self.readiness_when_missing(name));
        }
        (lags && !leaves_out(Mutant::ForecastSeesLag)).then_some(StandbyReadiness::CatchingUp)
    }

    fn readiness_when_missing(&self, name: &InstanceName) -> StandbyReadiness {
        let ServiceHealth { view, spec, .. } = self.health;
        let is_delayed = view
            .state
            .maintenance()
            .get(&spec.name)
            .is_some_and(|it| it.settings.is_delayed_standby(name))
            || self.health.fresh_report(name).is_some_and(|seen| seen.is_delayed());
        if self.is_stopped(name) || is_delayed {
            StandbyReadiness::Gone
        } else {
            StandbyReadiness::Absent
        }
    }

    /// Whether a standby is catching up, while the events stop an instance that has more WAL. If all standbys
    /// lag equally, the loss of one of them makes nothing worse.
    fn lags_behind_stopped_instance(&self, name: &InstanceName) -> bool {
        let health = &self.health;
        let has_more = |one: &InstanceName| {
            one == health.primary
                || health.may_stream(one)
                    && (!health.is_catching_up(one) || health.is_ahead_of(one, name))
        };
        let mut names = health.spec.instances.iter().map(|one| &one.name);
        health.is_catching_up(name) && names.any(|one| self.is_stopped(one) && has_more(one))
    }

    /// PostgreSQL opens a stream only when it has replayed all WAL on its disk.
    fn readiness_after_replay(&self, name: &InstanceName, delay_ms: u64) -> StandbyReadiness {
        let ServiceHealth { view, spec, .. } = self.health;
        match view.facts.replay_time(&spec.name, name) {
            _ if leaves_out(Mutant::ForecastSeesReplay) => StandbyReadiness::NOW,
            ReplayTime::Ms(replay_ms) => {
                StandbyReadiness::After { ms: delay_ms.max(replay_ms), replay_ms }
            }
            ReplayTime::Unknown => StandbyReadiness::Stalled,
        }
    }
}

/// The standbys of one primary after the events.
pub(super) struct PredictedStandbys<'s> {
    health: ServiceHealth<'s>,
    primary: &'s InstanceName,
    reconnects: bool,
    readiness: BTreeMap<&'s InstanceName, StandbyReadiness>,
}

impl PredictedStandbys<'_> {
    /// Whether a standby with a running agent receives all WAL, at the latest after a known time.
    pub fn has_copy(&self) -> bool {
        self.readiness.iter().any(|(name, readiness)| {
            matches!(readiness, StandbyReadiness::After { .. } | StandbyReadiness::Relayed)
                && self.health.fresh_report(name).is_some()
        })
    }

    /// The wanted standbys that are not ready, and could become so.
    pub fn awaited_standbys(
        &self,
        is_required: impl Fn(&InstanceName) -> bool,
    ) -> Vec<InstanceName> {
        let is_awaited = |(name, readiness): &(&&InstanceName, &StandbyReadiness)| match readiness {
            StandbyReadiness::CatchingUp | StandbyReadiness::Stalled | StandbyReadiness::Absent => {
                is_required(name)
            }
            StandbyReadiness::Gone => false,
            StandbyReadiness::After { .. } | StandbyReadiness::Relayed => {
                is_required(name) && self.health.fresh_report(name).is_none()
            }
        };
        self.readiness.iter().filter(is_awaited).map(|(name, _)| (*name).clone()).collect()
    }

    /// How long commits wait for their standbys.
    pub fn commit_wait(
        &self,
        coordinators: &CoordinatorForecast,
        is_rpo_lifted: bool,
    ) -> Result<CommitWait, CommitBlocker> {
        let has_majority = coordinators.have_majority();
        let for_sync = self.wait_for_sync_set(coordinators)?;
        let rpo_ms = self.health.spec.policy.placement.hard_rpo_ms();
        let Some(rpo_ms) =
            rpo_ms.filter(|_| !is_rpo_lifted && !leaves_out(Mutant::ForecastSeesRpo))
        else {
            return Ok(for_sync);
        };
        Ok(for_sync.overlap(self.wait_for_other_region(rpo_ms, has_majority)?))
    }

    /// Whether each of these standbys keeps its stream without an interruption.
    fn all_keep_streaming<'n>(&self, mut names: impl Iterator<Item = &'n InstanceName>) -> bool {
        names.all(|name| self.readiness.get(name) == Some(&StandbyReadiness::NOW))
    }

    fn wait_for_sync_set(
        &self,
        coordinators: &CoordinatorForecast,
    ) -> Result<CommitWait, CommitBlocker> {
        let has_majority = coordinators.have_majority();
        let ServiceHealth { view, spec, role, .. } = self.health;
        if spec.policy.mode == ReplicationMode::Lease {
            return Ok(CommitWait::default());
        }
        let is_met = |set: &SyncSet| {
            let members =
                set.members.iter().filter(|name| self.all_keep_streaming([*name].into_iter()));
            members.count() >= set.k as usize
        };
        if !self.reconnects && role.set.as_ref().is_some_and(is_met) {
            return Ok(CommitWait::default());
        }
        let policy = view.state.policy_in_force(&spec.name);
        let (policy, peers) = (
            policy.as_ref().unwrap_or(&spec.policy),
            self.health.sync_candidates(self.primary, |_| true),
        );
        // The leader keeps each standby that streams in the set, even one that is far behind. Such a standby
        // raises the number of required confirmations, and prevents that replication degrades.
        let mut slow = peers.clone();
        slow.retain(|name| self.readiness.get(name) == Some(&StandbyReadiness::CatchingUp));
        // A grant leaves out a standby whose agent is just changing its coordinator. The first set of the new
        // primary may then depend on the slow standby alone.
        if self.reconnects && !slow.is_empty() && !coordinators.stopped.is_empty() {
            return Err(self.blocker(&slow, reason!(blocked_by_sync_set)));
        }
        let enough = self.wait_until_enough(&peers, |ready| {
            let (required, _) = spec.required_acks(policy, self.primary, &(ready | &slow));
            spec.has_enough_sync_standbys(policy, self.primary, ready)
                && ready.len() >= required as usize
        });
        let degrades =
            has_majority && policy.on_too_few_sync == TooFewSync::Degrade && slow.is_empty();
        let degraded = CommitWait { ms: SYNC_SET_CHANGE_MS, replay: None, degrades };
        // Only the coordinators can give the primary another sync set.
        match enough.filter(|_| has_majority) {
            Some(wait) if degrades && wait.ms > SYNC_SET_CHANGE_MS => Ok(degraded),
            Some(wait) if self.reconnects && self.can_all_connect(&peers) => Ok(wait),
            Some(wait) => Ok(CommitWait { ms: wait.ms.max(SYNC_SET_CHANGE_MS), ..wait }),
            None if degrades => Ok(degraded),
            None => Err(self.blocker(&peers, reason!(blocked_by_sync_set))),
        }
    }

    /// Whether no member of the new sync set is expected to fail to connect. A grant leaves out the standbys
    /// that are gone.
    fn can_all_connect(&self, peers: &BTreeSet<InstanceName>) -> bool {
        let fails = |name| {
            matches!(
                self.readiness.get(name),
                Some(StandbyReadiness::Stalled | StandbyReadiness::Absent)
            )
        };
        !peers.iter().any(fails)
    }

    /// H7: commits return only while a standby of another region has confirmed a recent one.
    fn wait_for_other_region(
        &self,
        rpo_ms: u64,
        has_majority: bool,
    ) -> Result<CommitWait, CommitBlocker> {
        let ServiceHealth { view, spec, .. } = self.health;
        let remote = BTreeSet::from_iter(spec.remote_successors(self.primary).cloned());
        let slack_ms = rpo_ms.saturating_sub(BLOCK_LEAD_MS);
        let keeps_up = |name: &InstanceName| {
            let position = self.health.fresh_report(name).and_then(|seen| seen.position);
            position.is_none_or(|at| self.health.behind_ms(at) <= slack_ms)
        };
        // The primary stays bound to each witness of its last renewal until another renewal commits.
        let case = FailoverEvidence::of(view.state, &spec.name, None);
        let witnesses = case.and_then(|case| case.hard_rpo()).map(|(_, witnesses)| witnesses);
        if !has_majority && !witnesses.is_some_and(|all| self.all_keep_streaming(all.iter())) {
            return Err(self.blocker(&remote, reason!(blocked_by_rpo)));
        }
        let Some(wait) = self.wait_until_enough(&remote, |ready| ready.iter().any(keeps_up)) else {
            let mut blocker = self.blocker(&remote, reason!(blocked_by_rpo));
            let is_slow = |name: &&InstanceName| self.readiness[*name].ready_after_ms().is_some();
            blocker.awaited_standbys.extend(remote.iter().filter(is_slow).cloned());
            return Err(blocker);
        };
        // A new primary has no confirmation yet, so its commits are blocked from the start.
        let ms = if self.reconnects { wait.ms } else { wait.ms.saturating_sub(slack_ms) };
        Ok(CommitWait { ms, replay: wait.replay.filter(|_| ms > 0), degrades: false })
    }

    /// The time after which enough of these standbys are ready; `None`: they never are, as far as is known.
    fn wait_until_enough(
        &self,
        names: &BTreeSet<InstanceName>,
        are_enough: impl Fn(&BTreeSet<InstanceName>) -> bool,
    ) -> Option<CommitWait> {
        let mut order =
            Vec::from_iter(names.iter().filter_map(|name| match self.readiness.get(name)? {
                StandbyReadiness::After { ms, replay_ms } => Some((*ms, *replay_ms, name)),
                _ => None,
            }));
        order.sort();
        let (mut ready, mut wait, mut order) =
            (BTreeSet::new(), CommitWait::default(), order.into_iter());
        while !are_enough(&ready) {
            let (ms, replay_ms, name) = order.next()?;
            ready.insert(name.clone());
            let replay = (replay_ms > 0).then(|| (name.clone(), replay_ms));
            wait = CommitWait { ms, replay, degrades: false };
        }
        Some(wait)
    }

    /// A standby that runs explains the wait better than `otherwise` does.
    fn blocker(&self, needed: &BTreeSet<InstanceName>, otherwise: Reason) -> CommitBlocker {
        let unknown = needed.iter().find_map(|name| match self.readiness.get(name)? {
            StandbyReadiness::CatchingUp => Some(reason!(blocked_by_lag, instance = name)),
            StandbyReadiness::Stalled => Some(reason!(blocked_by_replay, instance = name)),
            _ => None,
        });
        CommitBlocker {
            why: unknown.unwrap_or(otherwise),
            awaited_standbys: self.awaited_standbys(|name| needed.contains(name)),
        }
    }
}
