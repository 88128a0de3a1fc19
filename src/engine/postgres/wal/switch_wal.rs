//! Makes the primary switch to a new WAL segment before this instance discards its own diverged
//! WAL. This is the second part of the timeline divergence rule (D16).
//!
//! A former standby of this instance may have missed all role changes, and reconnects by itself if
//! this instance becomes primary again. It can stream only if its WAL ends in the segment where a
//! timeline forks (see `crate::postgres::replication::timeline_fork`). The LSN that it reports then
//! cannot acknowledge any commit in a later segment.

use std::io;
use std::time::Duration;

use regent_core::role::Lsn;
use tokio::time::{Instant, timeout_at};

use super::timeline_history::TimelineHistory;
use crate::error::{RebuildError, SqlError};
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::SqlSession;
use crate::postgres::options::PostgresOptions;
use crate::postgres::replication::identify_system;
use crate::postgres::replication::protocol::ReplicationClient;

/// Time limit for starting a base backup, which begins with a checkpoint that writes the primary's
/// dirty buffers.
const BACKUP_START_TIMEOUT: Duration = Duration::from_secs(120);
/// Time limit for a login and three small queries.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes `primary` switch to a new WAL segment, unless it has already left the segment where its
/// timeline forked or has reached `own_end`. `own_end` is the end of this instance's WAL, which no
/// former standby can exceed, or `None` if unknown.
pub(crate) async fn leave_fork_segment(
    options: &PostgresOptions,
    primary: &CopySourceServer,
    own_end: Option<Lsn>,
) -> Result<(), RebuildError> {
    let ask = async {
        let mut stream = ReplicationClient::open(options, primary).await?;
        Ok((is_in_fork_segment(&mut stream, own_end).await?, stream))
    };
    let (is_at_fork, mut stream) = with_timeout(QUERY_TIMEOUT, ask).await?;
    if !is_at_fork {
        stream.close().await;
        return Ok(());
    }
    match call_pg_switch_wal(options, primary).await {
        Ok(()) => stream.close().await,
        Err(error) => {
            tracing::info!(
                %error,
                "pg_switch_wal failed; forcing a WAL switch by starting and canceling a base \
                 backup of the primary"
            );
            with_timeout(BACKUP_START_TIMEOUT, begin_backup(&mut stream)).await?;
        }
    }
    Ok(())
}

async fn with_timeout<T>(
    limit: Duration,
    work: impl Future<Output = io::Result<T>>,
) -> Result<T, RebuildError> {
    let done = timeout_at(Instant::now() + limit, work).await;
    done.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(RebuildError::NoNewSegment)
}

async fn is_in_fork_segment(
    stream: &mut ReplicationClient,
    own_end: Option<Lsn>,
) -> io::Result<bool> {
    if !identify_system::is_primary(stream).await? {
        return Err(io::Error::other("the server is not a primary yet"));
    }
    let theirs = identify_system::identify(stream).await?;
    if own_end.is_some_and(|end| theirs.end >= end) {
        return Ok(false);
    }
    let line = TimelineHistory::parse(
        theirs.timeline,
        &identify_system::history(stream, theirs.timeline).await?,
    );
    let Some(parent) = line.ancestors.last() else { return Ok(false) };
    let size = show_setting(stream, "wal_segment_size").await?;
    let bytes = parse_segment_size(&size)
        .ok_or_else(|| io::Error::other(format!("{size:?} is not a valid size")))?;
    Ok(parent.end.0 / bytes == theirs.end.0 / bytes)
}

async fn show_setting(stream: &mut ReplicationClient, setting: &str) -> io::Result<String> {
    Ok(stream.row(&format!("SHOW {setting}")).await?.into_iter().next().unwrap_or_default())
}

/// Parses a `wal_segment_size` value, which ranges from 1 MB to 1 GB, into bytes.
fn parse_segment_size(size: &str) -> Option<u64> {
    match size {
        "1GB" => Some(1 << 30),
        _ => size.strip_suffix("MB")?.parse().ok().filter(|mib| *mib > 0).map(|mib: u64| mib << 20),
    }
}

async fn call_pg_switch_wal(
    options: &PostgresOptions,
    primary: &CopySourceServer,
) -> Result<(), SqlError> {
    let by = Instant::now() + QUERY_TIMEOUT;
    let link = SqlSession::connect_remote(options, primary, QUERY_TIMEOUT, by).await?;
    link.row("switch to a new WAL segment", "SELECT pg_switch_wal()::text", by).await.map(drop)
}

/// Forces a WAL switch by starting a base backup, which needs neither an SQL privilege nor a free
/// client connection. This is only the fallback, because the primary logs an error when the session
/// ends.
async fn begin_backup(stream: &mut ReplicationClient) -> io::Result<()> {
    let version = show_setting(stream, "server_version_num").await?;
    let command = match version.parse().is_ok_and(|version: u32| version < 150_000) {
        true => "BASE_BACKUP LABEL 'regent' FAST",
        false => "BASE_BACKUP (LABEL 'regent', CHECKPOINT 'fast')",
    };
    stream.until_first_row(command).await
}

#[cfg(test)]
mod tests {
    use super::parse_segment_size;

    #[test]
    fn each_size_of_a_segment_is_read() {
        let read = ["1MB", "16MB", "512MB", "1GB", "0MB", "16"].map(parse_segment_size);
        assert_eq!(
            read,
            [Some(1 << 20), Some(16 << 20), Some(512 << 20), Some(1 << 30), None, None]
        );
    }
}
