//! Watches: a snapshot, then every change once and in order, or a clear word that it cannot be (S12).
//!
//! ```text
//! apply (state locked) ─► Feed: ring of recent changes ─► pump ─► mailboxes of its watchers ─► streams
//!                         O(1) per change                 encodes a change once, masks it by C3
//! ```
//!
//! Nothing here may hold up `apply`: publishing appends to a ring and wakes one task. No watcher
//! may hold up another: each has a bounded mailbox. A watcher whose mailbox overflows is cut off
//! with a status that says where to go on. No session is named as a leader that this node's clocks
//! do not believe live (C3, S8). A holder that stops being believed is sent as a change to "none",
//! and sent again when it is believed again.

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

pub use change::{election_view, service_view, service_view_for};
pub use hub::{WatchHub, WatchHubConfig};
pub use mailbox::WatchEndReason;
pub use stream::WatchStream;

/// What the hub must know of this node's clocks; implemented by the owner of `NodeClock`.
///
/// Called without any lock of the hub's that `publish` needs, but with the index of watchers
/// locked: an implementation takes its own lock, looks, and returns.
pub trait LeaseLiveness: Send + Sync + 'static {
    /// Whether this node may name `session` as a holder now (C3).
    fn is_session_live(&self, session: SessionId) -> bool;

    /// Whether this node may name the primary of `epoch` now, because it holds without a lease (K9).
    fn is_failsafe_confirmed(&self, _service: &ServiceName, _epoch: Epoch) -> bool {
        false
    }

    /// Age of the applied state that this node can prove, in milliseconds, for the stamps of
    /// bookmarks and snapshots.
    fn age_ms(&self) -> u64;
}

/// What is watched.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WatchTopic {
    /// Elections, by `ElectionService.Observe`.
    Elections,
    /// Services, by `TopologyService.WatchServices`.
    Services,
}

impl WatchTopic {
    const ALL: [Self; 2] = [Self::Elections, Self::Services];

    /// For a metric's label.
    const fn as_str(self) -> &'static str {
        match self {
            Self::Elections => "elections",
            Self::Services => "services",
        }
    }
}

/// Which rows of a topic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchFilter {
    /// The one with this name.
    One(String),
    /// All whose names begin with this; empty: all.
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
