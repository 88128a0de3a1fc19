//! How far the standbys of an announced switchover are behind. A primary that stops sends them the rest of
//! its WAL first, and the next one's commits wait for them: both take as long as they are behind.

use std::collections::VecDeque;

use super::ReconcilePass;
use super::verdict::is_fresh;
use crate::id::InstanceName;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::Lsn;
use crate::role::observe::Observation;
use crate::time::{ClockReading, Micros};

/// What a standby receives and replays at once.
const CAUGHT_UP_BYTES: u64 = 1 << 20;
/// A standby further behind than this is waited for.
const CAUGHT_UP_LAG: Micros = Micros::from_ms(1_000);

/// A standby that is not heard or has no stream for this long will not catch up soon: the switchover is
/// aborted.
const STANDBY_ABSENCE_TIMEOUT: Micros = Micros::from_ms(10_000);

/// The ends of the primary's WAL within [`CLOSE_WITHIN`], the oldest first, and when each was seen last.
pub(super) type RecentPrimaryLsns = VecDeque<(Lsn, ClockReading)>;

impl ReconcilePass<'_> {
    /// The instances that a switchover to `to` has to wait for. In another region its commits need standbys
    /// there, so as many of these must be close as well.
    pub(super) fn standbys_to_catch_up(&mut self, to: &InstanceName) -> Vec<InstanceName> {
        self.sample_primary_lsn();
        let mut far: Vec<_> =
            Some(to).filter(|to| !self.is_caught_up(to)).into_iter().cloned().collect();
        let Some(holder) = self.role.holder.clone().filter(|it| !self.spec.is_same_region(it, to))
        else {
            return far;
        };
        let peers: Vec<_> = self.spec.sync_candidates(to).map(|one| one.name.clone()).collect();
        let (_, least) = self.spec.required_acks(&self.spec.policy, to, &Default::default());
        let (close, others): (Vec<_>, Vec<_>) =
            peers.into_iter().filter(|one| *one != holder).partition(|one| self.is_caught_up(one));
        if close.len() < least as usize && !leaves_out(Mutant::StandbysCatchUp) {
            far.extend(others);
        }
        far
    }

    /// Whether `wanted` streams from the primary, or without a wish a standby that could take the role.
    /// Only a stream brings the primary's last WAL, so without one the role would return after the stop.
    pub(super) fn has_streaming_successor(
        &self,
        primary: &Observation,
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

    /// Why a switchover cannot be expected to begin. It waits for `far`, and perhaps for a stream.
    pub(super) fn catch_up_abort_reason(
        &mut self,
        far: &[InstanceName],
        lacks_stream: Option<&Reason>,
    ) -> Option<Reason> {
        let (now, facts) = (self.view.now, self.view.facts);
        let heard =
            |name| facts.latest_report(self.name, name).is_some_and(|fact| is_fresh(fact, now));
        let silent = far.iter().find(|name| !heard(name));
        let silent = silent.map(|instance| reason!(agent_not_heard, instance));
        let Some(why) = silent.or(lacks_stream.cloned()) else {
            self.memory.standby_missing_since = None;
            return None;
        };
        let since = *self.memory.standby_missing_since.get_or_insert(now);
        (now.since(since) >= STANDBY_ABSENCE_TIMEOUT).then_some(why)
    }

    /// Whether the standby has replayed what the primary had written a second ago. WAL that it has only
    /// received does not count, because a promotion must replay that first.
    fn is_caught_up(&self, name: &InstanceName) -> bool {
        let replayed = self.replayed_position(name).filter(|_| self.has_fresh_report(name));
        let Some((head, replayed)) = self.primary_end_lsn().zip(replayed) else { return false };
        head.0.saturating_sub(replayed.end.0) <= CAUGHT_UP_BYTES
            || self.memory.catch_up_targets.front().is_some_and(|(end, _)| replayed.end >= *end)
    }

    /// Where the primary's WAL ends, if its agent is heard.
    fn primary_end_lsn(&self) -> Option<Lsn> {
        let holder = self.role.holder.as_ref().filter(|name| self.has_fresh_report(name))?;
        Some(self.view.facts.latest_report(self.name, holder)?.observation.position?.end)
    }

    fn sample_primary_lsn(&mut self) {
        let (now, head) = (self.view.now, self.primary_end_lsn());
        let chases = &mut self.memory.catch_up_targets;
        chases.retain(|(end, at)| Some(*end) != head && now.since(*at) <= CAUGHT_UP_LAG);
        chases.extend(head.map(|end| (end, now)));
    }
}
