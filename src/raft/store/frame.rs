//! The on-disk format of a *group*: a batch of records that is written with one write, synced with
//! one fdatasync, and recovered completely or not at all.
//!
//! ```text
//!  32 bytes  magic | header crc | group number | body length | record count | body crc | zero sectors | kind
//!  body      records, then 1 to 32 bytes of padding; the next group starts at a multiple of 32
//! ```
//!
//! Recovery must tell a *torn* group (interrupted by a power failure, and never acknowledged) from
//! a *damaged* one (acknowledged, so the coordinator must not continue). The format allows this as
//! follows:
//!
//! - Groups are numbered without gaps, and each is written only after the previous one was synced.
//!   An intact later header therefore proves that all earlier groups were acknowledged.
//! - The space after the log's end is zeroed, so each sector of a torn group has either its new
//!   bytes or zeros. If all sectors are present and the checksum is wrong, the group is damaged. To
//!   support this test, the header counts the sectors that are legitimately zero, padding is never
//!   zero, and a header never spans two sectors.
//! - A *mark* is a header without a body, in the place of the next group, which overwrites it. It
//!   proves that everything before it was synced, so it may be written only after that sync.
//! - A *continuation* is a permanent mark stating that the log continues in the next file, which
//!   was already durable. If the last file ends with one, a file was lost. Continuations were
//!   introduced with segment format 2, and older segments get one when they are closed.
//!
//! The format assumes that a 512-byte sector is written atomically, and that rewriting a sector
//! with more data appended does not harm its earlier contents ("powersafe overwrite").

use super::record::{u32_at, u64_at};

/// Size of a disk sector, which is assumed to be written atomically.
pub const SECTOR_BYTES: u64 = 512;

/// Size of a write batch's header, and the alignment of batches in the file.
pub(super) const GROUP_HEADER_BYTES: usize = 32;

/// Maximum size of the body of a write batch.
pub(super) const MAX_BODY_BYTES: usize = 1024 * 1024 * 1024;

const MAGIC: u32 = u32::from_le_bytes(*b"RGrp");
const PADDING_BYTE: u8 = 0xA5;
// The last byte of a header is never zero, even after one bit flip, so that a partly written header
// can be told from a damaged one.
const KIND_GROUP: u16 = 0xA501;
const KIND_MARK: u16 = 0xA502;
const KIND_CONTINUED: u16 = 0xA503;

/// Distinguishes the header of a write batch from the two kinds of end marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum GroupKind {
    /// A write batch, whose body follows the header.
    Group,
    /// An end marker: all earlier batches were synced, and no batch follows yet.
    Mark,
    /// A continuation marker: all earlier batches were synced, and the next batch is in the next
    /// file.
    Continued,
}

impl GroupKind {
    const ALL: [(Self, u16); 3] =
        [(Self::Group, KIND_GROUP), (Self::Mark, KIND_MARK), (Self::Continued, KIND_CONTINUED)];

    fn from_code(number: u16) -> Option<Self> {
        Self::ALL.iter().find(|(_, known)| *known == number).map(|(kind, _)| *kind)
    }

    fn code(self) -> u16 {
        match self {
            Self::Group => KIND_GROUP,
            Self::Mark => KIND_MARK,
            Self::Continued => KIND_CONTINUED,
        }
    }
}

/// The decoded header of a write batch (a group) or of an end marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct GroupHeader {
    /// Sequence number of the batch, which increases by one per batch across all segments.
    pub group: u64,
    /// Length of the body, including padding.
    pub body_bytes: u32,
    /// Number of records in the body.
    pub records: u32,
    pub body_crc: u32,
    /// Number of sectors, or partial sectors, of the body that were written as all zeros. Saturates
    /// at `u16::MAX`.
    pub zero_sectors: u16,
    pub kind: GroupKind,
}

/// The result of decoding 32 bytes in which a batch header is expected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DecodedHeader {
    Intact(GroupHeader),
    /// All zeros: the header was never written, or its sector was lost.
    Absent,
    /// Only the first part was written, because the process was killed during the write.
    Partial,
    /// The header was written completely, and corrupted later.
    Damaged,
}

impl GroupHeader {
    /// Encodes the header, with a checksum that includes `salt`.
    pub(super) fn encode(&self, salt: u64) -> [u8; GROUP_HEADER_BYTES] {
        let mut out = [0u8; GROUP_HEADER_BYTES];
        out[0..4].copy_from_slice(&MAGIC.to_le_bytes());
        out[8..16].copy_from_slice(&self.group.to_le_bytes());
        out[16..20].copy_from_slice(&self.body_bytes.to_le_bytes());
        out[20..24].copy_from_slice(&self.records.to_le_bytes());
        out[24..28].copy_from_slice(&self.body_crc.to_le_bytes());
        out[28..30].copy_from_slice(&self.zero_sectors.to_le_bytes());
        out[30..32].copy_from_slice(&self.kind.code().to_le_bytes());
        let crc = salted_crc(salt, &out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a header from the first 32 bytes of `bytes`.
    pub(super) fn decode(bytes: &[u8], salt: u64) -> DecodedHeader {
        if bytes.len() < GROUP_HEADER_BYTES || bytes[..GROUP_HEADER_BYTES].iter().all(|b| *b == 0) {
            return DecodedHeader::Absent;
        }
        let bytes = &bytes[..GROUP_HEADER_BYTES];
        let whole = u32_at(bytes, 0) == MAGIC && u32_at(bytes, 4) == salted_crc(salt, &bytes[8..]);
        let kind = GroupKind::from_code(u16::from_le_bytes([bytes[30], bytes[31]]));
        let Some(kind) = kind.filter(|_| whole) else {
            return if bytes[GROUP_HEADER_BYTES - 1] == 0 {
                DecodedHeader::Partial
            } else {
                DecodedHeader::Damaged
            };
        };
        DecodedHeader::Intact(GroupHeader {
            group: u64_at(bytes, 8),
            body_bytes: u32_at(bytes, 16),
            records: u32_at(bytes, 20),
            body_crc: u32_at(bytes, 24),
            zero_sectors: u16::from_le_bytes([bytes[28], bytes[29]]),
            kind,
        })
    }

    /// True if `bytes` is long enough for a header and starts with the magic number.
    pub(super) fn has_magic(bytes: &[u8]) -> bool {
        bytes.len() >= GROUP_HEADER_BYTES && u32_at(bytes, 0) == MAGIC
    }

    /// Returns an end marker, which states that all batches before `group` were synced.
    pub(super) fn mark(group: u64) -> Self {
        Self::without_body(group, GroupKind::Mark)
    }

    /// Returns a continuation marker, which states that all batches before `group` were synced and
    /// that `group` is in the next file.
    pub(super) fn continued(group: u64) -> Self {
        Self::without_body(group, GroupKind::Continued)
    }

    fn without_body(group: u64, kind: GroupKind) -> Self {
        Self { group, body_bytes: 0, records: 0, body_crc: 0, zero_sectors: 0, kind }
    }
}

/// Completes a write batch in place by adding the padding and filling in the header. `out` must
/// contain space for the header, followed by the encoded records. `offset` is the batch's position
/// in the file.
pub(super) fn seal_group(out: &mut Vec<u8>, group: u64, records: u32, salt: u64, offset: u64) {
    let fill = GROUP_HEADER_BYTES - out.len() % GROUP_HEADER_BYTES;
    out.resize(out.len() + fill, PADDING_BYTE);
    let body = &out[GROUP_HEADER_BYTES..];
    let head = GroupHeader {
        group,
        body_bytes: u32::try_from(body.len()).expect("checked against MAX_BODY_BYTES"),
        records,
        body_crc: body_crc(salt, group, body),
        zero_sectors: zero_sectors(body, offset + GROUP_HEADER_BYTES as u64),
        kind: GroupKind::Group,
    };
    out[..GROUP_HEADER_BYTES].copy_from_slice(&head.encode(salt));
}

/// Computes a body's checksum. It includes the salt and the batch number, so that a body is valid
/// only in its own position.
pub(super) fn body_crc(salt: u64, group: u64, body: &[u8]) -> u32 {
    let seed = crc32c::crc32c_append(salted_crc(salt, &group.to_le_bytes()), b"body");
    crc32c::crc32c_append(seed, body)
}

/// True if a body with a wrong checksum could be the result of an interrupted write.
pub(super) fn may_be_torn(head: &GroupHeader, body: &[u8], offset: u64) -> bool {
    // Either the end of the body or a sector in its middle was not written.
    body.last() == Some(&0) || zero_sectors(body, offset) > head.zero_sectors
}

/// Counts the sectors and partial sectors of `bytes` that are all zero. `offset` is the position of
/// `bytes` in the file.
fn zero_sectors(bytes: &[u8], offset: u64) -> u16 {
    let first = (SECTOR_BYTES - offset % SECTOR_BYTES) as usize;
    let (front, rest) = bytes.split_at(first.min(bytes.len()));
    let mut count = 0u16;
    for part in std::iter::once(front).chain(rest.chunks(SECTOR_BYTES as usize)) {
        if !part.is_empty() && is_zero(part) {
            count = count.saturating_add(1);
        }
    }
    count
}

/// Whether all bytes are zero.
pub(super) fn is_zero(bytes: &[u8]) -> bool {
    let (chunks, rest) = bytes.as_chunks::<16>();
    chunks.iter().all(|chunk| u128::from_le_bytes(*chunk) == 0) && rest.iter().all(|b| *b == 0)
}

/// CRC-32C over the salt and the bytes.
pub(super) fn salted_crc(salt: u64, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&salt.to_le_bytes()), bytes)
}
