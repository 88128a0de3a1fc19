//! The results that the agent's steps return, such as "the standby has detached" or "the promotion
//! began this timeline".
//!
//! The code that executes a step does not change the agent's knowledge of its database directly. It
//! returns a `StepResult` value, which `LocalInstanceState::apply_step_result` records.

use super::{DataDirContents, DataDirState, LocalInstanceState, SyncCommitOverride};
use crate::id::{Epoch, InstanceName, Revision};
use crate::role::Position;

/// The result of a step that the agent has executed to its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// The server was stopped, and none of its processes is left.
    Ended {
        /// True if the kernel confirmed that no process is left.
        is_proven: bool,
    },
    /// The primary has stopped for a switchover.
    Stopped {
        /// True if the kernel confirmed that no process is left.
        is_proven: bool,
        /// The end of the WAL after a clean shutdown. `None` if the shutdown was not clean.
        clean: Option<Position>,
        /// True if the data directory can now start only as a standby.
        is_closed: bool,
    },
    /// The data directory can now start only as a standby without an upstream.
    ClosedOnDisk,
    /// The end of a stopped server's WAL was found. Carries that position, and the highest epoch
    /// that the WAL may contain.
    FoundEnd(Position, Epoch),
    /// The standby no longer has an upstream. Carries the end of its WAL if the standby has also
    /// replayed all of it.
    Detached(Option<Position>),
    /// The standby has replayed all its WAL, up to this position.
    Replayed(Position),
    /// The server was started as a standby.
    StartedStandby {
        /// Sequence number of the last server exit that the fencer had reported before this start.
        after: u64,
        /// The instance to stream from. `None` if the standby was started without an upstream.
        upstream: Option<InstanceName>,
    },
    /// The server was started as a primary.
    StartedPrimary {
        /// Sequence number of the last server exit that the fencer had reported before this start.
        after: u64,
    },
    /// The standby is now configured to stream from the given instance.
    Follows(InstanceName),
    /// The standby is now configured to stream from the given standby (cascading replication).
    Relayed(InstanceName),
    /// The agent has queried the standby's upstream to find out whether it is a primary.
    AskedUpstream {
        /// True if the upstream accepted a session and is out of recovery.
        is_primary: bool,
    },
    /// The standby's WAL was compared with its upstream's history.
    Compared {
        /// True if the standby has WAL that is not part of the upstream's history.
        has_diverged: bool,
    },
    /// The standby must be cloned, because its upstream lacks WAL that the standby needs. Carries
    /// an explanation for operators.
    NeedsClone(String),
    /// The data directory was rewound. Carries its new data generation number.
    Rewound(u64),
    /// The data directory was cloned. Carries its contents and its new data generation number.
    Cloned(DataDirContents, u64),
    /// A rewind or a clone failed partway.
    NotRebuilt {
        /// What the data directory contains now.
        found: DataDirContents,
        /// True if another rewind would fail too, so that only a clone can repair the directory.
        needs_clone: bool,
    },
    /// This server now has a replication slot for each other instance.
    HasSlots,
    /// The server is not running, so the set of synchronous standbys with this revision is applied
    /// right after its start.
    WillHaveNames(Revision),
    /// `synchronous_standby_names` was written and loaded. Carries the revision of the set of
    /// synchronous standbys, and the value that PostgreSQL shows.
    HasNames(Revision, String),
    /// All commits now wait, because `synchronous_standby_names` matches no standby. Carries the
    /// value that PostgreSQL shows.
    Blocked(String),
    /// The promotion has ended recovery and begun this timeline.
    Promoted(u32),
    /// A promotion failed with this error before the fencer's deadline was set or the driver was
    /// asked to promote. The agent treats this as a failed step, but knows that the server is still
    /// a standby, which the standby preservation rule (N9) protects from being killed.
    PromotionNotSent(String),
    /// The new primary has committed the first transaction of this epoch.
    Wrote(Epoch),
    /// The write gates, which determine the partitions that this half of an active-active pair may
    /// write, are set for this epoch.
    Gated(Epoch),
    /// The server accepts client connections, except for the listed roles and databases.
    Opened(Vec<SyncCommitOverride>),
    /// Clients can now log in to this standby, although it refuses their queries.
    Greeted,
    /// The listed roles and databases are denied access, and the sessions that lowered
    /// `synchronous_commit` were terminated.
    ShutOut(Vec<SyncCommitOverride>),
    /// The server rejects client connections, and no client session is left.
    Closed,
}

impl LocalInstanceState {
    /// Updates the agent's knowledge of its database with the result of a step.
    pub fn apply_step_result(&mut self, done: StepResult) {
        match done {
            StepResult::Ended { is_proven } => self.record_server_ended(is_proven, false),
            StepResult::Stopped { is_proven, clean, is_closed } => {
                self.record_primary_stopped(is_proven, clean, is_closed)
            }
            StepResult::ClosedOnDisk => self.record_no_upstream_on_disk(),
            StepResult::FoundEnd(end, may_carry) => self.record_wal_end(end, may_carry),
            StepResult::Detached(replayed) => self.record_upstream_removed(replayed),
            StepResult::Replayed(end) => self.record_replay_complete(end),
            StepResult::StartedStandby { after, upstream } => {
                self.record_standby_started(after, upstream)
            }
            StepResult::StartedPrimary { after } => self.record_primary_started(after),
            StepResult::Follows(upstream) => self.record_new_upstream(upstream),
            StepResult::Relayed(relay) => {
                self.record_new_upstream(self.instance_name.clone());
                self.relay.in_use = Some(relay);
            }
            StepResult::AskedUpstream { is_primary } => self.record_upstream_probe(is_primary),
            StepResult::Compared { has_diverged } => self.record_divergence(has_diverged),
            StepResult::NeedsClone(why) => self.record_data_directory(DataDirContents::Broken(why)),
            StepResult::Rewound(generation) => self.record_data_rebuilt(generation),
            StepResult::Cloned(found, generation) => {
                self.record_data_directory(found);
                self.record_data_rebuilt(generation);
            }
            StepResult::NotRebuilt { found, needs_clone } => {
                self.record_data_directory(found);
                if needs_clone {
                    self.data = DataDirState::Broken;
                }
            }
            StepResult::HasSlots => self.has_slots = true,
            StepResult::WillHaveNames(set) => self.record_sync_names_deferred(set),
            StepResult::HasNames(set, text) => self.record_sync_names_loaded(set, text),
            StepResult::Blocked(text) => {
                (self.are_commits_blocked, self.expected_sync_names) = (true, text)
            }
            StepResult::Promoted(timeline) => self.record_promoted(timeline),
            StepResult::PromotionNotSent(why) => self.problem = why,
            StepResult::Wrote(epoch) => self.record_epoch_first_commit(epoch),
            StepResult::Gated(epoch) => self.write_gates_epoch = epoch,
            StepResult::Opened(refused) => self.record_clients_admitted(refused),
            StepResult::Greeted => self.record_logins_allowed(),
            StepResult::ShutOut(refused) => self.record_lockout_applied(refused),
            StepResult::Closed => self.record_clients_rejected(),
        }
    }
}
