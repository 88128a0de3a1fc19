//! Queries another instance for its system identifier, timeline, timeline history and oldest WAL
//! segment. The agent needs these before it rewinds to that instance or starts as its standby.

use std::io;
use std::time::Duration;

use regent_core::role::Lsn;
use tokio::time::{Instant, timeout_at};
use tokio_postgres::error::SqlState;

use super::protocol::ReplicationClient;
use crate::error::SqlError;
use crate::facts::{PeerPrimaryTimeline, TimelineHistoryFile};
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::options::PostgresOptions;

/// Returns the system identifier, timeline history and oldest WAL segment of the primary `source`.
/// The history of timeline 1 is empty.
pub(crate) async fn fetch_source_history(
    options: &PostgresOptions,
    source: &CopySourceServer,
    within: Duration,
) -> Result<PeerPrimaryTimeline, SqlError> {
    let by = Instant::now() + within;
    let link = match SqlSession::connect_remote(options, source, within, by).await {
        Err(SqlError::Connect(error)) if error.code() == Some(&SqlState::TOO_MANY_CONNECTIONS) => {
            let line = timeout_at(by, fetch_via_replication(options, source)).await;
            let line = line.map_err(|_| SqlError::TimedOut("read the source's timeline"))?;
            return line.map_err(|error| {
                tracing::debug!(
                    %error,
                    "the source has no free connection, and reading its timeline over a \
                     replication connection failed"
                );
                SqlError::Hidden("the source's timeline")
            });
        }
        link => link?,
    };
    // The timeline is taken from the name of the current WAL file, because the control file lags
    // behind.
    let sql = "SELECT pg_is_in_recovery() AS in_recovery, CASE WHEN pg_is_in_recovery() THEN '' \
               ELSE left(pg_walfile_name(pg_current_wal_lsn()), 8) END AS timeline";
    let row = link.row("read the source's timeline", sql, by).await?;
    if get::<bool>(&row, "in_recovery")? {
        return Err(SqlError::NoPrimaryYet);
    }
    let timeline = u32::from_str_radix(get::<&str>(&row, "timeline")?, 16)
        .map_err(|_| SqlError::Hidden("the source's timeline"))?;
    let sql = "SELECT (SELECT system_identifier FROM pg_control_system()) AS system, \
               coalesce(min(right(name, 16) COLLATE \"C\"), '') AS oldest \
               FROM pg_ls_dir('pg_wal', true, false) AS name WHERE name ~ '^[0-9A-F]{24}$'";
    let row = link.row("read the source's WAL", sql, by).await?;
    let system_identifier = get::<i64>(&row, "system")?.cast_unsigned();
    let oldest_segment = get::<&str>(&row, "oldest")?.to_owned();
    let text = match timeline {
        0 | 1 => String::new(),
        _ => {
            let sql = format!(
                "SELECT convert_from(pg_read_binary_file('pg_wal/{timeline:08X}.history'), 'UTF8') \
                 AS text"
            );
            let row = link.row("read the source's history", &sql, by).await?;
            get::<&str>(&row, "text")?.to_owned()
        }
    };
    let history = TimelineHistoryFile { timeline, text };
    Ok(PeerPrimaryTimeline { system_identifier, history, oldest_segment })
}

/// Reads the source's history over a replication connection, for when clients occupy all its
/// connections (perhaps waiting for this very standby). This cannot find the oldest WAL segment, so
/// missing WAL shows up only when streaming starts.
async fn fetch_via_replication(
    options: &PostgresOptions,
    source: &CopySourceServer,
) -> io::Result<PeerPrimaryTimeline> {
    let mut stream = ReplicationClient::open(options, source).await?;
    if !is_primary(&mut stream).await? {
        return Err(io::Error::other("the server is not a primary yet"));
    }
    let SystemIdentity { system_identifier, timeline, .. } = identify(&mut stream).await?;
    let history = TimelineHistoryFile { timeline, text: history(&mut stream, timeline).await? };
    Ok(PeerPrimaryTimeline { system_identifier, history, oldest_segment: String::new() })
}

/// A server's reply to `IDENTIFY_SYSTEM`.
pub(crate) struct SystemIdentity {
    pub system_identifier: u64,
    pub timeline: u32,
    /// The LSN up to which the server can send WAL.
    pub end: Lsn,
}

fn parse_error() -> io::Error {
    io::Error::other("the server sent a response that cannot be parsed")
}

pub(crate) async fn is_primary(stream: &mut ReplicationClient) -> io::Result<bool> {
    let read_only = stream.row("SHOW transaction_read_only").await?;
    Ok(read_only.first().is_some_and(|value| value == "off"))
}

pub(crate) async fn identify(stream: &mut ReplicationClient) -> io::Result<SystemIdentity> {
    let row = stream.row("IDENTIFY_SYSTEM").await?;
    let read = || {
        let [system, timeline, end, ..] = row.as_slice() else { return None };
        Some(SystemIdentity {
            system_identifier: system.parse().ok()?,
            timeline: timeline.parse().ok()?,
            end: end.parse().ok()?,
        })
    };
    read().ok_or_else(parse_error)
}

/// Fetches the history file of `timeline`. The history of timeline 1 is empty.
pub(crate) async fn history(stream: &mut ReplicationClient, timeline: u32) -> io::Result<String> {
    if timeline <= 1 {
        return Ok(String::new());
    }
    let file = stream.row(&format!("TIMELINE_HISTORY {timeline}")).await?;
    file.into_iter().nth(1).ok_or_else(parse_error)
}
