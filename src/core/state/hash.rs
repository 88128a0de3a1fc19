//! Computes the rolling hash of the state machine: xxh3-128 over the previous hash, the log entry,
//! its reply and the rows that it wrote.
//!
//! Coordinators compare this hash at equal revisions to detect violations of the deterministic
//! state machine rule (S9). Because it includes the new bytes of every written row, it shows that
//! they computed the same results, and not only that they received the same entries. It does not
//! protect against forgery (the audit chain uses SHA-256 for that), so it can be cheap enough to
//! compute for every entry.

use minicbor::Encode;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_128;

use super::audit::AuditHash;
use super::journal::Journal;
use super::tables::Tables;
use super::{cbor_codec, legacy};
use crate::id::Revision;
use crate::reply::Reply;

/// Collects the bytes that make up the rolling hash of one log entry. The buffer's allocation is
/// reused between entries.
#[derive(Debug, Default)]
pub(super) struct RollingHasher {
    buffer: Vec<u8>,
    /// The cluster's feature level before the entry, which selects the encoding of the hashed
    /// values.
    level: u32,
}

/// A clone starts with an empty buffer, because the buffer holds no data between entries.
impl Clone for RollingHasher {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// The kind of a Raft log entry. It is part of the hash, so that entries of different kinds never
/// hash the same bytes.
#[derive(Clone, Copy)]
pub(super) enum HashedEntryKind {
    Blank = 0,
    Members = 1,
    Command = 2,
}

/// After a large entry, the buffer shrinks back to this capacity in bytes.
const RETAINED_BUFFER_BYTES: usize = 1 << 20;

impl RollingHasher {
    /// Starts hashing an entry. `level` must be the feature level before the entry, because an
    /// older release also applies the entry that raises the level and must compute the same hash.
    pub fn start(
        &mut self,
        level: u32,
        before: [u8; 16],
        kind: HashedEntryKind,
        revision: Revision,
        entry: &[u8],
    ) {
        self.level = level;
        self.buffer.clear();
        self.buffer.extend_from_slice(&before);
        self.buffer.push(kind as u8);
        self.buffer.extend_from_slice(&revision.0.to_le_bytes());
        self.buffer.extend_from_slice(&(entry.len() as u64).to_le_bytes());
        self.buffer.extend_from_slice(entry);
    }

    pub fn add_reply(&mut self, reply: &Reply) {
        self.append_encoded(reply);
    }

    /// Adds the new value of every row that the entry wrote to the hash.
    pub fn add_written_rows(&mut self, journal: &Journal, tables: &Tables) {
        if journal.old_cluster.is_some() {
            self.append_encoded(tables.cluster_row());
        }
        journal.old_rows.hash(tables, self);
        for was in &journal.old_sessions {
            // For a renewal, hash only the session's small counters, because the rest of the row
            // has not changed.
            let id = was.id();
            let row = tables.sessions().get(&id);
            match was {
                super::journal::SessionUndo::Row(..) => self.append_encoded(&(4u8, id, row)),
                super::journal::SessionUndo::Marks(..) => {
                    self.append_encoded(&(5u8, id, row.map(|row| row.counters())));
                }
            }
        }
        if journal.voided_sessions.is_some() {
            self.append_encoded(&(6u8, tables.sessions().len() as u64));
        }
    }

    /// Adds one row of the table with number `table` to the hash. `None` represents a deleted row.
    pub fn add_row<K, V>(&mut self, table: u8, key: &K, row: Option<&V>)
    where
        K: Encode<()> + Serialize,
        V: Encode<()> + Serialize,
    {
        self.append_encoded(&(table, key, row));
    }

    pub fn add_audit_head(&mut self, head: &AuditHash) {
        self.buffer.extend_from_slice(head);
    }

    pub fn finish(&mut self) -> [u8; 16] {
        let hash = xxh3_128(&self.buffer).to_le_bytes();
        self.buffer.clear();
        self.buffer.shrink_to(RETAINED_BUFFER_BYTES);
        hash
    }

    fn append_encoded<T: Encode<()> + Serialize>(&mut self, value: &T) {
        if cbor_codec::is_used_at(self.level) {
            cbor_codec::append(&mut self.buffer, value);
        } else {
            legacy::append(&mut self.buffer, value);
        }
    }
}
