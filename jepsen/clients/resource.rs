//! The `resource` workload, in which holders write to a guard that compares epochs, even long after
//! their lease has expired. The guard listens on a Unix socket, which network partitions do not
//! affect. A holder that has lost contact with the coordinators can therefore still reach it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use regent_checkers::{Epoch, Kind, Op};
use regent_core::id::Revision;
use regent_core::lease::EpochGuard;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use crate::crew::Running;
use crate::journal::{Journal, Process, op};

/// A holder that has lost its lease writes again after this long, when the next holder has usually written.
const LATE: Duration = Duration::from_millis(1_500);

/// How the guard is asked.
pub type Admit = Arc<dyn Fn(&mut EpochGuard, regent_core::id::Epoch) -> bool + Send + Sync>;

/// Serves the guard until the run is over.
pub async fn guard(listener: UnixListener, admit: Admit, running: Running) {
    let guard = Arc::new(Mutex::new(EpochGuard::new()));
    while running.goes_on() {
        let Ok(Ok((mut holder, _))) = tokio::time::timeout(LATE, listener.accept()).await else {
            continue;
        };
        let (guard, admit) = (Arc::clone(&guard), Arc::clone(&admit));
        tokio::spawn(async move {
            let (incarnation, revision) = (holder.read_u64().await?, holder.read_u64().await?);
            let epoch = regent_core::id::Epoch { incarnation, revision: Revision(revision) };
            let is_admitted = admit(&mut guard.lock(), epoch);
            holder.write_u8(is_admitted.into()).await
        });
    }
}

/// A holder's side.
pub struct Writer {
    socket: PathBuf,
    process: Process,
    count: u64,
}

impl Writer {
    /// It writes to the guard at `socket`.
    pub fn new(socket: PathBuf, journal: &Journal) -> Self {
        Self { socket, process: journal.process(), count: 0 }
    }

    pub(crate) async fn write(&mut self, scope: &str, epoch: Epoch) {
        self.count += 1;
        let asked = Op { value: self.count.into(), epoch: Some(epoch), ..op("write", scope) };
        self.process.invoke(&asked);
        let send = async {
            let mut guard = UnixStream::connect(&self.socket).await?;
            guard.write_all(&[epoch.0.to_be_bytes(), epoch.1.to_be_bytes()].concat()).await?;
            guard.read_u8().await
        };
        match send.await {
            Ok(0) => {
                self.process.end(Kind::Fail, Op { error: "the epoch is over".into(), ..asked })
            }
            Ok(_) => self.process.end(Kind::Ok, asked),
            Err(error) => self.process.end(Kind::Info, Op { error: error.to_string(), ..asked }),
        }
    }

    /// Writes as a holder that was frozen between its check and its act.
    pub(crate) async fn write_late(&mut self, scope: &str, epoch: Epoch) {
        tokio::time::sleep(LATE).await;
        self.write(scope, epoch).await;
    }
}
