//! The leader's confirmations of holds, which travel with its answers to read index rounds (protocol.md K9).

use std::time::Duration;

use regent_core::decide::failsafe_routes;
use regent_core::id::Revision;
use regent_core::lease::node_clock::FailsafeConfirmation;
use regent_raft::Consensus;
use regent_rpc::clock::Clock;
use regent_rpc::convert::common::{epoch_from_proto, epoch_to_proto, service_name};
use regent_rpc::pb::raft;

use crate::agents::ObservationStore;

/// A coordinator asks for confirmations at most this often, however many reads it serves.
pub(crate) const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(200);
/// Client reads share the round, so the leader waits only briefly for its own state to catch up.
const APPLY_TIMEOUT: Duration = Duration::from_millis(50);

/// The holds that this leader confirms, after a quorum has confirmed the read index `index`.
pub(crate) async fn confirm_failsafe_primaries(
    consensus: &Consensus,
    observations: &ObservationStore,
    clock: &dyn Clock,
    index: Revision,
) -> Vec<FailsafeConfirmation> {
    let check = || {
        let state = consensus.state();
        let state = state.read();
        (
            failsafe_routes::confirmed_routes(&state, &observations.facts(), clock.now()),
            state.revision(),
        )
    };
    let (holds, applied) = check();
    if holds.is_empty() || applied >= index {
        return holds;
    }
    // An entry that is committed and not yet applied here may be a fence.
    match consensus.wait_applied(index, APPLY_TIMEOUT).await {
        Ok(()) => check().0,
        Err(_) => Vec::new(),
    }
}

pub(crate) fn confirmation_to_proto(hold: FailsafeConfirmation) -> raft::ConfirmedHold {
    let FailsafeConfirmation { service, epoch, remaining_ms } = hold;
    raft::ConfirmedHold {
        service: service.to_string(),
        epoch: Some(epoch_to_proto(epoch)),
        left_ms: remaining_ms,
    }
}

/// `None`: the row is invalid, and confirms nothing.
pub(crate) fn confirmation_from_proto(hold: raft::ConfirmedHold) -> Option<FailsafeConfirmation> {
    let service = service_name("service", &hold.service).ok()?;
    Some(FailsafeConfirmation {
        service,
        epoch: epoch_from_proto(hold.epoch?),
        remaining_ms: hold.left_ms,
    })
}
