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
use super::{legacy, numbered};
use crate::id::Revision;
use crate::reply::Reply;

/// Collects what goes into the hash of one entry. The buffer is kept between entries.
#[derive(Debug, Default)]
pub(super) struct Mixer {
    buffer: Vec<u8>,
    /// The feature level before the entry. It chooses the encoding.
    level: u32,
}

/// A clone starts with an empty buffer: it holds nothing between entries.
impl Clone for Mixer {
    fn clone(&self) -> Self {
        Self::default()
    }
}

/// What kind of entry was applied; keeps the kinds apart in the hash.
#[derive(Clone, Copy)]
pub(super) enum Kind {
    Blank = 0,
    Members = 1,
    Command = 2,
}

/// A buffer above this is given back after a large entry.
const KEEP_BYTES: usize = 1 << 20;

impl Mixer {
    /// `level` is the one before the entry: an older release also applies the entry that raises it.
    pub fn start(
        &mut self,
        level: u32,
        before: [u8; 16],
        kind: Kind,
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

    pub fn reply(&mut self, reply: &Reply) {
        self.put(reply);
    }

    /// Takes in every row that was written, as it is now.
    pub fn rows(&mut self, journal: &Journal, tables: &Tables) {
        if journal.cluster.is_some() {
            self.put(tables.cluster());
        }
        journal.rows.hash(tables, self);
        for was in &journal.sessions {
            // A renewal's entry holds everything but what it made of the marks, and these are
            // small.
            let id = was.id();
            let row = tables.sessions().get(&id);
            match was {
                super::journal::SessionWas::Row(..) => self.put(&(4u8, id, row)),
                super::journal::SessionWas::Marks(..) => {
                    self.put(&(5u8, id, row.map(|row| row.marks())));
                }
            }
        }
        if journal.voided.is_some() {
            self.put(&(6u8, tables.sessions().len() as u64));
        }
    }

    /// Takes in one row of the table with this number, or its absence.
    pub fn row<K, V>(&mut self, table: u8, key: &K, row: Option<&V>)
    where
        K: Encode<()> + Serialize,
        V: Encode<()> + Serialize,
    {
        self.put(&(table, key, row));
    }

    pub fn audit(&mut self, head: &AuditHash) {
        self.buffer.extend_from_slice(head);
    }

    pub fn finish(&mut self) -> [u8; 16] {
        let hash = xxh3_128(&self.buffer).to_le_bytes();
        self.buffer.clear();
        self.buffer.shrink_to(KEEP_BYTES);
        hash
    }

    fn put<T: Encode<()> + Serialize>(&mut self, value: &T) {
        if numbered::is_used_at(self.level) {
            numbered::append(&mut self.buffer, value);
        } else {
            legacy::append(&mut self.buffer, value);
        }
    }
}
