//! Enforces the clone freshness rule (D21): a clone contains all WAL that the primary had when the
//! clone began.
//!
//! The instance being replaced may have acknowledged commits that no other standby has. A clone
//! without them would send a fence acknowledgement that hides their loss. So the primary writes a
//! checkpoint, and the clone's control file must show that checkpoint or a later one. PostgreSQL
//! never accepts connections before it has replayed that far.

use std::path::Path;
use std::time::Duration;

use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::role::Lsn;
use tokio::time::{Instant, sleep, timeout};

use crate::capability::CloneRequest;
use crate::error::{DiskError, RebuildError, SqlError};
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::connection::observe::lsn;
use crate::postgres::names::slot_name;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::pg_control;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::replication::protocol::ReplicationClient;
use crate::postgres::wal::{checkpoint, switch_wal};

const LOGIN_TIMEOUT: Duration = Duration::from_secs(3);
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(900);
/// A standby that takes longer than this to replay the checkpoint is not used as a clone source.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(15);
/// WAL is reserved only for a clone that takes at least this long. For a shorter one,
/// `wal_keep_size` retains enough.
const LONG_CLONE_THRESHOLD: Duration = Duration::from_secs(10);

/// A checkpoint of the primary that a clone must contain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CloneCheckpoint {
    system: u64,
    pub timeline: u32,
    pub checkpoint: Lsn,
    pub segment_bytes: u64,
}

fn clone_error(why: &str) -> RebuildError {
    DiskError::Setting(why.to_owned()).into()
}

impl CloneCheckpoint {
    /// Reads the primary's latest checkpoint, which may be old.
    pub async fn read(link: &SqlSession) -> Result<Self, SqlError> {
        let sql = "SELECT system_identifier, timeline_id, checkpoint_lsn, bytes_per_wal_segment
            FROM pg_control_system(), pg_control_checkpoint(), pg_control_init()";
        let row =
            link.row("read the primary's checkpoint", sql, Instant::now() + LOGIN_TIMEOUT).await?;
        Ok(Self {
            system: get::<i64>(&row, "system_identifier")?.cast_unsigned(),
            timeline: get::<i32>(&row, "timeline_id")?.unsigned_abs(),
            checkpoint: lsn(get(&row, "checkpoint_lsn")?),
            segment_bytes: get::<i32>(&row, "bytes_per_wal_segment")?.unsigned_abs().into(),
        })
    }

    /// Makes the primary write a new checkpoint. First it switches away from the WAL segment in
    /// which its timeline began, for the timeline divergence rule (D16).
    pub async fn write(
        options: &PostgresOptions,
        primary: &CopySourceServer,
    ) -> Result<Self, RebuildError> {
        switch_wal::leave_fork_segment(options, primary, None).await?;
        let by = Instant::now() + LOGIN_TIMEOUT;
        let link = SqlSession::connect_remote(options, primary, LOGIN_TIMEOUT, by).await?;
        let sql = "SELECT pg_current_wal_flush_lsn() AS at,
            current_setting('server_version_num')::int AS version";
        let row = link.row("read the primary's LSN", sql, by).await?;
        let version = get::<i32>(&row, "version")?.unsigned_abs() / 10_000;
        let written = timeout(CHECKPOINT_TIMEOUT, checkpoint::write(&link, version)).await;
        written.map_err(|_| SqlError::TimedOut("run a checkpoint on the primary"))??;
        match Self::read(&link).await? {
            mark if mark.checkpoint >= lsn(get(&row, "at")?) => Ok(mark),
            _ => Err(clone_error("the primary has not written the requested checkpoint")),
        }
    }

    /// Fails unless the cluster in `dir` has reached this checkpoint on the same timeline.
    pub async fn ensure_reached(
        self,
        dir: &Path,
        programs: &PostgresPrograms,
    ) -> Result<(), RebuildError> {
        let found = pg_control::read(dir, programs).await?;
        let is_same_line =
            (found.system_identifier, found.timeline) == (self.system, self.timeline);
        match is_same_line && found.checkpoint >= self.checkpoint {
            true => Ok(()),
            false => Err(clone_error(&format!(
                "the clone does not contain the primary's checkpoint at {}",
                self.checkpoint
            ))),
        }
    }
}

/// Writes a checkpoint on the primary and waits until `standby` has replayed it, so that a base
/// backup of the standby begins there.
pub(super) async fn checkpoint_and_await_replay(
    options: &PostgresOptions,
    primary: &CopySourceServer,
    standby: &CopySourceServer,
) -> Result<CloneCheckpoint, RebuildError> {
    let link =
        SqlSession::connect_remote(options, standby, LOGIN_TIMEOUT, Instant::now() + LOGIN_TIMEOUT)
            .await?;
    if is_rule_disabled(Mutant::CloneHasMark) {
        return Ok(CloneCheckpoint::read(&link).await?);
    }
    let replayed = async || {
        let sql = "SELECT pg_last_wal_replay_lsn() AS at FROM pg_stat_wal_receiver
            WHERE current_setting('recovery_min_apply_delay') = '0' AND NOT pg_is_wal_replay_paused()";
        let rows = link.rows("read a standby's LSN", sql, Instant::now() + LOGIN_TIMEOUT).await?;
        let row = rows.first().ok_or_else(|| {
            clone_error("the standby is delayed, has paused replay, or is not streaming")
        })?;
        Ok::<_, RebuildError>(lsn(get(row, "at")?))
    };
    replayed().await?;
    let (mark, since) = (CloneCheckpoint::write(options, primary).await?, Instant::now());
    while replayed().await? <= mark.checkpoint {
        if since.elapsed() > REPLAY_TIMEOUT {
            return Err(clone_error("the standby is too far behind the primary"));
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(mark)
}

/// Makes the instance's replication slot retain the primary's WAL from the last checkpoint on. A
/// slot normally has no position until it first streams, and a large clone spends a long time
/// syncing and replaying before that.
pub(crate) async fn reserve_wal(options: &PostgresOptions, order: &CloneRequest, begun: Instant) {
    if order.instance.is_empty() || begun.elapsed() < LONG_CLONE_THRESHOLD {
        return;
    }
    let (slot, by) = (slot_name(&order.instance), Instant::now() + LOGIN_TIMEOUT);
    let reserve = async {
        let link =
            SqlSession::connect_remote(options, &order.primary, LOGIN_TIMEOUT, by).await.ok()?;
        let sql = format!(
            "SELECT FROM pg_replication_slots WHERE slot_name = '{slot}' AND restart_lsn IS NULL"
        );
        if !link.rows("read the instance's replication slot", &sql, by).await.ok()?.is_empty() {
            let mut session = ReplicationClient::open(options, &order.primary).await.ok()?;
            session.command(&format!("DROP_REPLICATION_SLOT {slot}")).await.ok()?;
            session
                .command(&format!("CREATE_REPLICATION_SLOT {slot} PHYSICAL RESERVE_WAL"))
                .await
                .ok()?;
            session.close().await;
        }
        Some(())
    };
    if timeout(LONG_CLONE_THRESHOLD, reserve).await.ok().flatten().is_none() {
        tracing::warn!(
            slot,
            "cannot reserve WAL on the primary; the finished clone may be too far behind to start \
             streaming"
        );
    }
}
