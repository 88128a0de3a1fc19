//! Executes the steps that control client access to PostgreSQL: admitting and rejecting clients,
//! disconnecting readers, and blocking sessions that lower `synchronous_commit`.

use std::time::Duration;

use regent_core::agent::{RequiredClientLockout, StepResult};

use super::{QUICK_STEP_TIMEOUT, StepExecutor};
use crate::step_error::{StepError, failed};

/// Timeout for disconnecting readers before a promotion. This needs several logins, which are slow
/// on a busy host. After a timeout the server is killed, and crash recovery is slow on such a host
/// too.
const DISCONNECT_READERS_TIMEOUT: Duration = Duration::from_secs(2);

impl StepExecutor {
    pub(super) async fn admit_clients(&self) -> Result<StepResult, StepError> {
        let refused = self.input.sync_commit_enforcement.refused.clone();
        let opened =
            self.engine.open_clients(&refused, &self.guard, self.login_step_timeout()).await;
        opened.map_err(failed("opening the server to clients"))?;
        Ok(StepResult::Opened(refused))
    }

    pub(super) async fn allow_logins(&self) -> Result<StepResult, StepError> {
        let greeted = self.engine.allow_logins_only(&self.guard, self.login_step_timeout()).await;
        greeted.map_err(failed("allowing client logins"))?;
        tracing::info!(
            "clients can log in, but their reads are refused until this standby is streaming"
        );
        Ok(StepResult::Greeted)
    }

    pub(super) async fn block_unsafe_sessions(&self) -> Result<StepResult, StepError> {
        let RequiredClientLockout { refused, sessions_to_terminate } =
            self.input.sync_commit_enforcement.clone();
        let done = self
            .engine
            .shut_out(&refused, &sessions_to_terminate, &self.guard, QUICK_STEP_TIMEOUT)
            .await;
        done.map_err(failed("blocking sessions that lower synchronous_commit"))?;
        for one in &refused {
            let (value, role, database) = (&one.value, &one.role, &one.database);
            tracing::warn!(
                value,
                role,
                database,
                "a role or database is configured with a synchronous_commit so low that a \
                 failover could lose commits; refusing logins for that role or database"
            );
        }
        for one in &sessions_to_terminate {
            let (value, role, pid) = (&one.value, &one.role, one.pid);
            tracing::warn!(
                value,
                role,
                pid,
                "a session lowers synchronous_commit; terminated the session"
            );
        }
        Ok(StepResult::ShutOut(refused))
    }

    pub(super) async fn reject_clients(&self) -> Result<StepResult, StepError> {
        let closed = self.engine.close_clients(&self.guard, QUICK_STEP_TIMEOUT).await;
        closed.map_err(failed("closing the server to clients"))?;
        Ok(StepResult::Closed)
    }

    /// Disconnects a standby's readers before its promotion. If that fails, kills the server, so
    /// that the promotion does not wait for them.
    pub(super) async fn disconnect_readers(&self) -> Result<StepResult, StepError> {
        match self.engine.close_clients(&self.guard, DISCONNECT_READERS_TIMEOUT).await {
            Ok(()) => Ok(StepResult::Closed),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot disconnect this standby's read sessions before promoting it; killing \
                     PostgreSQL and restarting it with client logins blocked"
                );
                self.kill().await
            }
        }
    }
}
