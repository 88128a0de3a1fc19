//! Which standbys stream from the primary, as far as the agents can see it.

use super::health::Health;
use super::replay::LAGGING_BYTES;
use crate::agent::SILENT_MS;
use crate::id::InstanceName;
use crate::role::Position;
use crate::role::condition::ConditionKind;
use crate::role::observe::{Observation, Run};

/// A standby that lacks this much WAL by the primary's own measurement does not catch up at once.
const UNSENT_BYTES: u64 = 8 << 20;
/// Neither does a standby that has lacked the same WAL for this long.
const BEHIND_MS: u64 = 3_000;
/// A third of that time is enough if it lacks this much.
const NOTABLE_BYTES: u64 = 1 << 20;

/// Whether the agent cannot open a session. It may then see no stream where there is one.
pub(super) fn is_shut_out(seen: &Observation) -> bool {
    let kinds = [ConditionKind::LoginRefused, ConditionKind::ConnectionsFull];
    kinds.into_iter().any(|kind| seen.condition(kind).is_some())
}

pub(super) fn lags(primary: &Observation, standby: Option<&Observation>) -> bool {
    let positions = primary.position.zip(standby.and_then(|it| it.position));
    positions.is_some_and(|(ahead, at)| ahead.end.0.saturating_sub(at.end.0) >= LAGGING_BYTES)
}

impl<'v> Health<'v> {
    /// Whether a standby streams, by its own agent and by the primary's. `None`: that agent cannot tell.
    pub fn stream_of(&self, standby: &InstanceName) -> [Option<bool>; 2] {
        if self.relay_of(standby).is_some() && !self.role.counts(standby) {
            return [Some(true), None];
        }
        let told = |seen: &Observation, streams| (streams || !is_shut_out(seen)).then_some(streams);
        let own = self.seen(standby).and_then(|seen| told(seen, seen.follows(self.primary)));
        let upstream = self.seen(self.primary).and_then(|seen| told(seen, seen.feeds(standby)));
        [own, upstream]
    }

    /// Whether commits may depend on this standby.
    pub fn may_stream(&self, standby: &InstanceName) -> bool {
        let said = self.stream_of(standby);
        let runs = self.seen(standby).is_some_and(|seen| seen.run == Run::Standby);
        said.contains(&Some(true)) || said == [None; 2] && runs
    }

    /// Whether a standby receives the primary's WAL now. Unlike [`Self::may_stream`], this is false as soon
    /// as one end of the stream denies it, or the stream of the standby's relay has ended.
    pub fn streams(&self, standby: &InstanceName) -> bool {
        // A dead host sends no FIN, so a receiver reports its stream for long after the last message.
        let receiver = self.seen(standby).and_then(|seen| seen.receiver.as_ref());
        self.may_stream(standby)
            && !self.stream_of(standby).contains(&Some(false))
            && receiver.is_none_or(|it| it.silent_ms < SILENT_MS)
            && self.relay_of(standby).is_none_or(|relay| self.streams(relay))
    }

    /// Whether a standby needs a noticeable time to receive the WAL that it lacks. That time is unknown: on a
    /// slow link, a few MiB can take a minute.
    pub fn is_catching_up(&self, standby: &InstanceName) -> bool {
        let Some(primary) = self.seen(self.primary) else { return false };
        let Some(head) = primary.position else { return false };
        let sender = primary.senders.iter().find(|it| it.to == *standby && it.streams);
        // The primary measures the stream even if the standby's agent is down or cannot query its server.
        let own = self.seen(standby).and_then(|it| it.position);
        let by_sender = sender.map(|it| Position { end: it.flushed, ..head });
        let Some(at) = own.or(by_sender) else { return false };
        let at = Position { end: sender.map_or(at.end, |it| it.flushed.max(at.end)), ..at };
        let (bytes, ms) = (head.end.0.saturating_sub(at.end.0), self.behind_ms(at));
        // Without a sender, the two positions come from reports of different ages.
        bytes >= if sender.is_some() { UNSENT_BYTES } else { LAGGING_BYTES }
            || bytes > 0 && ms >= BEHIND_MS
            || bytes >= NOTABLE_BYTES && ms >= BEHIND_MS / 3
    }

    /// Whether `standby` has received noticeably more WAL than `other`.
    pub fn is_ahead_of(&self, standby: &InstanceName, other: &InstanceName) -> bool {
        let end = |name| self.seen(name).and_then(|it| it.position).map_or(0, |at| at.end.0);
        end(standby).saturating_sub(end(other)) >= NOTABLE_BYTES
    }

    /// The standby through which `standby` receives the primary's WAL.
    pub fn relay_of(&self, standby: &InstanceName) -> Option<&'v InstanceName> {
        self.view.facts.relay_of(&self.spec.name, self.seen(standby)?, self.primary)
    }
}
