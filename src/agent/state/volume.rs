//! Detects that an instance runs on a copy of its volume, if the configuration sets `volume_id`.
//!
//! A copy lacks the commits that the instance has acknowledged since the copy was made. The start
//! counter rule (B3) detects that only if the agent restarted in between. A copy therefore gets a
//! new disk id, which makes the coordinators quarantine it. PostgreSQL does not start before the
//! coordinators have validated that id.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use regent_files::AtomicWrite;

use crate::config::AgentConfig;
use crate::state::file::AgentStateFile;

/// Name of the file in `state_dir` that contains the volume id.
const FILE: &str = "volume";
/// The mode that Kubernetes' `fsGroup` gives to a directory with mode 700 or 750.
const FS_GROUP_MODE: u32 = 0o2770;

/// Returns the id of the volume on which `state_dir` was written. `None` if no id is recorded.
pub(crate) fn recorded_volume_id(state_dir: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(state_dir.join(FILE)) {
        Ok(text) => Ok(Some(text.trim().to_owned())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Records the volume id. If a different id was recorded, the volume is a copy and gets a new disk
/// id.
pub(crate) fn bind_to_volume(
    state_dir: &Path,
    id: &str,
    notes: &mut AgentStateFile,
) -> io::Result<()> {
    match recorded_volume_id(state_dir)? {
        Some(original) if original == id => return Ok(()),
        Some(original) => {
            tracing::error!(
                original,
                volume = id,
                "this volume is a copy of the instance's original volume, and may be missing \
                 acknowledged commits; reporting it to the coordinators as a different disk, so \
                 that they do not trust its data"
            );
            // Write the agent state file first, so that after a crash in between, the next start
            // still detects the copy.
            notes.update_durably(|book| book.disk = rand::random_range(1..=u64::MAX))?;
        }
        None => {}
    }
    AtomicWrite::PRIVATE.replace(&state_dir.join(FILE), format!("{id}\n").as_bytes())
}

/// Resets directories that `fsGroup` has made group-writable to mode 700, because PostgreSQL
/// refuses them otherwise.
pub(crate) fn repair_modes(config: &AgentConfig) {
    if config.volume_id.is_some() {
        repair(&config.postgres.data_dir, &config.state_dir);
    }
}

fn repair(data_dir: &Path, state_dir: &Path) {
    // A cutover keeps other data directories next to this one, and may start servers on them.
    let beside = data_dir.parent().into_iter().flat_map(entries);
    let kept = beside.filter(|dir| dir.file_stem() == data_dir.file_name());
    let own = [data_dir, state_dir].map(Path::to_owned);
    for dir in own.into_iter().chain(kept).chain(entries(state_dir)) {
        if !fs::metadata(&dir).is_ok_and(|meta| meta.permissions().mode() & 0o7777 == FS_GROUP_MODE)
        {
            continue;
        }
        let changed = fs::set_permissions(&dir, fs::Permissions::from_mode(0o700));
        let dir = dir.display();
        match changed {
            Ok(()) => {
                tracing::info!(
                    %dir,
                    "changed the permissions of one of this instance's directories from 2770 to \
                     700 (owner only)"
                )
            }
            Err(error) => {
                tracing::warn!(
                    %dir,
                    %error,
                    "cannot change a directory's permissions from 2770 to 700; PostgreSQL will \
                     not start if its data directory is group-writable"
                )
            }
        }
    }
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn scratch() -> PathBuf {
        std::env::temp_dir().join(format!("regent-volume-{}", rand::random::<u64>()))
    }

    #[test]
    fn a_copy_never_presents_the_disk_of_its_original_and_keeps_its_boot_counter() {
        let dir = scratch();
        let start = |id| {
            bind_to_volume(&dir, id, &mut AgentStateFile::open(&dir).unwrap()).unwrap();
            AgentStateFile::open(&dir).unwrap().state
        };
        let mut notes = AgentStateFile::open(&dir).unwrap();
        notes.update_durably(|book| book.boot = 3).unwrap();
        assert_eq!([start("first"), start("first")], [notes.state.clone(), notes.state.clone()]);
        let golden = include_bytes!("../testdata/formats/2026-12-31/volume");
        assert_eq!(fs::read(dir.join(FILE)).unwrap(), golden);

        let copy = start("second");
        assert!(copy.disk != notes.state.disk && copy.boot == 3, "{copy:?}");
        assert_eq!(start("second"), copy);
        assert_ne!(start("first").disk, notes.state.disk);
        fs::remove_dir_all(dir).unwrap();
    }

    #[test]
    fn only_the_mode_of_fs_group_on_the_instances_own_directories_is_repaired() {
        let root = scratch();
        let cases = [
            ("data", FS_GROUP_MODE, 0o700),
            ("data.before-7", FS_GROUP_MODE, 0o700),
            ("state/fencer", FS_GROUP_MODE, 0o700),
            ("data.old-1", 0o770, 0o770),
            ("database", FS_GROUP_MODE, FS_GROUP_MODE),
        ];
        for (name, mode, _) in cases {
            fs::create_dir_all(root.join(name)).unwrap();
            fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode)).unwrap();
        }
        repair(&root.join("data"), &root.join("state"));
        for (name, _, want) in cases {
            let mode = fs::metadata(root.join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o7777, want, "{name}");
        }
        fs::remove_dir_all(root).unwrap();
    }
}
