//! Chooses the steps of an instance during a fence: a standby detaches and fetches missing WAL, and
//! the old primary stops.
//!
//! An instance acknowledges the fence only after its data directory is configured so that a restart
//! cannot undo the promise. See the durable fence acknowledgement rule (D1).

use super::AgentStep;
use crate::agent::agent_state::{AgentState, FencePromise};
use crate::agent::snapshot::{DataDirState, InstanceSnapshot, StartupRole};
use crate::id::{InstanceName, Revision};
use crate::role::observe::ServerRunState;
use crate::role::{FenceAckKind, Position};

/// Returns the next step for a standby that must detach from the old primary during a failover or
/// switchover.
///
/// The standby first promises that it no longer acknowledges commits. After replaying all of its
/// WAL, it reports its final LSN.
pub(super) fn step_to_detach(
    agent_state: &AgentState,
    instance: &InstanceSnapshot,
    fence: Revision,
) -> AgentStep {
    let stored_promise = agent_state.promise_for(fence);
    if instance.run == ServerRunState::Primary {
        return AgentStep::Kill;
    }
    if !is_detached(instance) {
        return match instance.run {
            ServerRunState::Down => AgentStep::CloseOnDisk,
            ServerRunState::Standby if instance.is_responsive => AgentStep::Detach,
            // The server answers no queries, so it cannot be told to detach. Killing it also stops
            // its walreceiver.
            ServerRunState::Standby | ServerRunState::Starting => AgentStep::Kill,
            ServerRunState::Primary | ServerRunState::Stopping | ServerRunState::Rebuilding => {
                AgentStep::Rest
            }
        };
    }
    match stored_promise {
        None => {
            // If the standby has already replayed all of its WAL, a single fence acknowledgement
            // reports both the detach and the final LSN.
            let is_replay_complete = instance.run == ServerRunState::Standby
                && instance.is_responsive
                && instance.has_replayed_all;
            if is_replay_complete && instance.position.is_some() {
                standby_promise(fence, FenceAckKind::Recruited, instance.position)
            } else {
                standby_promise(fence, FenceAckKind::Detached, None)
            }
        }
        Some(promise) if promise.proof == FenceAckKind::Detached => match instance.run {
            ServerRunState::Down if matches!(instance.data, DataDirState::Present(_)) => {
                AgentStep::StartStandby(None)
            }
            ServerRunState::Standby if instance.is_responsive && instance.has_replayed_all => {
                standby_promise(fence, FenceAckKind::Recruited, instance.position)
            }
            ServerRunState::Standby if instance.is_responsive => AgentStep::Replay,
            _ => resend_ack_if_missing(instance, promise, AgentStep::Rest),
        },
        Some(promise) => match instance.run {
            ServerRunState::Down => {
                resend_ack_if_missing(instance, promise, AgentStep::StartStandby(None))
            }
            // The fence acknowledgement was sent when it was stored. The likely next primary can
            // disconnect its readers without waiting for the coordinators' answer.
            ServerRunState::Standby
                if instance.is_responsive
                    && instance.is_likely_next_primary
                    && !instance.has_locked_out_clients =>
            {
                AgentStep::ShutReaders
            }
            _ => resend_ack_if_missing(instance, promise, AgentStep::Rest),
        },
    }
}

/// Returns true if the instance cannot acknowledge commits for the old primary, now or after a
/// restart: it has no walreceiver, and its data directory has no upstream to reconnect to.
fn is_detached(instance: &InstanceSnapshot) -> bool {
    if instance.has_receiver {
        return false;
    }
    match &instance.data {
        DataDirState::Present(on_disk) => *on_disk == StartupRole::Standby(None),
        // Without a usable database, the instance cannot acknowledge commits once no process is
        // running.
        DataDirState::Empty | DataDirState::Broken => !instance.is_running(),
    }
}

/// Returns the step that stores and sends a detached standby's fence acknowledgement.
fn standby_promise(fence: Revision, proof: FenceAckKind, position: Option<Position>) -> AgentStep {
    AgentStep::StorePromise(FencePromise { fence, proof, position, is_proven: true })
}

/// Returns the next step for a detached standby that must fetch missing WAL from the standby
/// `from`, which is further ahead.
///
/// The standby streams until it reaches `upto`, detaches again, and reports its new final LSN. A
/// new fence acknowledgement may only report a higher LSN than the previous one.
pub(super) fn step_to_fetch_wal(
    agent_state: &AgentState,
    instance: &InstanceSnapshot,
    fence: Revision,
    from: &InstanceName,
    upto: &Position,
) -> AgentStep {
    let Some(promise) = agent_state.promise_for(fence) else {
        return AgentStep::Stuck(
            "cannot fetch WAL: this standby has not detached from the old primary for this \
             failover",
        );
    };
    if promise.position.is_some_and(|promised| promised.is_at_or_beyond(upto)) {
        return resend_ack_if_missing(instance, promise, AgentStep::Rest);
    }
    let has_received_all = instance.received.is_some_and(|received| received.is_at_or_beyond(upto));
    match (instance.run, instance.upstream()) {
        (ServerRunState::Standby, _) if !instance.is_responsive => AgentStep::Rest,
        (ServerRunState::Standby, Some(Some(source))) if source == from && has_received_all => {
            AgentStep::Detach
        }
        (ServerRunState::Standby, Some(Some(source))) if source == from => AgentStep::Rest,
        (ServerRunState::Standby, Some(None))
            if instance.has_replayed_all && instance.position > promise.position =>
        {
            standby_promise(fence, FenceAckKind::Recruited, instance.position)
        }
        (ServerRunState::Standby, Some(None)) if has_received_all && !instance.has_replayed_all => {
            AgentStep::Replay
        }
        (ServerRunState::Standby, _) if instance.diverged == Some(true) => AgentStep::Stuck(
            "cannot fetch WAL: this standby has WAL that the source standby does not have",
        ),
        (ServerRunState::Standby, _) => AgentStep::Follow(from.clone()),
        // Start without an upstream, because only the `Follow` step checks for timeline divergence
        // (D16) before streaming.
        (ServerRunState::Down, _) => AgentStep::StartStandby(None),
        (ServerRunState::Primary, _) => AgentStep::Kill,
        (ServerRunState::Starting | ServerRunState::Stopping | ServerRunState::Rebuilding, _) => {
            AgentStep::Rest
        }
    }
}

/// Returns the next step for an old primary that must stop for a failover or switchover. If
/// `is_switchover` is true, it is shut down cleanly where possible.
///
/// The fence acknowledgement is sent only after no process is left and the data directory is marked
/// as a standby, so that the instance cannot come back as a primary.
pub(super) fn step_to_stop_primary(
    agent_state: &AgentState,
    instance: &InstanceSnapshot,
    fence: Revision,
    is_switchover: bool,
) -> AgentStep {
    let stored_promise = agent_state.promise_for(fence);
    match instance.run {
        ServerRunState::Down => {}
        ServerRunState::Stopping if is_switchover => return AgentStep::Rest,
        ServerRunState::Primary if is_switchover && instance.is_responsive => {
            return AgentStep::ShutDown;
        }
        _ => return AgentStep::Kill,
    }
    let is_closed_on_disk = match &instance.data {
        DataDirState::Present(on_disk) => *on_disk == StartupRole::Standby(None),
        DataDirState::Empty | DataDirState::Broken => true,
    };
    if !is_closed_on_disk {
        return AgentStep::CloseOnDisk;
    }
    match stored_promise {
        // The first fence acknowledgement may lack the end of the WAL, so that the failover does
        // not have to wait for it. Send an updated one now that the LSN is known.
        Some(promise)
            if instance.position > promise.position && promise.proof == FenceAckKind::Stopped =>
        {
            AgentStep::StorePromise(FencePromise {
                fence,
                proof: FenceAckKind::Stopped,
                position: instance.position,
                is_proven: promise.is_proven,
            })
        }
        Some(promise) => {
            let must_find_wal_end =
                instance.position.is_none() && matches!(instance.data, DataDirState::Present(_));
            let next = if must_find_wal_end { AgentStep::FindEnd } else { AgentStep::Rest };
            resend_ack_if_missing(instance, promise, next)
        }
        None => {
            let has_resigned =
                is_switchover && instance.was_shut_down_cleanly && instance.position.is_some();
            let proof = if has_resigned { FenceAckKind::Resigned } else { FenceAckKind::Stopped };
            AgentStep::StorePromise(FencePromise {
                fence,
                proof,
                position: instance.position,
                is_proven: instance.is_stop_proven,
            })
        }
    }
}

/// Returns the step that sends the fence acknowledgement again if the Raft log does not have it
/// yet, and `otherwise` if it does.
fn resend_ack_if_missing(
    instance: &InstanceSnapshot,
    promise: &FencePromise,
    otherwise: AgentStep,
) -> AgentStep {
    let is_committed = instance.committed_fence_ack.is_some_and(|(fence, proof, position)| {
        fence == promise.fence && (proof, position) >= (promise.proof, promise.position)
    });
    if is_committed { otherwise } else { AgentStep::SendReceipt }
}
