//! The script that stands between a standby and the site's `restore_command`, and its marker file.

use std::path::Path;

use crate::error::DiskError;
use crate::postgres::pgdata::durable::{self, Owner};

/// In the data directory: the script, and the marker that allows the command.
pub(crate) const FILES: [&str; 2] = [SCRIPT, MARKER];

pub(crate) const SCRIPT: &str = "regent.restore";

pub(crate) const MARKER: &str = "regent.archive";

/// The value of the setting. PostgreSQL replaces `%f` and `%p` inside the quotes too.
pub(crate) fn setting(command: &str) -> String {
    format!("/bin/sh {SCRIPT} '{}'", command.replace('\'', "'\\''"))
}

pub(crate) fn lay_script(data_dir: &Path, owner: Owner) -> Result<(), DiskError> {
    durable::write_if_other(&data_dir.join(SCRIPT), include_str!("restore.sh"), owner)
}

/// Keeps the standby from the archive, and ends a call that runs.
pub(crate) fn forbid(data_dir: &Path) -> Result<(), DiskError> {
    durable::remove(&data_dir.join(MARKER))
}
