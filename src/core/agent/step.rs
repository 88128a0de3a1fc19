//! The next step of an instance (protocol.md D, E): one function, one `match` per order.

use super::agent_state::{AgentState, FencePromise};
use super::snapshot::{
    DataDirState, ExternalFollowAction, HaltLevel, InstanceSnapshot, RpoLag, StartupRole,
};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, leaves_out};
use crate::role::lineage::HistoryName;
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, FenceAckKind, Position, SyncSet};

/// What to do next. Each is idempotent, and ends with a look at the world.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentStep {
    /// Nothing: wait for news.
    Rest,
    /// Nothing, because of this.
    Stuck(&'static str),
    /// End every process of the data directory, at once.
    Kill,
    /// Checkpoint, then stop in order.
    ShutDown,
    /// End a primary that is shut to clients for long, so that its address refuses connections: a client with
    /// a list of hosts goes on to the next one only then.
    Withdraw,
    /// Make the disk come up as a standby without an upstream, however it is started (E3); fsynced.
    CloseOnDisk,
    /// Find out where the WAL of a database that is down ends.
    FindEnd,
    /// Write the promise down, then send it.
    Pledge(FencePromise),
    /// Send what is pledged: the log does not have it.
    SendReceipt,
    /// Erase the upstream on disk and end the walreceiver.
    Detach,
    /// Replay to the end of the WAL.
    Replay,
    /// Start as a standby of this instance, or without an upstream.
    StartStandby(Option<InstanceName>),
    /// Stop a standby of this instance, when no other one is being restarted: it needs a new start, or a new
    /// copy.
    Restart(InstanceName),
    /// Stop a primary that starts again at once, with its new settings.
    RestartPrimary,
    /// Stream from another instance, without a restart, if that has all WAL of this one (D16).
    Follow(InstanceName),
    /// Stream from this standby, under a name that acknowledges nothing (D20).
    Relay(InstanceName),
    /// Find out whether the upstream is a primary that could serve a stream.
    AskUpstream(InstanceName),
    /// Find out whether the WAL left the upstream's history.
    Compare(InstanceName),
    /// Keep aside what the upstream does not have, then rewind.
    Rewind(InstanceName),
    /// Clone anew.
    Clone(InstanceName),
    /// Write down that this instance leads `epoch` from here on.
    NoteLead(Epoch),
    /// Have a slot for each other instance, so that WAL waits for them.
    EnsureSlots,
    /// Put the names of a set on disk and load them.
    SetNames(SyncSet),
    /// Make each commit wait, until names are set again (H7).
    Block,
    /// Start as a primary, closed to clients (E4).
    StartPrimary,
    /// End recovery, and begin this timeline or a later one.
    Promote(u32),
    /// The first transaction of the epoch.
    WriteEpoch(Epoch),
    /// See that the names are in force, by a transaction begun after that.
    ConfirmSet(Revision),
    /// Say that the set is covered.
    ReportCovered(Revision),
    /// Name the history that the promotion has begun (N6).
    ReportHistory(Epoch, HistoryName),
    /// Say that the promotion is verified.
    ReportPromoted(Epoch),
    /// Set the gates of the partitions as the log has them.
    SetGates(Epoch),
    /// Let clients in.
    Open,
    /// Standby that must not be read: let clients log in all the same, since a client with a list of hosts
    /// goes on to the next one only after a login.
    Greet,
    /// Shut clients out, end their sessions.
    Close,
    /// Refuse the roles and databases whose commits would wait for less than the set, and end the
    /// sessions whose commits do.
    ShutOut,
    /// Standby: the same before a promotion; where readers do not go in time, end everything, and it
    /// comes up closed.
    ShutReaders,
}

/// What comes next in this world.
pub fn next_step(agent_state: &AgentState, instance: &InstanceSnapshot) -> AgentStep {
    if !instance.is_start_accepted && !instance.is_running() {
        // B: nothing of an instance starts before its counter was judged in this boot.
        return AgentStep::Rest;
    }
    if matches!(instance.run, ServerRunState::Rebuilding) {
        return AgentStep::Rest;
    }
    if let Some(step) = step_for_halt(instance) {
        return step;
    }
    let Some(directive) = &agent_state.directive else { return AgentStep::Rest };
    match &directive.order {
        DesiredRole::Wait if instance.external_action != ExternalFollowAction::None => {
            step_for_external_standby(instance)
        }
        // The first grant compares all copies: one that is down says how far it reaches, too.
        DesiredRole::Wait => match (&instance.data, instance.run) {
            (DataDirState::Present(_), ServerRunState::Down) if instance.position.is_none() => {
                AgentStep::FindEnd
            }
            _ => AgentStep::Rest,
        },
        DesiredRole::Lead { set } => {
            step_to_become_primary(agent_state, instance, directive.epoch, set)
        }
        DesiredRole::Follow { upstream } => step_for_standby(instance, directive.epoch, upstream),
        DesiredRole::Detach { fence } => step_to_detach(agent_state, instance, *fence),
        DesiredRole::Fetch { fence, from, upto } => {
            step_to_fetch_wal(agent_state, instance, *fence, from, upto)
        }
        DesiredRole::Stop { fence } => step_to_stop_primary(agent_state, instance, *fence, false),
        DesiredRole::Resign { fence } => step_to_stop_primary(agent_state, instance, *fence, true),
        DesiredRole::Quarantined if instance.is_running() => AgentStep::Kill,
        DesiredRole::Quarantined => AgentStep::Stuck(
            "quarantined: Regent no longer trusts the data of this \
            instance; see docs/runbooks.md before you clone it again",
        ),
    }
}

/// R2. A primary stays one on disk, so that it starts again as after a restart if the cutover is given up.
pub(super) fn step_for_halt(instance: &InstanceSnapshot) -> Option<AgentStep> {
    Some(match (instance.halt, instance.run) {
        (HaltLevel::No, _) => return None,
        (_, ServerRunState::Down | ServerRunState::Stopping) => AgentStep::Rest,
        (HaltLevel::Unknown, _) => return None,
        (HaltLevel::Clients, ServerRunState::Primary)
            if instance.accepts_clients || !instance.has_locked_out_clients =>
        {
            AgentStep::Close
        }
        (HaltLevel::Clients, _) => AgentStep::Rest,
        (HaltLevel::Server, ServerRunState::Primary) if instance.is_responsive => {
            AgentStep::RestartPrimary
        }
        (HaltLevel::Server, _) => AgentStep::Kill,
    })
}

/// D, candidate; E4.
fn step_to_become_primary(
    agent_state: &AgentState,
    instance: &InstanceSnapshot,
    epoch: Epoch,
    set: &SyncSet,
) -> AgentStep {
    let leads = agent_state.led == epoch;
    match (&instance.data, instance.run) {
        (DataDirState::Empty, _) => AgentStep::Stuck("cannot become primary: there is no database"),
        (DataDirState::Broken, _) => {
            AgentStep::Stuck("cannot become primary: the database is broken")
        }
        (_, ServerRunState::Starting | ServerRunState::Stopping | ServerRunState::Rebuilding) => {
            AgentStep::Rest
        }
        (_, ServerRunState::Primary) if !leads => match instance.holds_lease {
            true => AgentStep::NoteLead(epoch),
            false => AgentStep::Kill,
        },
        (_, ServerRunState::Primary) => step_for_running_primary(instance, epoch, set),
        (_, ServerRunState::Standby) if !instance.is_responsive => AgentStep::Rest,
        // The grant may come during a fetch.
        (DataDirState::Present(StartupRole::Standby(Some(_))), ServerRunState::Standby) => {
            AgentStep::Detach
        }
        // A session that reads would write once recovery is over, before the epoch does. Neither this
        // nor the names need the lease: they go on while its confirmation is on its way.
        (_, ServerRunState::Standby) if !instance.has_locked_out_clients => AgentStep::ShutReaders,
        (_, ServerRunState::Standby)
            if needs_sync_names(instance, set) && !leaves_out(Mutant::NamesBeforePromotion) =>
        {
            AgentStep::SetNames(set.clone())
        }
        // C8: nothing before the renewal of this very grant was acknowledged.
        _ if !instance.holds_lease => {
            AgentStep::Stuck("the coordinators have not confirmed the lease yet")
        }
        _ if !leads => AgentStep::NoteLead(epoch),
        (DataDirState::Present(StartupRole::Primary), ServerRunState::Down)
            if needs_sync_names(instance, set) =>
        {
            AgentStep::SetNames(set.clone())
        }
        (DataDirState::Present(StartupRole::Primary), ServerRunState::Down) => {
            AgentStep::StartPrimary
        }
        (DataDirState::Present(StartupRole::Standby(_)), ServerRunState::Down) => {
            AgentStep::StartStandby(None)
        }
        (_, ServerRunState::Standby) if instance.timeline == 0 => AgentStep::Stuck(
            "cannot promote yet: the coordinators have not assigned the new timeline \
                ID",
        ),
        (_, ServerRunState::Standby) => AgentStep::Promote(instance.timeline),
    }
}

/// The names of the set are not in place yet: before anything is acknowledged under them they are.
fn needs_sync_names(instance: &InstanceSnapshot, set: &SyncSet) -> bool {
    instance.configured_sync_set != Some(set.revision)
}

/// A primary under its epoch.
fn step_for_running_primary(instance: &InstanceSnapshot, epoch: Epoch, set: &SyncSet) -> AgentStep {
    if instance.accepts_clients && (!instance.may_serve || instance.is_sync_config_tampered) {
        return AgentStep::Close;
    }
    if !instance.may_serve && instance.has_long_lockout {
        return AgentStep::Withdraw;
    }
    // Opening needs no session of the agent's, which the server may refuse. Without this epoch in the
    // WAL, new clients could be acknowledged under the names of an earlier set.
    if instance.accepts_clients && instance.needs_access_rewrite && instance.written_epoch >= epoch
    {
        return AgentStep::Open;
    }
    if !instance.is_responsive {
        // The restart may be the cure.
        return if instance.is_restart_requested && instance.holds_lease {
            AgentStep::RestartPrimary
        } else {
            AgentStep::Rest
        };
    }
    let is_exposed = instance.has_admitted_clients && instance.written_epoch >= epoch;
    let must_block = instance.rpo_lag == RpoLag::Over
        || instance.rpo_lag == RpoLag::Near && instance.configured_sync_set.is_none();
    if is_exposed && !instance.are_commits_blocked && must_block {
        return AgentStep::Block;
    }
    // A standby that finds no slot does not stream, and then nothing is acknowledged.
    if !instance.has_slots {
        return AgentStep::EnsureSlots;
    }
    if let Some(step) = step_to_confirm_sync_set(instance, epoch, set, is_exposed) {
        return step;
    }
    // P3: the disk may say that this site owns what the other one owns by now.
    if !instance.accepts_clients && instance.write_gates_epoch.is_some_and(|gated| gated < epoch) {
        return AgentStep::SetGates(epoch);
    }
    // The epoch is written and a commit has returned under the set: clients need not wait for the log
    // to hear of it.
    if !instance.accepts_clients && instance.may_serve && !instance.is_sync_config_tampered {
        return if instance.rpo_lag == RpoLag::Within || instance.are_commits_blocked {
            AgentStep::Open
        } else {
            AgentStep::Block
        };
    }
    if instance.accepts_clients && instance.must_enforce_sync_commit {
        return AgentStep::ShutOut;
    }
    if instance.promoted_epoch < epoch || instance.are_routes_closed {
        return AgentStep::ReportPromoted(epoch);
    }
    let is_in_force = instance.effective_sync_set == Some(set.revision);
    if is_in_force && instance.covered_sync_set != Some(set.revision) && !set.is_degraded() {
        return AgentStep::ReportCovered(set.revision);
    }
    if instance.is_restart_requested && instance.holds_lease {
        AgentStep::RestartPrimary
    } else {
        AgentStep::Rest
    }
}

/// The next step until the epoch is written, and a commit has returned under the set. New names end a block.
fn step_to_confirm_sync_set(
    instance: &InstanceSnapshot,
    epoch: Epoch,
    set: &SyncSet,
    is_exposed: bool,
) -> Option<AgentStep> {
    if instance.are_commits_blocked
        && instance.rpo_lag != RpoLag::Within
        && !leaves_out(Mutant::BlockLasts)
    {
        (instance.written_epoch < epoch)
            .then_some(AgentStep::Stuck("commits are waiting for a standby in another region"))
    } else if needs_sync_names(instance, set) && is_exposed && instance.halt == HaltLevel::Unknown {
        // An earlier start of the agent may have left a block, and no node has named the policy yet.
        Some(AgentStep::Rest)
    } else if needs_sync_names(instance, set) {
        Some(AgentStep::SetNames(set.clone()))
    } else if instance.written_epoch < epoch {
        Some(AgentStep::WriteEpoch(epoch))
    } else {
        (instance.effective_sync_set != Some(set.revision))
            .then_some(AgentStep::ConfirmSet(set.revision))
    }
}

fn step_for_standby(
    instance: &InstanceSnapshot,
    epoch: Epoch,
    upstream: &InstanceName,
) -> AgentStep {
    if *upstream == instance.me {
        return AgentStep::Stuck("cannot replicate: the upstream is this instance itself");
    }
    match (&instance.data, instance.run) {
        (_, ServerRunState::Primary) => AgentStep::Kill,
        // A standby that starts without an upstream may wait for WAL that only an upstream has.
        (DataDirState::Present(StartupRole::Standby(None)), ServerRunState::Starting) => {
            AgentStep::Kill
        }
        (_, ServerRunState::Starting) if instance.is_reinit_requested => AgentStep::Kill,
        (_, ServerRunState::Starting | ServerRunState::Stopping | ServerRunState::Rebuilding) => {
            AgentStep::Rest
        }
        (DataDirState::Present(_), ServerRunState::Down) if instance.is_reinit_requested => {
            AgentStep::Clone(upstream.clone())
        }
        (_, ServerRunState::Standby) if instance.is_reinit_requested && !instance.is_responsive => {
            AgentStep::Kill
        }
        (_, ServerRunState::Standby) if instance.is_reinit_requested => {
            AgentStep::Restart(upstream.clone())
        }
        (DataDirState::Empty | DataDirState::Broken, ServerRunState::Standby) => AgentStep::Kill,
        (DataDirState::Empty | DataDirState::Broken, ServerRunState::Down) => {
            AgentStep::Clone(upstream.clone())
        }
        (DataDirState::Present(StartupRole::Primary), ServerRunState::Down) => {
            AgentStep::CloseOnDisk
        }
        (DataDirState::Present(_), ServerRunState::Down) => match instance.diverged {
            None => AgentStep::Compare(upstream.clone()),
            Some(true) => AgentStep::Rewind(upstream.clone()),
            Some(false) => AgentStep::StartStandby(Some(upstream.clone())),
        },
        (DataDirState::Present(_), ServerRunState::Standby) => {
            if instance.diverged == Some(true) {
                return AgentStep::Kill;
            }
            // The restart may be the cure of each step below that fails.
            if instance.is_restart_requested && !instance.is_likely_next_primary {
                return AgentStep::Restart(upstream.clone());
            }
            if !instance.is_responsive {
                return AgentStep::Rest;
            }
            if instance.is_replication_cut {
                return match instance.upstream() {
                    Some(None) => AgentStep::Stuck("a drill has interrupted replication"),
                    _ => AgentStep::Detach,
                };
            }
            let set = instance.upstream().is_some_and(|on_disk| on_disk.as_ref() == Some(upstream));
            // The comparison needs an upstream that answers, and clients do not wait for that.
            let keeps_out =
                instance.is_streamless && !instance.accepts_clients && !instance.allows_login_only;
            if !(set || instance.relay.stays_on_relay() && instance.accepts_clients) {
                return if keeps_out {
                    AgentStep::Greet
                } else {
                    AgentStep::Follow(upstream.clone())
                };
            }
            if !instance.has_slots {
                return AgentStep::EnsureSlots;
            }
            // Its history may be another one, which can only be told when it is down.
            if instance.is_stuck_without_stream && instance.diverged.is_none() {
                return AgentStep::Kill;
            }
            let idle = match instance.is_upstream_probe_due && instance.diverged.is_none() {
                true => AgentStep::AskUpstream(upstream.clone()),
                false => AgentStep::Rest,
            };
            // A switchover that waits for its primary to stop: what comes before a promotion is done.
            if instance.is_likely_next_primary {
                return if instance.has_locked_out_clients {
                    AgentStep::Rest
                } else {
                    AgentStep::ShutReaders
                };
            }
            // Its data ages, and it could not be promoted as it is. It acknowledges commits meanwhile.
            if instance.has_too_low_settings {
                return AgentStep::Restart(upstream.clone());
            }
            // The primary's slot has a position only after a stream from there.
            let may_relay = instance.accepts_clients
                && (instance.is_streaming || instance.relay.stays_on_relay());
            if let Some(relay) = instance.relay.desired.as_ref().filter(|_| may_relay)
                && instance.relay.in_use.as_ref() != Some(relay)
            {
                return AgentStep::Relay(relay.clone());
            }
            // Readers. They stay until it is to be promoted, also while it has no upstream. They come
            // in when it streams from a primary: before that its WAL may reach further than the epoch's.
            let reads = instance.is_streaming && instance.promoted_epoch >= epoch;
            match instance.accepts_clients {
                true if instance.needs_access_rewrite => AgentStep::Open,
                false if reads => AgentStep::Open,
                false if keeps_out => AgentStep::Greet,
                _ => idle,
            }
        }
    }
}

/// O: a copy of an outside primary. Readers stay while the source is away.
fn step_for_external_standby(instance: &InstanceSnapshot) -> AgentStep {
    match (&instance.external_action, &instance.data, instance.run) {
        (ExternalFollowAction::Follow(host), ..) => {
            match step_for_standby(instance, Epoch::NONE, host) {
                // A rewind would need more rights at the source, and a checkpoint there.
                AgentStep::Rewind(host) => AgentStep::Clone(host),
                step => step,
            }
        }
        (ExternalFollowAction::None | ExternalFollowAction::Unknown, ..) => AgentStep::Rest,
        (_, _, ServerRunState::Primary) => AgentStep::Kill,
        (_, DataDirState::Empty | DataDirState::Broken, _) => AgentStep::Stuck(
            "cannot clone: the agent has found no usable primary among the external \
                hosts in follow.hosts",
        ),
        (_, DataDirState::Present(StartupRole::Primary), ServerRunState::Down) => {
            AgentStep::CloseOnDisk
        }
        (_, _, ServerRunState::Down) => AgentStep::StartStandby(None),
        (
            ExternalFollowAction::Leave,
            DataDirState::Present(StartupRole::Standby(Some(_))),
            ServerRunState::Starting,
        ) => AgentStep::Kill,
        (
            _,
            _,
            ServerRunState::Starting | ServerRunState::Stopping | ServerRunState::Rebuilding,
        ) => AgentStep::Rest,
        _ if !instance.is_responsive => AgentStep::Rest,
        (ExternalFollowAction::Leave | ExternalFollowAction::End, ..)
            if instance.has_receiver || instance.upstream() != Some(&None) =>
        {
            AgentStep::Detach
        }
        (ExternalFollowAction::End, ..) if !instance.has_replayed_all => AgentStep::Replay,
        _ if !instance.accepts_clients || instance.needs_access_rewrite => AgentStep::Open,
        _ => AgentStep::Rest,
    }
}

/// D, detach: first the receipt that it acknowledges nothing any more, then how far it got.
fn step_to_detach(
    agent_state: &AgentState,
    instance: &InstanceSnapshot,
    fence: Revision,
) -> AgentStep {
    let stored_promise = agent_state.promise.as_ref().filter(|promise| promise.fence == fence);
    if instance.run == ServerRunState::Primary {
        return AgentStep::Kill;
    }
    let detached = !instance.has_receiver
        && match &instance.data {
            DataDirState::Present(on_disk) => *on_disk == StartupRole::Standby(None),
            // What is not a database acknowledges nothing.
            DataDirState::Empty | DataDirState::Broken => !instance.is_running(),
        };
    if !detached {
        return match instance.run {
            ServerRunState::Down => AgentStep::CloseOnDisk,
            ServerRunState::Standby if instance.is_responsive => AgentStep::Detach,
            // It answers no query, so it cannot be asked: what does not run has no walreceiver.
            ServerRunState::Standby | ServerRunState::Starting => AgentStep::Kill,
            ServerRunState::Primary | ServerRunState::Stopping | ServerRunState::Rebuilding => {
                AgentStep::Rest
            }
        };
    }
    match stored_promise {
        None => {
            // It has replayed everything by now: one receipt says both.
            let is_recruit = instance.run == ServerRunState::Standby
                && instance.is_responsive
                && instance.has_replayed_all;
            let (proof, position) = match instance.position.filter(|_| is_recruit) {
                Some(end) => (FenceAckKind::Recruited, Some(end)),
                None => (FenceAckKind::Detached, None),
            };
            AgentStep::Pledge(FencePromise { fence, proof, position, is_proven: true })
        }
        Some(promise) if promise.proof == FenceAckKind::Detached => match instance.run {
            ServerRunState::Down if matches!(instance.data, DataDirState::Present(_)) => {
                AgentStep::StartStandby(None)
            }
            ServerRunState::Standby if instance.is_responsive && instance.has_replayed_all => {
                let (proof, position) = (FenceAckKind::Recruited, instance.position);
                AgentStep::Pledge(FencePromise { fence, proof, position, is_proven: true })
            }
            ServerRunState::Standby if instance.is_responsive => AgentStep::Replay,
            _ => resend_ack_if_missing(instance, promise, AgentStep::Rest),
        },
        Some(promise) => match instance.run {
            ServerRunState::Down => {
                resend_ack_if_missing(instance, promise, AgentStep::StartStandby(None))
            }
            // It was sent when it was written; what comes before a promotion does not wait for its answer.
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

/// D, fetch: stream from a recruit that is ahead, then detach once more and say how far it reaches; a
/// receipt may only rise.
fn step_to_fetch_wal(
    agent_state: &AgentState,
    instance: &InstanceSnapshot,
    fence: Revision,
    from: &InstanceName,
    upto: &Position,
) -> AgentStep {
    let Some(promise) = agent_state.promise.as_ref().filter(|promise| promise.fence == fence)
    else {
        return AgentStep::Stuck(
            "cannot fetch WAL: this standby has not detached from the old primary for this \
             failover",
        );
    };
    if promise.position.is_some_and(|own| own.covers(upto)) {
        return resend_ack_if_missing(instance, promise, AgentStep::Rest);
    }
    let is_here = instance.received.is_some_and(|at| at.covers(upto));
    match (instance.run, instance.upstream()) {
        (ServerRunState::Standby, _) if !instance.is_responsive => AgentStep::Rest,
        (ServerRunState::Standby, Some(Some(at))) if at == from && is_here => AgentStep::Detach,
        (ServerRunState::Standby, Some(Some(at))) if at == from => AgentStep::Rest,
        (ServerRunState::Standby, Some(None))
            if instance.has_replayed_all && instance.position > promise.position =>
        {
            let (proof, position) = (FenceAckKind::Recruited, instance.position);
            AgentStep::Pledge(FencePromise { fence, proof, position, is_proven: true })
        }
        (ServerRunState::Standby, Some(None)) if is_here && !instance.has_replayed_all => {
            AgentStep::Replay
        }
        (ServerRunState::Standby, _) if instance.diverged == Some(true) => AgentStep::Stuck(
            "cannot fetch WAL: this standby has WAL that the source standby does not have",
        ),
        (ServerRunState::Standby, _) => AgentStep::Follow(from.clone()),
        // D16: only `Follow` compares.
        (ServerRunState::Down, _) => AgentStep::StartStandby(None),
        (ServerRunState::Primary, _) => AgentStep::Kill,
        (ServerRunState::Starting | ServerRunState::Stopping | ServerRunState::Rebuilding, _) => {
            AgentStep::Rest
        }
    }
}

/// D, stop and resign: no process, closed on disk, then the receipt.
fn step_to_stop_primary(
    agent_state: &AgentState,
    instance: &InstanceSnapshot,
    fence: Revision,
    in_order: bool,
) -> AgentStep {
    let stored_promise = agent_state.promise.as_ref().filter(|promise| promise.fence == fence);
    match instance.run {
        ServerRunState::Down => {}
        ServerRunState::Stopping if in_order => return AgentStep::Rest,
        ServerRunState::Primary if in_order && instance.is_responsive => {
            return AgentStep::ShutDown;
        }
        _ => return AgentStep::Kill,
    }
    let closed = match &instance.data {
        DataDirState::Present(on_disk) => *on_disk == StartupRole::Standby(None),
        DataDirState::Empty | DataDirState::Broken => true,
    };
    if !closed {
        return AgentStep::CloseOnDisk;
    }
    match stored_promise {
        // Where its WAL ends is found out later: the old primary's end must not wait for that.
        Some(promise)
            if instance.position > promise.position && promise.proof == FenceAckKind::Stopped =>
        {
            let (proof, position) = (FenceAckKind::Stopped, instance.position);
            AgentStep::Pledge(FencePromise { fence, proof, position, is_proven: promise.is_proven })
        }
        Some(promise) => {
            let unknown =
                instance.position.is_none() && matches!(instance.data, DataDirState::Present(_));
            let then = if unknown { AgentStep::FindEnd } else { AgentStep::Rest };
            resend_ack_if_missing(instance, promise, then)
        }
        None => {
            let resigns = in_order && instance.was_shut_down_cleanly && instance.position.is_some();
            let proof = if resigns { FenceAckKind::Resigned } else { FenceAckKind::Stopped };
            let position = instance.position;
            AgentStep::Pledge(FencePromise {
                fence,
                proof,
                position,
                is_proven: instance.is_stop_proven,
            })
        }
    }
}

/// The receipt again, while the log does not have it.
fn resend_ack_if_missing(
    instance: &InstanceSnapshot,
    promise: &FencePromise,
    otherwise: AgentStep,
) -> AgentStep {
    let has = instance.committed_fence_ack.is_some_and(|(fence, proof, position)| {
        fence == promise.fence && (proof, position) >= (promise.proof, promise.position)
    });
    if has { otherwise } else { AgentStep::SendReceipt }
}
