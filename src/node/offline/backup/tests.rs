//! Tests the writing and reading of coordinator backup files, using a short window of recent audit
//! records and a placeholder snapshot.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use regent_core::state::ReplicatedState;
use regent_core::state::audit::AuditChainPosition;
use regent_core::state::snapshot::SnapshotError;
use regent_formats::Format;

use super::*;
use crate::testing::{chain, extend};

const SNAPSHOT: &[u8] = b"a snapshot";
const LEVEL: u32 = 19;

/// The window of a state whose chain has six records: the last two.
fn window() -> AuditLog {
    let records = Vec::from_iter(chain(6, "")[4..].iter().map(|record| (**record).clone()));
    let head = AuditChainPosition { number: 6, hash: records[1].hash };
    postcard::from_bytes(&postcard::to_vec(&(records, head)).unwrap()).unwrap()
}

fn write(
    records: &[Arc<AuditRecord>],
    kept_from: u64,
) -> Result<(Vec<u8>, AuditCoverage), BackupError> {
    let (mut file, window) = (Vec::new(), window());
    let mut writer = StateBackupWriter::new(&mut file, LEVEL, SNAPSHOT, &window)?;
    records.iter().try_for_each(|record| writer.append_audit_record(record))?;
    let coverage = writer.finish(kept_from)?;
    Ok((file, coverage))
}

fn read(file: &[u8]) -> Result<(Vec<Arc<AuditRecord>>, AuditCoverage), BackupError> {
    let (snapshot, reader) = StateBackupReader::open(file)?;
    if snapshot != SNAPSHOT {
        return Err(io::Error::other("the snapshot's own checksum refuses it").into());
    }
    let mut records = Vec::new();
    let coverage = reader.read_audit_chain(&window(), |record| {
        records.push(Arc::new(record));
        Ok::<(), BackupError>(())
    })?;
    Ok((records, coverage))
}

#[test]
fn a_backup_tells_deleted_records_from_missing_ones() {
    let all = chain(6, "");
    let covers = |records: &[_], kept_from| {
        let (file, written) = write(records, kept_from).unwrap();
        assert_eq!(read(&file).unwrap().1, written);
        (written.kept_from, written.missing)
    };
    assert_eq!(read(&write(&all, 1).unwrap().0).unwrap().0, all[..4], "the window is left out");
    assert_eq!(covers(&all, 3), (1, vec![]), "the retention passed them after the copy");
    assert_eq!(covers(&all[2..], 3), (3, vec![]));
    assert_eq!(covers(&all[2..], 2), (2, vec![(2, 2)]));
    assert_eq!(covers(&all[..2], 1), (1, vec![(3, 4)]));
    assert_eq!(covers(&[], 9), (5, vec![]));
}

#[test]
fn each_changed_byte_each_cut_and_each_addition_is_refused() {
    let (good, _) = write(&chain(4, "")[1..], 2).unwrap();
    for at in 0..good.len() {
        let mut changed = good.clone();
        changed[at] ^= 1;
        assert!(read(&changed).is_err(), "byte {at} is changed");
        assert!(read(&good[..at]).is_err(), "it has {at} bytes");
    }
    assert!(read(&[&good[..], b"\n"].concat()).is_err());
}

#[test]
fn records_that_do_not_lead_to_the_head_are_neither_written_nor_read() {
    let forged = extend(chain(2, ""), 4, "forged");
    let is_broken = |error| {
        matches!(
            error,
            BackupError::Chain(BackupAuditChainError::Fault(AuditChainError::Broken {
                number: 5,
                ..
            }))
        )
    };
    assert!(is_broken(write(&forged, 1).unwrap_err()));

    // A forger computes all hashes and the checksum again, but cannot make the window follow.
    let (mut file, window) = (Vec::new(), window());
    let mut writer = StateBackupWriter::new(&mut file, LEVEL, SNAPSHOT, &window).unwrap();
    forged.iter().for_each(|record| writer.append_audit_record(record).unwrap());
    writer.walk = AuditChainVerifier::default();
    writer.finish(1).unwrap();
    assert!(is_broken(read(&file).unwrap_err()));
}

#[test]
fn a_reader_of_snapshots_asks_for_a_newer_release() {
    let refused =
        ReplicatedState::decode_snapshot(&write(&chain(4, ""), 1).unwrap().0).unwrap_err();
    assert!(matches!(refused, SnapshotError::TooNew { .. }), "{refused}");
}

#[test]
fn formats_of_backups_are_read_and_written_as_each_release_did() {
    type Content = (Vec<Arc<AuditRecord>>, AuditCoverage);
    let encode = |(records, coverage): &Content| write(records, coverage.kept_from).unwrap().0;
    let decode = |bytes: &[u8]| read(bytes).map_err(|why| why.to_string());
    let content = (
        chain(4, "")[2..].to_vec(),
        AuditCoverage { kept_from: 2, last: 6, missing: vec![(2, 2)] },
    );
    let format = Format::new(env!("CARGO_MANIFEST_DIR"), "backup", &encode, &decode);
    format.check_cases(vec![("records", content)]);
}
