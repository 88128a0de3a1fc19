//! Predicts whether commits complete on a given primary after the events of a forecast, and how
//! long they wait first.
//!
//! A commit can wait for the synchronous standbys and, under a hard RPO, for a standby in another
//! region. Each standby becomes ready to acknowledge commits as follows:
//!
//! ```text
//!   streams now, and keeps its upstream      at once
//!   must connect to another upstream         after it has replayed the WAL on its disk
//!   lags, or its replay does not advance     after an unknown time
//!   stopped, or does not stream now          never
//! ```
//!
//! An unknown time is never assumed to be short.

use std::collections::{BTreeMap, BTreeSet};

use super::event::{CoordinatorForecast, ForecastEvent};
use crate::agent::STREAM_SILENT_MS;
use crate::decide::health::ServiceHealth;
use crate::decide::replay::ReplayTime;
use crate::decide::streams::is_login_blocked;
use crate::id::InstanceName;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::SyncSet;
use crate::role::condition::ConditionKind;
use crate::role::observe::ServerRunState;
use crate::spec::{OnTooFewSyncStandbys, ReplicationMode};
use crate::state::role::grant_checks::FailoverEvidence;

/// Approximate time for the leader to remove a lost standby from the set of synchronous standbys.
const SYNC_SET_CHANGE_MS: u64 = 2_000;
/// Approximate time until a server that its agent restarts is streaming again.
const REJOIN_MS: u64 = 2_000;
/// Under a hard RPO, the agent blocks commits about this long before the RPO is used up.
const BLOCK_LEAD_MS: u64 = 2_000;

/// Whether and when a standby can acknowledge commits.
#[derive(Clone, Debug, PartialEq, Eq)]
enum StandbyReadiness {
    /// The standby is ready after `ms` milliseconds, of which it spends `replay_ms` replaying WAL.
    After { ms: u64, replay_ms: u64 },
    /// The standby streams from another standby. It counts as a copy of the data, but acknowledges
    /// no commits, under the cascading replication rule (D20).
    Relayed,
    /// The standby streams, but needs an unknown time to receive the WAL that it lacks.
    CatchingUp,
    /// The standby needs an unknown time to replay its WAL, and cannot connect before that.
    Stalled,
    /// The standby is down or not streaming, but may come back.
    Absent,
    /// The events stop the standby, or it is a delayed standby, which would stream only after its
    /// whole delay.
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

/// A wait of known length before commits complete again.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CommitWait {
    pub ms: u64,
    /// The standby whose WAL replay causes the wait, and the replay time in milliseconds.
    pub replay: Option<(InstanceName, u64)>,
    /// True if commits resume without any synchronous standby, because the policy is `degrade`.
    pub degrades: bool,
}

impl CommitWait {
    /// Combines two concurrent waits into the longer one, which degrades replication if either
    /// does.
    pub fn combine_concurrent(self, other: Self) -> Self {
        let degrades = self.degrades || other.degrades;
        Self { degrades, ..self.max(other) }
    }
}

/// The reason why commits stay blocked, or are blocked for an unknown time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CommitBlocker {
    pub why: Reason,
    /// The standbys whose recovery would unblock commits.
    pub awaited_standbys: Vec<InstanceName>,
}

/// A service's current health together with the hypothetical events, from which the state of each
/// instance after those events is derived.
pub(super) struct ServiceAfterEvents<'s> {
    pub health: ServiceHealth<'s>,
    pub events: &'s [ForecastEvent],
}

impl ServiceAfterEvents<'_> {
    pub fn is_stopped(&self, name: &InstanceName) -> bool {
        let one = self.health.spec.instance(name);
        one.is_some_and(|one| self.events.iter().any(|event| event.stops_instance(one)))
    }

    /// Returns the standbys that are streaming, keep up, and have an agent that a failover could
    /// use.
    pub fn dependable_standbys(&self) -> BTreeSet<InstanceName> {
        let ServiceHealth { spec, primary, .. } = self.health;
        let loses_primary = self.is_stopped(primary);
        let is_dependable = |name: &&InstanceName| {
            // An agent that cannot log in to PostgreSQL cannot promote its standby.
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

    /// Returns the readiness of each standby of `primary`. Set `reconnects` if the primary is new
    /// or has restarted, so that all standbys must reconnect.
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

    /// Returns the wait for the WAL replay that a standby must finish before it is promoted or
    /// reports its final LSN. Fails if the replay time is unknown.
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

    /// Fails if the promotion of standby `name` would wait an unknown time for missing WAL, which
    /// it may fetch from another standby.
    pub fn catch_up_wait(&self, name: &InstanceName) -> Result<CommitWait, CommitBlocker> {
        let health = &self.health;
        let mut others = health.spec.instances.iter().map(|one| &one.name);
        let has_source =
            others.any(|one| one != name && !self.is_stopped(one) && !health.is_catching_up(one));
        let is_planned = self.events.iter().any(|it| matches!(it, ForecastEvent::Shutdown(_)));
        match health.is_catching_up(name)
            && (has_source || is_planned)
            && !is_rule_disabled(Mutant::ForecastSeesLag)
        {
            true => Err(CommitBlocker {
                why: reason!(blocked_by_lag, instance = name),
                awaited_standbys: vec![name.clone()],
            }),
            false => Ok(CommitWait::default()),
        }
    }

    /// Returns the readiness of a standby whose primary keeps running.
    fn readiness_with_same_primary(&self, name: &InstanceName) -> StandbyReadiness {
        let health = &self.health;
        if let Some(unfit) =
            self.readiness_if_unfit(name, true, self.lags_behind_stopped_instance(name))
        {
            return unfit;
        }
        let crashes = self.events.contains(&ForecastEvent::Crash(name.clone()));
        match health.cascading_upstream_of(name) {
            // A crashed server stays down if its agent is not running.
            _ if crashes && health.fresh_report(name).is_none() => StandbyReadiness::Absent,
            _ if crashes => self.readiness_after_replay(name, REJOIN_MS),
            // A cascading standby reconnects to the primary after its upstream has been silent for
            // this long.
            Some(relay) if self.is_stopped(relay) => {
                self.readiness_after_replay(name, STREAM_SILENT_MS)
            }
            Some(_) => StandbyReadiness::Relayed,
            None => StandbyReadiness::NOW,
        }
    }

    /// Returns the readiness of an instance that must open a new replication stream to `upstream`.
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
            // If the new primary is not streaming from the old primary now, the network between
            // them may be broken.
            let is_cut_off =
                seen.run_state == ServerRunState::Primary && !health.is_streaming(upstream);
            return match can_start && !is_cut_off && !self.is_stopped(name) {
                true => StandbyReadiness::After { ms: REJOIN_MS, replay_ms: 0 },
                false => self.readiness_when_missing(name),
            };
        }
        if seen.is_delayed_standby()
            || seen.run_state != ServerRunState::Standby
            || seen.position.is_none()
        {
            return self.readiness_when_missing(name);
        }
        // While no primary runs, no standby can stream, so a missing stream does not count against
        // a standby.
        let should_stream = health
            .fresh_report(health.primary)
            .is_some_and(|it| it.run_state == ServerRunState::Primary);
        self.readiness_if_unfit(name, should_stream, health.is_catching_up(name))
            .unwrap_or_else(|| self.readiness_after_replay(name, 0))
    }

    /// Returns the readiness of a standby that cannot be relied on, or `None` if the standby is
    /// usable.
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
        let lacks_stream = should_stream
            && !health.is_streaming(name)
            && !is_rule_disabled(Mutant::ForecastSeesStreams);
        if name == health.primary
            || self.is_stopped(name)
            || is_leaving
            || is_quarantined
            || lacks_stream
        {
            return Some(self.readiness_when_missing(name));
        }
        (lags && !is_rule_disabled(Mutant::ForecastSeesLag)).then_some(StandbyReadiness::CatchingUp)
    }

    fn readiness_when_missing(&self, name: &InstanceName) -> StandbyReadiness {
        let ServiceHealth { view, spec, .. } = self.health;
        let is_delayed = view
            .state
            .maintenance()
            .get(&spec.name)
            .is_some_and(|it| it.settings.is_delayed_standby(name))
            || self.health.fresh_report(name).is_some_and(|seen| seen.is_delayed_standby());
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
            _ if is_rule_disabled(Mutant::ForecastSeesReplay) => StandbyReadiness::NOW,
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
    pub fn has_receiving_standby(&self) -> bool {
        self.readiness.iter().any(|(name, readiness)| {
            matches!(readiness, StandbyReadiness::After { .. } | StandbyReadiness::Relayed)
                && self.health.fresh_report(name).is_some()
        })
    }

    /// Returns the standbys selected by `is_required` that are not ready, but could become ready.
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

    /// Returns how long commits wait for their standbys, or why they stay blocked.
    pub fn commit_wait(
        &self,
        coordinators: &CoordinatorForecast,
        is_rpo_lifted: bool,
    ) -> Result<CommitWait, CommitBlocker> {
        let has_majority = coordinators.have_majority();
        let for_sync = self.wait_for_sync_set(coordinators)?;
        let rpo_ms = self.health.spec.policy.placement.hard_rpo_ms();
        let Some(rpo_ms) =
            rpo_ms.filter(|_| !is_rpo_lifted && !is_rule_disabled(Mutant::ForecastSeesRpo))
        else {
            return Ok(for_sync);
        };
        Ok(for_sync.combine_concurrent(self.wait_for_other_region(rpo_ms, has_majority)?))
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
        // The leader keeps every streaming standby in the synchronous set, even one that is far
        // behind. Such a standby raises the number of required acknowledgements, and prevents
        // degrading to asynchronous replication.
        let mut slow = peers.clone();
        slow.retain(|name| self.readiness.get(name) == Some(&StandbyReadiness::CatchingUp));
        // A promotion leaves out a standby whose agent is just reconnecting to another coordinator.
        // The new primary's first synchronous set may then depend on the slow standby alone.
        if self.reconnects && !slow.is_empty() && !coordinators.stopped.is_empty() {
            return Err(self.blocker(&slow, reason!(blocked_by_sync_set)));
        }
        let enough = self.wait_until_enough(&peers, |ready| {
            let (required, _) = spec.required_acks(policy, self.primary, &(ready | &slow));
            spec.has_enough_sync_standbys(policy, self.primary, ready)
                && ready.len() >= required as usize
        });
        let degrades = has_majority
            && policy.on_too_few_sync == OnTooFewSyncStandbys::Degrade
            && slow.is_empty();
        let degraded = CommitWait { ms: SYNC_SET_CHANGE_MS, replay: None, degrades };
        // Only the coordinators can change the primary's set of synchronous standbys, which needs
        // their majority.
        match enough.filter(|_| has_majority) {
            Some(wait) if degrades && wait.ms > SYNC_SET_CHANGE_MS => Ok(degraded),
            Some(wait) if self.reconnects && self.can_all_connect(&peers) => Ok(wait),
            Some(wait) => Ok(CommitWait { ms: wait.ms.max(SYNC_SET_CHANGE_MS), ..wait }),
            None if degrades => Ok(degraded),
            None => Err(self.blocker(&peers, reason!(blocked_by_sync_set))),
        }
    }

    /// True if every member of the new set of synchronous standbys is expected to connect. Standbys
    /// that are `Gone` do not matter, because the promotion leaves them out of the set.
    fn can_all_connect(&self, peers: &BTreeSet<InstanceName>) -> bool {
        let fails = |name| {
            matches!(
                self.readiness.get(name),
                Some(StandbyReadiness::Stalled | StandbyReadiness::Absent)
            )
        };
        !peers.iter().any(fails)
    }

    /// Returns the wait imposed by a hard RPO. Under the recovery point deadline rule (H7), commits
    /// complete only while a standby in another region has confirmed a recent commit.
    fn wait_for_other_region(
        &self,
        rpo_ms: u64,
        has_majority: bool,
    ) -> Result<CommitWait, CommitBlocker> {
        let ServiceHealth { view, spec, .. } = self.health;
        let remote = BTreeSet::from_iter(spec.remote_promotion_candidates(self.primary).cloned());
        let slack_ms = rpo_ms.saturating_sub(BLOCK_LEAD_MS);
        let keeps_up = |name: &InstanceName| {
            let position = self.health.fresh_report(name).and_then(|seen| seen.position);
            position.is_none_or(|at| self.health.position_lag_ms(at) <= slack_ms)
        };
        // The primary depends on every remote standby (witness) listed in its last lease renewal,
        // until another renewal commits.
        let case = FailoverEvidence::of(view.state, &spec.name, None);
        let witnesses =
            case.and_then(|case| case.promised_hard_rpo()).map(|(_, witnesses)| witnesses);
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

    /// Returns the shortest wait after which enough of the standbys in `names` are ready, or `None`
    /// if that is not known to happen.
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

    /// Explains why commits wait for the `needed` standbys. A standby that lags or has stalled is
    /// given as the reason if there is one, and `otherwise` if not.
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
