//! The script that stands between a standby and the site's `restore_command`, and its marker file.

use std::path::Path;

use crate::error::DiskError;
use crate::postgres::pgdata::durable::{self, FileOwner};

/// In the data directory: the script, and the marker that allows the command.
pub(crate) const FILES: [&str; 2] = [SCRIPT_FILE, MARKER_FILE];

pub(crate) const SCRIPT_FILE: &str = "regent.restore";

pub(crate) const MARKER_FILE: &str = "regent.archive";

/// The value of the setting. PostgreSQL replaces `%f` and `%p` inside the quotes too.
pub(crate) fn wrap_command(command: &str) -> String {
    format!("/bin/sh {SCRIPT_FILE} '{}'", command.replace('\'', "'\\''"))
}

pub(crate) fn install_script(data_dir: &Path, owner: FileOwner) -> Result<(), DiskError> {
    durable::write_if_changed(&data_dir.join(SCRIPT_FILE), include_str!("restore.sh"), owner)
}

/// Keeps the standby from the archive, and ends a call that runs.
pub(crate) fn deny_archive_access(data_dir: &Path) -> Result<(), DiskError> {
    durable::remove(&data_dir.join(MARKER_FILE))
}
