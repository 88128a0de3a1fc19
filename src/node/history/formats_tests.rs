//! Checks the stored format of audit history records against the golden files
//! (docs/internals/formats.md).
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use regent_core::id::Revision;
use regent_core::state::audit::AuditRecord;
use regent_core::time::WallMs;
use regent_formats::Format;

use super::store::{AuditStore, RecordLookup, wait_for_lock};
use crate::testing::TempDir;

const NUMBER: u64 = 7;
const CLOSED_WITHIN: Duration = Duration::from_secs(20);

fn record() -> AuditRecord {
    let mut record = AuditRecord {
        number: NUMBER,
        revision: Revision(21),
        incarnation: 2,
        at: WallMs(1_700_000_000_000),
        who: "operator/ann".into(),
        what: "services.write".into(),
        resource: "orders".into(),
        why: "a reason".into(),
        outcome: "done".into(),
        before: [9; 32],
        hash: [0; 32],
    };
    record.hash = record.computed_hash();
    record
}

/// With the title of the store, which a reader of another format would refuse.
#[test]
fn records_of_the_history_are_read_and_written_as_each_release_did() {
    let encode = |record: &AuditRecord| {
        let dir = TempDir::new("formats-history");
        let store = AuditStore::open(dir.path()).unwrap();
        store.put([record]).unwrap();
        drop(store);
        wait_for_lock(dir.path(), CLOSED_WITHIN).unwrap();
        let db = sled::open(dir.path()).unwrap();
        let title = db.get("format").unwrap().unwrap().to_vec();
        let record = db.open_tree("records").unwrap().get(NUMBER.to_be_bytes()).unwrap().unwrap();
        [title, record.to_vec()].concat()
    };
    let decode = |bytes: &[u8]| {
        let dir = TempDir::new("formats-history");
        let (title, record) = bytes.split_at("regent history N".len());
        let db = sled::open(dir.path()).unwrap();
        db.insert("format", title).unwrap();
        db.open_tree("records").unwrap().insert(NUMBER.to_be_bytes(), record).unwrap();
        drop(db);
        wait_for_lock(dir.path(), CLOSED_WITHIN).unwrap();
        let store = AuditStore::open(dir.path()).map_err(|why| why.to_string())?;
        match store.get(NUMBER).unwrap() {
            RecordLookup::Good(record) => Ok(*record),
            _ => Err("it is no record, or does not give its hash".to_owned()),
        }
    };
    let format = Format::new(env!("CARGO_MANIFEST_DIR"), "history", &encode, &decode);
    format.check_cases(vec![("record", record())]);
}

#[test]
fn the_mark_of_a_retention_is_read_and_written_as_each_release_did() {
    let encode = |kept_from: &u64| {
        let dir = TempDir::new("formats-history");
        let store = AuditStore::open(dir.path()).unwrap();
        store.set_kept_from(*kept_from).unwrap();
        drop(store);
        wait_for_lock(dir.path(), CLOSED_WITHIN).unwrap();
        sled::open(dir.path()).unwrap().get("kept_from").unwrap().unwrap().to_vec()
    };
    let decode = |bytes: &[u8]| {
        let dir = TempDir::new("formats-history");
        sled::open(dir.path()).unwrap().insert("kept_from", bytes).unwrap();
        wait_for_lock(dir.path(), CLOSED_WITHIN).unwrap();
        AuditStore::open(dir.path())
            .and_then(|store| store.kept_from())
            .map_err(|why| why.to_string())
    };
    let format = Format::new(env!("CARGO_MANIFEST_DIR"), "history-kept-from", &encode, &decode);
    format.check_cases(vec![("number", 70_001)]);
}
