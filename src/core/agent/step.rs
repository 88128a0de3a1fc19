//! Chooses the next step that an agent takes to bring its PostgreSQL instance into the role that
//! the coordinators have assigned.
//!
//! The choice is a pure function of the agent state file and a snapshot of the instance. It does
//! not depend on which steps ran before, so a crash between two steps costs only time. Each desired
//! role (`DesiredRole`) has its own function, in which the order of the checks enforces the safety
//! rules for failovers and restarts (sections D and E of `protocol.md`).
//!
//! A *fence* is the phase of a failover or switchover in which the old primary is made unable to
//! acknowledge commits. Each instance confirms its part with a fence acknowledgement: a durable
//! statement that it has stopped, or has detached from the old primary.

mod fence;

use self::fence::{step_to_detach, step_to_fetch_wal, step_to_stop_primary};
use super::agent_state::{AgentState, FencePromise};
use super::snapshot::{
    DataDirState, ExternalFollowAction, HaltLevel, InstanceSnapshot, RpoLag, StartupRole,
};
use crate::id::{Epoch, InstanceName, Revision};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::role::lineage::ReplicationHistoryHash;
use crate::role::observe::ServerRunState;
use crate::role::{DesiredRole, SyncSet};

/// An action that the agent takes on its instance. Every step is idempotent, and the agent examines
/// the instance again before it chooses the next one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AgentStep {
    /// Do nothing until something changes.
    Rest,
    /// Do nothing, because the instance cannot make progress. The string gives operators the
    /// reason.
    Stuck(&'static str),
    /// Immediately kill every process that uses the data directory.
    Kill,
    /// Run a checkpoint, then shut the server down cleanly.
    ShutDown,
    /// Stop a primary that has been rejecting clients for a long time, so that its port refuses
    /// connections. Only then does a client with a multi-host connection string try the next host.
    /// See the isolated primary shutdown rule (K4).
    Withdraw,
    /// Durably configure the data directory to start as a standby without an upstream, no matter
    /// who starts it. See the manual start lockout rule (E3).
    CloseOnDisk,
    /// Find the end of the WAL of a stopped server.
    FindEnd,
    /// Write the promise to stay stopped or detached to the agent state file, then send it to the
    /// coordinators as a fence acknowledgement.
    StorePromise(FencePromise),
    /// Send the stored fence acknowledgement again, because the Raft log does not have it yet.
    SendReceipt,
    /// Remove the upstream from the standby's configuration on disk, and stop the walreceiver.
    Detach,
    /// Wait until the standby has replayed all of its WAL.
    Replay,
    /// Start the server as a standby of the given instance, or without an upstream if `None`.
    StartStandby(Option<InstanceName>),
    /// Stop a standby of the given instance so that it can be restarted or cloned again. The step
    /// waits until no other standby is being restarted.
    Restart(InstanceName),
    /// Stop the primary cleanly, so that it can be started again with new settings.
    RestartPrimary,
    /// Switch the running standby to the given upstream without a restart, provided that the
    /// upstream has all of the standby's WAL. See the timeline divergence rule (D16).
    Follow(InstanceName),
    /// Stream from the given standby, under an `application_name` that cannot acknowledge commits.
    /// See the cascading replication rule (D20).
    Relay(InstanceName),
    /// Check whether the given upstream is running as a primary, and so could send WAL.
    AskUpstream(InstanceName),
    /// Check whether this instance's WAL has diverged from the timeline history of the given
    /// upstream.
    Compare(InstanceName),
    /// Set aside the data that the given upstream does not have, then rewind to that upstream's
    /// history.
    Rewind(InstanceName),
    /// Replace the data directory with a new clone of the given instance.
    Clone(InstanceName),
    /// Record in the agent state file that this instance is the primary of the given epoch from now
    /// on.
    NoteLead(Epoch),
    /// Create a replication slot for each other instance, so that WAL is retained for them.
    EnsureSlots,
    /// Write the given set of synchronous standbys to `synchronous_standby_names`, and reload the
    /// configuration.
    SetNames(SyncSet),
    /// Make every commit wait until `synchronous_standby_names` is set again, so that the hard RPO
    /// is not exceeded. See the recovery point deadline rule (H7).
    Block,
    /// Start the server as a primary that rejects client connections. See the in-place restart rule
    /// (E4).
    StartPrimary,
    /// Promote the standby, onto the given timeline or a later one.
    Promote(u32),
    /// Commit the first transaction of the given epoch, which records the epoch in the WAL.
    WriteEpoch(Epoch),
    /// Verify that the set of synchronous standbys with this revision is in effect, by committing a
    /// transaction that begins after the set was configured.
    ConfirmSet(Revision),
    /// Report to the coordinators that the set of synchronous standbys with this revision has all
    /// earlier commits.
    ReportCovered(Revision),
    /// Report to the coordinators the ID of the replication history that began with this promotion.
    /// See the new replication history rule (N6).
    ReportHistory(Epoch, ReplicationHistoryHash),
    /// Report to the coordinators that the promotion for this epoch is complete and verified.
    ReportPromoted(Epoch),
    /// In an active-active pair, allow or block writes to each partition as the Raft log specifies.
    SetGates(Epoch),
    /// Accept client connections.
    Open,
    /// Let clients log in to a standby that must not serve reads yet, but refuse their queries. A
    /// client with a multi-host connection string tries the next host only after a successful
    /// login.
    Greet,
    /// Reject new client connections, and terminate the existing client sessions.
    Close,
    /// Reject the roles and databases whose settings lower `synchronous_commit`, and terminate the
    /// sessions that have lowered it.
    ShutOut,
    /// Before a promotion, reject new client connections on a standby and terminate its read
    /// sessions. If they do not end in time, kill the server, which then restarts without clients.
    ShutReaders,
}

/// Returns the next step for a PostgreSQL instance, given the agent's durable state and a snapshot
/// of the instance.
pub fn next_step(agent_state: &AgentState, instance: &InstanceSnapshot) -> AgentStep {
    if !instance.is_start_accepted && !instance.is_running() {
        // Start no server until the coordinators have validated this start of the agent, as the
        // start validation rule (B4) requires. Otherwise a standby on a rolled-back disk could
        // acknowledge commits for a primary that has been fenced.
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
        // The coordinators choose the first primary by comparing all instances, so even a stopped
        // instance must find and report the end of its WAL.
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

/// Returns the step required by a halt, such as for a restore or an upgrade, or `None` if the
/// desired role decides the step. See the halt precedence rule (R2).
///
/// A halted primary remains a primary on disk, so that it can simply be restarted if the restore or
/// upgrade is aborted.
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

/// Returns the next step for an instance that should be the primary of `epoch`: promote a standby,
/// restart a stopped primary under the in-place restart rule (E4), or maintain a running primary.
fn step_to_become_primary(
    agent_state: &AgentState,
    instance: &InstanceSnapshot,
    epoch: Epoch,
    set: &SyncSet,
) -> AgentStep {
    let is_epoch_recorded = agent_state.led == epoch;
    match (&instance.data, instance.run) {
        (DataDirState::Empty, _) => AgentStep::Stuck("cannot become primary: there is no database"),
        (DataDirState::Broken, _) => {
            AgentStep::Stuck("cannot become primary: the database is broken")
        }
        (_, ServerRunState::Starting | ServerRunState::Stopping | ServerRunState::Rebuilding) => {
            AgentStep::Rest
        }
        (_, ServerRunState::Primary) if !is_epoch_recorded => match instance.holds_lease {
            true => AgentStep::NoteLead(epoch),
            false => AgentStep::Kill,
        },
        (_, ServerRunState::Primary) => step_for_running_primary(instance, epoch, set),
        (_, ServerRunState::Standby) if !instance.is_responsive => AgentStep::Rest,
        // The instance can be made primary while it is still fetching WAL from another standby, so
        // detach it first.
        (DataDirState::Present(StartupRole::Standby(Some(_))), ServerRunState::Standby) => {
            AgentStep::Detach
        }
        // Disconnect readers before the promotion. Otherwise a read session could start writing as
        // soon as recovery ends, before the new epoch is in the WAL. Neither this step nor setting
        // the synchronous standbys needs the lease, so both can run while its confirmation is
        // pending.
        (_, ServerRunState::Standby) if !instance.has_locked_out_clients => AgentStep::ShutReaders,
        (_, ServerRunState::Standby)
            if needs_sync_names(instance, set)
                && !is_rule_disabled(Mutant::NamesBeforePromotion) =>
        {
            AgentStep::SetNames(set.clone())
        }
        // The steps below must wait until the coordinators have acknowledged a lease renewal for
        // the grant that made this instance the primary. See the grant confirmation rule (C8).
        _ if !instance.holds_lease => {
            AgentStep::Stuck("the coordinators have not confirmed the lease yet")
        }
        _ if !is_epoch_recorded => AgentStep::NoteLead(epoch),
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

/// Returns true if `synchronous_standby_names` is not yet configured for `set`. It must be
/// configured before the primary acknowledges any commit under that set.
fn needs_sync_names(instance: &InstanceSnapshot, set: &SyncSet) -> bool {
    instance.configured_sync_set != Some(set.revision)
}

/// Returns the next step for an instance that is already running as the primary of `epoch`.
fn step_for_running_primary(instance: &InstanceSnapshot, epoch: Epoch, set: &SyncSet) -> AgentStep {
    if instance.accepts_clients && (!instance.may_serve || instance.is_sync_config_tampered) {
        return AgentStep::Close;
    }
    if !instance.may_serve && instance.has_long_lockout {
        return AgentStep::Withdraw;
    }
    // Rewriting the access rules needs no SQL session, so it comes before the check that the server
    // answers: the server may be refusing the agent's sessions. The epoch must already be in the
    // WAL, or commits of new clients could be acknowledged by an earlier set of synchronous
    // standbys.
    if instance.accepts_clients && instance.needs_access_rewrite && instance.written_epoch >= epoch
    {
        return AgentStep::Open;
    }
    if !instance.is_responsive {
        // The server does not answer, but a requested restart still goes ahead, because it may fix
        // the problem.
        return step_for_requested_restart(instance);
    }
    let may_have_client_commits = instance.has_admitted_clients && instance.written_epoch >= epoch;
    let must_block = match instance.rpo_lag {
        RpoLag::Over => true,
        RpoLag::Near => instance.configured_sync_set.is_none(),
        RpoLag::Within => false,
    };
    if may_have_client_commits && !instance.are_commits_blocked && must_block {
        return AgentStep::Block;
    }
    // Create the slots first. A standby cannot stream without its slot, and then no commit would be
    // acknowledged.
    if !instance.has_slots {
        return AgentStep::EnsureSlots;
    }
    if let Some(step) = step_to_confirm_sync_set(instance, epoch, set, may_have_client_commits) {
        return step;
    }
    // Set the partitions' write gates before admitting clients, as the write gate initialization
    // rule (P3) requires. The gates on disk may still allow writes to a partition that the other
    // site of the active-active pair now owns.
    let are_gates_outdated =
        instance.write_gates_epoch.is_some_and(|gates_epoch| gates_epoch < epoch);
    if !instance.accepts_clients && are_gates_outdated {
        return AgentStep::SetGates(epoch);
    }
    // The epoch is in the WAL and the synchronous standbys have acknowledged a commit, so clients
    // can be admitted before the promotion is reported to the coordinators.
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
    step_for_requested_restart(instance)
}

/// Returns the step that restarts the primary if an operator has requested that and the primary
/// holds its lease, and `Rest` otherwise.
fn step_for_requested_restart(instance: &InstanceSnapshot) -> AgentStep {
    if instance.is_restart_requested && instance.holds_lease {
        AgentStep::RestartPrimary
    } else {
        AgentStep::Rest
    }
}

/// Returns the next step toward writing the epoch to the WAL and having a commit acknowledged by
/// the synchronous standbys in `set`, or `None` if no such step is due.
///
/// Setting `synchronous_standby_names` would release commits that are blocked for the hard RPO, so
/// it is postponed until the replication lag has recovered.
fn step_to_confirm_sync_set(
    instance: &InstanceSnapshot,
    epoch: Epoch,
    set: &SyncSet,
    may_have_client_commits: bool,
) -> Option<AgentStep> {
    let is_epoch_missing = instance.written_epoch < epoch;
    let must_stay_blocked = instance.are_commits_blocked
        && instance.rpo_lag != RpoLag::Within
        && !is_rule_disabled(Mutant::BlockLasts);
    if must_stay_blocked {
        return is_epoch_missing
            .then_some(AgentStep::Stuck("commits are waiting for a standby in another region"));
    }
    if needs_sync_names(instance, set) {
        // An earlier agent process may have blocked commits for the hard RPO. Leave the setting
        // alone until a coordinator has sent the policy.
        if may_have_client_commits && instance.halt == HaltLevel::Unknown {
            return Some(AgentStep::Rest);
        }
        return Some(AgentStep::SetNames(set.clone()));
    }
    if is_epoch_missing {
        return Some(AgentStep::WriteEpoch(epoch));
    }
    if instance.effective_sync_set != Some(set.revision) {
        return Some(AgentStep::ConfirmSet(set.revision));
    }
    None
}

/// Returns the next step for an instance that should be a standby of `upstream`.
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
        // A standby that is starting without an upstream may wait forever for WAL that only an
        // upstream has. Kill it, so that it starts again with its upstream.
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
            step_for_running_standby(instance, epoch, upstream)
        }
    }
}

/// Returns the next step for a running standby that has a database and should stream from
/// `upstream`.
fn step_for_running_standby(
    instance: &InstanceSnapshot,
    epoch: Epoch,
    upstream: &InstanceName,
) -> AgentStep {
    if instance.diverged == Some(true) {
        return AgentStep::Kill;
    }
    // A requested restart comes first, because it may fix whatever makes the steps below
    // fail.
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
    let is_upstream_configured =
        instance.upstream().is_some_and(|on_disk| on_disk.as_ref() == Some(upstream));
    let keeps_relay = instance.relay.stays_on_relay() && instance.accepts_clients;
    // Switching to the upstream needs a divergence check, which waits for the upstream to
    // answer. Let clients log in first, so that they can move on to the next host
    // meanwhile.
    let must_allow_login =
        instance.is_streamless && !instance.accepts_clients && !instance.allows_login_only;
    if !is_upstream_configured && !keeps_relay {
        return if must_allow_login {
            AgentStep::Greet
        } else {
            AgentStep::Follow(upstream.clone())
        };
    }
    if !instance.has_slots {
        return AgentStep::EnsureSlots;
    }
    // The standby may be failing to stream because its timeline has diverged. That can be
    // checked only while the server is stopped.
    if instance.is_stuck_without_stream && instance.diverged.is_none() {
        return AgentStep::Kill;
    }
    // This standby is the likely next primary of a switchover. Disconnect its readers now,
    // while the old primary is still shutting down, to save time at the promotion.
    if instance.is_likely_next_primary {
        return if instance.has_locked_out_clients {
            AgentStep::Rest
        } else {
            AgentStep::ShutReaders
        };
    }
    // The standby has paused replay until it restarts with higher settings. It still
    // acknowledges commits, but its data grows stale and it could not be promoted in this
    // state.
    if instance.has_too_low_settings {
        return AgentStep::Restart(upstream.clone());
    }
    // Switch to a relay only after streaming from the primary, because only that gives this
    // standby's slot on the primary an LSN.
    let may_relay =
        instance.accepts_clients && (instance.is_streaming || instance.relay.stays_on_relay());
    if may_relay
        && let Some(relay) = &instance.relay.desired
        && instance.relay.in_use.as_ref() != Some(relay)
    {
        return AgentStep::Relay(relay.clone());
    }
    // Admit readers only once the standby streams from the promoted primary. Before that,
    // it may contain WAL that is not part of the new primary's history. Once admitted,
    // readers stay until the standby is about to be promoted, even while it has no
    // upstream.
    let may_admit_readers = instance.is_streaming && instance.promoted_epoch >= epoch;
    match instance.accepts_clients {
        true if instance.needs_access_rewrite => AgentStep::Open,
        false if may_admit_readers => AgentStep::Open,
        false if must_allow_login => AgentStep::Greet,
        _ if instance.is_upstream_probe_due && instance.diverged.is_none() => {
            AgentStep::AskUpstream(upstream.clone())
        }
        _ => AgentStep::Rest,
    }
}

/// Returns the next step for a standby of an external primary, which Regent does not manage
/// (section O of `protocol.md`). The standby keeps serving reads while the external primary is
/// unreachable.
fn step_for_external_standby(instance: &InstanceSnapshot) -> AgentStep {
    match (&instance.external_action, &instance.data, instance.run) {
        (ExternalFollowAction::Follow(host), ..) => {
            match step_for_standby(instance, Epoch::NONE, host) {
                // Clone instead of rewinding, because a rewind would need more privileges on the
                // external primary, and a checkpoint there.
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
