//! The results of steps, and how each changes the agent's knowledge of its database.

use super::{DataDirContents, DataDirState, LocalInstanceState, SyncCommitOverride};
use crate::id::{Epoch, InstanceName, Revision};
use crate::role::Position;

/// The result of a step that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StepResult {
    /// No process of the server is left.
    Ended {
        /// The kernel says so.
        is_proven: bool,
    },
    /// The primary has stopped for a switchover.
    Stopped {
        /// The kernel says that no process is left.
        is_proven: bool,
        /// Where the WAL ends, if the stop was in order.
        clean: Option<Position>,
        /// The directory starts only as a standby.
        is_closed: bool,
    },
    /// The directory starts only as a standby without an upstream.
    ClosedOnDisk,
    /// The WAL of a stopped server ends here, and carries at most this epoch.
    FoundEnd(Position, Epoch),
    /// The standby has no upstream. With a position it has also replayed all its WAL.
    Detached(Option<Position>),
    /// The standby has replayed all its WAL.
    Replayed(Position),
    /// A standby was started, with this upstream.
    StartedStandby {
        /// The fencer's last receipt before the start.
        after: u64,
        /// The upstream.
        upstream: Option<InstanceName>,
    },
    /// A primary was started.
    StartedPrimary {
        /// The fencer's last receipt before the start.
        after: u64,
    },
    /// The standby follows this instance.
    Follows(InstanceName),
    /// The standby streams from this relay.
    Relayed(InstanceName),
    /// The upstream was asked for its role.
    AskedUpstream {
        /// It answered as a primary.
        is_primary: bool,
    },
    /// The WAL was compared with the upstream's.
    Compared {
        /// It has left the upstream's history.
        has_diverged: bool,
    },
    /// The upstream lacks WAL that this instance needs, as this sentence says.
    NeedsClone(String),
    /// The directory was rewound, and has this generation.
    Rewound(u64),
    /// The directory was cloned, and has this generation.
    Cloned(DataDirContents, u64),
    /// A rewind or a clone broke off, and left this.
    NotRebuilt {
        /// The contents of the directory.
        found: DataDirContents,
        /// Another rewind would fail too.
        needs_clone: bool,
    },
    /// The other instances have replication slots.
    HasSlots,
    /// No server runs, so the names of this set follow its start.
    WillHaveNames(Revision),
    /// The names of this set are loaded, and read as this text.
    HasNames(Revision, String),
    /// No commit returns. The names read as this text.
    Blocked(String),
    /// Recovery is over, and this timeline has begun.
    Promoted(u32),
    /// A promotion has failed with this error before the deadline was armed or the driver was told to promote
    /// (N9). The machine treats it as a failed step.
    PromotionNotSent(String),
    /// The first transaction of this epoch has returned.
    Wrote(Epoch),
    /// The gates of the partitions are set for this epoch.
    Gated(Epoch),
    /// Clients are let in, except these.
    Opened(Vec<SyncCommitOverride>),
    /// Clients may log in to a standby that refuses their queries.
    Greeted,
    /// These are refused, and the sessions that lowered `synchronous_commit` are terminated.
    ShutOut(Vec<SyncCommitOverride>),
    /// Clients are shut out, and none is left.
    Closed,
}

impl LocalInstanceState {
    /// Takes the result of a step.
    pub fn apply_step_result(&mut self, done: StepResult) {
        match done {
            StepResult::Ended { is_proven } => self.record_server_ended(is_proven, false),
            StepResult::Stopped { is_proven, clean, is_closed } => {
                self.record_primary_stopped(is_proven, clean, is_closed)
            }
            StepResult::ClosedOnDisk => self.record_detached_on_disk(),
            StepResult::FoundEnd(end, may_carry) => self.record_wal_end(end, may_carry),
            StepResult::Detached(replayed) => self.record_detached(replayed),
            StepResult::Replayed(end) => self.record_replayed(end),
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
            StepResult::Wrote(epoch) => self.record_epoch_written(epoch),
            StepResult::Gated(epoch) => self.write_gates_epoch = epoch,
            StepResult::Opened(refused) => self.record_clients_admitted(refused),
            StepResult::Greeted => self.record_logins_allowed(),
            StepResult::ShutOut(refused) => self.record_lockout_applied(refused),
            StepResult::Closed => self.record_clients_rejected(),
        }
    }
}
