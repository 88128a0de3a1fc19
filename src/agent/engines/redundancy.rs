//! Whether the data that a standby must discard can hold a lost write (protocol.md N17).
//!
//! After a restart from an append-only file a server has no position, so its data is always discarded.
//! Usually the primary has all of that data. The agent knows this from what it did before the restart.
//! Without that knowledge the answer is no, and the driver keeps its copy until an operator deletes it.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use regent_core::id::Epoch;
use regent_core::role::Position;
use regent_core::role::lineage::Lineage;

/// In `state_dir`. It needs no fsync, because a lost or outdated epoch only keeps one more copy.
const FILE: &str = "followed";

pub(super) struct RedundancyTracker {
    path: PathBuf,
    /// The text of the last epoch whose primary this server has followed. Data that this primary lacks was
    /// copied then.
    followed_epoch: Mutex<String>,
    /// The end of this server's writes, from its resignation until its data can change again.
    step_down_position: Mutex<Option<Position>>,
}

impl RedundancyTracker {
    pub fn open(state_dir: &Path) -> Self {
        let path = state_dir.join(FILE);
        let followed_epoch = Mutex::new(std::fs::read_to_string(&path).unwrap_or_default());
        Self { path, followed_epoch, step_down_position: Mutex::default() }
    }

    /// Whether the primary of `epoch`, or an earlier copy, has all data of this server.
    pub fn is_redundant(&self, lineage: &Lineage, epoch: Epoch) -> bool {
        *self.followed_epoch.lock() == epoch_line(epoch)
            || self
                .step_down_position
                .lock()
                .is_some_and(|end| !lineage.may_have_diverged(end, epoch))
    }

    pub fn set_step_down_position(&self, end: Option<Position>) {
        *self.step_down_position.lock() = end;
    }

    pub async fn record_followed(&self, epoch: Epoch) {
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

/// The newline keeps a torn write from reading as another epoch.
fn epoch_line(epoch: Epoch) -> String {
    format!("{epoch}\n")
}
