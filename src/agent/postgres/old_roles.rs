//! Has the engine correct the roles of an earlier release, until this instance sees that it is done.

use std::sync::Arc;
use std::time::Duration;

use regent_engine::ChangeError;
use regent_engine::postgres::Postgres;

use crate::guard::FencerHandle;
use crate::ticker::Ticker;

/// A standby waits for the primary's agent, which may be of an earlier release for days.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// After a failure the pause doubles up to this, because each try may reload the server.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);

/// Ends when the roles need nothing more.
pub(crate) async fn correct_until_done(
    postgres: Arc<Postgres>,
    guard: FencerHandle,
    ticker: Ticker,
) {
    let mut pause = CHECK_INTERVAL;
    loop {
        if guard.is_running() {
            match postgres.correct_old_roles(&guard).await {
                Ok(true) => return,
                Ok(false) => pause = CHECK_INTERVAL,
                Err(ChangeError::Sql(error)) if error.login_rejection().is_some() => {
                    let why = error.server_message();
                    tracing::warn!(why, "cannot check or correct the settings of Regent's roles");
                    pause = MAX_RETRY_DELAY.min(pause * 2);
                }
                // The server starts or stops.
                Err(error) => tracing::debug!(
                    %error,
                    "cannot check the settings of Regent's roles"
                ),
            }
        }
        ticker.pause(pause).await;
    }
}
