//! The visible content and the durable content of a simulated file. The cost of a sync must depend
//! only on the blocks written since the previous sync, because a database syncs a large log segment
//! hundreds of times per second.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Bytes of a block.
pub(crate) const BLOCK: usize = 4096;
/// Every offset of a file.
pub(crate) const WHOLE: Range<usize> = 0..usize::MAX;

/// Both states share a block until one of them changes it.
type Block = Arc<[u8; BLOCK]>;

/// What has been written, block by block: a log's preallocated segments are mostly holes.
#[derive(Clone, Default)]
struct Blocks {
    len: usize,
    /// Every byte from `len` on is zero.
    written: BTreeMap<usize, Block>,
}

#[derive(Default)]
pub(crate) struct File {
    seen: Blocks,
    durable: Blocks,
    /// Blocks that the next sync writes.
    dirty: BTreeSet<usize>,
    /// The least length since the last sync. The next sync drops the durable bytes behind it.
    least_len: usize,
}

impl Blocks {
    fn resize(&mut self, len: usize) {
        if len < self.len {
            // What is cut off must not come back when the file grows again.
            self.written.split_off(&len.div_ceil(BLOCK));
            if let Some(block) = self.written.get_mut(&(len / BLOCK)) {
                Arc::make_mut(block)[len % BLOCK..].fill(0);
            }
        }
        self.len = len;
    }

    fn block_mut(&mut self, index: usize) -> &mut [u8; BLOCK] {
        Arc::make_mut(self.written.entry(index).or_insert_with(|| Arc::new([0; BLOCK])))
    }

    fn block(&self, index: usize) -> &[u8; BLOCK] {
        self.written.get(&index).map_or(&[0; BLOCK], |block| block)
    }
}

impl File {
    pub fn len(&self) -> usize {
        self.seen.len
    }

    /// Makes the length durable, and the dirty blocks that `bytes` touch.
    pub fn sync(&mut self, bytes: Range<usize>) {
        self.durable.resize(self.least_len);
        self.durable.resize(self.seen.len);
        self.least_len = self.seen.len;
        for index in self.take_dirty(bytes) {
            if let Some(block) = self.seen.written.get(&index) {
                self.durable.written.insert(index, Arc::clone(block));
            }
        }
    }

    /// Marks the blocks that `bytes` touch as clean, and returns those that were dirty. Linux does
    /// only this when a sync fails: the bytes stay readable, but no later sync writes them.
    pub fn take_dirty(&mut self, bytes: Range<usize>) -> Vec<usize> {
        let blocks = bytes.start / BLOCK..bytes.end.div_ceil(BLOCK);
        let taken: Vec<usize> = self.dirty.range(blocks).copied().collect();
        for index in &taken {
            self.dirty.remove(index);
        }
        taken
    }

    pub fn forget(&mut self) {
        self.seen = self.durable.clone();
        self.least_len = self.seen.len;
        self.dirty.clear();
    }

    /// How many of the bytes that processes see a power cut would change or cut off.
    pub fn volatile_bytes(&self) -> usize {
        let common = self.seen.len.min(self.durable.len);
        let indexes: BTreeSet<_> =
            self.seen.written.keys().chain(self.durable.written.keys()).collect();
        let changed = indexes.into_iter().map(|&index| {
            let (seen, durable) = (self.seen.block(index), self.durable.block(index));
            if std::ptr::eq(seen, durable) {
                return 0;
            }
            let pairs = seen.iter().zip(durable).take(common.saturating_sub(index * BLOCK));
            pairs.filter(|(seen, durable)| seen != durable).count()
        });
        changed.sum::<usize>() + self.seen.len - common
    }

    /// The memory that the blocks of both states take.
    pub fn memory_bytes(&self) -> usize {
        let apart = self.durable.written.iter();
        let apart =
            apart.filter(|(index, block)| !std::ptr::eq(self.seen.block(**index), &***block));
        (self.seen.written.len() + apart.count()) * BLOCK
    }

    pub fn resize(&mut self, len: usize) {
        self.seen.resize(len);
        self.least_len = self.least_len.min(len);
    }

    pub fn grow(&mut self, len: usize) {
        self.resize(len.max(self.seen.len));
    }

    pub fn write(&mut self, at: usize, data: &[u8]) {
        self.grow(at + data.len());
        let mut done = 0;
        while done < data.len() {
            let (index, from) = ((at + done) / BLOCK, (at + done) % BLOCK);
            let part = &data[done..data.len().min(done + BLOCK - from)];
            // PostgreSQL fills each new segment with zeros. These need no memory.
            if self.seen.written.contains_key(&index) || part != &[0; BLOCK][..part.len()] {
                self.seen.block_mut(index)[from..from + part.len()].copy_from_slice(part);
                self.dirty.insert(index);
            }
            done += part.len();
        }
    }

    pub fn read(&self, at: usize, len: usize) -> Vec<u8> {
        let end = (at + len).min(self.seen.len).max(at);
        let mut bytes = vec![0; end - at];
        for (index, content) in self.seen.written.range(at / BLOCK..end.div_ceil(BLOCK)) {
            let start = index * BLOCK;
            let (from, to) = (start.max(at), (start + BLOCK).min(end));
            if from < to {
                bytes[from - at..to - at].copy_from_slice(&content[from - start..to - start]);
            }
        }
        bytes
    }

    /// Inverts the bits of `mask` in the byte `at`, in each state that has this byte.
    pub fn flip(&mut self, at: usize, mask: u8) {
        for state in [&mut self.seen, &mut self.durable] {
            if at < state.len {
                state.block_mut(at / BLOCK)[at % BLOCK] ^= mask;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_reads_as_it_was_written_across_blocks_holes_and_cuts() {
        let mut file = File::default();
        file.write(BLOCK - 2, b"over");
        assert_eq!(file.len(), BLOCK + 2);
        assert_eq!(file.read(BLOCK - 3, 100), b"\0over");
        file.grow(3 * BLOCK);
        assert_eq!(file.read(2 * BLOCK, 2), [0, 0]);
        file.sync(WHOLE);
        file.resize(BLOCK - 1);
        file.grow(BLOCK + 2);
        assert_eq!(file.read(BLOCK - 2, 4), b"o\0\0\0");
        file.write(0, b"lost");
        file.forget();
        assert_eq!(file.len(), 3 * BLOCK);
        assert_eq!(file.read(0, 4), [0; 4]);
        assert_eq!(file.read(BLOCK - 2, 4), b"over");
        assert_eq!(file.read(4 * BLOCK, 4), b"");
        file.resize(10);
        file.grow(2 * BLOCK);
        file.sync(WHOLE);
        file.forget();
        assert_eq!(file.read(BLOCK - 2, 4), [0; 4]);
    }

    #[test]
    fn zeros_and_synced_blocks_take_no_second_copy() {
        let mut file = File::default();
        file.write(0, &[0; 8 * BLOCK]);
        file.write(BLOCK, b"one");
        file.sync(WHOLE);
        assert_eq!((file.memory_bytes(), file.volatile_bytes()), (BLOCK, 0));
        file.write(BLOCK, &[0; 2]);
        assert_eq!((file.memory_bytes(), file.volatile_bytes()), (2 * BLOCK, 2));
    }
}
