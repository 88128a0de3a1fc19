//! Work that operators ask for on instances: restarts, reloads, new copies.

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum MaintenanceKind {
    /// Restart PostgreSQL, so that it takes up settings that need that.
    #[n(0)]
    Restart {
        /// The primary restarts where it is, instead of handing its role to a standby first.
        #[n(0)]
        in_place: bool,
    },
    /// Have PostgreSQL read its configuration files.
    #[n(1)]
    Reload,
    /// Copy the whole database of the primary anew.
    #[n(2)]
    Reinit {
        /// The old copy may be removed first, if the disk has no room for both.
        #[n(0)]
        discard: bool,
    },
}

impl MaintenanceKind {
    /// One word for people, metrics and the wire.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Restart { .. } => "restart",
            Self::Reload => "reload",
            Self::Reinit { .. } => "reinit",
        }
    }
}

/// The instances whose turn it is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum RestartTurn {
    /// No instance yet: the leader looks at the settings first.
    #[default]
    #[n(0)]
    Undecided,
    /// Standbys, which take turns among themselves.
    #[n(1)]
    Standbys,
    /// The primary, where it is.
    #[n(2)]
    Primary,
}
