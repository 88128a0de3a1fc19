//! Decides when a standby streams from its relay, which is another standby, instead of from the
//! primary. See the cascading replication rule (D20).
//!
//! The standby's desired role still specifies the primary as its upstream. While the standby uses a
//! relay, the agent treats its upstream as unknown. Every switch back to the primary therefore runs
//! the timeline divergence check (D16), and a failover detaches this standby like any other.

use crate::id::InstanceName;
use crate::time::{ClockReading, Micros};

/// How long a standby avoids a relay that sent it no WAL, before it tries that relay again.
const RETRY_RELAY_AFTER: Micros = Micros::from_ms(20_000);

/// Tracks which relay (an upstream standby in cascading replication) a standby should use, and
/// which one it is using.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CascadingUpstreamState {
    /// The relay from which the standby should stream now, or `None` if it should stream from the
    /// primary.
    pub desired: Option<InstanceName>,
    /// The relay that the running server is configured to stream from, if any.
    pub in_use: Option<InstanceName>,
    /// The relay from which streaming last failed, and when it failed.
    failed: Option<(InstanceName, ClockReading)>,
}

impl CascadingUpstreamState {
    /// Returns true if the standby uses a relay and should still use one, so it has no reason to
    /// switch back to the primary.
    pub(super) fn stays_on_relay(&self) -> bool {
        self.desired.is_some() && self.in_use.is_some()
    }

    /// Decides whether the standby should use the relay that the coordinators have assigned to it.
    /// If the standby has no stream from the relay in use, that relay is avoided for a while.
    pub(super) fn update(
        &mut self,
        assigned: Option<InstanceName>,
        is_running: bool,
        is_streamless: bool,
        now: ClockReading,
    ) {
        let Self { desired, in_use, failed } = self;
        in_use.take_if(|_| !is_running);
        failed.take_if(|(_, at)| now.since(*at) >= RETRY_RELAY_AFTER);
        if let Some(relay) = in_use.take_if(|_| is_streamless) {
            *failed = Some((relay, now));
        }
        *desired = assigned.filter(|it| failed.as_ref().is_none_or(|(relay, _)| relay != it));
    }
}
