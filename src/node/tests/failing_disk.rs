//! Tests that the audit history survives a failed fsync.

use std::sync::Arc;

use regent_forgetful::{Disk, Mount, go_without};

use super::rig::PATIENCE;
use crate::history::{History, LocalAuditStoreConfig};
use crate::http::metrics::Metrics;
use crate::testing::TempDir;

#[test]
fn the_audit_history_outlives_a_failed_sync() {
    if go_without() {
        return;
    }
    let (dir, disk) = (TempDir::new("history-sync"), Disk::default());
    let at = dir.path().join("disk");
    let _mount = Mount::at(&disk, &at);
    let metrics = Arc::new(Metrics::new());
    let config = LocalAuditStoreConfig { dir: at.join("history"), keep_records: None };
    let history = History::open(config, metrics.clone());
    assert!(history.flush(PATIENCE));
    assert_eq!(history.unavailable_reason(), None);

    // The history closes its store after the failure. sled then syncs again, and panics.
    disk.fail_syncs(true);
    assert!(history.flush(PATIENCE), "the history's thread has ended");
    assert_eq!(metrics.audit_rebuilt.get(), 1);
    disk.heal();
    assert!(history.flush(PATIENCE), "the history's thread has ended");
}
