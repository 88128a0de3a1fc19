//! The Raft leader's confirmations that a primary in failsafe mode may keep its write route, under
//! the failsafe write route rule (K9). They are attached to read index responses.

use std::time::Duration;

use regent_core::decide::failsafe_routes;
use regent_core::id::Revision;
use regent_core::lease::node_clock::FailsafeConfirmation;
use regent_raft::Consensus;
use regent_rpc::clock::Clock;
use regent_rpc::convert::common::{epoch_from_proto, epoch_to_proto, parse_service_name};
use regent_rpc::pb::raft;

use crate::agents::ObservationStore;

/// Minimum interval between a coordinator's requests for confirmations, however many reads it
/// serves.
pub(crate) const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(200);
/// Longest wait for the leader's state to reach the read index. It is short because client reads
/// share the same round.
const APPLY_TIMEOUT: Duration = Duration::from_millis(50);

/// Returns the primaries whose failsafe mode this leader confirms. A quorum must already have
/// confirmed the read index `index`.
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
            failsafe_routes::confirmed_failsafe_routes(
                &state,
                &observations.lock_observations(),
                clock.now(),
            ),
            state.revision(),
        )
    };
    let (holds, applied) = check();
    if holds.is_empty() || applied >= index {
        return holds;
    }
    // A committed entry that is not yet applied here may start to fence the primary.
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

/// Parses a failsafe confirmation. Returns `None` if it is invalid, in which case it confirms
/// nothing.
pub(crate) fn confirmation_from_proto(hold: raft::ConfirmedHold) -> Option<FailsafeConfirmation> {
    let service = parse_service_name("service", &hold.service).ok()?;
    Some(FailsafeConfirmation {
        service,
        epoch: epoch_from_proto(hold.epoch?),
        remaining_ms: hold.left_ms,
    })
}
