//! The whole state as bytes: magic, version, length, body, checksum.
//!
//! Decoding takes bytes from a disk or a peer: it must never panic and never believe a length.
//! What is derived (indexes, places in queues) is not in the body and is rebuilt.
//!
//! ```text
//! "RGNTSNAP" | version u16 | feature level u32 | body length u64 | body | xxh3-128
//! ```
//! All numbers little endian; the checksum is over everything before it. The feature level stands
//! in the header, so that a binary that is too old says so instead of misreading the body.

use xxhash_rust::xxh3::xxh3_128;

use super::legacy::snapshot as legacy;
use super::version::FEATURE_LEVEL;
use super::{ReplicatedState, cbor_codec};

const MAGIC: &[u8; 8] = b"RGNTSNAP";
/// The layout with numbered fields. New tables and fields need no other one.
pub const SNAPSHOT_VERSION: u16 = 11;
const FIRST_VERSION: u16 = 1;
const HEADER_BYTES: usize = 8 + 2 + 4 + 8;
const CHECKSUM_BYTES: usize = 16;

/// Why bytes are no snapshot this binary can take.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// Fewer bytes than the header and the checksum need, or than the header says.
    #[error("the snapshot is cut short: {actual_bytes} bytes of {required_bytes}")]
    Truncated {
        /// Bytes given.
        actual_bytes: u64,
        /// Bytes that would be needed.
        required_bytes: u64,
    },
    /// More bytes than the header says.
    #[error("the snapshot is followed by {0} bytes that do not belong to it")]
    Trailing(u64),
    /// The first bytes are not Regent's.
    #[error("this is no Regent snapshot: it does not begin with RGNTSNAP")]
    NotASnapshot,
    /// Written by a newer release.
    #[error(
        "the snapshot has layout {version} at feature level {level}; this binary reads layout \
         {SNAPSHOT_VERSION} up to feature level {FEATURE_LEVEL}: install the newer release"
    )]
    TooNew {
        /// Its layout.
        version: u16,
        /// Its feature level.
        level: u32,
    },
    /// The bytes are not those that were written.
    #[error("the snapshot is corrupt: its checksum does not match")]
    Checksum,
    /// The checksum matches, but the body cannot be read.
    #[error("the snapshot's body cannot be read: {0}")]
    Body(String),
}

impl ReplicatedState {
    /// The whole state, versioned and checksummed. Every member can read the layout of the cluster's level.
    pub fn encode_snapshot(&self) -> Vec<u8> {
        let level = self.cluster().feature_level;
        let body = match layout_for_level(level) {
            SNAPSHOT_VERSION => cbor_codec::encode(self),
            layout => legacy::encode(self, layout),
        };
        frame_body(level, &body)
    }

    /// Reads a state back.
    ///
    /// # Errors
    /// [`SnapshotError`] says why the bytes are no snapshot for this binary.
    pub fn decode_snapshot(bytes: &[u8]) -> Result<Self, SnapshotError> {
        let (version, body) = verify_frame(bytes)?;
        let read = match version {
            SNAPSHOT_VERSION => cbor_codec::decode(body).map_err(|error| error.to_string()),
            layout => legacy::decode(body, layout).map_err(|error| error.to_string()),
        };
        let (mut state, left_count) = read.map_err(SnapshotError::Body)?;
        if left_count > 0 {
            return Err(SnapshotError::Body(format!("{left_count} bytes are left over")));
        }
        // The level in the header is only a copy of this one.
        if state.feature_level() > FEATURE_LEVEL {
            return Err(SnapshotError::TooNew { version, level: state.feature_level() });
        }
        state.tables.rebuild_indexes();
        state.reply_cache.rebuild_index();
        if version != SNAPSHOT_VERSION {
            // An older release may write a snapshot after the entry that raises the level.
            super::legacy::convert::convert_if_due(&mut state);
        }
        Ok(state)
    }
}

fn layout_for_level(level: u32) -> u16 {
    if cbor_codec::is_used_at(level) { SNAPSHOT_VERSION } else { legacy::layout_of(level) }
}

/// Puts `body` between header and checksum.
pub(super) fn frame_body(level: u32, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + body.len() + CHECKSUM_BYTES);
    out.extend_from_slice(MAGIC);
    out.extend_from_slice(&layout_for_level(level).to_le_bytes());
    out.extend_from_slice(&level.to_le_bytes());
    out.extend_from_slice(&(body.len() as u64).to_le_bytes());
    out.extend_from_slice(body);
    let sum = xxh3_128(&out);
    out.extend_from_slice(&sum.to_le_bytes());
    out
}

/// Checks header and checksum and gives back the layout and the body.
pub(super) fn verify_frame(bytes: &[u8]) -> Result<(u16, &[u8]), SnapshotError> {
    let actual_bytes = bytes.len() as u64;
    let least = HEADER_BYTES + CHECKSUM_BYTES;
    if !bytes.starts_with(MAGIC) {
        let cut = bytes.len() < MAGIC.len() && MAGIC.starts_with(bytes);
        return Err(if cut {
            SnapshotError::Truncated { actual_bytes, required_bytes: least as u64 }
        } else {
            SnapshotError::NotASnapshot
        });
    }
    let Some((header, rest)) = bytes.split_first_chunk::<HEADER_BYTES>() else {
        return Err(SnapshotError::Truncated { actual_bytes, required_bytes: least as u64 });
    };
    let version = u16::from_le_bytes([header[8], header[9]]);
    let level = u32::from_le_bytes([header[10], header[11], header[12], header[13]]);
    let mut length = [0; 8];
    length.copy_from_slice(&header[14..HEADER_BYTES]);
    let length = u64::from_le_bytes(length);
    if !(FIRST_VERSION..=SNAPSHOT_VERSION).contains(&version) || level > FEATURE_LEVEL {
        return Err(SnapshotError::TooNew { version, level });
    }
    let required_bytes = length.saturating_add(least as u64);
    if actual_bytes < required_bytes {
        return Err(SnapshotError::Truncated { actual_bytes, required_bytes });
    }
    if actual_bytes > required_bytes {
        return Err(SnapshotError::Trailing(actual_bytes - required_bytes));
    }
    let Some((body, sum)) = rest.split_last_chunk::<CHECKSUM_BYTES>() else {
        return Err(SnapshotError::Truncated { actual_bytes, required_bytes });
    };
    let summed = &bytes[..bytes.len() - CHECKSUM_BYTES];
    if xxh3_128(summed).to_le_bytes() != *sum {
        return Err(SnapshotError::Checksum);
    }
    Ok((version, body))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_single_damaged_byte_is_noticed() {
        let good = frame_body(1, b"a body of some bytes");
        assert_eq!(verify_frame(&good), Ok((FIRST_VERSION, &b"a body of some bytes"[..])));
        for at in 0..good.len() {
            for bit in 0..8 {
                let mut bad = good.clone();
                bad[at] ^= 1 << bit;
                assert!(verify_frame(&bad).is_err(), "byte {at} bit {bit}");
            }
        }
    }

    #[test]
    fn every_prefix_is_called_cut_short() {
        let good = frame_body(1, b"body");
        for len in 0..good.len() {
            let got = verify_frame(&good[..len]);
            assert!(matches!(got, Err(SnapshotError::Truncated { .. })), "{len}: {got:?}");
        }
        let mut long = good;
        long.push(0);
        assert_eq!(verify_frame(&long), Err(SnapshotError::Trailing(1)));
    }

    #[test]
    fn a_newer_release_is_named_and_not_misread() {
        let newer = frame_body(FEATURE_LEVEL + 1, b"whatever it means there");
        let want = SnapshotError::TooNew { version: SNAPSHOT_VERSION, level: FEATURE_LEVEL + 1 };
        assert_eq!(verify_frame(&newer), Err(want));
        assert_eq!(
            verify_frame(b"sqlite format 3 and so on......."),
            Err(SnapshotError::NotASnapshot)
        );
    }
}
