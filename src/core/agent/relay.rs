//! When a standby uses its relay (protocol.md D20).
//!
//! The directive still names the primary. A standby with a relay counts as one whose upstream is unknown, so
//! each way back to the primary compares the histories (D16), and a fence detaches it as any other.

use crate::id::InstanceName;
use crate::time::{ClockReading, Micros};

/// A standby tries a relay that has sent nothing again after this long.
const RETRY_RELAY_AFTER: Micros = Micros::from_ms(20_000);

/// The relay of one standby.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RelayState {
    /// The relay from which the standby is to stream now.
    pub desired: Option<InstanceName>,
    /// The relay that the running server's settings name.
    pub in_use: Option<InstanceName>,
    failed: Option<(InstanceName, ClockReading)>,
}

impl RelayState {
    /// Whether the standby has no reason to return to the primary.
    pub(super) fn stays_on_relay(&self) -> bool {
        self.desired.is_some() && self.in_use.is_some()
    }

    /// Decides whether the standby uses the relay that it is `told`.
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
