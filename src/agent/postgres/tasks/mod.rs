//! The channels through which the agent's main loop controls its PostgreSQL background tasks.

pub(crate) mod backup_jobs;
pub(crate) mod backups;
pub(crate) mod external_primary;
pub(crate) mod reload;
pub(crate) mod retention;
pub(crate) mod service_settings;
pub(crate) mod slots;
pub(crate) mod verify;

use regent_core::id::Revision;
use regent_engine::DeclaredSettings;
use tokio::sync::watch;

use crate::postgres::cutover::CutoverHandle;
use crate::postgres::monitor::health;

/// The input channel of each PostgreSQL background task.
pub(crate) struct TaskChannels {
    /// Requests synchronous test commits under this revision of the set of synchronous standbys.
    pub test_commits: watch::Sender<Option<Revision>>,
    /// Requests asynchronous commits, which wait for no standby.
    pub async_commits: watch::Sender<bool>,
    /// Requests the checkpoints that prepare this switchover.
    pub prepare_switchover: watch::Sender<Option<Revision>>,
    /// The slots that a role change will need.
    pub slots: watch::Sender<Option<slots::SlotTopology>>,
    /// The settings that the service declares.
    pub settings: watch::Sender<Option<DeclaredSettings>>,
    /// The input of the application-level health checks.
    pub health: watch::Sender<Option<health::HealthCheckTarget>>,
    pub peers: watch::Sender<crate::postgres::monitor::peer_logins::PeerAddresses>,
    pub external_primary: crate::postgres::tasks::external_primary::ExternalPrimaryChannels,
    pub cutovers: CutoverHandle,
    pub backup_jobs: backup_jobs::BackupJobs,
    pub verifications: crate::postgres::tasks::verify::Verifications,
}
