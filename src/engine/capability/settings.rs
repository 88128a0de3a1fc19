//! The configuration of a server.

use std::time::Duration;

use async_trait::async_trait;

use super::probes::ServedCertificate;
use crate::checks::{ConfigReview, PendingRestartSetting};
use crate::engine::{ServerProcess, StandbyRestartGuard};
use crate::error::{ChangeError, DiskError, SqlError};
use crate::facts::{LoweredSession, SyncCommitOverride};
use crate::orders::{DeclaredSettings, SourceServer};

/// The settings, certificates and access rules of a server.
#[async_trait]
pub trait ServerSettings: Send + Sync {
    /// What a start, a reload or a role change would find wrong with the configuration. Cheap while
    /// nothing has changed, unless `anew`.
    ///
    /// # Errors
    /// When the server's programs cannot be asked.
    async fn review(&self, anew: bool) -> Result<ConfigReview, DiskError>;

    /// What PostgreSQL would refuse of these settings: the name of a parameter or `access[N]`, and why.
    /// Changes nothing.
    ///
    /// # Errors
    /// When its programs cannot be asked.
    async fn judge_settings(
        &self,
        desired: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError>;

    /// Puts the settings of the service's declaration in force, as far as that needs no restart. Returns
    /// what PostgreSQL refuses; the present ones stay in force then. `postmaster`: of the server that runs.
    ///
    /// # Errors
    /// When they cannot be written, or the server cannot be told.
    async fn declare(
        &self,
        desired: DeclaredSettings,
        postmaster: Option<&dyn ServerProcess>,
    ) -> Result<Vec<(String, String)>, ChangeError>;

    /// The settings of the running server that wait for a restart.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn pending(&self, within: Duration) -> Result<Vec<PendingRestartSetting>, SqlError>;

    /// Each setting that is in force otherwise than the site asks: its name, and a sentence with the reason.
    ///
    /// # Errors
    /// When the server does not answer, or a file cannot be read.
    async fn overridden(&self) -> Result<Vec<(String, String)>, SqlError>;

    /// The certificate that the server serves, after a reload if one of its files for TLS has changed since
    /// the `last` look. `None`: the server has no TLS. While nothing changes, this costs one small
    /// question.
    ///
    /// # Errors
    /// When the server does not answer.
    async fn served(
        &self,
        last: Option<&ServedCertificate>,
        postmaster: &dyn ServerProcess,
    ) -> Result<Option<ServedCertificate>, ChangeError>;

    /// Waits until no other standby of `source` restarts, and until this standby has replayed that `source`
    /// has lowered its settings.
    ///
    /// # Errors
    /// When that takes longer than `within`, or `source` does not answer.
    async fn turn_to_restart(
        &self,
        source: &SourceServer,
        within: Duration,
    ) -> Result<StandbyRestartGuard, SqlError>;

    /// Says whether this is a delayed standby that no role change needs. Its replay then stays behind during
    /// a failover.
    fn keep_delay(&self, keeps: bool);

    /// With clients let in: refuses these roles and databases and no others, and ends their sessions
    /// and the ones that are named.
    ///
    /// # Errors
    /// When that was not done in time.
    async fn shut_out(
        &self,
        refused: &[SyncCommitOverride],
        sessions: &[LoweredSession],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ChangeError>;

    /// Lets the superuser `role` log in on this host, although the server is closed; `None` ends that.
    ///
    /// # Errors
    /// When `role` is no superuser, or the server cannot be told.
    async fn admit(
        &self,
        role: Option<&str>,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ChangeError>;
}
