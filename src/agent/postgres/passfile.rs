//! Keeps the passfile a private copy of `postgres.passfile_source`. The copy is needed because
//! libpq ignores a group-readable file, such as a mounted Kubernetes Secret.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use regent_engine::postgres::Postgres;

use crate::ticker::Ticker;

/// Interval between copies. A kubelet itself takes up to a minute to update the source.
const COPY_INTERVAL: Duration = Duration::from_secs(10);

/// Copies the source to the passfile periodically, until the agent exits.
pub(crate) async fn sync_from_source(postgres: Arc<Postgres>, source: PathBuf, ticker: Ticker) {
    let mut has_failed = false;
    loop {
        ticker.sleep_aligned(COPY_INTERVAL).await;
        let error = postgres.copy_passfile(&source).await.err();
        if let Some(error) = error.as_ref().filter(|_| !has_failed) {
            tracing::warn!(
                %error,
                "cannot copy postgres.passfile_source; still using the old passwords"
            );
        }
        has_failed = error.is_some();
    }
}
