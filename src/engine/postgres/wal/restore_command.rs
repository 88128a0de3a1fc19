//! The site's `restore_command`, which a standby runs only while its upstream lacks the WAL that it needs.
//!
//! PostgreSQL asks the archive before each stream, and waits for the command without a limit. An archive that
//! hangs would keep each standby from its new primary. So the command runs behind a script that looks for a
//! marker file, and kills the command when that file goes. Emptying the setting would not end a call that
//! runs, and version 13 does not reload it.

use std::time::Duration;

use tokio::time::Instant;

use super::pg_wal;
use super::restore_script::{MARKER_FILE, deny_archive_access};
use crate::error::{ChangeError, DiskError};
use crate::facts::SourceTimeline;
use crate::postgres::connection::observe;
use crate::postgres::instance::Postgres;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};
use crate::postgres::pgdata::pg_control;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Allows the archive or forbids it, as the standby needs it.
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

/// The same for a standby that runs, by what its upstream has said.
pub(crate) async fn allow_if_needed(
    pg: &Postgres,
    line: &SourceTimeline,
) -> Result<(), ChangeError> {
    // An upstream without a free connection does not say how far back its WAL reaches.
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
    /// Whether the standby reads the archive. One that `streams` needs it no more, and is kept from it.
    ///
    /// # Errors
    /// When the marker cannot be removed.
    pub async fn reads_archive(&self, streams: bool) -> Result<bool, DiskError> {
        let is_allowed =
            self.run_file_io(|options, _| Ok(options.data_dir.join(MARKER_FILE).exists())).await?;
        if is_allowed && streams {
            self.modify_files(|options, _| deny_archive_access(&options.data_dir)).await?;
        }
        Ok(is_allowed && !streams)
    }
}
