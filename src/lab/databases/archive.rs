//! Sets up the backup archive of a lab: a pgBackRest repository, its configuration, and the backup
//! program that the agents call.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use super::SERVICE_NAME;

const HOOK: &str = include_str!("../../../deploy/hooks/pgbackrest");

/// Returns the command line for the agent's `backup.program` setting.
pub(super) fn program(dir: &Path) -> Vec<String> {
    let dir = dir.display();
    vec![format!("{dir}/pgbackrest"), format!("--config={dir}/pgbackrest.conf")]
}

/// Creates the archive directory, with the backup program and `pgbackrest.conf`.
pub(super) fn create_archive_dir(dir: &Path) -> std::io::Result<()> {
    fs::create_dir(dir)?;
    let at = dir.display();
    let conf = format!(
        "[global]\nrepo1-path={at}/repo\nrepo1-retention-full=7\nrepo1-bundle=y\ncompress-type=lz4\n\
         lock-path={at}\nspool-path={at}\nlog-level-file=off\n\n[{SERVICE_NAME}]\npg1-user=postgres\n"
    );
    for (name, text, mode) in [("pgbackrest", HOOK, 0o755), ("pgbackrest.conf", &conf, 0o644)] {
        fs::write(dir.join(name), text)?;
        fs::set_permissions(dir.join(name), Permissions::from_mode(mode))?;
    }
    Ok(())
}
