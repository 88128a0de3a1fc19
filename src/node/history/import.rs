//! Builds the local audit store of a new coordinator from the records in a backup.

use std::io;
use std::path::Path;

use regent_core::state::audit::AuditRecord;

use super::store::{AuditStore, StoreError};
use super::writer::MAX_BATCH;

/// Writer for a new audit store. Unlike the writer of a running coordinator, it reports every error
/// and drops no record.
pub(crate) struct HistoryImport {
    store: AuditStore,
    batch: Vec<AuditRecord>,
}

impl HistoryImport {
    pub(crate) fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self { store: AuditStore::open(dir).map_err(io::Error::other)?, batch: Vec::new() })
    }

    /// Adds a record that the caller has verified.
    pub(crate) fn add(&mut self, record: AuditRecord) -> io::Result<()> {
        self.batch.push(record);
        if self.batch.len() < MAX_BATCH {
            return Ok(());
        }
        self.write().map_err(io::Error::other)
    }

    /// Writes the remaining records and makes the store durable. Records before `kept_from` are
    /// marked as deleted by retention.
    pub(crate) fn finish(mut self, kept_from: u64) -> io::Result<()> {
        let written = self.store.set_kept_from(kept_from).and_then(|()| self.write());
        written.and_then(|()| self.store.sync()).map_err(io::Error::other)
    }

    fn write(&mut self) -> Result<(), StoreError> {
        self.store.put(&std::mem::take(&mut self.batch))?;
        self.store.flush()
    }
}
