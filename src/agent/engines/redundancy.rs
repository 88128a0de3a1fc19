//! Decides whether the data that a driver-managed standby must discard could contain a lost write,
//! for the discarded data retention rule (N17).
//!
//! After a restart from an append-only file, a server has no replication position, so its data is
//! always discarded. Usually the primary has all of that data, which the agent knows from what it
//! did before the restart. Without such knowledge, the driver keeps a copy until an operator
//! deletes it.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use regent_core::id::Epoch;
use regent_core::role::Position;
use regent_core::role::lineage::Lineage;

/// Name of the file in `state_dir` that records the last followed epoch. It needs no fsync, because
/// a lost or outdated epoch only causes one more copy to be kept.
const FILE: &str = "followed";

pub(super) struct RedundancyTracker {
    path: PathBuf,
    /// The last epoch whose primary this server followed, as text. Any data that this primary lacks
    /// was saved at that time.
    followed_epoch: Mutex<String>,
    /// This server's final position as a primary. It is set from the step-down until the data can
    /// change again.
    step_down_position: Mutex<Option<Position>>,
}

impl RedundancyTracker {
    pub fn open(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let followed_epoch = Mutex::new(std::fs::read_to_string(&path).unwrap_or_default());
        Self { path, followed_epoch, step_down_position: Mutex::default() }
    }

    /// True if the primary of `epoch`, or a copy saved earlier, has all data of this server.
    pub fn is_data_held_elsewhere(&self, lineage: &Lineage, epoch: Epoch) -> bool {
        *self.followed_epoch.lock() == epoch_line(epoch)
            || self
                .step_down_position
                .lock()
                .is_some_and(|end| !lineage.may_have_diverged(end, epoch))
    }

    pub fn set_step_down_position(&self, end: Option<Position>) {
        *self.step_down_position.lock() = end;
    }

    pub async fn record_followed_epoch(&self, epoch: Epoch) {
        let (path, text) = (self.path.clone(), epoch_line(epoch));
        if std::mem::replace(&mut *self.followed_epoch.lock(), text.clone()) == text {
            return;
        }
        let written = regent_tasks::spawn_blocking(move || std::fs::write(path, text)).await;
        if let Ok(Err(error)) = written {
            tracing::warn!(
                %error,
                "cannot record on disk which primary (epoch) this standby follows; after a \
                 restart, the standby may save an unnecessary backup copy of its data"
            );
        }
    }
}

/// Formats an epoch for the file. The trailing newline keeps a torn write from being read as
/// another epoch.
fn epoch_line(epoch: Epoch) -> String {
    format!("{epoch}\n")
}
