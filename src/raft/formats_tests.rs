//! Checks the coordinators' on-disk formats and Raft messages against the golden files
//! (docs/internals/formats.md).
#![allow(clippy::unwrap_used)]

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendResult, TransferLeaderRequest,
    TransferLeaderResponse, VoteResponse,
};
use regent_core::id::NodeId;
use regent_formats::Format;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::store::identity::{DiskIdentity, LogCreationState, read_identity, write_identity};
use crate::store::record::RaftLogRecord;
use crate::store::sim_disk::SimDisk;
use crate::store::snapshot::{SnapshotDir, StoredSnapshot};
use crate::store::vfs::Vfs;
use crate::store::wal::{RecoveredLog, Wal, WalOptions};
use crate::types::{LogId, RaftLogEntry, RaftVote, Types};
use crate::{log_store, wire};

#[path = "formats_unchecked_tests.rs"]
mod unchecked;
use unchecked::Unchecked;

const HOME: &str = env!("CARGO_MANIFEST_DIR");

fn body<T: Debug + Serialize + DeserializeOwned>(name: &str) {
    let decode = |bytes: &[u8]| wire::decode::<T>(bytes).map_err(|why| why.to_string());
    Format::new(HOME, name, &|body: &T| wire::encode(body).to_vec(), &decode).check();
}

/// The product's type `T` reads and writes each golden value of `U`, once its voters have addresses.
fn body_with_members<T, U>(name: &str)
where
    T: Debug + Serialize + DeserializeOwned,
    U: Debug + Serialize + DeserializeOwned + Unchecked,
{
    let decode = |bytes: &[u8]| {
        let read = || wire::decode::<U>(bytes).map_err(|why| why.to_string());
        let valid = read()?.repaired();
        let real: T = wire::decode(&wire::encode(&valid)).map_err(|why| why.to_string())?;
        assert_eq!(format!("{real:?}"), format!("{valid:?}"));
        assert_eq!(wire::encode(&real), wire::encode(&valid));
        read()
    };
    Format::new(HOME, name, &|body: &U| wire::encode(body).to_vec(), &decode).check();
}

#[test]
fn raft_calls_are_read_and_written_as_each_release_did() {
    body::<wire::VoteRequest>("raft-vote");
    body::<VoteResponse<Types>>("raft-vote-answer");
    body_with_members::<AppendEntriesRequest<Types>, unchecked::AppendEntriesRequest>(
        "raft-append",
    );
    body::<wire::AppendEntriesResponse>("raft-append-answer");
    body::<StreamAppendResult<Types>>("raft-stream-answer");
    body::<TransferLeaderRequest<Types>>("raft-transfer");
    body::<TransferLeaderResponse<Types>>("raft-transfer-answer");
    body_with_members::<wire::SnapshotHead, (RaftVote, unchecked::SnapshotMeta)>("raft-snapshot");
    body::<SnapshotResponse<Types>>("raft-snapshot-answer");
}

fn payload<T: Debug + Serialize + DeserializeOwned>(name: &str) {
    let decode = |bytes: &[u8]| log_store::decode::<T>(name, bytes).map_err(|why| why.to_string());
    Format::new(HOME, name, &|value: &T| log_store::encode(value).to_vec(), &decode).check();
}

#[test]
fn payloads_of_the_log_are_read_and_written_as_each_release_did() {
    let decode = |bytes: &[u8]| {
        let read = || log_store::decode("entry", bytes).map_err(|why| why.to_string());
        let valid = log_store::encode(&unchecked::Entry::repaired(read()?));
        let real: RaftLogEntry =
            log_store::decode("entry", &valid).map_err(|why| why.to_string())?;
        assert_eq!(format!("{real:?}"), format!("{:?}", unchecked::Entry::repaired(read()?)));
        assert_eq!(log_store::encode(&real), valid);
        read()
    };
    Format::new(
        HOME,
        "log-entry",
        &|value: &unchecked::Entry| log_store::encode(value).to_vec(),
        &decode,
    )
    .check();
    payload::<RaftVote>("log-vote");
    payload::<LogId>("log-mark");
}

/// All records there are, in two segments.
fn write_log(disk: &SimDisk) {
    let entry =
        |index: u64, fill: &'static [u8]| RaftLogRecord::Entry { index, bytes: Bytes::from(fill) };
    let groups = [
        vec![RaftLogRecord::Vote(Bytes::from("vote 1")), entry(0, b"zero"), entry(1, b"one")],
        vec![RaftLogRecord::TruncateAfter { index: None }, entry(0, b"nil"), entry(1, b"eins")],
        vec![RaftLogRecord::TruncateAfter { index: Some(0) }, entry(1, &[b'x'; 900])],
        vec![RaftLogRecord::Committed(Bytes::from("committed 1")), entry(2, &[b'y'; 900])],
        vec![RaftLogRecord::Purge { index: 0, bytes: Bytes::from("purged 0") }, entry(3, b"")],
        vec![RaftLogRecord::Vote(Bytes::from("vote 2"))],
    ];
    let options = WalOptions { segment_bytes: SEGMENT_BYTES as u64, salt: 0x5eed };
    let (mut wal, _) = Wal::open(Arc::new(disk.clone()), Path::new("/log"), options).unwrap();
    for group in &groups {
        wal.append(group).unwrap();
    }
    wal.close().unwrap();
}

const SEGMENT_BYTES: usize = 2048;
const SEGMENTS: [&str; 2] = ["/log/wal-0000000000000001.log", "/log/wal-0000000000000002.log"];

fn read_log(bytes: &[u8]) -> Result<RecoveredLog, String> {
    let disk = SimDisk::new();
    disk.create_dir_all(Path::new("/log")).unwrap();
    for (name, segment) in SEGMENTS.iter().zip(bytes.chunks(SEGMENT_BYTES)) {
        disk.overwrite(Path::new(name), segment);
    }
    let opened = Wal::open(Arc::new(disk), Path::new("/log"), WalOptions::default());
    opened.map(|(_, found)| found).map_err(|why| why.to_string())
}

/// The files of the same work: a log is written from records, not from what it holds in the end.
fn log_files(_: &RecoveredLog) -> Vec<u8> {
    let disk = SimDisk::new();
    write_log(&disk);
    assert_eq!(disk.list(Path::new("/log")).unwrap().len(), SEGMENTS.len());
    SEGMENTS.iter().flat_map(|name| disk.read(Path::new(name)).unwrap()).collect()
}

#[test]
fn segments_of_format_2_are_read_and_written_as_each_release_did() {
    let found = read_log(&log_files(&RecoveredLog::default())).unwrap();
    Format::new(HOME, "wal-2", &log_files, &read_log).check_cases(vec![("log", found)]);
}

#[test]
fn snapshot_files_are_read_and_written_as_each_release_did() {
    let dir = Path::new("/snapshots");
    let file = dir.join("snapshot-0000000000000001.snap");
    let encode = |snapshot: &StoredSnapshot| {
        let disk = SimDisk::new();
        let mut snapshots = SnapshotDir::open(Arc::new(disk.clone()), dir).unwrap();
        snapshots.save(&snapshot.meta, &snapshot.data).unwrap();
        disk.read(&file).unwrap()
    };
    let decode = |bytes: &[u8]| {
        let disk = SimDisk::new();
        disk.create_dir_all(dir).unwrap();
        disk.overwrite(&file, bytes);
        let mut snapshots = SnapshotDir::open(Arc::new(disk), dir).unwrap();
        let loaded = snapshots.load_newest().unwrap();
        loaded.newest.ok_or_else(|| loaded.damage_warnings.join("; "))
    };
    let snapshot = StoredSnapshot { meta: Bytes::from("meta"), data: Bytes::from("the data") };
    Format::new(HOME, "snapshot-file", &encode, &decode).check_cases(vec![("file", snapshot)]);
}

#[test]
fn identities_are_read_and_written_as_each_release_did() {
    let (dir, file) = (Path::new("/data"), Path::new("/data/identity"));
    let encode = |identity: &DiskIdentity| {
        let disk = SimDisk::new();
        disk.create_dir_all(dir).unwrap();
        write_identity(&disk, dir, identity).unwrap();
        disk.read(file).unwrap()
    };
    let decode = |bytes: &[u8]| {
        let disk = SimDisk::new();
        disk.create_dir_all(dir).unwrap();
        disk.overwrite(file, bytes);
        let read = read_identity(&disk, dir).map_err(|why| why.to_string())?;
        read.ok_or_else(|| "there is none".to_owned())
    };
    let identity =
        |log| DiskIdentity { cluster: "prod".into(), node: NodeId(3), disk: 4, boots: 5, log };
    let cases = vec![
        ("none", identity(LogCreationState::None)),
        ("making", identity(LogCreationState::Making)),
        ("made", identity(LogCreationState::Made)),
    ];
    Format::new(HOME, "identity", &encode, &decode).check_cases(cases);
}
