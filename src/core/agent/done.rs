//! The results of steps, and how each changes the agent's knowledge of its database.

use super::{Data, Found, Local, Override};
use crate::id::{Epoch, InstanceName, Revision};
use crate::role::Position;

/// The result of a step that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Done {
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
    Cloned(Found, u64),
    /// A rewind or a clone broke off, and left this.
    NotRebuilt {
        /// The contents of the directory.
        found: Found,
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
    Opened(Vec<Override>),
    /// Clients may log in to a standby that refuses their queries.
    Greeted,
    /// These are refused, and the sessions that lowered `synchronous_commit` are terminated.
    ShutOut(Vec<Override>),
    /// Clients are shut out, and none is left.
    Closed,
}

impl Local {
    /// Takes the result of a step.
    pub fn apply(&mut self, done: Done) {
        match done {
            Done::Ended { is_proven } => self.ended(is_proven, false),
            Done::Stopped { is_proven, clean, is_closed } => {
                self.stopped(is_proven, clean, is_closed)
            }
            Done::ClosedOnDisk => self.closed_on_disk(),
            Done::FoundEnd(end, may_carry) => self.found_end(end, may_carry),
            Done::Detached(replayed) => self.detached(replayed),
            Done::Replayed(end) => self.has_replayed(end),
            Done::StartedStandby { after, upstream } => self.started_standby(after, upstream),
            Done::StartedPrimary { after } => self.started_primary(after),
            Done::Follows(upstream) => self.follows(upstream),
            Done::Relayed(relay) => {
                self.follows(self.me.clone());
                self.relay.in_use = Some(relay);
            }
            Done::AskedUpstream { is_primary } => self.asked_upstream(is_primary),
            Done::Compared { has_diverged } => self.compared(has_diverged),
            Done::NeedsClone(why) => self.discovered(Found::Broken(why)),
            Done::Rewound(generation) => self.rebuilt(generation),
            Done::Cloned(found, generation) => {
                self.discovered(found);
                self.rebuilt(generation);
            }
            Done::NotRebuilt { found, needs_clone } => {
                self.discovered(found);
                if needs_clone {
                    self.data = Data::Broken;
                }
            }
            Done::HasSlots => self.has_slots = true,
            Done::WillHaveNames(set) => self.will_have_names(set),
            Done::HasNames(set, text) => self.has_names(set, text),
            Done::Blocked(text) => (self.blocked, self.names_text) = (true, text),
            Done::Promoted(timeline) => self.promoted(timeline),
            Done::PromotionNotSent(why) => self.problem = why,
            Done::Wrote(epoch) => self.wrote(epoch),
            Done::Gated(epoch) => self.gated = epoch,
            Done::Opened(refused) => self.opened(refused),
            Done::Greeted => self.greeted(),
            Done::ShutOut(refused) => self.has_shut_out(refused),
            Done::Closed => self.closed(),
        }
    }
}
