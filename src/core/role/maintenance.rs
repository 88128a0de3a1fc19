//! The kinds of maintenance that operators can request on instances: restart, reload and reinit.
//!
//! A rolling restart handles the standbys and the primary separately, so this module also defines
//! which of them may currently restart.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// A maintenance action that an operator can request on an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MaintenanceKind {
    /// Restart PostgreSQL, for example to apply settings that need a restart.
    #[n(0)]
    Restart {
        /// True if the primary restarts without first switching over to a standby.
        #[n(0)]
        in_place: bool,
    },
    /// Make PostgreSQL reload its configuration files.
    #[n(1)]
    Reload,
    /// Replace the instance's data with a new clone of the primary.
    #[n(2)]
    Reinit {
        /// True if the old data may be deleted first, when the disk has no space for both copies.
        #[n(0)]
        discard: bool,
    },
}

impl MaintenanceKind {
    /// Returns a one-word name for status output, metrics and the API.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Restart { .. } => "restart",
            Self::Reload => "reload",
            Self::Reinit { .. } => "reinit",
        }
    }
}

/// Which instances may currently restart during a rolling restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RollingRestartTurn {
    /// No instance may restart yet, because the Raft leader first checks the pending settings.
    #[default]
    #[n(0)]
    Undecided,
    /// The standbys restart, one at a time.
    #[n(1)]
    Standbys,
    /// The primary restarts in place, without a switchover.
    #[n(2)]
    Primary,
}
