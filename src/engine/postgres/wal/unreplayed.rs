//! D15: a standby gives no position and is not promoted while its disk has WAL that it has not replayed.
//!
//! A server says "no more WAL" also when it does not find a timeline or a segment. `pg_waldump` is a second
//! reader of the same files. Only a record that it has read objects: a failover must not depend on a
//! further process, which a host without memory or files cannot start.

use regent_core::role::Lsn;

use super::{pg_wal, timeline_history, waldump};
use crate::error::{ChangeError, DiskError};
use crate::postgres::instance::Postgres;
use crate::postgres::pgdata::pg_control;

/// Refuses a server that has replayed up to `replayed`, if a whole record follows on its disk. `received` is
/// the end of what this run of the server has received.
pub(crate) async fn check(
    pg: &Postgres,
    replayed: Lsn,
    received: Option<Lsn>,
) -> Result<(), ChangeError> {
    match find_unreplayed_record(pg, replayed, received).await {
        Ok(Some((timeline, record))) => {
            Err(ChangeError::NotReplayed { replayed, record, timeline })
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
    // The usual failover starts no process: a server streams only after it has replayed its files.
    let is_on_newest = line.ancestors.last().is_none_or(|parent| replayed > parent.end);
    if is_on_newest && received.is_some_and(|received| replayed >= received) {
        return Ok(None);
    }
    let dir = &pg.options.data_dir;
    let segment_bytes = pg_control::read(dir, pg.programs()).await?.segment_bytes;
    waldump::first_record(dir, pg.programs(), &line, replayed, segment_bytes).await
}
