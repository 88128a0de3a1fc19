//! Two marks about a data directory: that a rebuild was begun and not ended, and which copy it is.
//!
//! The first lies outside the directory, because a rewind removes there whatever the source lacks.

use std::path::PathBuf;

use super::durable::{self, FileOwner};
use crate::error::DiskError;
use crate::facts::GenerationId;
use crate::postgres::options::PostgresOptions;

/// The file that names a copy.
pub(crate) const GENERATION_FILE: &str = "regent.generation";

fn incomplete_marker_path(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("regent.incomplete")
}

/// Says that `what` begins; on disk before it does.
pub(crate) fn begin(
    options: &PostgresOptions,
    what: &str,
    owner: FileOwner,
) -> Result<(), DiskError> {
    durable::make_dir(&options.state_dir, owner)?;
    durable::write(&incomplete_marker_path(options), &format!("{what}\n"), owner)
}

/// Says that it ended well.
pub(crate) fn end(options: &PostgresOptions) -> Result<(), DiskError> {
    durable::remove(&incomplete_marker_path(options))
}

/// What was begun and not ended.
pub(crate) fn interrupted(options: &PostgresOptions) -> Result<Option<String>, DiskError> {
    Ok(durable::read(&incomplete_marker_path(options))?.map(|text| text.trim().to_owned()))
}

fn generation_file(data_dir: &std::path::Path) -> PathBuf {
    data_dir.join(GENERATION_FILE)
}

/// Gives the copy in `data_dir` a new identity.
pub(crate) fn new_generation(
    data_dir: &std::path::Path,
    owner: FileOwner,
) -> Result<GenerationId, DiskError> {
    let id = GenerationId(rand::random());
    durable::write(&generation_file(data_dir), &format!("{id}\n"), owner)?;
    Ok(id)
}

/// The identity of the copy in `data_dir`.
pub(crate) fn generation(data_dir: &std::path::Path) -> Result<Option<GenerationId>, DiskError> {
    let path = generation_file(data_dir);
    let Some(text) = durable::read(&path)? else { return Ok(None) };
    match u64::from_str_radix(text.trim(), 16) {
        Ok(id) => Ok(Some(GenerationId(id))),
        Err(_) => Err(DiskError::Unreadable {
            what: "the data directory's generation ID".to_owned(),
            path,
        }),
    }
}
