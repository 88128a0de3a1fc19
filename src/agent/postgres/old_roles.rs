//! Has the engine correct the roles of an earlier release, until this instance sees that it is done.

use std::sync::Arc;
use std::time::Duration;

use regent_engine::ChangeError;
use regent_engine::postgres::Postgres;

use crate::beat::Beat;
use crate::guard::Guard;

/// A standby waits for the primary's agent, which may be of an earlier release for days.
const LOOK: Duration = Duration::from_secs(2);
/// After a failure the pause doubles up to this, because each try may reload the server.
const LONGEST_PAUSE: Duration = Duration::from_secs(300);

/// Ends when the roles need nothing more.
pub(crate) async fn correct(postgres: Arc<Postgres>, guard: Guard, beat: Beat) {
    let mut pause = LOOK;
    loop {
        if guard.is_running() {
            match postgres.correct_old_roles(&guard).await {
                Ok(true) => return,
                Ok(false) => pause = LOOK,
                Err(ChangeError::Sql(error)) if error.answer().is_some() => {
                    let why = error.words();
                    tracing::warn!(why, "cannot check or correct the settings of Regent's roles");
                    pause = LONGEST_PAUSE.min(pause * 2);
                }
                // The server starts or stops.
                Err(error) => tracing::debug!(
                    %error,
                    "cannot check the settings of Regent's roles"
                ),
            }
        }
        beat.pause(pause).await;
    }
}
