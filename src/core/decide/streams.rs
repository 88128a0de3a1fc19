//! Determines from the agents' reports which standbys stream from the primary, and which are still
//! catching up.

use super::health::ServiceHealth;
use super::replay::LAGGING_BYTES;
use crate::agent::STREAM_SILENT_MS;
use crate::id::InstanceName;
use crate::role::Position;
use crate::role::condition::ConditionKind;
use crate::role::observe::{InstanceStatusReport, ServerRunState};

/// A standby counts as catching up if the primary's WAL sender shows it this many bytes behind.
const CATCH_UP_BYTES: u64 = 8 << 20;
/// A standby counts as catching up if it has been missing the same WAL for this long.
const CATCH_UP_LAG_MS: u64 = 3_000;
/// A standby that is this many bytes behind counts as catching up after only a third of
/// `CATCH_UP_LAG_MS`.
const NOTABLE_LAG_BYTES: u64 = 1 << 20;

/// True if the agent cannot log in to its PostgreSQL server. Its report may then omit a replication
/// stream that exists.
pub(super) fn is_login_blocked(seen: &InstanceStatusReport) -> bool {
    let kinds = [ConditionKind::LoginRefused, ConditionKind::ConnectionsFull];
    kinds.into_iter().any(|kind| seen.condition(kind).is_some())
}

pub(super) fn is_lagging(
    primary: &InstanceStatusReport,
    standby: Option<&InstanceStatusReport>,
) -> bool {
    let positions = primary.position.zip(standby.and_then(|it| it.position));
    positions.is_some_and(|(ahead, at)| ahead.end.0.saturating_sub(at.end.0) >= LAGGING_BYTES)
}

impl<'v> ServiceHealth<'v> {
    /// Returns whether `standby` streams from the primary, first according to its own agent and
    /// then according to the primary's agent. `None` means that the agent cannot tell.
    pub fn streaming_per_both_ends(&self, standby: &InstanceName) -> [Option<bool>; 2] {
        if self.cascading_upstream_of(standby).is_some() && !self.role.is_sync_member(standby) {
            return [Some(true), None];
        }
        let known_state = |seen: &InstanceStatusReport, streams| {
            (streams || !is_login_blocked(seen)).then_some(streams)
        };
        let own = self
            .fresh_report(standby)
            .and_then(|seen| known_state(seen, seen.is_following(self.primary)));
        let upstream = self
            .fresh_report(self.primary)
            .and_then(|seen| known_state(seen, seen.is_streaming_to(standby)));
        [own, upstream]
    }

    /// True if `standby` may be streaming from the primary, so that commits may depend on it.
    pub fn may_stream(&self, standby: &InstanceName) -> bool {
        let reports = self.streaming_per_both_ends(standby);
        let runs = self
            .fresh_report(standby)
            .is_some_and(|seen| seen.run_state == ServerRunState::Standby);
        reports.contains(&Some(true)) || reports == [None; 2] && runs
    }

    /// True if `standby` is receiving the primary's WAL now. Unlike [`Self::may_stream`], this is
    /// false as soon as either end reports no stream, or a cascading standby's upstream stops
    /// streaming.
    pub fn is_streaming(&self, standby: &InstanceName) -> bool {
        // A dead host sends no TCP FIN, so a WAL receiver reports a stream long after its last
        // message.
        let receiver = self.fresh_report(standby).and_then(|seen| seen.receiver.as_ref());
        self.may_stream(standby)
            && !self.streaming_per_both_ends(standby).contains(&Some(false))
            && receiver.is_none_or(|it| it.silent_ms < STREAM_SILENT_MS)
            && self.cascading_upstream_of(standby).is_none_or(|relay| self.is_streaming(relay))
    }

    /// Whether a standby needs a noticeable time to receive the WAL that it lacks. That time is unknown: on a
    /// slow link, a few MiB can take a minute.
    pub fn is_catching_up(&self, standby: &InstanceName) -> bool {
        let Some(primary) = self.fresh_report(self.primary) else { return false };
        let Some(head) = primary.position else { return false };
        let sender = primary.senders.iter().find(|it| it.standby == *standby && it.is_streaming);
        // The primary measures the stream even if the standby's agent is down or cannot query its server.
        let own = self.fresh_report(standby).and_then(|it| it.position);
        let by_sender = sender.map(|it| Position { end: it.flush_lsn, ..head });
        let Some(at) = own.or(by_sender) else { return false };
        let at = Position { end: sender.map_or(at.end, |it| it.flush_lsn.max(at.end)), ..at };
        let (bytes, ms) = (head.end.0.saturating_sub(at.end.0), self.position_lag_ms(at));
        // Without a WAL sender, the two LSNs come from reports of different ages, so the threshold
        // is higher.
        bytes >= if sender.is_some() { CATCH_UP_BYTES } else { LAGGING_BYTES }
            || bytes > 0 && ms >= CATCH_UP_LAG_MS
            || bytes >= NOTABLE_LAG_BYTES && ms >= CATCH_UP_LAG_MS / 3
    }

    /// Whether `standby` has received noticeably more WAL than `other`.
    pub fn is_ahead_of(&self, standby: &InstanceName, other: &InstanceName) -> bool {
        let end =
            |name| self.fresh_report(name).and_then(|it| it.position).map_or(0, |at| at.end.0);
        end(standby).saturating_sub(end(other)) >= NOTABLE_LAG_BYTES
    }

    /// Returns the upstream standby through which `standby` receives the primary's WAL, or `None`
    /// if it does not use cascading replication.
    pub fn cascading_upstream_of(&self, standby: &InstanceName) -> Option<&'v InstanceName> {
        self.view.facts.cascading_upstream_of(
            &self.spec.name,
            self.fresh_report(standby)?,
            self.primary,
        )
    }
}
