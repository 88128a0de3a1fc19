//! Binds the data directory to the configured `volume_id`, so that a coordinator never starts from
//! a copy of its volume.
//!
//! A copy lacks later Raft votes and entries. The boot counter reveals that only if the coordinator
//! has restarted since the copy was made.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;

use crate::cluster::identity::ProcessIdentityError;

/// Name of the file in the data directory that stores the volume id.
const VOLUME_FILE: &str = "volume";

/// Runs `open` and records the volume id on first use. If another id is already recorded, the
/// directory is a copy, and this fails without changing it.
pub(crate) fn bind<T>(
    dir: &Path,
    id: Option<&str>,
    open: impl FnOnce() -> Result<T, ProcessIdentityError>,
) -> Result<T, ProcessIdentityError> {
    let Some(id) = id else { return open() };
    let failed =
        |action, source| ProcessIdentityError::Io { action, path: dir.join(VOLUME_FILE), source };
    match fs::read_to_string(dir.join(VOLUME_FILE)) {
        Ok(text) if text.trim() == id => open(),
        Ok(text) => {
            Err(ProcessIdentityError::Copy { volume: id.into(), original: text.trim().into() })
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let opened = open()?;
            record(dir, id).map_err(|source| failed("write", source))?;
            Ok(opened)
        }
        Err(source) => Err(failed("read", source)),
    }
}

fn record(dir: &Path, id: &str) -> io::Result<()> {
    let new = dir.join(VOLUME_FILE).with_extension("new");
    let mut file = File::create(&new)?;
    writeln!(file, "{id}")?;
    file.sync_all()?;
    fs::rename(new, dir.join(VOLUME_FILE))?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use regent_core::id::NodeId;

    use super::*;
    use crate::cluster::identity::ProcessIdentity;

    #[test]
    fn a_copy_is_refused_before_its_boot_counter_moves() {
        let dir = std::env::temp_dir().join(format!("regent-volume-{}", rand::random::<u64>()));
        let start = |id| {
            bind(&dir, id, || ProcessIdentity::open(&dir, NodeId(1), "test")).map(|it| it.boot)
        };
        assert_eq!([start(None).unwrap(), start(Some("first")).unwrap()], [1, 2]);
        let golden = include_bytes!("../testdata/formats/2026-12-31/volume");
        assert_eq!(fs::read(dir.join(VOLUME_FILE)).unwrap(), golden);
        let refused = start(Some("second")).unwrap_err().to_string();
        assert!(refused.contains("volume second is a copy of volume first"), "{refused}");
        assert_eq!(start(Some("first")).unwrap(), 3);
        fs::remove_dir_all(&dir).unwrap();
    }
}
