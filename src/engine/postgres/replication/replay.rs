//! Determines why a standby is not replaying the WAL that it receives.
//!
//! From version 14 on, PostgreSQL pauses replay when a setting is lower than on the primary
//! ([`crate::postgres::config::standby_minimums`]). This must not be confused with an operator's
//! pause, because resuming it shuts the server down. PostgreSQL writes the primary's value into the
//! control file before it pauses, so the agent first checks for a pause and then reads the control
//! file.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::checks::WalReplayState;
use crate::error::SqlError;
use crate::postgres::config::standby_minimums;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::instance::Postgres;

const PAUSED_SQL: &str = "SELECT CASE WHEN pg_is_in_recovery()
  THEN pg_get_wal_replay_pause_state() = 'paused' ELSE false END AS paused";
/// Below version 14 only an operator pauses replay.
const PAUSED_BELOW_14_SQL: &str = "SELECT CASE WHEN pg_is_in_recovery()
  THEN pg_is_wal_replay_paused() ELSE false END AS paused";

pub(crate) async fn state(
    pg: &Postgres,
    link: &SqlSession,
    by: Instant,
) -> Result<WalReplayState, SqlError> {
    let old = pg.programs().version < 14;
    let sql = if old { PAUSED_BELOW_14_SQL } else { PAUSED_SQL };
    let row = link.prepared_row("ask whether replay is paused", sql, by).await?;
    if !get::<bool>(&row, "paused")? {
        return Ok(WalReplayState::GoesOn);
    }
    if old {
        return Ok(WalReplayState::Paused);
    }
    let low = standby_minimums::too_low_settings(&pg.options, pg.programs(), link, by).await?;
    Ok(if low.is_empty() { WalReplayState::Paused } else { WalReplayState::TooLow(low) })
}

impl Postgres {
    /// Sets whether this is a delayed standby that no role change needs. If so, it keeps its replay
    /// delay during a failover.
    pub fn keep_delay(&self, keeps: bool) {
        self.options.shared.keeps_delay.store(keeps, Ordering::Relaxed);
    }

    /// True if this standby keeps its replay delay during failovers and is currently waiting for
    /// `recovery_min_apply_delay`.
    pub async fn waits_for_delay(&self, within: Duration) -> bool {
        let is_declared =
            self.options.declared.current().parameters.contains_key("recovery_min_apply_delay");
        if !is_declared || !self.options.shared.keeps_delay.load(Ordering::Relaxed) {
            return false;
        }
        let (sql, by) = (
            "SELECT pid FROM pg_stat_activity WHERE wait_event = 'RecoveryApplyDelay'",
            Instant::now() + within,
        );
        let rows = async {
            self.monitor(by).await?.prepared_rows("ask whether replay is delayed", sql, by).await
        };
        rows.await.is_ok_and(|rows| !rows.is_empty())
    }
}
