//! Between a grant and its first commit: when the candidate is replaced.
//!
//! A fence kills each server that is starting, and its recovery begins again. With a fixed timeout a
//! recovery that needs longer would never end. So the timeout does not run during a recovery that the first
//! commit waits for.
//!
//! On an overloaded host a candidate is also silent or late without being dead, and each fence adds crash
//! recoveries to the load. So both limits grow with each grant that has failed since the last promotion.

use super::verdict::{self, Finding, Verdict};
use super::{Action, Look, NO_FAILOVER};
use crate::id::{Epoch, InstanceName};
use crate::reason;
use crate::role::Phase;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Observation, Run};
use crate::spec::Engine;
use crate::time::{Micros, Reading};

/// A candidate that makes no progress for this long is replaced. A promotion takes tens of milliseconds.
const PROMOTE_WITHIN: Micros = Micros::from_ms(15_000);
/// How much longer than usual a candidate may be silent, and by which factor its promotion may be slower, by
/// the number of failed grants directly before its own. The last pair applies to all further ones.
const BACKOFF: [(u64, u64); 5] = [(0, 1), (600, 1), (1_800, 2), (4_200, 2), (9_000, 4)];
/// How long the candidate's own start may take, by the number of its grants in a row. A start may hang, so
/// each attempt has a bound. The last one holds for all further attempts.
const START_WITHIN_MS: [u64; 5] = [0, 60_000, 300_000, 1_800_000, 14_400_000];
/// An instance with one of these makes no progress.
const FAILS: [ConditionKind; 2] = [ConditionKind::StartsFail, ConditionKind::CopyFailed];

/// A grant whose first commit has not returned.
#[derive(Clone, Debug)]
pub(super) struct Attempt {
    epoch: Epoch,
    holder: InstanceName,
    /// So many grants to the same instance have come to nothing, directly before this one.
    repeats: usize,
    /// When this leader first saw the grant.
    began: Reading,
    /// The last sign of progress.
    progress: Reading,
    /// Since when the verdict has been a silence.
    silent: Option<Reading>,
    /// The server has left recovery.
    is_primary: bool,
}

impl<'l> Look<'l> {
    /// Keeps the attempt up to date.
    pub(super) fn note_attempt(&mut self) {
        if self.role.promoted.is_some() {
            self.memory.attempt = None;
            return;
        }
        let (Some(holder), None) = (&self.role.holder, &self.role.fence) else { return };
        let (epoch, now) = (self.role.epoch, self.view.now);
        let mut attempt = match self.memory.attempt.take() {
            Some(same) if same.epoch == epoch => same,
            last => Attempt {
                epoch,
                holder: holder.clone(),
                repeats: last.filter(|it| it.holder == *holder).map_or(0, |it| it.repeats + 1),
                began: now,
                progress: now,
                silent: None,
                is_primary: false,
            },
        };
        let is_primary = self.reported(holder).is_some_and(|seen| seen.run == Run::Primary);
        if (is_primary && !attempt.is_primary) || self.recovering(&attempt).is_some() {
            attempt.progress = now;
        }
        attempt.is_primary |= is_primary;
        self.memory.attempt = Some(attempt);
    }

    /// Between the grant and the promotion nothing serves; only silence and time count.
    pub(super) fn unpromoted(&mut self, finding: Finding) -> Finding {
        let failed_count = self.failed_grant_count();
        let (extra_ms, factor) = BACKOFF[failed_count.min(BACKOFF.len() - 1)];
        let (is_silent, now) = (finding.verdict.is_silence(), self.view.now);
        let silent = self.memory.attempt.as_mut().and_then(|attempt| {
            attempt.silent = is_silent.then(|| attempt.silent.unwrap_or(now));
            attempt.silent
        });
        if is_silent {
            let waits = silent.is_some_and(|since| now.since(since).as_ms() < extra_ms);
            if !waits || self.has_lapsed() || self.refuses_connections() {
                return finding;
            }
            let why = reason!(candidate_gets_longer, why = finding.why, failed_count, extra_ms);
            return Finding::new(Verdict::NotEnoughObservers, why);
        }
        let idle = self.memory.attempt.as_ref().map(|it| self.view.now.since(it.progress));
        let idle = idle.map_or(self.lasted(), |idle| idle.min(self.lasted()));
        // A first grant has no limit, because its standbys may be cloned first. That ends if it cannot start.
        let has_limit = self.role.operation.is_some()
            || self.engine() != Engine::Postgres
            || self.fails_beside_a_standby();
        let is_late = idle.as_ms() >= PROMOTE_WITHIN.as_ms() * factor && has_limit
            || self.has_lost_its_data();
        if is_late && !(finding.verdict == Verdict::Healthy && self.is_futile()) {
            let why = reason!(not_promoted, why = finding.why);
            return Finding { verdict: Verdict::PrimaryStalled, why };
        }
        Finding { verdict: Verdict::Healthy, why: finding.why }
    }

    /// The grants in a row, before the present one, that no promotion has followed. They are counted in the
    /// log, because overloaded coordinators also change their leader.
    fn failed_grant_count(&self) -> usize {
        let rows = self.view.state.operations_of(self.name).rev().map(|(_, row)| row);
        let earlier = rows.filter(|row| row.epoch.is_some_and(|epoch| epoch < self.role.epoch));
        earlier.take_while(|row| row.history.iter().all(|it| it.0 != Phase::Repair)).count()
    }

    /// Whether all other instances find the candidate's port closed, which no overload explains. A server
    /// behind a driver listens only after its promotion.
    fn refuses_connections(&self) -> bool {
        let (facts, now) = (self.view.facts, self.view.now);
        let refuses = |holder| {
            verdict::all_others(self.spec, self.name, holder, facts, now, |sight| sight.refused)
        };
        self.engine() == Engine::Postgres && self.role.holder.as_ref().is_some_and(refuses)
    }

    /// N2: a server behind a driver never starts under its grant.
    fn has_lost_its_data(&self) -> bool {
        let own = self.role.holder.as_ref().and_then(|holder| self.reported(holder));
        self.engine() == Engine::Driver
            && own.is_some_and(|it| it.run == Run::Down && it.seen.epoch == self.role.epoch)
    }

    fn fails_beside_a_standby(&self) -> bool {
        let own = self.role.holder.as_ref().and_then(|holder| self.reported(holder));
        let mut all = self.spec.instances.iter().filter_map(|one| self.reported(&one.name));
        own.is_some_and(|seen| seen.condition(ConditionKind::StartsFail).is_some())
            && all.any(|seen| seen.run == Run::Standby)
    }

    /// Tells people why a late candidate is not replaced.
    pub(super) fn awaited_recovery(&mut self) -> Action {
        let attempt = self.memory.attempt.as_ref();
        let late = attempt.filter(|it| self.view.now.since(it.began) >= PROMOTE_WITHIN);
        let Some((late, name)) = late.and_then(|it| Some((it, self.recovering(it)?))) else {
            return Action::Fine;
        };
        let (what, holder) = (Verdict::WritesBlocked, &late.holder);
        let text = format!(
            "{what}: the first commit on {holder} is waiting for {name} to finish recovery; \
             {NO_FAILOVER}a failover would restart that recovery"
        );
        self.memory.found = Some(what);
        Action::Wait(text)
    }

    /// The instance whose recovery the first commit waits for, if that wait is the best way on.
    fn recovering(&self, attempt: &Attempt) -> Option<&'l InstanceName> {
        let holder = self.role.holder.as_ref()?;
        let own = self.reported(holder)?;
        if own.run == Run::Primary {
            return self.recovering_member(holder, own);
        }
        let mut others = self.spec.instances.iter().filter(|one| one.name != *holder);
        // A program would start as slowly on any other host.
        let is_alone =
            self.engine() == Engine::Exec || !others.any(|one| self.could_take_over(one));
        let tries = (attempt.repeats + usize::from(is_alone)).min(START_WITHIN_MS.len() - 1);
        let grace_ms = if own.has_no_data { self.spec.policy.restart_grace_ms } else { 0 };
        let within = Micros::from_ms(grace_ms.max(*START_WITHIN_MS.get(tries)?));
        (recovers(own) && self.view.now.since(attempt.began) < within).then_some(holder)
    }

    /// A healthy primary lacks a standby, and one that reaches it is on its way.
    fn recovering_member(
        &self,
        holder: &InstanceName,
        own: &Observation,
    ) -> Option<&'l InstanceName> {
        let (set, facts, now) = (self.role.set.as_ref()?, self.view.facts, self.view.now);
        let streams = own.senders.iter().filter(|it| it.streams && set.members.contains(&it.to));
        let found = verdict::of(self.spec, self.name, holder, facts, now);
        if streams.count() >= set.k as usize || found.verdict != Verdict::Healthy {
            return None;
        }
        let misses = verdict::others(self.spec, self.name, holder, facts, now).misses;
        let mut members = set.members.iter().filter(|name| !misses.contains(&name.as_str()));
        members.find(|name| self.reported(name).is_some_and(recovers))
    }

    fn reported(&self, name: &InstanceName) -> Option<&'l Observation> {
        let fact = self.view.facts.of(self.name, name)?;
        verdict::is_fresh(fact, self.view.now).then_some(&fact.observation)
    }
}

fn recovers(seen: &Observation) -> bool {
    matches!(seen.run, Run::Starting | Run::Rebuilding)
        && FAILS.iter().all(|kind| seen.condition(*kind).is_none())
}
