//! Keeps the stream from the other site as the log wants it. A new hearing ends the work on the old one.

use std::time::Duration;

use regent_core::id::Epoch;
use regent_core::site::judge::reportable;
use regent_core::site::{Fact, Hearing, Source};
use regent_engine::{Lane, SiteError, SiteSession};
use regent_rpc::backoff::Backoff;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::Member;

/// The first pause after a failure. A new primary of the other site lets no one in for about so long.
const AGAIN: Duration = Duration::from_millis(50);
/// The longest pauses: after a failed attachment, and after a failed refill, which loads the other site.
const AGAIN_AT_MOST: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(30)];
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Without a beat for so long, the slot at the other site is looked at again.
const DOUBT_AFTER: Duration = Duration::from_secs(2);
/// The trailing slot moves at every tenth look: each move decodes the WAL since the oldest open transaction.
const TRAIL_EVERY: u32 = 10;
/// It moves at each of so many first looks, so that standbys soon get their copies.
const YOUNG: u32 = 10;

impl Member {
    pub(super) async fn hear(
        &self,
        role: Epoch,
        database: &str,
        mut hearings: watch::Receiver<Hearing>,
    ) {
        loop {
            let hearing = hearings.borrow_and_update().clone();
            self.note(|known| (known.attached, known.heard) = (None, None));
            tokio::select! {
                biased;
                _ = hearings.changed() => {}
                () = self.keep(role, database, &hearing) => {}
            }
        }
    }

    /// Works until the hearing ends with a fact, and then waits for the next hearing.
    async fn keep(&self, role: Epoch, database: &str, hearing: &Hearing) {
        let (mut failures, is_refill) = (0_u32, matches!(hearing, Hearing::Refill { .. }));
        let fact = loop {
            let began = Instant::now();
            let error = match self.attempt(role, database, hearing).await {
                Ok(Some(fact)) => break fact,
                Ok(None) => return std::future::pending().await,
                Err(error) => reportable(&error.to_string()),
            };
            if self.known.lock().stream_says != error {
                tracing::warn!(
                    error,
                    is_refill,
                    "cannot receive the other site's changes; trying again"
                );
            }
            // A refill that cannot even begin costs the other site nothing.
            let most = AGAIN_AT_MOST[usize::from(is_refill && began.elapsed() > LOOK_EVERY)];
            self.note(|known| (known.attached, known.stream_says) = (None, error));
            failures = failures.saturating_add(1);
            sleep(Backoff::new(AGAIN, most).after(failures)).await;
        };
        if let Fact::Refilled { id, row_count } = &fact {
            tracing::info!(
                fact = "refilled",
                %id,
                row_count,
                "finished reloading the other site's partitions (refill)"
            );
        } else if let Fact::Broken { why, both } = &fact {
            tracing::info!(
                fact = "broken",
                why,
                both,
                "replication from the other site is broken; its partitions must be reloaded \
                 (refill)"
            );
        }
        self.note(|known| (known.attached, known.heard) = (None, Some((hearing.clone(), fact))));
        std::future::pending().await
    }

    async fn attempt(
        &self,
        role: Epoch,
        database: &str,
        hearing: &Hearing,
    ) -> Result<Option<Fact>, SiteError> {
        let open = async {
            let session = self.site.open(database, Lane::Stream).await?;
            session.ok_or_else(|| {
                SiteError::Unfit(format!(
                    "database {database} is not set up as a site of an \
                    active-active pair"
                ))
            })
        };
        match hearing {
            Hearing::Nothing => Ok(None),
            Hearing::From(source) => self.listen(&*open.await?, role, source).await.map(Some),
            Hearing::Refill { id, source, values } => {
                let progress = |table: &str, row_count: u64| {
                    tracing::info!(
                        table,
                        row_count,
                        "reloading the rows that the other site owns (a refill); starting the \
                         next table"
                    );
                    self.known.lock().stream_says =
                        format!("loaded {row_count} rows; the next table is {table}");
                };
                let row_count =
                    open.await?.refill(role, source, values.as_deref(), &progress).await?;
                self.note(|known| (known.beaten, known.stream) = (Some(Instant::now()), None));
                Ok(Some(Fact::Refilled { id: *id, row_count }))
            }
        }
    }

    /// Returns when only a refill helps.
    async fn listen(
        &self,
        session: &dyn SiteSession,
        role: Epoch,
        source: &Source,
    ) -> Result<Fact, SiteError> {
        let mut looks = 0;
        loop {
            if let Some(broken) = session.attach(role, source).await? {
                return Ok(broken);
            }
            self.note(|known| {
                known.attached.get_or_insert((source.epoch, Instant::now()));
                known.stream_says.clear();
            });
            loop {
                sleep(LOOK_EVERY).await;
                let is_silent =
                    self.known.lock().beaten.is_none_or(|at| at.elapsed() >= DOUBT_AFTER);
                let is_stopped = !session.listens().await?;
                if is_stopped {
                    self.known.lock().stopped = Some(Instant::now());
                }
                if is_silent || is_stopped {
                    break;
                }
                looks += 1;
                if looks <= YOUNG || looks % TRAIL_EVERY == 0 {
                    session.trail(role, source).await?;
                }
            }
        }
    }
}
