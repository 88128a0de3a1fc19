//! Two marker files for a data directory: one records an unfinished rebuild, and the other holds
//! the generation ID that identifies this copy of the data.
//!
//! The first is stored outside the data directory, because `pg_rewind` removes files that the
//! source does not have.

use std::path::PathBuf;

use super::durable::{self, FileOwner};
use crate::error::DiskError;
use crate::facts::DataGenerationId;
use crate::postgres::options::PostgresOptions;

/// Name of the file that holds the generation ID, which identifies this copy of the data.
pub(crate) const GENERATION_FILE: &str = "regent.generation";

fn incomplete_marker_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("regent.incomplete")
}

/// Durably records that the operation `what` is about to modify the data directory.
pub(crate) fn begin(
    options: &PostgresOptions,
    what: &str,
    owner: FileOwner,
) -> Result<(), DiskError> {
    durable::make_dir(&options.state_dir, owner)?;
    durable::write(&incomplete_marker_path(options), &format!("{what}\n"), owner)
}

/// Removes the marker after the operation has succeeded.
pub(crate) fn end(options: &PostgresOptions) -> Result<(), DiskError> {
    durable::remove(&incomplete_marker_path(options))
}

/// Returns the name of the operation that began but did not finish, if any.
pub(crate) fn interrupted(options: &PostgresOptions) -> Result<Option<String>, DiskError> {
    Ok(durable::read(&incomplete_marker_path(options))?.map(|text| text.trim().to_owned()))
}

fn generation_file(data_dir: &std::path::Path) -> PathBuf {
    data_dir.join(GENERATION_FILE)
}

/// Assigns a new random generation ID to the data in `data_dir`.
pub(crate) fn new_generation(
    data_dir: &std::path::Path,
    owner: FileOwner,
) -> Result<DataGenerationId, DiskError> {
    let id = DataGenerationId(rand::random());
    durable::write(&generation_file(data_dir), &format!("{id}\n"), owner)?;
    Ok(id)
}

/// Reads the generation ID of the data in `data_dir`. Returns `None` if Regent has not assigned
/// one.
pub(crate) fn generation(
    data_dir: &std::path::Path,
) -> Result<Option<DataGenerationId>, DiskError> {
    let path = generation_file(data_dir);
    let Some(text) = durable::read(&path)? else { return Ok(None) };
    match u64::from_str_radix(text.trim(), 16) {
        Ok(id) => Ok(Some(DataGenerationId(id))),
        Err(_) => Err(DiskError::Unreadable {
            what: "the data directory's generation ID".to_owned(),
            path,
        }),
    }
}
