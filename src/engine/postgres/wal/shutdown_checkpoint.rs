//! Finds the end of WAL of a cleanly shut down primary by reading the control file and one segment
//! directly. Clients are waiting at this point, and running `pg_controldata` and `pg_waldump` would
//! take a tenth of the switchover time.
//!
//! The bytes read here have the same layout in PostgreSQL 13 to 18. This module never guesses: it
//! returns `None` for anything that it does not recognize, and the caller then falls back to those
//! programs.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use regent_core::role::Lsn;

use super::pg_wal::{PAGE_BYTES, end_of_record, segment_number};
use crate::facts::ShutdownWalEnd;
use crate::postgres::pgdata::durable;

/// PostgreSQL writes the control file's data within one disk sector of this size.
const CONTROL_BYTES: usize = 512;
/// PostgreSQL's `DB_SHUTDOWNED` state. A cleanly stopped standby has a different state.
const STATE_SHUT_DOWN: u32 = 1;

/// Returns the end LSN and timeline of the shutdown checkpoint, or `None` if no clean shutdown is
/// recognized.
pub(crate) fn read(dir: &Path) -> Option<ShutdownWalEnd> {
    let mut control = [0; CONTROL_BYTES];
    File::open(dir.join("global/pg_control")).ok()?.read_exact_at(&mut control, 0).ok()?;
    let (at, timeline) = last_checkpoint(&control)?;
    let end = end_of_shutdown(dir, at, timeline, segment_bytes(dir, timeline)?)?;
    Some(ShutdownWalEnd { end, timeline })
}

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..at + N)?.try_into().ok()
}

/// Returns the LSN and timeline of the last checkpoint, if the control file's checksum is valid and
/// its state is "shut down".
///
/// The state is at byte 16, the checkpoint LSN at 32, the redo LSN at 40, and the timeline at 48.
/// The checksum follows the last field, whose offset differs between versions, and is followed only
/// by zeros.
fn last_checkpoint(control: &[u8]) -> Option<(Lsn, u32)> {
    let sum_at = control.iter().rposition(|byte| *byte != 0)? / 4 * 4;
    let is_whole = crc32c::crc32c(&control[..sum_at]).to_ne_bytes() == bytes_at(control, sum_at)?;
    let (at, redo) = (bytes_at::<8>(control, 32)?, bytes_at::<8>(control, 40)?);
    let is_stopped = bytes_at(control, 16)? == STATE_SHUT_DOWN.to_ne_bytes() && at == redo;
    let timeline = u32::from_ne_bytes(bytes_at(control, 48)?);
    (is_whole && is_stopped).then(|| (Lsn(u64::from_ne_bytes(at)), timeline))
}

/// Returns the WAL segment size, taken from the length of a segment file. Segment files are created
/// at their full size.
fn segment_bytes(dir: &Path, timeline: u32) -> Option<u64> {
    let (wal, prefix) = (dir.join("pg_wal"), format!("{timeline:08X}"));
    let names = durable::list_dir(&wal).ok()?;
    let segment = names.iter().find(|name| name.len() == 24 && name.starts_with(&prefix))?;
    let bytes = std::fs::metadata(wal.join(segment)).ok()?.len();
    (bytes.is_power_of_two() && (1 << 20..=1 << 30).contains(&bytes)).then_some(bytes)
}

/// Returns the end LSN of the shutdown checkpoint record that starts at `at`. Returns `None` if the
/// record's first bytes do not match a shutdown checkpoint or cross a page boundary.
///
/// The record header has the length (4 bytes), transaction ID (4), previous LSN (8), record type
/// (1), resource manager (1), padding (2) and checksum (4). A block ID and the data length follow
/// (1 byte each). The data begins with the redo LSN, which points to the record itself.
fn end_of_shutdown(dir: &Path, at: Lsn, timeline: u32, segment_bytes: u64) -> Option<Lsn> {
    const XLOG_CHECKPOINT_SHUTDOWN: u8 = 0;
    const RM_XLOG_ID: u8 = 0;
    const XLR_BLOCK_ID_DATA_SHORT: u8 = 255;
    const HEADER_BYTES: u32 = 26;
    let segment = format!("{timeline:08X}{}", segment_number(at, segment_bytes));
    let mut head = [0; 34];
    if at.0 % PAGE_BYTES + head.len() as u64 > PAGE_BYTES {
        return None;
    }
    let file = File::open(dir.join("pg_wal").join(segment)).ok()?;
    file.read_exact_at(&mut head, at.0 % segment_bytes).ok()?;
    let bytes = u32::from_ne_bytes(bytes_at(&head, 0)?);
    let is_shutdown = head[16] & 0xF0 == XLOG_CHECKPOINT_SHUTDOWN
        && head[17] == RM_XLOG_ID
        && head[24] == XLR_BLOCK_ID_DATA_SHORT
        && bytes == HEADER_BYTES + u32::from(head[25])
        && head[26..34] == at.0.to_ne_bytes();
    is_shutdown.then(|| end_of_record(at, bytes.into(), segment_bytes))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn control(state: u32) -> [u8; CONTROL_BYTES] {
        let mut bytes = [0; CONTROL_BYTES];
        bytes[16..20].copy_from_slice(&state.to_ne_bytes());
        bytes[32..40].copy_from_slice(&0x0300_0028_u64.to_ne_bytes());
        bytes[40..48].copy_from_slice(&0x0300_0028_u64.to_ne_bytes());
        bytes[48..52].copy_from_slice(&7_u32.to_ne_bytes());
        let sum = crc32c::crc32c(&bytes[..288]);
        bytes[288..292].copy_from_slice(&sum.to_ne_bytes());
        bytes
    }

    #[test]
    fn only_a_whole_control_file_of_a_stopped_primary_is_believed() {
        assert_eq!(last_checkpoint(&control(STATE_SHUT_DOWN)), Some((Lsn(0x0300_0028), 7)));
        for state in [0, 2, 3, 4, 5, 6] {
            assert_eq!(last_checkpoint(&control(state)), None, "{state}");
        }
        for at in 0..CONTROL_BYTES {
            let mut torn = control(STATE_SHUT_DOWN);
            torn[at] ^= 0x10;
            assert_eq!(last_checkpoint(&torn), None, "{at}");
        }
        assert_eq!(last_checkpoint(&[0; CONTROL_BYTES]), None);
    }

    /// A wrong end would let a standby lead that lacks commits, or none at all.
    #[test]
    fn only_the_record_of_an_orderly_stop_is_read_without_a_program() {
        let dir = std::env::temp_dir().join(format!("regent-wal-{}", std::process::id()));
        std::fs::create_dir_all(dir.join("pg_wal")).unwrap();
        let at: u64 = (16 << 20) + 0x100;
        let mut record = vec![0; 114];
        record[..4].copy_from_slice(&114_u32.to_ne_bytes());
        (record[24], record[25]) = (255, 88);
        record[26..34].copy_from_slice(&at.to_ne_bytes());
        let read = |record: &[u8]| {
            let segment = [&[0; 0x100], record].concat();
            std::fs::write(dir.join("pg_wal/000000010000000000000001"), segment).unwrap();
            end_of_shutdown(&dir, Lsn(at), 1, 16 << 20)
        };
        assert_eq!(read(&record), Some(Lsn(at + 120)));
        // Another length, kind, manager or position.
        for byte in [0, 16, 17, 24, 25, 26] {
            let mut other = record.clone();
            other[byte] ^= 0x10;
            assert_eq!(read(&other), None, "byte {byte}");
        }
        assert_eq!(read(&record[..20]), None, "the file ends too soon");
        assert_eq!(
            end_of_shutdown(&dir, Lsn((17 << 20) - 16), 1, 16 << 20),
            None,
            "it crosses a page"
        );
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
