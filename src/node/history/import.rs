//! Writes the history of a node that has never run, from the records of a backup.

use std::io;
use std::path::Path;

use regent_core::state::audit::AuditRecord;

use super::store::{AuditStore, StoreError};
use super::writer::MAX_BATCH;

/// A new store. Unlike a running node's, it reports each error and drops no record.
pub(crate) struct HistoryImport {
    store: AuditStore,
    batch: Vec<AuditRecord>,
}

impl HistoryImport {
    pub(crate) fn new(dir: &Path) -> io::Result<Self> {
        Ok(Self { store: AuditStore::open(dir).map_err(io::Error::other)?, batch: Vec::new() })
    }

    /// Takes a verified record.
    pub(crate) fn add(&mut self, record: AuditRecord) -> io::Result<()> {
        self.batch.push(record);
        if self.batch.len() < MAX_BATCH {
            return Ok(());
        }
        self.write().map_err(io::Error::other)
    }

    /// Returns when the store is durable. A retention has deleted the records before `kept_from`.
    pub(crate) fn finish(mut self, kept_from: u64) -> io::Result<()> {
        let written = self.store.set_kept_from(kept_from).and_then(|()| self.write());
        written.and_then(|()| self.store.sync()).map_err(io::Error::other)
    }

    fn write(&mut self) -> Result<(), StoreError> {
        self.store.put(&std::mem::take(&mut self.batch))?;
        self.store.flush()
    }
}
