//! The timeline divergence check (D16): a standby streams only from an instance that has all of the
//! standby's WAL.
//!
//! ```text
//! timeline 1   ──────────┬────────────▶ the standby's WAL end, which it reports as flushed
//! timeline 2             └──c──c──▶     commits that the standby lacks but would acknowledge
//! ```
//!
//! Streaming starts at the beginning of a segment, so PostgreSQL accepts a standby that passed the
//! fork within the fork's segment. The primary compares only LSNs, and would treat its own commits
//! as acknowledged by that standby.

use std::io;

use regent_core::role::Lsn;
use tokio::time::{Instant, timeout_at};

use super::identify_system;
use super::protocol::ReplicationClient;
use super::standby::{self, points_to_upstream};
use crate::engine::ServerProcess;
use crate::error::{ServerChangeError, SqlError};
use crate::orders::{CopySourceServer, Upstream};
use crate::postgres::config::managed::{self, ManagedSettings};
use crate::postgres::instance::Postgres;
use crate::postgres::pgdata::pg_control;
use crate::postgres::wal::timeline_history::{self, TimelineHistory};
use crate::postgres::wal::{pg_wal, waldump};

/// True if `upstream` has all WAL of this running standby. Any stream from another instance is
/// stopped first.
pub(crate) async fn may_follow(
    pg: &Postgres,
    upstream: &Upstream,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<bool, ServerChangeError> {
    let load = pg
        .run_file_io(|options, programs| ManagedSettings::load(&options.data_dir, programs.owner));
    let on_disk = load.await?.get(managed::PRIMARY_CONNINFO).to_owned();
    if points_to_upstream(&on_disk, upstream, pg) {
        return Ok(true);
    }
    let source = CopySourceServer { host: upstream.host.clone(), port: upstream.port };
    let open = async {
        let opened = timeout_at(by, pg.early_logins.take(&pg.options, &source)).await;
        opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    };
    let ended = standby::stop_and_read_lsn(pg, !on_disk.is_empty(), postmaster, by);
    let (stream, received) = tokio::join!(open, ended);
    let (received, stream) = (received?, stream.map_err(ServerChangeError::Upstream)?);
    let compared = timeout_at(by, compare(pg, stream, received)).await;
    compared.map_err(|_| {
        ServerChangeError::TimedOut("the upstream server to send its timeline history")
    })?
}

async fn compare(
    pg: &Postgres,
    mut stream: ReplicationClient,
    received: Option<Lsn>,
) -> Result<bool, ServerChangeError> {
    let theirs =
        identify_system::identify(&mut stream).await.map_err(ServerChangeError::Upstream)?;
    let own = pg.run_file_io(|o, _| {
        timeline_history::read_history(&o.data_dir, pg_wal::newest_timeline(&o.data_dir, 1)?)
    });
    let own = own.await?;
    // Equal timeline numbers do not imply equal histories with an external primary. A standby that
    // missed the takeover may have followed its source to the number that the takeover chose.
    let line = if theirs.timeline == own.timeline && pg.options.borrowed().is_none() {
        own.clone()
    } else {
        let text = identify_system::history(&mut stream, theirs.timeline).await;
        TimelineHistory::parse(theirs.timeline, &text.map_err(ServerChangeError::Upstream)?)
    };
    let has = |end: Lsn| end <= theirs.end && own.last_common_lsn(end, &line) == Some(end);
    if received.is_some_and(has) {
        return Ok(true);
    }
    // Fall back to the WAL on disk. The received LSN may lie inside a record, and is unknown if the
    // server has not streamed yet.
    let dir = &pg.options.data_dir;
    let cluster = pg_control::read(dir, pg.programs()).await?;
    // PostgreSQL itself rejects an upstream of another cluster, with a clear error.
    if cluster.system_identifier != theirs.system_identifier
        || has(waldump::end_of_wal(dir, pg.programs(), &cluster).await?.0)
    {
        return Ok(true);
    }
    // An upstream that is still a standby may have more WAL to replay, so divergence is not
    // established yet.
    let is_primary =
        identify_system::is_primary(&mut stream).await.map_err(ServerChangeError::Upstream)?;
    match is_primary || theirs.timeline > own.timeline {
        true => Ok(false),
        false => Err(SqlError::NoPrimaryYet.into()),
    }
}
