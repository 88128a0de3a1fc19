//! The capability to validate and apply a server's settings, TLS certificates and access rules.

use std::time::Duration;

use async_trait::async_trait;

use super::probes::ServedCertificate;
use crate::checks::{ConfigReview, PendingRestartSetting};
use crate::engine::{ServerProcess, StandbyRestartGuard};
use crate::error::{DiskError, ServerChangeError, SqlError};
use crate::facts::{SyncCommitBypassSession, SyncCommitOverride};
use crate::orders::{CopySourceServer, DeclaredSettings};

/// The settings, certificates and access rules of a server.
#[async_trait]
pub trait ServerSettings: Send + Sync {
    /// Finds configuration problems that would affect a start, a reload or a role change. Unless
    /// `anew` is set, the result is cached while nothing changes.
    ///
    /// # Errors
    /// The PostgreSQL programs cannot be run.
    async fn review(&self, anew: bool) -> Result<ConfigReview, DiskError>;

    /// Validates settings without applying them. Returns each one that PostgreSQL would reject, as
    /// a parameter name or `access[N]`, with the reason.
    ///
    /// # Errors
    /// The PostgreSQL programs cannot be run.
    async fn judge_settings(
        &self,
        desired: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError>;

    /// Applies the service's declared settings, as far as possible without a restart. If PostgreSQL
    /// rejects any, they are returned and the current settings stay in effect. `postmaster` is
    /// `None` if the server is not running.
    ///
    /// # Errors
    /// The settings cannot be written, or the server cannot be reloaded.
    async fn declare(
        &self,
        desired: DeclaredSettings,
        postmaster: Option<&dyn ServerProcess>,
    ) -> Result<Vec<(String, String)>, ServerChangeError>;

    /// The settings of the running server that wait for a restart.
    ///
    /// # Errors
    /// No answer within `within`.
    async fn pending(&self, within: Duration) -> Result<Vec<PendingRestartSetting>, SqlError>;

    /// Returns the name of each setting whose effective value differs from the configured one, with
    /// an explanation.
    ///
    /// # Errors
    /// The server does not respond, or a file cannot be read.
    async fn overridden(&self) -> Result<Vec<(String, String)>, SqlError>;

    /// Returns the TLS certificate that the server presents, or `None` if it does not use TLS. The
    /// server is first reloaded if a TLS file has changed since the `last` check. If nothing has
    /// changed, this costs one small query.
    ///
    /// # Errors
    /// The server does not respond.
    async fn served(
        &self,
        last: Option<&ServedCertificate>,
        postmaster: &dyn ServerProcess,
    ) -> Result<Option<ServedCertificate>, ServerChangeError>;

    /// Acquires the lock for restarting this standby. Waits until no other standby of `source` is
    /// restarting, and until this one has replayed the lowering of `source`'s settings.
    ///
    /// # Errors
    /// That takes longer than `within`, or `source` does not respond.
    async fn turn_to_restart(
        &self,
        source: &CopySourceServer,
        within: Duration,
    ) -> Result<StandbyRestartGuard, SqlError>;

    /// Sets whether this delayed standby keeps its replay delay during a failover, which it can if
    /// no role change needs it.
    fn keep_delay(&self, keeps: bool);

    /// On a server that admits clients, blocks exactly the roles and databases in `refused`. It
    /// terminates their sessions and those in `sessions`.
    ///
    /// # Errors
    /// The change does not take effect in time.
    async fn shut_out(
        &self,
        refused: &[SyncCommitOverride],
        sessions: &[SyncCommitBypassSession],
        postmaster: &dyn ServerProcess,
        within: Duration,
    ) -> Result<(), ServerChangeError>;

    /// Lets the superuser `role` log in locally while the server rejects other clients. `None`
    /// revokes this exception.
    ///
    /// # Errors
    /// `role` is not a superuser, or the server cannot be reloaded.
    async fn admit(
        &self,
        role: Option<&str>,
        postmaster: &dyn ServerProcess,
    ) -> Result<(), ServerChangeError>;
}
