//! The tasks around PostgreSQL, as the loop addresses them.

use regent_core::id::Revision;
use regent_engine::DeclaredSettings;
use tokio::sync::watch;

use crate::cutover::CutoverHandle;
use crate::{health, slots};

/// The inputs of the tasks.
pub(crate) struct TaskChannels {
    /// Asks for own commits under this set.
    pub test_commits: watch::Sender<Option<Revision>>,
    /// Asks for own commits that wait for no standby.
    pub async_commits: watch::Sender<bool>,
    /// Asks for a checkpoint, for this switchover.
    pub prepare_switchover: watch::Sender<Option<Revision>>,
    /// The slots that a role change will need.
    pub slots: watch::Sender<Option<slots::SlotTopology>>,
    /// The settings that the service declares.
    pub settings: watch::Sender<Option<DeclaredSettings>>,
    /// The inputs of the application's checks.
    pub health: watch::Sender<Option<health::HealthCheckTarget>>,
    pub peers: watch::Sender<crate::peer_logins::PeerAddresses>,
    pub external_primary: crate::external_primary::ExternalPrimaryChannels,
    pub cutovers: CutoverHandle,
    pub verifications: crate::verify::Verifications,
}
