//! Keeps the stream from the other site as the log wants it. A new hearing ends the work on the old one.

use std::time::Duration;

use regent_core::id::Epoch;
use regent_core::site::checks::sanitize_report_text;
use regent_core::site::{PeerPrimary, SiteFact, SubscriptionState};
use regent_engine::{SiteError, SiteSession, SiteSessionPurpose};
use regent_rpc::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::SiteMember;

/// The first pause after a failure. A new primary of the other site lets no one in for about so long.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
/// The longest pauses: after a failed attachment, and after a failed refill, which loads the other site.
const MAX_RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Without a beat for so long, the slot at the other site is looked at again.
const RECHECK_SLOT_AFTER: Duration = Duration::from_secs(2);
/// The trailing slot moves at every tenth look: each move decodes the WAL since the oldest open transaction.
const CHECKS_PER_SLOT_ADVANCE: u32 = 10;
/// It moves at each of so many first looks, so that standbys soon get their copies.
const INITIAL_SLOT_ADVANCES: u32 = 10;

impl SiteMember {
    pub(super) async fn run_subscription(
        &self,
        role: Epoch,
        database: &str,
        mut subscriptions: watch::Receiver<SubscriptionState>,
    ) {
        loop {
            let subscription = subscriptions.borrow_and_update().clone();
            self.update_findings(|known| (known.attached, known.ended_subscription) = (None, None));
            tokio::select! {
                biased;
                _ = subscriptions.changed() => {}
                () = self.maintain_subscription(role, database, &subscription) => {}
            }
        }
    }

    /// Works until the hearing ends with a fact, and then waits for the next hearing.
    async fn maintain_subscription(
        &self,
        role: Epoch,
        database: &str,
        subscription: &SubscriptionState,
    ) {
        let (mut failures, is_refill) =
            (0_u32, matches!(subscription, SubscriptionState::Refill { .. }));
        let fact = loop {
            let began = Instant::now();
            let error = match self.attempt(role, database, subscription).await {
                Ok(Some(fact)) => break fact,
                Ok(None) => return std::future::pending().await,
                Err(error) => sanitize_report_text(&error.to_string()),
            };
            if self.findings.lock().stream_detail != error {
                tracing::warn!(
                    error,
                    is_refill,
                    "cannot receive the other site's changes; trying again"
                );
            }
            // A refill that cannot even begin costs the other site nothing.
            let most = MAX_RETRY_DELAYS[usize::from(is_refill && began.elapsed() > CHECK_INTERVAL)];
            self.update_findings(|known| (known.attached, known.stream_detail) = (None, error));
            failures = failures.saturating_add(1);
            sleep(Backoff::new(MIN_RETRY_DELAY, most).delay_after(failures)).await;
        };
        if let SiteFact::Refilled { id, row_count } = &fact {
            tracing::info!(
                fact = "refilled",
                %id,
                row_count,
                "finished reloading the other site's partitions (refill)"
            );
        } else if let SiteFact::Broken { why, both } = &fact {
            tracing::info!(
                fact = "broken",
                why,
                both,
                "replication from the other site is broken; its partitions must be reloaded \
                 (refill)"
            );
        }
        self.update_findings(|known| {
            (known.attached, known.ended_subscription) = (None, Some((subscription.clone(), fact)))
        });
        std::future::pending().await
    }

    async fn attempt(
        &self,
        role: Epoch,
        database: &str,
        subscription: &SubscriptionState,
    ) -> Result<Option<SiteFact>, SiteError> {
        let open = async {
            let session = self.site.open(database, SiteSessionPurpose::Stream).await?;
            session.ok_or_else(|| {
                SiteError::Unfit(format!(
                    "database {database} is not set up as a site of an \
                    active-active pair"
                ))
            })
        };
        match subscription {
            SubscriptionState::Nothing => Ok(None),
            SubscriptionState::From(source) => {
                self.subscribe_until_broken(&*open.await?, role, source).await.map(Some)
            }
            SubscriptionState::Refill { id, source, values } => {
                let progress = |table: &str, row_count: u64| {
                    tracing::info!(
                        table,
                        row_count,
                        "reloading the rows that the other site owns (a refill); starting the \
                         next table"
                    );
                    self.findings.lock().stream_detail =
                        format!("loaded {row_count} rows; the next table is {table}");
                };
                let row_count =
                    open.await?.refill(role, source, values.as_deref(), &progress).await?;
                self.update_findings(|known| {
                    (known.last_heartbeat_at, known.stream) = (Some(Instant::now()), None)
                });
                Ok(Some(SiteFact::Refilled { id: *id, row_count }))
            }
        }
    }

    /// Returns when only a refill helps.
    async fn subscribe_until_broken(
        &self,
        session: &dyn SiteSession,
        role: Epoch,
        source: &PeerPrimary,
    ) -> Result<SiteFact, SiteError> {
        let mut check_count = 0;
        loop {
            if let Some(broken) = session.attach(role, source).await? {
                return Ok(broken);
            }
            self.update_findings(|known| {
                known.attached.get_or_insert((source.epoch, Instant::now()));
                known.stream_detail.clear();
            });
            loop {
                sleep(CHECK_INTERVAL).await;
                let is_silent = self
                    .findings
                    .lock()
                    .last_heartbeat_at
                    .is_none_or(|at| at.elapsed() >= RECHECK_SLOT_AFTER);
                let is_stopped = !session.is_subscribed().await?;
                if is_stopped {
                    self.findings.lock().stopped_at = Some(Instant::now());
                }
                if is_silent || is_stopped {
                    break;
                }
                check_count += 1;
                if check_count <= INITIAL_SLOT_ADVANCES
                    || check_count % CHECKS_PER_SLOT_ADVANCE == 0
                {
                    session.advance_trailing_slot(role, source).await?;
                }
            }
        }
    }
}
