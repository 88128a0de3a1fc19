//! The leader's confirmations of holds, which travel with its answers to read index rounds (protocol.md K9).

use std::time::Duration;

use regent_core::decide::held_routes;
use regent_core::id::Revision;
use regent_core::lease::node_clock::ConfirmedHold;
use regent_raft::Consensus;
use regent_rpc::clock::Clock;
use regent_rpc::convert::common::{epoch_in, epoch_out, service_name};
use regent_rpc::pb::raft;

use crate::agents::ObservationStore;

/// A coordinator asks for confirmations at most this often, however many reads it serves.
pub(crate) const ASK_EVERY: Duration = Duration::from_millis(200);
/// Client reads share the round, so the leader waits only briefly for its own state to catch up.
const APPLIED_WITHIN: Duration = Duration::from_millis(50);

/// The holds that this leader confirms, after a quorum has confirmed the read index `index`.
pub(crate) async fn confirm(
    consensus: &Consensus,
    observations: &ObservationStore,
    clock: &dyn Clock,
    index: Revision,
) -> Vec<ConfirmedHold> {
    let look = || {
        let state = consensus.state();
        let state = state.read();
        (held_routes::confirmed(&state, &observations.facts(), clock.now()), state.revision())
    };
    let (holds, applied) = look();
    if holds.is_empty() || applied >= index {
        return holds;
    }
    // An entry that is committed and not yet applied here may be a fence.
    match consensus.wait_applied(index, APPLIED_WITHIN).await {
        Ok(()) => look().0,
        Err(_) => Vec::new(),
    }
}

pub(crate) fn hold_out(hold: ConfirmedHold) -> raft::ConfirmedHold {
    let ConfirmedHold { service, epoch, left_ms } = hold;
    raft::ConfirmedHold { service: service.to_string(), epoch: Some(epoch_out(epoch)), left_ms }
}

/// `None`: the row is invalid, and confirms nothing.
pub(crate) fn hold_in(hold: raft::ConfirmedHold) -> Option<ConfirmedHold> {
    let service = service_name("service", &hold.service).ok()?;
    Some(ConfirmedHold { service, epoch: epoch_in(hold.epoch?), left_ms: hold.left_ms })
}
