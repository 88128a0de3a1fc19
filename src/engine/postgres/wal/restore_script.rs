//! Installs the wrapper script around the configured `restore_command`, and defines the marker file
//! that enables the command.

use std::path::Path;

use crate::error::DiskError;
use crate::postgres::pgdata::durable::{self, FileOwner};

/// Names of the wrapper script and its marker file in the data directory.
pub(crate) const FILES: [&str; 2] = [SCRIPT_FILE, MARKER_FILE];

pub(crate) const SCRIPT_FILE: &str = "regent.restore";

pub(crate) const MARKER_FILE: &str = "regent.archive";

/// Returns the `restore_command` value that runs `command` through the wrapper script. PostgreSQL
/// substitutes `%f` and `%p` even inside the quotes.
pub(crate) fn wrap_command(command: &str) -> String {
    format!("/bin/sh {SCRIPT_FILE} '{}'", command.replace('\'', "'\\''"))
}

pub(crate) fn install_script(data_dir: &Path, owner: FileOwner) -> Result<(), DiskError> {
    durable::write_if_changed(&data_dir.join(SCRIPT_FILE), include_str!("restore.sh"), owner)
}

/// Removes the marker file, which stops the standby from reading the archive and kills a running
/// `restore_command`.
pub(crate) fn deny_archive_access(data_dir: &Path) -> Result<(), DiskError> {
    durable::remove(&data_dir.join(MARKER_FILE))
}
