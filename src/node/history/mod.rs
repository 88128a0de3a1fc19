//! The audit records that outgrew the replicated window, in a sled store on each node.
//!
//! Safety does not depend on this store, but records beyond the window exist only here and in backups. A
//! node fills its store from the window and from its peers. A record that does not verify counts as
//! missing. A store that does not open is set aside, and the node fills a new one.
//!
//! The history must never delay `apply`. Records pass through a bounded queue, and those that do not fit
//! are a gap that is filled later.
//!
//! ```text
//! 1 ......... wanted ......... kept_from ......................... head
//!   deleted by    deleted earlier, or by a peer:   stored, or missing:
//!   this node     fetched if a peer has them       fetched, and warned of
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

pub use gaps::{RecordInventory, RecordRange, lost_on_removal};
pub use handle::{History, HistoryConfig, HistoryPage, HistoryStatus};
pub(crate) use import::HistoryImport;
pub(crate) use store::{decode_record, encode_record};

/// Where missing records come from.
pub trait RecordSource: Send + Sync + 'static {
    /// Records `missing.first` to `missing.last` that the replicated window still holds, in order;
    /// may be fewer.
    fn window_records(&self, missing: RecordRange) -> Vec<Arc<AuditRecord>>;

    /// The newest of them that a peer has, in order; may be fewer. Errors are an empty answer: peers are
    /// asked again later.
    fn peer_records(&self, missing: RecordRange) -> BoxFuture<'static, Vec<AuditRecord>>;

    /// The records that each peer has, of those peers that answer.
    fn peer_inventories(&self) -> BoxFuture<'static, Vec<RecordInventory>> {
        Box::pin(std::future::ready(Vec::new()))
    }
}
