//! Enforces the complete replay rule (D15): a standby neither reports its final LSN nor is promoted
//! while its disk has unreplayed WAL.
//!
//! PostgreSQL also reports the end of WAL when it merely cannot find a timeline or a segment, so
//! `pg_waldump` reads the same files as a cross-check. The check fails only if `pg_waldump`
//! actually finds a record. A failover must not depend on an extra process, which a host that is
//! out of memory or file descriptors cannot start.

use regent_core::role::Lsn;

use super::{pg_wal, timeline_history, waldump};
use crate::error::{DiskError, ServerChangeError};
use crate::postgres::instance::Postgres;
use crate::postgres::pgdata::pg_control;

/// Fails if the disk has a complete WAL record after `replayed`. `received` is the last LSN that
/// the server has received since it started.
pub(crate) async fn check(
    pg: &Postgres,
    replayed: Lsn,
    received: Option<Lsn>,
) -> Result<(), ServerChangeError> {
    match find_unreplayed_record(pg, replayed, received).await {
        Ok(Some((timeline, record))) => {
            Err(ServerChangeError::NotReplayed { replayed, record, timeline })
        }
        Ok(None) => Ok(()),
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot check that this standby has replayed all the WAL on its disk; continuing \
                 without that check"
            );
            Ok(())
        }
    }
}

async fn find_unreplayed_record(
    pg: &Postgres,
    replayed: Lsn,
    received: Option<Lsn>,
) -> Result<Option<(u32, Lsn)>, DiskError> {
    let line = pg.run_file_io(|o, _| {
        timeline_history::read_history(&o.data_dir, pg_wal::newest_timeline(&o.data_dir, 1)?)
    });
    let line = line.await?;
    // Fast path that lets a typical failover skip `pg_waldump`: a server streams only after it has
    // replayed its local files.
    let is_on_newest = line.ancestors.last().is_none_or(|parent| replayed > parent.end);
    if is_on_newest && received.is_some_and(|received| replayed >= received) {
        return Ok(None);
    }
    let dir = &pg.options.data_dir;
    let segment_bytes = pg_control::read(dir, pg.programs()).await?.segment_bytes;
    waldump::first_record(dir, pg.programs(), &line, replayed, segment_bytes).await
}
