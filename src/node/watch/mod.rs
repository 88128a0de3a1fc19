//! Implements watches on elections and services. By the ordered watch delivery rule (S12), a
//! watcher gets a snapshot and then every change once and in order, or else an explicit error.
//!
//! ```text
//! apply (state locked) ─► ring buffer of changes ─► dispatch task ─► watcher mailboxes ─► streams
//!                         O(1) per change           encodes each change once
//! ```
//!
//! Publishing only appends to the ring buffer and wakes one task, so it never delays the state
//! machine. Each watcher has a bounded mailbox, so it cannot delay other watchers. On overflow it
//! is disconnected with a status that explains how to resume.
//!
//! By the bounded staleness (C3) and route freshness (S8) rules, a lease holder is shown only while
//! this coordinator's clocks show its lease as live. Otherwise the holder is *masked*: watchers get
//! a change to "no holder", and another change if the lease is known to be live again.

mod change;
mod feed;
mod hub;
mod index;
mod initial_messages;
mod join;
mod liveness;
mod mailbox;
pub mod serve;
pub mod stream;
#[cfg(test)]
mod tests;

use regent_core::id::{Epoch, ServiceName, SessionId};

pub use change::{election_view, service_view, service_view_for_caller};
pub use hub::{WatchHub, WatchHubConfig};
pub use mailbox::WatchEndReason;
pub use stream::WatchStream;

/// Tells the watch hub which lease holders this coordinator may advertise. Implemented by the owner
/// of `CoordinatorLeaseTimers`.
///
/// The hub calls these methods with the watcher index locked, but without any lock that `publish`
/// needs. An implementation should only take its own lock, read and return.
pub trait LeaseLiveness: Send + Sync + 'static {
    /// True if the bounded staleness rule (C3) currently allows this coordinator to advertise
    /// `session` as a lease holder.
    fn is_session_live(&self, session: SessionId) -> bool;

    /// True if the primary of `epoch` is in failsafe mode, and the failsafe write route rule (K9)
    /// allows this coordinator to advertise it without a lease.
    fn is_failsafe_confirmed(&self, _service: &ServiceName, _epoch: Epoch) -> bool {
        false
    }

    /// Returns a proven upper bound on the staleness of the applied state, in milliseconds. It is
    /// sent with bookmarks and snapshots.
    fn age_ms(&self) -> u64;
}

/// The kind of row that a watch observes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WatchTopic {
    /// Elections, by `ElectionService.Observe`.
    Elections,
    /// Services, by `TopologyService.WatchServices`.
    Services,
}

impl WatchTopic {
    const ALL: [Self; 2] = [Self::Elections, Self::Services];

    /// Returns the topic's metric label.
    const fn as_str(self) -> &'static str {
        match self {
            Self::Elections => "elections",
            Self::Services => "services",
        }
    }
}

/// Selects the rows that a watch observes, by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchFilter {
    /// The row with exactly this name.
    One(String),
    /// All rows whose names start with this prefix. An empty prefix matches every row.
    Prefix(String),
}

impl std::fmt::Display for WatchFilter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::One(name) => f.write_str(name),
            Self::Prefix(prefix) => write!(f, "{prefix}*"),
        }
    }
}

impl WatchFilter {
    fn matches(&self, name: &str) -> bool {
        match self {
            Self::One(one) => one == name,
            Self::Prefix(prefix) => name.starts_with(prefix.as_str()),
        }
    }
}
