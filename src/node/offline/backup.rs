//! The file format of `regent backup-state`: a snapshot, followed by the audit records that are
//! older than the snapshot's audit window.
//!
//! ```text
//! "RGNTSNAP" | 1000 u16 | feature level u32 | length u64 | snapshot
//!            | (length u32 | record)* | 0 u32 | kept_from u64 | SHA-256
//! ```
//!
//! Numbers are little endian, and the checksum covers all preceding bytes. The header resembles a
//! snapshot's, so that an older release reports the file as too new. A backup without older records
//! is a bare snapshot, which older releases can read.
//!
//! The writer and the reader keep one record in memory at a time, and both verify the chain up to
//! the snapshot's head.

use std::io::{self, Read, Write};

use regent_core::limits::MAX_ENTRY_BYTES;
use regent_core::state::audit::{AuditChainError, AuditChainVerifier, AuditLog, AuditRecord};
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use crate::history::{decode_record, encode_record};

/// The snapshot magic, followed by a layout version (1000) that no snapshot uses.
const BACKUP_MAGIC: &[u8; 10] = b"RGNTSNAP\xe8\x03";
/// Size limit of an encoded audit record, which contains the texts of one log entry and their
/// codes.
const MAX_RECORD_BYTES: usize = 4 * MAX_ENTRY_BYTES;

/// The part of the audit chain that a backup contains.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuditCoverage {
    /// Retention has deleted the records before this number. 1 if it has deleted none.
    pub kept_from: u64,
    /// Number of the newest record.
    pub last: u64,
    /// The first and last number of each gap between `kept_from` and `last`, oldest first.
    pub missing: Vec<(u64, u64)>,
}

impl AuditCoverage {
    /// Returns the coverage of a bare snapshot, which contains only its audit window.
    pub fn of_snapshot_window(window: &AuditLog) -> Self {
        let before = window.anchor().number;
        let missing = Vec::from_iter((before > 0).then_some((1, before)));
        Self { kept_from: 1, last: window.head().number, missing }
    }
}

/// Why a backup cannot be written or read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The file cannot be written or read.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The older audit records are unusable.
    #[error(transparent)]
    Chain(#[from] BackupAuditChainError),
}

/// The reason why a backup's older audit records are unusable. The backup's snapshot is still
/// intact.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BackupAuditChainError {
    /// The file ends early.
    #[error("the file is truncated")]
    Truncated,
    /// The record after this number cannot be decoded.
    #[error("the record after record {0} is malformed")]
    Malformed(u64),
    /// A record does not verify, or the records do not lead to the state's head.
    #[error(transparent)]
    Fault(#[from] AuditChainError),
    /// The file's checksum does not match its content.
    #[error("the file's checksum does not match")]
    Checksum,
}

/// Continues verifying the chain through the snapshot's audit window, which links the older records
/// to the head, and returns the coverage.
fn finish_verification(
    mut walk: AuditChainVerifier,
    window: &AuditLog,
    kept_from: u64,
) -> Result<AuditCoverage, BackupAuditChainError> {
    window.records().try_for_each(|record| walk.verify_next_record(record))?;
    let kept_from = walk.ignore_gaps_before(kept_from);
    Ok(AuditCoverage { kept_from, last: window.head().number, missing: walk.gaps().to_vec() })
}

/// Writes a backup that includes audit records older than the snapshot's window.
pub struct StateBackupWriter<'s, W> {
    to: W,
    checksum: Context,
    window: &'s AuditLog,
    walk: AuditChainVerifier,
}

impl<'s, W: Write> StateBackupWriter<'s, W> {
    /// Writes the header and `snapshot`. `level` and `window` are the feature level and the audit
    /// window of the snapshot's state.
    ///
    /// # Errors
    /// Writing to `to` failed.
    pub fn new(to: W, level: u32, snapshot: &[u8], window: &'s AuditLog) -> io::Result<Self> {
        let (checksum, walk) = (Context::new(&SHA256), AuditChainVerifier::new(Some(1)));
        let mut writer = Self { to, checksum, window, walk };
        let length = snapshot.len() as u64;
        writer.write(&[BACKUP_MAGIC, &level.to_le_bytes(), &length.to_le_bytes(), snapshot])?;
        Ok(writer)
    }

    /// Returns the record numbers that can still be added. The range is empty once the window is
    /// reached.
    pub fn remaining_range(&self) -> std::ops::RangeInclusive<u64> {
        self.walk.end().number + 1..=self.window.anchor().number
    }

    /// True if any record before the window is still missing from the backup.
    pub fn lacks_records(&self) -> bool {
        !self.remaining_range().is_empty() || !self.walk.gaps().is_empty()
    }

    /// Appends the next audit record. Records that are in the window are ignored.
    ///
    /// # Errors
    /// [`BackupError`]. The file is then unusable.
    pub fn append_audit_record(&mut self, record: &AuditRecord) -> Result<(), BackupError> {
        if record.number > self.window.anchor().number {
            return Ok(());
        }
        let bytes = encode_record(record);
        if bytes.len() > MAX_RECORD_BYTES {
            return Err(BackupAuditChainError::Malformed(self.walk.end().number).into());
        }
        self.walk.verify_next_record(record).map_err(BackupAuditChainError::Fault)?;
        Ok(self.write(&[&(bytes.len() as u32).to_le_bytes(), &bytes])?)
    }

    /// Writes the trailer and flushes the file. `kept_from` is the first record that the
    /// coordinators' retention has not deleted.
    ///
    /// # Errors
    /// [`BackupError`]. The file is then unusable.
    pub fn finish(mut self, kept_from: u64) -> Result<AuditCoverage, BackupError> {
        let coverage = finish_verification(std::mem::take(&mut self.walk), self.window, kept_from)?;
        self.write(&[&0_u32.to_le_bytes(), &coverage.kept_from.to_le_bytes()])?;
        self.to.write_all(self.checksum.finish().as_ref())?;
        self.to.flush()?;
        Ok(coverage)
    }

    fn write(&mut self, parts: &[&[u8]]) -> io::Result<()> {
        parts.iter().try_for_each(|bytes| {
            self.checksum.update(bytes);
            self.to.write_all(bytes)
        })
    }
}

/// Reads a backup written by any release.
pub struct StateBackupReader<R> {
    from: R,
    checksum: Context,
    is_bare_snapshot: bool,
}

impl<R: Read> StateBackupReader<R> {
    /// Reads the snapshot, which has its own checksum. Returns it with a reader that is positioned
    /// at the older audit records.
    ///
    /// # Errors
    /// Reading from `from` failed.
    pub fn open(from: R) -> io::Result<(Vec<u8>, Self)> {
        let mut reader = Self { from, checksum: Context::new(&SHA256), is_bare_snapshot: false };
        let header = reader.read_up_to(BACKUP_MAGIC.len() as u64 + 4 + 8)?;
        let rest = header.strip_prefix(BACKUP_MAGIC).filter(|rest| rest.len() == 4 + 8);
        let snapshot = match rest.and_then(<[u8]>::last_chunk) {
            Some(length) => reader.read_up_to(u64::from_le_bytes(*length))?,
            None => {
                reader.is_bare_snapshot = true;
                let mut snapshot = header;
                reader.from.read_to_end(&mut snapshot)?;
                snapshot
            }
        };
        Ok((snapshot, reader))
    }

    /// Passes each older audit record to `each`, and reads to the end of the file. The records can
    /// be trusted only after this has returned successfully.
    ///
    /// # Errors
    /// [`BackupError`], or the first error of `each`.
    pub fn read_audit_chain<E: From<BackupError>>(
        mut self,
        window: &AuditLog,
        mut each: impl FnMut(AuditRecord) -> Result<(), E>,
    ) -> Result<AuditCoverage, E> {
        if self.is_bare_snapshot {
            return Ok(AuditCoverage::of_snapshot_window(window));
        }
        let mut walk = AuditChainVerifier::new(Some(1));
        while let Some(record) = self.read_record(&mut walk)? {
            each(record)?;
        }
        Ok(self.finish(walk, window)?)
    }

    fn read_record(
        &mut self,
        walk: &mut AuditChainVerifier,
    ) -> Result<Option<AuditRecord>, BackupError> {
        let length = u32::from_le_bytes(self.read_array()?) as usize;
        if length == 0 {
            return Ok(None);
        }
        let malformed = BackupAuditChainError::Malformed(walk.end().number);
        if length > MAX_RECORD_BYTES {
            return Err(malformed.into());
        }
        let bytes = self.read_up_to(length as u64)?;
        if bytes.len() < length {
            return Err(BackupAuditChainError::Truncated.into());
        }
        let record = decode_record(&bytes).ok_or(malformed)?;
        walk.verify_next_record(&record).map_err(BackupAuditChainError::Fault)?;
        Ok(Some(record))
    }

    fn finish(
        mut self,
        walk: AuditChainVerifier,
        window: &AuditLog,
    ) -> Result<AuditCoverage, BackupError> {
        let kept_from = u64::from_le_bytes(self.read_array()?);
        let sum = self.checksum.clone().finish();
        if self.read_array::<SHA256_OUTPUT_LEN>()? != sum.as_ref()
            || !self.read_up_to(1)?.is_empty()
        {
            return Err(BackupAuditChainError::Checksum.into());
        }
        Ok(finish_verification(walk, window, kept_from)?)
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], BackupError> {
        Ok(self.read_up_to(N as u64)?.try_into().map_err(|_| BackupAuditChainError::Truncated)?)
    }

    /// Reads up to `count` bytes. Memory grows only with the bytes actually read, because a corrupt
    /// file may give a huge `count`.
    fn read_up_to(&mut self, count: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        self.from.by_ref().take(count).read_to_end(&mut bytes)?;
        self.checksum.update(&bytes);
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests;
