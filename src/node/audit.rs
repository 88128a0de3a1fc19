//! Exports the audit chain. The newest records come from the window in the replicated state, older
//! ones from this coordinator's history on disk, and missing ones from the other coordinators
//! ([`sources`]).

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use regent_core::state::audit::AuditRecord as Record;
use regent_rpc::convert::audit::record_to_proto;
use regent_rpc::convert::status;
use regent_rpc::pb::v1::{AuditHeadResponse, AuditRecord, ListAuditRequest};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::context::NodeContext;
use crate::history::{AuditRecordRange, History, MissingAuditRecordSource};

pub mod sources;

/// Maximum number of concurrent audit exports on one coordinator. A few already keep the disk busy.
/// The limit also bounds the resources held by stalled readers, because an export has no timeout.
const MAX_EXPORTS: usize = 32;
/// Number of records read from disk at a time. A blocking thread is used for one page and never
/// held for a slow reader, because the same threads copy the state and save snapshots, which
/// `apply` waits for.
const PAGE_RECORDS: usize = 1_000;

/// Retry delay suggested to clients when all export slots are in use. Exports take seconds.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl NodeContext {
    /// Streams the requested audit records, oldest first, as far as this coordinator can obtain
    /// them.
    ///
    /// # Errors
    /// RESOURCE_EXHAUSTED if the limit of concurrent exports is reached. UNAVAILABLE if the export
    /// needs the history on disk and that is closed.
    pub fn list_audit(
        self: &Arc<Self>,
        ask: ListAuditRequest,
    ) -> Result<BoxStream<'static, Result<AuditRecord, Status>>, Status> {
        let (head, window) = {
            let state = self.state.read();
            let records: Vec<Arc<Record>> = state.recent_audit_log().records().cloned().collect();
            (state.recent_audit_log().head().number, records)
        };
        let first = match ask.last {
            0 => ask.from.max(1),
            last => ask.from.max(head.saturating_sub(last) + 1),
        };
        let limit = usize::try_from(ask.limit).ok().filter(|l| *l > 0).unwrap_or(usize::MAX);
        let source = Arc::new(self.audit_record_sources());
        self.audit_exports.begin(self.audit_history.clone(), source, window, first, limit)
    }

    /// Returns the number and hash of the newest audit record, and the oldest record that is
    /// available.
    ///
    /// # Errors
    /// None at present.
    pub fn audit_head(self: &Arc<Self>) -> Result<AuditHeadResponse, Status> {
        let state = self.state.read();
        let head = state.recent_audit_log().head();
        let window = state.recent_audit_log().anchor().number + 1;
        Ok(AuditHeadResponse {
            stamp: Some(self.response_stamp(&state, 0)),
            number: head.number,
            hash: head.hash.to_vec().into(),
            oldest: self
                .audit_history
                .oldest_record_number()
                .map_or(window, |oldest| oldest.min(window)),
            kept_from: self.audit_history.inventory().kept_from.min(window),
        })
    }
}

/// Limits the concurrent audit exports of one coordinator. Clones share the limit.
#[derive(Clone, Debug)]
pub struct AuditExportLimiter {
    slots: Arc<Semaphore>,
}

impl Default for AuditExportLimiter {
    fn default() -> Self {
        Self { slots: Arc::new(Semaphore::new(MAX_EXPORTS)) }
    }
}

impl AuditExportLimiter {
    /// Starts an export of at most `limit` records from `first` on. Older records come from
    /// `history`, which fetches missing ones from `source`, and the newest from `window`. The
    /// export slot is released when the stream ends or is dropped.
    fn begin(
        &self,
        history: History,
        source: Arc<dyn MissingAuditRecordSource>,
        window: Vec<Arc<Record>>,
        first: u64,
        limit: usize,
    ) -> Result<BoxStream<'static, Result<AuditRecord, Status>>, Status> {
        let place = self.slots.clone().try_acquire_owned().map_err(|_| {
            let text = format!(
                "this coordinator is already serving {MAX_EXPORTS} exports of the audit log, \
                 which is the limit"
            );
            status::overloaded(text, RETRY_AFTER)
        })?;
        let window_start = window.first().map_or(u64::MAX, |record| record.number);
        if first < window_start {
            // Fail now, because a client tries another coordinator only before the stream has
            // begun.
            require_open_history(&history, window_start)?;
        }
        let export = AuditExport {
            history,
            source,
            window_start,
            window: window.into_iter(),
            page: Vec::new().into_iter(),
            next: first,
            remaining: limit,
            _place: place,
        };
        // There is no read-ahead beyond the current page: records are looked up when the reader
        // requests them.
        let records = stream::try_unfold(export, |mut export| async move {
            let record = export.next().await?;
            Ok(record.map(|record| (record_to_proto(&record), export)))
        });
        Ok(records.boxed())
    }
}

/// Fails if the history is closed. A closed history appears empty, which an export must not mistake
/// for records that no coordinator has.
fn require_open_history(history: &History, begin: u64) -> Result<(), Status> {
    history.unavailable_reason().map_or(Ok(()), |problem| Err(unreadable(begin, &problem)))
}

fn unreadable(begin: u64, why: &str) -> Status {
    let text = format!("this coordinator cannot read the audit records before {begin} now: {why}");
    status::unavailable(status::rule::STORAGE, text, RETRY_AFTER)
}

/// The state of one running audit export.
struct AuditExport {
    history: History,
    source: Arc<dyn MissingAuditRecordSource>,
    /// Number of the first record in the window when the export began. Earlier records come from
    /// the history.
    window_start: u64,
    window: std::vec::IntoIter<Arc<Record>>,
    page: std::vec::IntoIter<Arc<Record>>,
    /// Number of the next record to export.
    next: u64,
    remaining: usize,
    _place: OwnedSemaphorePermit,
}

impl AuditExport {
    async fn next(&mut self) -> Result<Option<Arc<Record>>, Status> {
        let Some(left) = self.remaining.checked_sub(1) else { return Ok(None) };
        self.remaining = left;
        loop {
            if let Some(record) = self.page.next() {
                self.next = record.number + 1;
                return Ok(Some(record));
            }
            self.next = self.next.max(self.history.retention_start().min(self.window_start));
            if self.next >= self.window_start {
                let next = self.next;
                return Ok(self.window.find(|record| record.number >= next));
            }
            let (page, missing) = self.next_history_page().await?;
            self.page = page.into_iter();
            // Retention may have deleted `next` during the read. The next iteration then skips the
            // deleted records.
            if self.page.len() == 0 && self.next >= self.history.retention_start() {
                // No coordinator has these records. The reader can see the gap from the record
                // numbers.
                self.next = missing.map_or(self.window_start, |gap| gap.last + 1);
            }
        }
    }

    /// Reads the next page from the history, fetching missing records from peers. If the page is
    /// empty, also returns the gap.
    async fn next_history_page(
        &self,
    ) -> Result<(Vec<Arc<Record>>, Option<AuditRecordRange>), Status> {
        loop {
            let (history, next, begin) = (self.history.clone(), self.next, self.window_start);
            require_open_history(&history, begin)?;
            let page = regent_tasks::spawn_blocking(move || history.list(next, PAGE_RECORDS)).await;
            let mut page =
                page.map_err(|_| Status::internal("the stored audit log could not be read"))?;
            page.records.retain(|record| record.number < begin);
            if !page.records.is_empty() {
                return Ok((page.records, None));
            }
            require_open_history(&self.history, begin)?;
            let Some(gap) = page.missing else { return Ok((Vec::new(), None)) };
            let fetched = self.history.fill_gap(gap, self.source.as_ref()).await;
            if !self.history.flush_async().await {
                return Err(unreadable(
                    begin,
                    "writing the records to this coordinator's disk timed out",
                ));
            }
            require_open_history(&self.history, begin)?;
            // The history's write queue, or a concurrent fetch, may have supplied the records
            // meanwhile.
            let is_still_missing = |it: &AuditRecordRange| (it.first..=it.last).contains(&next);
            if fetched == 0
                && let Some(gap) =
                    self.history.inventory().missing.into_iter().find(is_still_missing)
            {
                // Find out whether the records were deleted or lost, because the reader will ask
                // next.
                self.history.apply_peer_deletions(self.source.as_ref()).await;
                return Ok((Vec::new(), Some(gap)));
            }
        }
    }
}

#[cfg(test)]
mod tests;
