//! Lets a standby run the configured `restore_command` only while its upstream lacks the WAL that
//! it needs.
//!
//! PostgreSQL tries the archive before each attempt to stream, and waits for the command without a
//! timeout. A hung archive would therefore keep every standby from connecting to a new primary. The
//! command runs inside a wrapper script that watches a marker file and kills the command when that
//! file is removed. Clearing the setting would not stop a running command, and PostgreSQL 13 cannot
//! reload it.

use std::time::Duration;

use tokio::time::Instant;

use super::pg_wal;
use super::restore_script::{MARKER_FILE, deny_archive_access};
use crate::error::{DiskError, ServerChangeError};
use crate::facts::PeerPrimaryTimeline;
use crate::postgres::connection::observe;
use crate::postgres::instance::Postgres;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::pg_control;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates or removes the marker file that lets the standby read from the WAL archive.
pub(crate) fn set_archive_access(
    options: &PostgresOptions,
    is_needed: bool,
    owner: FileOwner,
) -> Result<(), DiskError> {
    match is_needed && options.restore_command.is_some() {
        true => durable::write_if_changed(&options.data_dir.join(MARKER_FILE), "", owner),
        false => deny_archive_access(&options.data_dir),
    }
}

/// Allows a running standby to read from the archive only if its upstream no longer has the segment
/// that the standby needs.
pub(crate) async fn allow_if_needed(
    pg: &Postgres,
    line: &PeerPrimaryTimeline,
) -> Result<(), ServerChangeError> {
    // An upstream that has no free connection slot does not report its oldest segment.
    if pg.options.restore_command.is_none() || line.oldest_segment.is_empty() {
        return Ok(());
    }
    let end = observe::read_server_state(pg, Instant::now() + QUERY_TIMEOUT).await?.position.end;
    let cluster = pg_control::read(&pg.options.data_dir, pg.programs()).await?;
    let is_needed = line.oldest_segment > pg_wal::segment_number(end, cluster.segment_bytes);
    Ok(pg
        .modify_files(move |options, programs| {
            set_archive_access(options, is_needed, programs.owner)
        })
        .await?)
}

impl Postgres {
    /// Returns whether the standby may read from the archive. If `streams` is true, the standby no
    /// longer needs the archive, and its access is revoked.
    ///
    /// # Errors
    /// Fails if the marker file cannot be removed.
    pub async fn reads_archive(&self, streams: bool) -> Result<bool, DiskError> {
        let is_allowed =
            self.run_file_io(|options, _| Ok(options.data_dir.join(MARKER_FILE).exists())).await?;
        if is_allowed && streams {
            self.modify_files(|options, _| deny_archive_access(&options.data_dir)).await?;
        }
        Ok(is_allowed && !streams)
    }
}
