//! Shared helpers for this crate's tests, such as temporary directories and sample audit chains.
//! They are not part of the product.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use regent_core::id::Revision;
use regent_core::state::audit::AuditRecord;
use regent_core::time::WallMs;

/// A directory that is removed when the test ends.
pub struct TempDir(PathBuf);

impl TempDir {
    /// A new empty directory.
    pub fn new(what: &str) -> Self {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let name = format!("regent-node-{what}-{}-{number}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = std::fs::remove_dir_all(&path);
        std::fs::create_dir_all(&path).expect("the temporary directory is writable");
        Self(path)
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// `records`, continued up to number `count`. `life` makes another content under the same numbers.
pub fn extend(mut records: Vec<Arc<AuditRecord>>, count: u64, life: &str) -> Vec<Arc<AuditRecord>> {
    for number in records.len() as u64 + 1..=count {
        let before = records.last().map_or([0; 32], |record| record.hash);
        let mut record = AuditRecord {
            number,
            revision: Revision(number * 3),
            incarnation: 1,
            at: WallMs(number),
            who: "operator/ann".into(),
            what: "services.write".into(),
            resource: format!("service {number}"),
            why: life.into(),
            outcome: "done".into(),
            before,
            hash: [0; 32],
        };
        record.hash = record.computed_hash();
        records.push(Arc::new(record));
    }
    records
}

/// An audit chain of `count` records.
pub fn chain(count: u64, life: &str) -> Vec<Arc<AuditRecord>> {
    extend(Vec::new(), count, life)
}
