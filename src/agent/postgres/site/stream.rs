//! Keeps the logical subscription to the other site (the other half of an active-active pair) in
//! the state that the Raft log requests. A new subscription state aborts the work on the previous
//! one.

use std::time::Duration;

use regent_core::id::Epoch;
use regent_core::site::checks::sanitize_report_text;
use regent_core::site::{PeerSitePrimary, SiteReportItem, SubscriptionState};
use regent_engine::{SiteError, SiteSession, SiteSessionPurpose};
use regent_rpc::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::SiteMember;

/// First retry delay after a failure. A new primary of the other site refuses logins for about this
/// long.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Longest retry delays: after a failed attempt to subscribe, and after a failed reload, which puts
/// load on the other site.
const MAX_RETRY_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this long without a heartbeat, the replication slot at the other site is checked again.
const RECHECK_SLOT_AFTER: Duration = Duration::from_secs(2);
/// The trailing slot advances only once in this many checks, because each advance decodes the WAL
/// since the oldest open transaction.
const CHECKS_PER_SLOT_ADVANCE: u32 = 10;
/// The trailing slot advances at each of this many initial checks, so that standbys get their
/// copies of it soon.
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

    /// Maintains one subscription state, retrying on errors, until replication breaks or the reload
    /// finishes. Then waits to be cancelled.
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
            // Retry a reload quickly if it failed right at the start, because that put no load on
            // the other site.
            let most = MAX_RETRY_DELAYS[usize::from(is_refill && began.elapsed() > CHECK_INTERVAL)];
            self.update_findings(|known| (known.attached, known.stream_detail) = (None, error));
            failures = failures.saturating_add(1);
            sleep(Backoff::new(MIN_RETRY_DELAY, most).delay_after(failures)).await;
        };
        if let SiteReportItem::Refilled { id, row_count } = &fact {
            tracing::info!(
                fact = "refilled",
                %id,
                row_count,
                "finished reloading the other site's partitions (refill)"
            );
        } else if let SiteReportItem::Broken { why, both } = &fact {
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
    ) -> Result<Option<SiteReportItem>, SiteError> {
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
                Ok(Some(SiteReportItem::Refilled { id: *id, row_count }))
            }
        }
    }

    /// Keeps the subscription running. Returns when replication is broken so that only a reload can
    /// repair it.
    async fn subscribe_until_broken(
        &self,
        session: &dyn SiteSession,
        role: Epoch,
        source: &PeerSitePrimary,
    ) -> Result<SiteReportItem, SiteError> {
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
