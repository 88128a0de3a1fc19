//! Verifies that a restored copy contains no commit after its target time, for the exact recovery
//! target rule (R7).
//!
//! PostgreSQL stops before the first commit that is later than the target, but does not check the
//! state from which it starts. If that state is already too late, the replay stops immediately and
//! reports success.

use std::time::Duration;

use regent_core::calendar::format_utc;
use regent_core::time::WallMs;
use tokio::time::Instant;

use super::error::refused;
use super::server::StagedServer;
use super::staged_copy::StagedCopy;
use crate::capability::CutoverPhaseError;
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::pg_control;
use crate::postgres::times;

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// SQL expression for the time of the last replayed commit in Unix milliseconds. It is NULL if the
/// server has replayed no commit since its start.
const LAST_COMMIT_MS: &str =
    "ceil(extract(epoch FROM pg_last_xact_replay_timestamp()) * 1000)::bigint";
/// A checkpoint records its time in whole seconds, rounded down.
const CHECKPOINT_ROUNDING_MS: u64 = 1_000;

/// What is known about the newest commit in a copy of the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NewestCommit {
    /// The last commit that the server replayed has this time.
    At(WallMs),
    /// The server has replayed no commit, and the state from which it started is not later than this time.
    NotAfter(WallMs),
}

impl NewestCommit {
    /// The time after which the copy has no commit.
    pub fn time_upper_bound(self) -> WallMs {
        let (Self::At(at) | Self::NotAfter(at)) = self;
        at
    }

    /// Queries a running standby for its newest commit.
    pub async fn of_standby(
        options: &PostgresOptions,
        standby: &CopySourceServer,
    ) -> Result<Self, CutoverPhaseError> {
        let by = Instant::now() + QUERY_TIMEOUT;
        let link = SqlSession::connect_remote(options, standby, QUERY_TIMEOUT, by).await?;
        let sql = format!(
            "SELECT pg_is_in_recovery() AS is_standby, {LAST_COMMIT_MS} AS commit_ms,
               (extract(epoch FROM checkpoint_time) * 1000)::bigint AS checkpoint_ms
             FROM pg_control_checkpoint()"
        );
        let row = link.row("query the delayed standby", &sql, by).await?;
        if !get::<bool>(&row, "is_standby")? {
            return Err(refused(
                "the instance to restore from is the primary, not a delayed \
                standby",
            ));
        }
        let checkpoint_ms = get::<i64>(&row, "checkpoint_ms")?.unsigned_abs();
        Ok(match get::<Option<i64>>(&row, "commit_ms")? {
            Some(ms) => Self::At(WallMs(ms.unsigned_abs())),
            None => Self::NotAfter(WallMs(checkpoint_ms + CHECKPOINT_ROUNDING_MS)),
        })
    }

    /// Returns the bound for a backup that was restored into `copy` but not replayed yet. The
    /// control file's checkpoint time also counts, because the backup program may have used another
    /// host's clock.
    pub async fn of_backup(copy: &StagedCopy, ended: WallMs) -> Result<Self, CutoverPhaseError> {
        let fields = pg_control::fields(&copy.options.data_dir, &copy.programs).await?;
        let checkpoint = fields
            .get("Time of latest checkpoint")
            .and_then(|text| times::from_control_file(text))
            .ok_or_else(|| refused("the time of the backup's checkpoint cannot be read"))?;
        Ok(Self::NotAfter(ended.max(checkpoint)))
    }

    /// Updates the bound with the last commit that `server` has replayed since, if any.
    pub async fn after_replay(self, server: &StagedServer) -> Result<Self, CutoverPhaseError> {
        let answer = server.psql.run("postgres", &format!("SELECT {LAST_COMMIT_MS}")).await?;
        if answer.is_empty() {
            return Ok(self);
        }
        let unreadable = |_| refused(format!("{answer:?} is not a valid commit timestamp"));
        answer.parse().map(|ms| Self::At(WallMs(ms))).map_err(unreadable)
    }

    /// Fails unless `what`, such as "the delayed standby", is known to have no commit after `target`.
    pub fn require_not_after(self, target: WallMs, what: &str) -> Result<(), CutoverPhaseError> {
        let (at, target_text) = (format_utc(self.time_upper_bound()), format_utc(target));
        match self {
            _ if self.time_upper_bound() <= target => Ok(()),
            Self::At(_) => Err(refused(format!(
                "{what} has already replayed a commit from {at}, which is after the target time \
                 {target_text}"
            ))),
            Self::NotAfter(_) => Err(refused(format!(
                "{what} may already contain commits after the target time {target_text}: it has \
                 replayed no commit, and the data that it started from may be as recent as {at}"
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_passes_only_if_its_last_commit_or_its_start_is_not_after_the_target() {
        for state in [NewestCommit::At, NewestCommit::NotAfter] {
            let passes = |ms| state(WallMs(ms)).require_not_after(WallMs(5_000), "it").is_ok();
            assert_eq!([4_999, 5_000, 5_001].map(passes), [true, true, false]);
        }
    }
}
