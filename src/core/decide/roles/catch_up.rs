//! Checks whether the standbys have caught up far enough for an announced switchover to stop the
//! primary.
//!
//! A primary that shuts down first sends its remaining WAL to the standbys, and the new primary's
//! commits then wait for those standbys. Both steps take longer the more the standbys lag, and no
//! writes are accepted meanwhile. The Raft leader therefore lets the standbys catch up while the
//! old primary still serves clients.

use std::collections::VecDeque;

use super::ReconcilePass;
use super::verdict::is_report_fresh;
use crate::id::InstanceName;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::Lsn;
use crate::role::observe::InstanceStatusReport;
use crate::time::{ClockReading, Micros};

/// A standby whose replay is within this many bytes of the primary counts as caught up, because it
/// can receive and replay that much WAL almost instantly.
const CAUGHT_UP_BYTES: u64 = 1 << 20;
/// Maximum replay lag, in time, at which a standby counts as caught up. A switchover waits for a
/// standby that lags by more than both this and `CAUGHT_UP_BYTES`.
const CAUGHT_UP_LAG: Micros = Micros::from_ms(1_000);

/// A switchover is aborted if a standby that it needs has not reported, or has not streamed, for
/// this long. Such a standby is unlikely to catch up soon.
const STANDBY_ABSENCE_TIMEOUT: Micros = Micros::from_ms(10_000);

/// The primary's end-of-WAL LSNs during the last `CAUGHT_UP_LAG`, oldest first, each with the time
/// at which it was last observed.
pub(super) type RecentPrimaryLsns = VecDeque<(Lsn, ClockReading)>;

impl ReconcilePass<'_> {
    /// Returns the standbys that must catch up before a switchover to `to` can begin.
    ///
    /// If `to` is in another region, its commits will need synchronous standbys in that region, so
    /// enough of those must have caught up too.
    pub(super) fn standbys_to_catch_up(&mut self, to: &InstanceName) -> Vec<InstanceName> {
        self.sample_primary_lsn();
        let mut far: Vec<_> =
            Some(to).filter(|to| !self.is_caught_up(to)).into_iter().cloned().collect();
        let Some(holder) =
            self.role.holder.clone().filter(|holder| !self.spec.is_same_region(holder, to))
        else {
            return far;
        };
        let peers: Vec<_> = self.spec.sync_candidates(to).map(|one| one.name.clone()).collect();
        let (_, least) = self.spec.required_acks(&self.spec.policy, to, &Default::default());
        let (close, others): (Vec<_>, Vec<_>) =
            peers.into_iter().filter(|one| *one != holder).partition(|one| self.is_caught_up(one));
        if close.len() < least as usize && !is_rule_disabled(Mutant::StandbysCatchUp) {
            far.extend(others);
        }
        far
    }

    /// Returns true if the requested switchover target streams from the primary or, when no target
    /// was requested, if any promotable standby does.
    ///
    /// The primary's final WAL reaches a standby only by streaming. Without a stream, the
    /// switchover would stop the primary and then have to make it primary again.
    pub(super) fn has_streaming_successor(
        &self,
        primary: &InstanceStatusReport,
        target: Option<&InstanceName>,
    ) -> bool {
        let is_heir = |name: &InstanceName| match target {
            Some(target) => target == name,
            None => {
                self.spec.instance(name).is_some_and(|one| self.could_take_over(one))
                    && !self.would_reject_clients(name)
            }
        };
        let all = self.spec.instances.iter().map(|one| &one.name);
        let mut standbys = all.filter(|name| self.role.holder.as_ref() != Some(name));
        standbys.any(|name| primary.is_streaming_to(name) && is_heir(name))
    }

    /// Returns the reason to abort a switchover whose standbys have been absent for
    /// `STANDBY_ABSENCE_TIMEOUT`, or `None` to keep waiting.
    ///
    /// `far` lists the standbys that still have to catch up. `lacks_stream` is set if no possible
    /// successor streams from the primary.
    pub(super) fn catch_up_abort_reason(
        &mut self,
        far: &[InstanceName],
        lacks_stream: Option<&Reason>,
    ) -> Option<Reason> {
        let (now, facts) = (self.view.now, self.view.facts);
        let heard = |name| {
            facts.latest_report(self.name, name).is_some_and(|fact| is_report_fresh(fact, now))
        };
        let silent = far.iter().find(|name| !heard(name));
        let silent = silent.map(|instance| reason!(agent_not_heard, instance));
        let Some(why) = silent.or(lacks_stream.cloned()) else {
            self.memory.standby_missing_since = None;
            return None;
        };
        let since = *self.memory.standby_missing_since.get_or_insert(now);
        (now.since(since) >= STANDBY_ABSENCE_TIMEOUT).then_some(why)
    }

    /// Returns true if the standby has replayed all but `CAUGHT_UP_BYTES` of the primary's WAL, or
    /// all that the primary had written a second ago. WAL that is received but not replayed does
    /// not count, because a promotion must replay it first.
    fn is_caught_up(&self, name: &InstanceName) -> bool {
        let replayed = self.replayed_position(name).filter(|_| self.has_fresh_report(name));
        let Some((head, replayed)) = self.primary_end_lsn().zip(replayed) else { return false };
        head.0.saturating_sub(replayed.end.0) <= CAUGHT_UP_BYTES
            || self.memory.catch_up_targets.front().is_some_and(|(end, _)| replayed.end >= *end)
    }

    /// Returns the LSN at which the primary's WAL ends, or `None` if its agent has not reported one
    /// recently.
    fn primary_end_lsn(&self) -> Option<Lsn> {
        let holder = self.role.holder.as_ref().filter(|name| self.has_fresh_report(name))?;
        Some(self.view.facts.latest_report(self.name, holder)?.observation.position?.end)
    }

    /// Records the primary's current end-of-WAL LSN, and discards samples older than
    /// `CAUGHT_UP_LAG`.
    fn sample_primary_lsn(&mut self) {
        let (now, head) = (self.view.now, self.primary_end_lsn());
        let chases = &mut self.memory.catch_up_targets;
        chases.retain(|(end, at)| Some(*end) != head && now.since(*at) <= CAUGHT_UP_LAG);
        chases.extend(head.map(|end| (end, now)));
    }
}
