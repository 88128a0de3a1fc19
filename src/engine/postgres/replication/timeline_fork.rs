//! D16: no standby streams from a primary whose history it has left.
//!
//! ```text
//! timeline 1   ──────────┬────────────▶ the standby's end, which it reports as flushed
//! timeline 2             └──c──c──▶     commits that it does not have, and acknowledges
//! ```
//! A stream begins at the beginning of a segment. So a primary serves a standby that went beyond the fork
//! within the fork's segment, and compares the standby's position with its own commits by number alone.

use std::io;

use regent_core::role::Lsn;
use tokio::time::{Instant, timeout_at};

use super::identify_system;
use super::protocol::ReplicationClient;
use super::standby::{self, points_to_upstream};
use crate::engine::ServerProcess;
use crate::error::{ChangeError, SqlError};
use crate::orders::{SourceServer, Upstream};
use crate::postgres::config::managed::{self, ManagedSettings};
use crate::postgres::instance::Postgres;
use crate::postgres::pgdata::pg_control;
use crate::postgres::wal::timeline_history::{self, TimelineHistory};
use crate::postgres::wal::{pg_wal, waldump};

/// Whether `upstream` has all WAL of this running standby. A stream from another instance ends first.
pub(crate) async fn may_follow(
    pg: &Postgres,
    upstream: &Upstream,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<bool, ChangeError> {
    let load = pg
        .run_file_io(|options, programs| ManagedSettings::load(&options.data_dir, programs.owner));
    let on_disk = load.await?.get(managed::PRIMARY_CONNINFO).to_owned();
    if points_to_upstream(&on_disk, upstream, pg) {
        return Ok(true);
    }
    let source = SourceServer { host: upstream.host.clone(), port: upstream.port };
    let open = async {
        let opened = timeout_at(by, pg.early_logins.take(&pg.options, &source)).await;
        opened.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    };
    let ended = standby::stop_and_read_lsn(pg, !on_disk.is_empty(), postmaster, by);
    let (stream, received) = tokio::join!(open, ended);
    let (received, stream) = (received?, stream.map_err(ChangeError::Upstream)?);
    let compared = timeout_at(by, compare(pg, stream, received)).await;
    compared
        .map_err(|_| ChangeError::TimedOut("the upstream server to send its timeline history"))?
}

async fn compare(
    pg: &Postgres,
    mut stream: ReplicationClient,
    received: Option<Lsn>,
) -> Result<bool, ChangeError> {
    let theirs = identify_system::identify(&mut stream).await.map_err(ChangeError::Upstream)?;
    let own = pg.run_file_io(|o, _| {
        timeline_history::read_history(&o.data_dir, pg_wal::newest_timeline(&o.data_dir, 1)?)
    });
    let own = own.await?;
    // An absent copy may have followed its source to the number that a takeover has chosen.
    let line = if theirs.timeline == own.timeline && pg.options.borrowed().is_none() {
        own.clone()
    } else {
        let text = identify_system::history(&mut stream, theirs.timeline).await;
        TimelineHistory::parse(theirs.timeline, &text.map_err(ChangeError::Upstream)?)
    };
    let has = |end: Lsn| end <= theirs.end && own.last_common_lsn(end, &line) == Some(end);
    if received.is_some_and(has) {
        return Ok(true);
    }
    // What it has received may end inside a record, and a server that has not streamed does not know it.
    let dir = &pg.options.data_dir;
    let cluster = pg_control::read(dir, pg.programs()).await?;
    // PostgreSQL refuses another cluster by itself, and says so.
    if cluster.system_identifier != theirs.system_identifier
        || has(waldump::end_of_wal(dir, pg.programs(), &cluster).await?.0)
    {
        return Ok(true);
    }
    // A standby may still replay, and has no fork yet.
    let is_primary =
        identify_system::is_primary(&mut stream).await.map_err(ChangeError::Upstream)?;
    match is_primary || theirs.timeline > own.timeline {
        true => Ok(false),
        false => Err(SqlError::NoPrimaryYet.into()),
    }
}
