//! Serializes the whole replicated state into a versioned, checksummed snapshot, and reads it back.
//!
//! ```text
//! "RGNTSNAP" | version u16 | feature level u32 | body length u64 | body | xxh3-128
//! ```
//!
//! All numbers are little-endian, and the checksum covers everything before it. The feature level
//! is in the header, so that a binary that is too old reports this instead of misreading the body.
//! Derived data, such as indexes, is not stored and is rebuilt on load.
//!
//! The bytes come from a disk or from another coordinator, so decoding must never panic or trust a
//! length field.

use xxhash_rust::xxh3::xxh3_128;

use super::legacy::snapshot as legacy;
use super::version::FEATURE_LEVEL;
use super::{ReplicatedState, cbor_codec};

const MAGIC: &[u8; 8] = b"RGNTSNAP";
/// Version of the current snapshot layout, which is CBOR with numbered fields. Adding tables or
/// fields does not require a new version.
pub const SNAPSHOT_VERSION: u16 = 11;
const FIRST_VERSION: u16 = 1;
const HEADER_BYTES: usize = 8 + 2 + 4 + 8;
const CHECKSUM_BYTES: usize = 16;

/// The reason why this binary cannot load a snapshot.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SnapshotError {
    /// The input is too short for the header and the checksum, or shorter than the header
    /// specifies.
    #[error("the snapshot is cut short: {actual_bytes} bytes of {required_bytes}")]
    Truncated {
        /// Actual length of the input in bytes.
        actual_bytes: u64,
        /// Required length in bytes.
        required_bytes: u64,
    },
    /// The input is longer than the header specifies, by this many bytes.
    #[error("the snapshot is followed by {0} bytes that do not belong to it")]
    Trailing(u64),
    /// The input does not begin with the magic bytes of a Regent snapshot.
    #[error("this is no Regent snapshot: it does not begin with RGNTSNAP")]
    NotASnapshot,
    /// The snapshot's layout or feature level is unknown to this binary, normally because a newer
    /// release wrote it.
    #[error(
        "the snapshot has layout {version} at feature level {level}; this binary reads layout \
         {SNAPSHOT_VERSION} up to feature level {FEATURE_LEVEL}: install the newer release"
    )]
    TooNew {
        /// The snapshot's layout version.
        version: u16,
        /// The snapshot's feature level.
        level: u32,
    },
    /// The checksum does not match, so the snapshot is corrupt.
    #[error("the snapshot is corrupt: its checksum does not match")]
    Checksum,
    /// The checksum matches, but the body cannot be decoded.
    #[error("the snapshot's body cannot be read: {0}")]
    Body(String),
}

impl ReplicatedState {
    /// Serializes the whole state with a version and a checksum. The layout depends on the
    /// cluster's feature level, so that every coordinator can read it.
    pub fn encode_snapshot(&self) -> Vec<u8> {
        let level = self.cluster_row().feature_level;
        let body = match layout_for_level(level) {
            SNAPSHOT_VERSION => cbor_codec::encode(self),
            layout => legacy::encode(self, layout),
        };
        frame_body(level, &body)
    }

    /// Loads the state from a snapshot and rebuilds its indexes.
    ///
    /// # Errors
    /// [`SnapshotError`] if the bytes are corrupt, are not a snapshot, or are too new for this
    /// binary.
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
        // Check the feature level stored in the body too, because the one in the header is only a
        // copy.
        if state.feature_level() > FEATURE_LEVEL {
            return Err(SnapshotError::TooNew { version, level: state.feature_level() });
        }
        state.tables.rebuild_indexes();
        state.reply_cache.rebuild_index();
        if version != SNAPSHOT_VERSION {
            // An older release may write a snapshot in the legacy layout even after the entry that
            // raised the feature level.
            super::legacy::convert::convert_if_due(&mut state);
        }
        Ok(state)
    }
}

fn layout_for_level(level: u32) -> u16 {
    if cbor_codec::is_used_at(level) { SNAPSHOT_VERSION } else { legacy::layout_of(level) }
}

/// Builds a snapshot by adding the header and the checksum to `body`.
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

/// Verifies a snapshot's header and checksum, and returns its layout version and its body.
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
