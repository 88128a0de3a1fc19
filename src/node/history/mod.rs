//! Each coordinator's local sled store of audit records, including those older than the window of
//! recent records in the replicated state.
//!
//! Safety does not depend on this store, but the older records exist only here and in backups.
//! Missing or corrupt records are fetched from the window or from peers, and a store that does not
//! open is moved aside and rebuilt. Records pass through a bounded queue so that `apply` is never
//! delayed; an overflow leaves a gap that is filled later.
//!
//! ```text
//! 1 ......... retention start ......... kept_from ......................... head
//!   deleted by this    deleted earlier, or by a peer:   stored, or missing:
//!   coordinator        fetched if a peer has them       fetched, with a warning
//! ```

mod compact;
#[cfg(test)]
mod formats_tests;
mod gaps;
mod handle;
mod import;
mod store;
#[cfg(test)]
mod tests;
mod writer;

use std::sync::Arc;

use futures::future::BoxFuture;
use regent_core::state::audit::AuditRecord;

pub use gaps::{AuditRecordInventory, AuditRecordRange, records_lost_on_removal};
pub use handle::{AuditRecordPage, History, LocalAuditStoreConfig, LocalAuditStoreStatus};
pub(crate) use import::HistoryImport;
pub(crate) use store::{decode_record, encode_record};

/// Supplies the audit records that the local store lacks.
pub trait MissingAuditRecordSource: Send + Sync + 'static {
    /// Returns the records in `missing` that the replicated state still contains, in order. The
    /// result may be incomplete.
    fn window_records(&self, missing: AuditRecordRange) -> Vec<Arc<AuditRecord>>;

    /// Returns the newest records in `missing` that a peer has, in order. An error gives an empty
    /// result, and the peers are queried again later.
    fn peer_records(&self, missing: AuditRecordRange) -> BoxFuture<'static, Vec<AuditRecord>>;

    /// Returns the record inventory of each peer that responds.
    fn peer_inventories(&self) -> BoxFuture<'static, Vec<AuditRecordInventory>> {
        Box::pin(std::future::ready(Vec::new()))
    }
}
