//! The rolling hash: xxh3-128 over the hash before, the entry, its reply and the rows it wrote.
//!
//! Nodes compare it at equal revisions (S9). It says that what they *made* of the entries is equal,
//! not only that they got the same ones: the new bytes of each touched row go in. It is no defence
//! against forgery (the audit chain has SHA-256), so it can be cheap enough to be made per entry.

use minicbor::Encode;
use serde::Serialize;
use xxhash_rust::xxh3::xxh3_128;

use super::audit::AuditHash;
use super::journal::Journal;
use super::tables::Tables;
use super::{cbor_codec, legacy};
use crate::id::Revision;
use crate::reply::Reply;

/// Collects what goes into the hash of one entry. The buffer is kept between entries.
#[derive(Debug, Default)]
pub(super) struct RollingHasher {
    buffer: Vec<u8>,
    /// The feature level before the entry. It chooses the encoding.
    level: u32,
}

/// A clone starts with an empty buffer: it holds nothing between entries.
impl Clone for RollingHasher {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// What kind of entry was applied; keeps the kinds apart in the hash.
#[derive(Clone, Copy)]
pub(super) enum HashedEntryKind {
    Blank = 0,
    Members = 1,
    Command = 2,
}

/// A buffer above this is given back after a large entry.
const RETAINED_BUFFER_BYTES: usize = 1 << 20;

impl RollingHasher {
    /// `level` is the one before the entry: an older release also applies the entry that raises it.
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

    /// Takes in every row that was written, as it is now.
    pub fn add_written_rows(&mut self, journal: &Journal, tables: &Tables) {
        if journal.old_cluster.is_some() {
            self.append_encoded(tables.cluster());
        }
        journal.old_rows.hash(tables, self);
        for was in &journal.old_sessions {
            // A renewal's entry holds everything but what it made of the marks, and these are
            // small.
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

    /// Takes in one row of the table with this number, or its absence.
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
