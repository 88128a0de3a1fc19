//! Keeps `catalog.json` in force on the primary (docs/adr/0046).

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::role::condition::ConditionKind;
use regent_core::role::observe::Run;
use regent_engine::ChangeError;
use regent_engine::postgres::{Catalog, Postgres};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};

use crate::beat::Beat;
use crate::cutover::Situation;
use crate::guard::Guard;
use crate::report::Report;
use crate::status::Page;

/// Beside `postgres.passfile_source`.
pub(crate) const FILE: &str = "catalog.json";
/// Between two reads of the file.
const LOOK: Duration = Duration::from_secs(2);
/// A new primary first serves the clients that come back.
const SETTLE: Duration = Duration::from_millis(500);
/// Between two comparisons with an unchanged file, which undo changes by hand.
const AGAIN: Duration = Duration::from_secs(300);
/// The same after a refusal. A `DROP DATABASE` that fails keeps new sessions out for 5 s.
const AFTER_REFUSAL: Duration = Duration::from_secs(20);

pub(crate) struct Keeper {
    pub postgres: Arc<Postgres>,
    pub guard: Guard,
    pub file: PathBuf,
    pub beat: Beat,
    pub page: Arc<Mutex<Page>>,
    pub reports: mpsc::UnboundedSender<Report>,
}

impl Keeper {
    /// Runs until the agent ends. Each new primary compares at once: it may have restored data.
    pub async fn run(self, mut situation: watch::Receiver<Situation>) {
        loop {
            let run = situation.borrow().serves_as;
            self.page.lock().major = run.map(|_| self.postgres.programs().version);
            tokio::select! {
                () = self.keep(), if run == Some(Run::Primary) => {}
                changed = situation.wait_for(|now| now.serves_as != run) => if changed.is_err() {
                    return;
                }
            }
            self.tell(None, None);
        }
    }

    fn tell(&self, in_force: Option<String>, refusal: Option<String>) {
        self.page.lock().catalog = in_force;
        let _ = self.reports.send(Report::Condition(ConditionKind::CatalogDiffers, refusal));
    }

    async fn keep(&self) {
        sleep(SETTLE).await;
        let mut compared: Option<(Vec<u8>, Instant)> = None;
        loop {
            let is_due = |bytes: &Vec<u8>| {
                compared.as_ref().is_none_or(|(old, at)| old != bytes || *at <= Instant::now())
            };
            if let Some(bytes) = tokio::fs::read(&self.file).await.ok().filter(is_due) {
                compared = self.compare(&bytes).await.map(|pause| (bytes, Instant::now() + pause));
            }
            self.beat.pause(LOOK).await;
        }
    }

    /// Returns the time until the next comparison. `None`: the server could not be asked.
    async fn compare(&self, bytes: &[u8]) -> Option<Duration> {
        let refusal = match serde_json::from_slice::<Catalog>(bytes) {
            // The error's own text may quote a password.
            Err(error) => format!("{FILE} is not valid at column {}", error.column()),
            Ok(catalog) => match self.postgres.keep_catalog(&catalog, &self.guard).await {
                Ok(Some(refusals)) if refusals.is_empty() => {
                    self.tell(Some(catalog.id), None);
                    return Some(AGAIN);
                }
                Ok(refusals) => refusals?.join("; "),
                Err(ChangeError::Sql(error)) if error.answer().is_some() => error.words(),
                Err(error @ ChangeError::Disk(_)) => error.to_string(),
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
        self.tell(None, Some(refusal));
        Some(AFTER_REFUSAL)
    }
}
