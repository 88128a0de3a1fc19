//! Runs on the Raft leader, and merges the lease renewals that all coordinators sent within half a
//! commit tick into one log entry.
//!
//! The merger has no state that must survive. If the leader changes, each waiting batch fails, and
//! the coordinator that serves the clients' streams handles the failure.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use regent_core::command::RenewalWithReport;
use regent_core::limits::MAX_RENEWALS_PER_ENTRY;
use regent_core::reply::RenewalOutcome;
use tokio::sync::{Semaphore, oneshot};

use super::tick::{BatchTimer, RenewalUrgency};
use super::{RenewError, dedup_renewals, superseded_outcome};
use crate::http::metrics::Metrics;
use crate::runtime::background_tasks::BackgroundTasks;

/// Maximum number of renewals waiting to be merged: ten full entries. Beyond that the Raft log is
/// falling behind, and refusing a batch lets its sender merge it with newer renewals.
const MAX_WAITING: usize = 10 * MAX_RENEWALS_PER_ENTRY;
const MAX_ENTRIES_IN_FLIGHT: usize = 16;

/// Proposes Raft log entries that contain lease renewals, on this coordinator.
pub trait RenewalEntryProposer: Send + Sync + 'static {
    /// Returns one outcome per renewal, in order, once the entry is applied.
    fn propose_renewals(
        &self,
        renewals: Vec<RenewalWithReport>,
        deadline: Duration,
    ) -> BoxFuture<'static, Result<Vec<RenewalOutcome>, RenewError>>;
}

type BatchOutcomes = Result<Vec<RenewalOutcome>, RenewError>;

struct WaitingBatch {
    renewals: Vec<RenewalWithReport>,
    deadline: Instant,
    reply_sender: oneshot::Sender<BatchOutcomes>,
}

/// A cloneable handle to the task that merges renewal batches on the Raft leader.
#[derive(Clone)]
pub struct RenewalMerger {
    shared: Arc<MergerState>,
}

struct MergerState {
    proposer: Arc<dyn RenewalEntryProposer>,
    window: Duration,
    metrics: Arc<Metrics>,
    queue: Mutex<(Vec<WaitingBatch>, usize)>,
    tick: Arc<BatchTimer>,
}

impl RenewalMerger {
    /// Starts the merge loop on the current tokio runtime. `window` should come from
    /// [`super::renewal_batch_window`].
    pub fn start(
        window: Duration,
        proposer: Arc<dyn RenewalEntryProposer>,
        metrics: Arc<Metrics>,
        duties: &BackgroundTasks,
    ) -> Self {
        let queue = Mutex::default();
        let shared =
            Arc::new(MergerState { proposer, window, metrics, queue, tick: Arc::default() });
        duties.spawn("merged renewals", run(Arc::downgrade(&shared)));
        Self { shared }
    }

    /// Submits one coordinator's batch. Returns the outcomes in order once they are committed and
    /// applied.
    ///
    /// # Errors
    /// [`RenewError::NotProposed`] if too many renewals are waiting or `deadline` passed before the
    /// proposal. Errors of the proposer are passed on.
    pub async fn submit(
        &self,
        renewals: Vec<RenewalWithReport>,
        deadline: Duration,
    ) -> BatchOutcomes {
        if renewals.is_empty() {
            return Ok(Vec::new());
        }
        let (reply_sender, answered) = oneshot::channel();
        let urgency = self.shared.tick.urgency(&renewals, RenewalUrgency::Usual);
        {
            let mut queue = self.shared.queue.lock();
            if queue.1 + renewals.len() > MAX_WAITING {
                return Err(RenewError::NotProposed(format!(
                    "{} lease renewals are already waiting",
                    queue.1
                )));
            }
            queue.1 += renewals.len();
            queue.0.push(WaitingBatch {
                renewals,
                deadline: Instant::now() + deadline,
                reply_sender,
            });
        }
        self.shared.tick.notify_queued(urgency);
        let gone =
            || Err(RenewError::Unknown("the task that batches lease renewals has stopped".into()));
        answered.await.unwrap_or_else(|_| gone())
    }
}

async fn run(merger: Weak<MergerState>) {
    let under_way = Arc::new(Semaphore::new(MAX_ENTRIES_IN_FLIGHT));
    while let Some((tick, window)) = merger.upgrade().map(|it| (it.tick.clone(), it.window)) {
        tick.wait_until_due(window, || window).await;
        let Ok(permit) = under_way.clone().acquire_owned().await else { return };
        let Some(shared) = merger.upgrade() else { return };
        let waiting = {
            let mut queue = shared.queue.lock();
            queue.1 = 0;
            std::mem::take(&mut queue.0)
        };
        regent_tasks::spawn(async move {
            shared.commit(waiting).await;
            drop(permit);
        });
    }
}

/// The origin of a renewal: the index of its batch, and its index within that batch.
type BatchPosition = (usize, usize);

/// One renewal to be committed.
struct MergedRenewal {
    renewal: RenewalWithReport,
    origin: BatchPosition,
    /// The origins of the renewals that this renewal superseded.
    superseded: Vec<BatchPosition>,
}

impl Drop for MergerState {
    /// Wakes the loop, which then ends.
    fn drop(&mut self) {
        self.tick.notify_queued(RenewalUrgency::AtOnce);
    }
}

impl MergerState {
    async fn commit(&self, waiting: Vec<WaitingBatch>) {
        let now = Instant::now();
        let (waiting, late): (Vec<_>, Vec<_>) = waiting.into_iter().partition(|w| w.deadline > now);
        for late in late {
            // By the stale renewal rule (C5) these renewals can no longer extend a lease, so they
            // are not proposed.
            let _ = late.reply_sender.send(Err(RenewError::NotProposed(
                "the lease renewal waited too long in the queue, so it was not submitted".into(),
            )));
        }
        let Some(until) = waiting.iter().map(|w| w.deadline).min() else { return };
        let mut outcomes: Vec<Vec<RenewalOutcome>> = Vec::with_capacity(waiting.len());
        let mut all = Vec::with_capacity(waiting.iter().map(|w| w.renewals.len()).sum());
        for (batch, w) in waiting.iter().enumerate() {
            outcomes.push(vec![RenewalOutcome::SessionGone; w.renewals.len()]);
            let renewals = w.renewals.iter().enumerate();
            all.extend(renewals.map(|(place, renewal)| MergedRenewal {
                renewal: renewal.clone(),
                origin: (batch, place),
                superseded: Vec::new(),
            }));
        }
        let merged = dedup_renewals(
            all,
            |merged| &merged.renewal.renewal,
            |superseded, kept| kept.superseded.push(superseded.origin),
        );
        let entries = merged.chunks(MAX_RENEWALS_PER_ENTRY).map(|chunk| {
            self.metrics.renewals_per_entry.observe(chunk.len());
            let renewals: Vec<RenewalWithReport> =
                chunk.iter().map(|merged| merged.renewal.clone()).collect();
            self.proposer.propose_renewals(renewals, until.saturating_duration_since(now))
        });
        let answers = futures::future::join_all(entries).await;
        let mut failed: Vec<Option<RenewError>> = waiting.iter().map(|_| None).collect();
        for (chunk, answer) in merged.chunks(MAX_RENEWALS_PER_ENTRY).zip(answers) {
            let answer = match answer {
                Ok(got) if got.len() == chunk.len() => Ok(got),
                Ok(got) => Err(RenewError::Unknown(format!(
                    "internal error: unexpected number of lease renewal results: {}",
                    got.len()
                ))),
                Err(error) => Err(error),
            };
            for (at, MergedRenewal { origin, superseded, .. }) in chunk.iter().enumerate() {
                match &answer {
                    Ok(got) => {
                        outcomes[origin.0][origin.1] = got[at];
                        for (batch, place) in superseded {
                            outcomes[*batch][*place] = superseded_outcome(got[at]);
                        }
                    }
                    Err(error) => {
                        for (batch, _) in std::iter::once(origin).chain(superseded) {
                            keep_worst_error(&mut failed[*batch], error);
                        }
                    }
                }
            }
        }
        for ((w, outcomes), failed) in waiting.into_iter().zip(outcomes).zip(failed) {
            // The caller may have timed out, and then no longer needs the outcomes.
            let _ = w.reply_sender.send(failed.map_or(Ok(outcomes), Err));
        }
    }
}

/// Records an error for a batch that may span several entries. `Unknown` takes precedence, because
/// part of the batch may then be in the Raft log.
fn keep_worst_error(have: &mut Option<RenewError>, new: &RenewError) {
    if !matches!(have, Some(RenewError::Unknown(_))) {
        *have = Some(new.clone());
    }
}
