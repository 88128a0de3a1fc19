//! Logins at the standbys that may be promoted next, begun with the fence.
//!
//! A standby compares its history with the new primary's before it follows (D16), and the first commit waits
//! for that. By then the clients of the old primary try each instance, and a login would wait behind theirs.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::identify_system;
use super::protocol::ReplicationClient;
use crate::orders::SourceServer;
use crate::postgres::options::PostgresOptions;

/// A fence that lasts longer waits for an operator, and one login makes no difference then.
const KEEP_OPEN_TIME: Duration = Duration::from_secs(5);
/// An early session answers within this time, or is not used.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// A standby that disconnects its readers ends each login that is under way.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Asks the task of a login for its session.
type ConnectionRequester = oneshot::Sender<oneshot::Sender<ReplicationClient>>;

/// The logins of the open fence.
#[derive(Default)]
pub(crate) struct EarlyLogins(Mutex<Vec<(SourceServer, ConnectionRequester)>>);

impl std::fmt::Debug for EarlyLogins {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.lock().iter().map(|(source, _)| source)).finish()
    }
}

impl EarlyLogins {
    /// Ends the sessions with all servers but `wanted`. With `begins`, it logs in where it has not tried yet.
    pub(crate) fn set_candidates(
        &self,
        options: &Arc<PostgresOptions>,
        candidates: &[SourceServer],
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

    /// The early session with `source` if it still answers, or else a new one.
    pub(crate) async fn take(
        &self,
        options: &PostgresOptions,
        source: &SourceServer,
    ) -> io::Result<ReplicationClient> {
        let (give, given) = oneshot::channel();
        let early = self.0.lock().extract_if(.., |(known, _)| known == source).next();
        drop(early.map(|(_, handle)| handle.send(give)));
        // A login that hangs, as at a host that was silent at the fence, must not cost the step its time.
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
    source: SourceServer,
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
