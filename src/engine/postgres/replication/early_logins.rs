//! Opens replication connections to the promotion candidates as soon as Regent starts to fence the
//! old primary.
//!
//! A standby must pass the timeline divergence check (D16) against the new primary before it
//! follows, and the first commit waits for that. By then the old primary's clients are trying every
//! instance, and a new login would queue behind theirs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::identify_system;
use super::protocol::ReplicationClient;
use crate::orders::CopySourceServer;
use crate::postgres::options::PostgresOptions;

/// How long an unused connection is kept. A longer fence is waiting for an operator, so the time of
/// one login no longer matters.
const KEEP_OPEN_TIME: Duration = Duration::from_secs(5);
/// Time within which a pre-opened connection must respond in order to be used.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before the single retry of a login. A standby that disconnects its readers also terminates
/// logins in progress.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Channel for requesting the connection from the task that opened it.
type ConnectionRequester = oneshot::Sender<oneshot::Sender<ReplicationClient>>;

/// The connections opened in advance to promotion candidates during a failover or switchover.
#[derive(Default)]
pub(crate) struct EarlyLogins(Mutex<Vec<(CopySourceServer, ConnectionRequester)>>);

impl std::fmt::Debug for EarlyLogins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.lock().iter().map(|(source, _)| source)).finish()
    }
}

impl EarlyLogins {
    /// Closes the connections to all servers except `candidates`. If `begins` is true, also logs in
    /// to each candidate that has not been tried yet.
    pub(crate) fn set_candidates(
        &self,
        options: &Arc<PostgresOptions>,
        candidates: &[CopySourceServer],
        begins: bool,
    ) {
        let mut logins = self.0.lock();
        logins.retain(|(source, handle)| {
            candidates.contains(source) && (begins || !handle.is_closed())
        });
        for source in candidates.iter().filter(|_| begins) {
            if !logins.iter().any(|(known, _)| known == source) {
                let (handle, asked) = oneshot::channel();
                let kept = timeout(
                    2 * KEEP_OPEN_TIME,
                    open_and_hold(Arc::clone(options), source.clone(), asked),
                );
                regent_tasks::spawn(async move { _ = kept.await });
                logins.push((source.clone(), handle));
            }
        }
    }

    /// Returns the pre-opened connection to `source` if it still responds, or else opens a new one.
    pub(crate) async fn take(
        &self,
        options: &PostgresOptions,
        source: &CopySourceServer,
    ) -> io::Result<ReplicationClient> {
        let (give, given) = oneshot::channel();
        let early = self.0.lock().extract_if(.., |(known, _)| known == source).next();
        drop(early.map(|(_, handle)| handle.send(give)));
        // A hanging login, for example to a host that was unreachable when the fence began, must
        // not use up the caller's time.
        let early = async {
            let mut stream = given.await.ok()?;
            identify_system::identify(&mut stream).await.ok().map(|_| stream)
        };
        match timeout(RESPONSE_TIMEOUT, early).await {
            Ok(Some(stream)) => Ok(stream),
            Ok(None) | Err(_) => ReplicationClient::open(options, source).await,
        }
    }
}

async fn open_and_hold(
    options: Arc<PostgresOptions>,
    source: CopySourceServer,
    asked: oneshot::Receiver<oneshot::Sender<ReplicationClient>>,
) {
    let mut opened = ReplicationClient::open(&options, &source).await;
    if opened.is_err() {
        sleep(RETRY_DELAY).await;
        opened = ReplicationClient::open(&options, &source).await;
    }
    let Ok(stream) = opened else { return };
    let unused = match timeout(KEEP_OPEN_TIME, asked).await {
        Ok(Ok(give)) => give.send(stream).err(),
        _ => Some(stream),
    };
    if let Some(stream) = unused {
        stream.close().await;
    }
}
