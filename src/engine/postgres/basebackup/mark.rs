//! D21: a clone has all WAL that the primary had when the clone began.
//!
//! The instance may have acknowledged commits that no other standby has. A clone without them would give a
//! receipt that hides their loss. So the primary writes a checkpoint, and the clone's control file must name
//! that checkpoint or a later one. PostgreSQL never opens a cluster before it has replayed that far.

use std::path::Path;
use std::time::Duration;

use regent_core::mutant::{Mutant, leaves_out};
use regent_core::role::Lsn;
use tokio::time::{Instant, sleep, timeout};

use crate::capability::CloneOrder;
use crate::error::{DiskError, RebuildError, SqlError};
use crate::orders::Source;
use crate::postgres::connection::link::{Link, get};
use crate::postgres::connection::observe::lsn;
use crate::postgres::names::slot_name;
use crate::postgres::options::Options;
use crate::postgres::pgdata::pg_control;
use crate::postgres::programs::Programs;
use crate::postgres::replication::protocol::Stream;
use crate::postgres::wal::{checkpoint, switch_wal};

const LOGIN: Duration = Duration::from_secs(3);
const CHECKPOINT: Duration = Duration::from_secs(900);
/// A standby that needs longer to replay the mark is no source.
const REPLAY: Duration = Duration::from_secs(15);
/// After a shorter clone, `wal_keep_size` keeps enough WAL.
const LONG: Duration = Duration::from_secs(10);

/// A checkpoint of the primary.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Mark {
    system: u64,
    pub timeline: u32,
    pub checkpoint: Lsn,
    pub segment_bytes: u64,
}

fn unfit(why: &str) -> RebuildError {
    DiskError::Setting(why.to_owned()).into()
}

impl Mark {
    /// The primary's newest checkpoint, which may be old.
    pub async fn read(link: &Link) -> Result<Self, SqlError> {
        let sql = "SELECT system_identifier, timeline_id, checkpoint_lsn, bytes_per_wal_segment
            FROM pg_control_system(), pg_control_checkpoint(), pg_control_init()";
        let row = link.row("read the primary's checkpoint", sql, Instant::now() + LOGIN).await?;
        Ok(Self {
            system: get::<i64>(&row, "system_identifier")?.cast_unsigned(),
            timeline: get::<i32>(&row, "timeline_id")?.unsigned_abs(),
            checkpoint: lsn(get(&row, "checkpoint_lsn")?),
            segment_bytes: get::<i32>(&row, "bytes_per_wal_segment")?.unsigned_abs().into(),
        })
    }

    /// Lets the primary leave the segment of its fork (D16), and write a checkpoint.
    pub async fn write(options: &Options, primary: &Source) -> Result<Self, RebuildError> {
        switch_wal::leave(options, primary, None).await?;
        let by = Instant::now() + LOGIN;
        let link = Link::reach(options, primary, LOGIN, by).await?;
        let sql = "SELECT pg_current_wal_flush_lsn() AS at,
            current_setting('server_version_num')::int AS version";
        let row = link.row("read the primary's LSN", sql, by).await?;
        let version = get::<i32>(&row, "version")?.unsigned_abs() / 10_000;
        let written = timeout(CHECKPOINT, checkpoint::write(&link, version)).await;
        written.map_err(|_| SqlError::TimedOut("run a checkpoint on the primary"))??;
        match Self::read(&link).await? {
            mark if mark.checkpoint >= lsn(get(&row, "at")?) => Ok(mark),
            _ => Err(unfit("the primary has not written the requested checkpoint")),
        }
    }

    /// Fails unless the cluster in `dir` has reached this mark.
    pub async fn demand(self, dir: &Path, programs: &Programs) -> Result<(), RebuildError> {
        let found = pg_control::read(dir, programs).await?;
        let is_same_line =
            (found.system_identifier, found.timeline) == (self.system, self.timeline);
        match is_same_line && found.checkpoint >= self.checkpoint {
            true => Ok(()),
            false => Err(unfit(&format!(
                "the clone does not contain the primary's checkpoint at {}",
                self.checkpoint
            ))),
        }
    }
}

/// Writes a mark, and waits until `standby` has replayed it. Its base backup then begins there.
pub(super) async fn replayed_by(
    options: &Options,
    primary: &Source,
    standby: &Source,
) -> Result<Mark, RebuildError> {
    let link = Link::reach(options, standby, LOGIN, Instant::now() + LOGIN).await?;
    if leaves_out(Mutant::CloneHasMark) {
        return Ok(Mark::read(&link).await?);
    }
    let replayed = async || {
        let sql = "SELECT pg_last_wal_replay_lsn() AS at FROM pg_stat_wal_receiver
            WHERE current_setting('recovery_min_apply_delay') = '0' AND NOT pg_is_wal_replay_paused()";
        let rows = link.rows("read a standby's LSN", sql, Instant::now() + LOGIN).await?;
        let row = rows.first().ok_or_else(|| {
            unfit("the standby is delayed, has paused replay, or is not streaming")
        })?;
        Ok::<_, RebuildError>(lsn(get(row, "at")?))
    };
    replayed().await?;
    let (mark, since) = (Mark::write(options, primary).await?, Instant::now());
    while replayed().await? <= mark.checkpoint {
        if since.elapsed() > REPLAY {
            return Err(unfit("the standby is too far behind the primary"));
        }
        sleep(Duration::from_millis(20)).await;
    }
    Ok(mark)
}

/// Lets the instance's slot keep the primary's WAL from its last checkpoint on. A slot has a position only
/// after its first stream, and a large clone syncs and replays for long before that.
pub(crate) async fn reserve_wal(options: &Options, order: &CloneOrder, begun: Instant) {
    if order.instance.is_empty() || begun.elapsed() < LONG {
        return;
    }
    let (slot, by) = (slot_name(&order.instance), Instant::now() + LOGIN);
    let reserve = async {
        let link = Link::reach(options, &order.primary, LOGIN, by).await.ok()?;
        let sql = format!(
            "SELECT FROM pg_replication_slots WHERE slot_name = '{slot}' AND restart_lsn IS NULL"
        );
        if !link.rows("read the instance's replication slot", &sql, by).await.ok()?.is_empty() {
            let mut session = Stream::open(options, &order.primary).await.ok()?;
            session.command(&format!("DROP_REPLICATION_SLOT {slot}")).await.ok()?;
            session
                .command(&format!("CREATE_REPLICATION_SLOT {slot} PHYSICAL RESERVE_WAL"))
                .await
                .ok()?;
            session.leave().await;
        }
        Some(())
    };
    if timeout(LONG, reserve).await.ok().flatten().is_none() {
        tracing::warn!(
            slot,
            "cannot reserve WAL on the primary; the finished clone may be too far behind to start \
             streaming"
        );
    }
}
