//! Keeps the roles and databases that `catalog.json` declares applied on the primary
//! (docs/adr/0046).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::ServerRunState;
use regent_engine::ServerChangeError;
use regent_engine::postgres::{DeclaredCatalog, Postgres, RemovedPrivilege};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::guard::FencerHandle;
use crate::postgres::cutover::CutoverInput;
use crate::report::TaskReport;
use crate::status::StatusPage;
use crate::ticker::Ticker;

/// Name of the catalog file, which is in the same directory as `postgres.passfile_source`.
pub(crate) const FILE: &str = "catalog.json";
/// Interval between reads of the catalog file.
const FILE_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Delay after a promotion, so that the new primary first serves the reconnecting clients.
const PROMOTION_DELAY: Duration = Duration::from_millis(500);
/// Interval at which an unchanged catalog is applied again, to undo manual changes.
const RECONCILE_INTERVAL: Duration = Duration::from_secs(300);
/// Retry delay after the catalog was refused. It is long because a failing
/// `DROP DATABASE` blocks new sessions for 5 s.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(20);

pub(crate) struct CatalogReconciler {
    pub postgres: Arc<Postgres>,
    pub guard: FencerHandle,
    pub file: PathBuf,
    pub ticker: Ticker,
    pub page: Arc<Mutex<StatusPage>>,
    pub reports: mpsc::UnboundedSender<TaskReport>,
}

impl CatalogReconciler {
    /// Runs until the agent exits. Each new primary reconciles right away, because its data may
    /// have been restored.
    pub async fn run(self, mut situation: watch::Receiver<CutoverInput>) {
        loop {
            let run = situation.borrow().serves_as;
            self.page.lock().major_version = run.map(|_| self.postgres.programs().version);
            tokio::select! {
                () = self.reconcile_forever(), if run == Some(ServerRunState::Primary) => {}
                changed = situation.wait_for(|now| now.serves_as != run) => if changed.is_err() {
                    return;
                }
            }
            self.publish_result(None, None);
        }
    }

    fn publish_result(&self, in_force: Option<String>, refusal: Option<String>) {
        self.page.lock().catalog = in_force;
        let _ = self.reports.send(TaskReport::Condition(ConditionKind::CatalogDiffers, refusal));
    }

    async fn reconcile_forever(&self) {
        sleep(PROMOTION_DELAY).await;
        let mut compared: Option<(Vec<u8>, Instant)> = None;
        loop {
            let is_due = |bytes: &Vec<u8>| {
                compared.as_ref().is_none_or(|(old, at)| old != bytes || *at <= Instant::now())
            };
            if let Some(bytes) = tokio::fs::read(&self.file).await.ok().filter(is_due) {
                compared =
                    self.reconcile(&bytes).await.map(|pause| (bytes, Instant::now() + pause));
            }
            self.ticker.sleep_aligned(FILE_POLL_INTERVAL).await;
        }
    }

    /// Applies the catalog, and publishes each privilege that a role has lost.
    async fn apply(
        &self,
        catalog: &DeclaredCatalog,
    ) -> Result<Option<Vec<String>>, ServerChangeError> {
        let mut removed = Vec::new();
        let result = self.postgres.reconcile_catalog(catalog, &self.guard, &mut removed).await;
        let now_s = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        for RemovedPrivilege { role, privilege } in removed {
            tracing::warn!(
                role,
                privilege,
                "removed a privilege that is not declared for the role"
            );
            self.page.lock().removed_privileges.insert((role, privilege), now_s);
        }
        result
    }

    /// Applies the catalog, and returns the delay until the next attempt. Returns `None` if the
    /// server could not be queried.
    async fn reconcile(&self, bytes: &[u8]) -> Option<Duration> {
        let refusal = match serde_json::from_slice::<DeclaredCatalog>(bytes) {
            // Do not include the parser's message, because it may quote a password.
            Err(error) => format!("{FILE} is not valid at column {}", error.column()),
            Ok(catalog) => match self.apply(&catalog).await {
                Ok(Some(refusals)) if refusals.is_empty() => {
                    self.publish_result(Some(catalog.id), None);
                    return Some(RECONCILE_INTERVAL);
                }
                Ok(refusals) => refusals?.join("; "),
                Err(ServerChangeError::Sql(error)) if error.login_rejection().is_some() => {
                    error.server_message()
                }
                Err(error @ ServerChangeError::Disk(_)) => error.to_string(),
                Err(error) => {
                    tracing::debug!(
                        %error,
                        "cannot compare the declared roles and databases with the server's; \
                         trying again"
                    );
                    return None;
                }
            },
        };
        tracing::warn!(refusal, "cannot apply the declared roles and databases; trying again");
        self.publish_result(None, Some(refusal));
        Some(REFUSAL_RETRY_DELAY)
    }
}
