//! Corrects the settings of database roles that an earlier release of Regent created, retrying
//! until this instance sees the correction.

use std::sync::Arc;
use std::time::Duration;

use regent_engine::ServerChangeError;
use regent_engine::postgres::Postgres;

use crate::guard::FencerHandle;
use crate::ticker::Ticker;

/// Interval between checks. A standby waits for the primary's agent, which may stay on an earlier
/// release for days.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Upper limit of the retry delay, which doubles after each failure because each attempt may reload
/// the server.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// Corrects the roles, and returns once they need no further change.
pub(crate) async fn correct_until_done(
    postgres: Arc<Postgres>,
    guard: FencerHandle,
    ticker: Ticker,
) {
    let mut pause = CHECK_INTERVAL;
    loop {
        if guard.is_server_running() {
            match postgres.correct_old_roles(&guard).await {
                Ok(true) => return,
                Ok(false) => pause = CHECK_INTERVAL,
                Err(ServerChangeError::Sql(error)) if error.login_rejection().is_some() => {
                    let why = error.server_message();
                    tracing::warn!(why, "cannot check or correct the settings of Regent's roles");
                    pause = MAX_RETRY_DELAY.min(pause * 2);
                }
                // The server is starting or stopping.
                Err(error) => tracing::debug!(
                    %error,
                    "cannot check the settings of Regent's roles"
                ),
            }
        }
        ticker.sleep_aligned(pause).await;
    }
}
