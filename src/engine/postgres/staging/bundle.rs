//! Packs the result of `pg_upgrade --link`, without the relation files, into one file (the bundle)
//! for the standbys.
//!
//! Each entry is a line of JSON, and a file's content follows its line. The first entry identifies
//! the old cluster's shutdown checkpoint. Under the standby file linking rule (R10), only a copy
//! that stopped at that checkpoint may link its own relation files.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, chown};
use std::path::{Component, Path, PathBuf};

use regent_core::mutant::{Mutant, is_rule_disabled};
use serde::{Deserialize, Serialize};

use crate::error::DiskError;
use crate::facts::Cluster;
use crate::postgres::basebackup::layout::remove_tree;
use crate::postgres::basebackup::paths::{io_error_at, sibling_path};
use crate::postgres::pgdata::durable::{self, FileOwner};

/// Suffix of the directory next to a staged copy that holds its bundle.
pub(super) const BUNDLE_DIR_SUFFIX: &str = ".bundle";
/// Path in the data directory from which standbys read the bundle. Clones skip it, and the server's
/// next start removes it.
pub(super) const PUBLISHED_PATH: &str = "base/pgsql_tmp/pgsql_tmp.regent";

/// Identifies the last checkpoint of a stopped cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FinalCheckpoint {
    system: u64,
    timeline: u32,
    checkpoint: u64,
    /// True if the server shut down cleanly, and so has written every page.
    is_clean: bool,
}

impl FinalCheckpoint {
    pub fn of(cluster: &Cluster) -> Self {
        Self {
            system: cluster.system_identifier,
            timeline: cluster.timeline,
            checkpoint: cluster.checkpoint.0,
            is_clean: cluster.state.is_shut_down(),
        }
    }
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
enum BundleEntry {
    Stop(FinalCheckpoint),
    Dir(PathBuf),
    File {
        path: PathBuf,
        bytes: u64,
    },
    /// A relation file to hard-link from the old cluster. Free space maps and visibility maps are
    /// optional, because a standby may lack them.
    Link {
        path: PathBuf,
        old: PathBuf,
        is_needed: bool,
    },
    End,
}

pub(super) fn bundle_path(dir: &Path) -> PathBuf {
    sibling_path(dir, BUNDLE_DIR_SUFFIX).join("bundle")
}

type EntryVisitor<'v> = &'v mut dyn FnMut(PathBuf, &fs::Metadata) -> io::Result<()>;

/// Visits each entry under `root/below`, directories before their content. The only symbolic link
/// followed is `pg_wal`.
fn walk(root: &Path, below: &Path, visit: EntryVisitor<'_>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(below))? {
        let entry = entry?;
        let path = below.join(entry.file_name());
        let meta = if path == Path::new("pg_wal") {
            fs::metadata(entry.path())?
        } else {
            entry.metadata()?
        };
        visit(path.clone(), &meta)?;
        if meta.is_dir() {
            walk(root, &path, visit)?;
        }
    }
    Ok(())
}

fn write(stop: FinalCheckpoint, (old, new): (&Path, &Path), out: &mut dyn Write) -> io::Result<()> {
    let say = |out: &mut dyn Write, entry: &BundleEntry| {
        writeln!(out, "{}", serde_json::to_string(entry)?)
    };
    let mut linked = HashMap::new();
    walk(old, Path::new("base"), &mut |path, meta| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let relation = name.split(['_', '.']).next().unwrap_or_default();
        // An unlogged relation is empty here, and a standby has no file for it.
        let is_logged = || !old.join(&path).with_file_name(format!("{relation}_init")).exists();
        if meta.is_file() && meta.nlink() > 1 && is_logged() {
            linked.insert((meta.dev(), meta.ino()), path.clone());
        }
        Ok(())
    })?;
    say(out, &BundleEntry::Stop(stop))?;
    walk(new, Path::new(""), &mut |path, meta| match linked.remove(&(meta.dev(), meta.ino())) {
        Some(old) if meta.len() > 0 => {
            let is_needed = !old.to_string_lossy().contains('_');
            say(out, &BundleEntry::Link { path, old, is_needed })
        }
        _ if meta.is_dir() => say(out, &BundleEntry::Dir(path)),
        _ if meta.is_file() => {
            let content = File::open(new.join(&path))?;
            say(out, &BundleEntry::File { path, bytes: meta.len() })?;
            io::copy(&mut content.take(meta.len()), out).map(drop)
        }
        _ => Ok(()),
    })?;
    say(out, &BundleEntry::End)?;
    out.flush()
}

/// Writes the bundle of the upgraded cluster `new` before its first start. `stop` is the last
/// checkpoint of `old`.
pub(super) fn pack(
    stop: FinalCheckpoint,
    (old, new): (&Path, &Path),
    owner: FileOwner,
) -> Result<(), DiskError> {
    let to = bundle_path(new);
    durable::make_dir(durable::parent(&to), owner)?;
    let written =
        create(&to, owner).and_then(|out| write(stop, (old, new), &mut BufWriter::new(out)));
    written.map_err(io_error_at("write", &to))
}

/// Lets the standbys read the bundle from the server that runs in `dir`.
pub(super) fn publish(dir: &Path, owner: FileOwner) -> Result<(), DiskError> {
    let to = dir.join(PUBLISHED_PATH);
    durable::make_dir(durable::parent(&to), owner)?;
    fs::rename(bundle_path(dir), &to).map_err(io_error_at("move", &to))?;
    remove_tree(&sibling_path(dir, BUNDLE_DIR_SUFFIX))
}

fn create(path: &Path, owner: FileOwner) -> io::Result<File> {
    let file = File::options().write(true).create_new(true).mode(0o600).open(path)?;
    chown(path, owner.unzip().0, owner.unzip().1).map(|()| file)
}

/// Makes the cluster `new` from its bundle and the relation files of `old`, which has stopped at `stop`.
/// Returns the linked bytes. Nothing is synced.
pub(super) fn unpack(
    stop: FinalCheckpoint,
    (old_dir, new): (&Path, &Path),
    owner: FileOwner,
) -> io::Result<u64> {
    let mut from = BufReader::new(File::open(bundle_path(new))?);
    let next = |from: &mut BufReader<File>| {
        let mut line = String::new();
        from.read_line(&mut line)?;
        Ok::<BundleEntry, io::Error>(serde_json::from_str(&line)?)
    };
    let below = |dir: &Path, path: &Path| match path
        .components()
        .all(|it| matches!(it, Component::Normal(_)))
    {
        true => Ok(dir.join(path)),
        false => Err(io::Error::other(format!(
            "the upgraded files sent by the upgrading instance include the invalid path {}",
            path.display()
        ))),
    };
    if (next(&mut from)? != BundleEntry::Stop(stop) || !stop.is_clean)
        && !is_rule_disabled(Mutant::LinksAtCheckpoint)
    {
        return Err(io::Error::other(
            "this standby's copy has not replayed the shutdown checkpoint of the upgrading \
             instance's copy",
        ));
    }
    let mut linked_bytes = 0;
    loop {
        match next(&mut from)? {
            BundleEntry::Dir(path) => {
                let dir = below(new, &path)?;
                fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
                chown(dir, owner.unzip().0, owner.unzip().1)?;
            }
            BundleEntry::File { path, bytes } => {
                io::copy(&mut from.by_ref().take(bytes), &mut create(&below(new, &path)?, owner)?)?;
            }
            BundleEntry::Link { path, old, is_needed } => {
                let to = below(new, &path)?;
                match fs::hard_link(below(old_dir, &old)?, &to) {
                    Ok(()) => linked_bytes += fs::metadata(to)?.len(),
                    Err(error) if error.kind() == io::ErrorKind::NotFound && !is_needed => {}
                    Err(error) => {
                        return Err(io::Error::other(format!(
                            "cannot link {}: {error}",
                            old.display()
                        )));
                    }
                }
            }
            BundleEntry::End => return Ok(linked_bytes),
            BundleEntry::Stop(_) => {
                return Err(io::Error::other(
                    "the upgraded files sent by the upgrading instance have a duplicate header",
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const STOP: FinalCheckpoint =
        FinalCheckpoint { system: 7, timeline: 2, checkpoint: 4096, is_clean: true };

    /// The files of the new cluster that a standby with the files `own` gets, without the last `cut` bytes.
    fn unpacked(stop: FinalCheckpoint, own: &[&str], cut: usize) -> Result<Vec<String>, String> {
        let home = std::env::temp_dir().join(format!("regent-bundle-{}", rand::random::<u64>()));
        let [old, new, mine, made] = ["old", "new", "mine", "made"].map(|it| home.join(it));
        for dir in [
            old.join("base/1"),
            new.join("base/2"),
            mine.join("base/1"),
            sibling_path(&made, BUNDLE_DIR_SUFFIX),
        ] {
            fs::create_dir_all(dir).unwrap();
        }
        for (was, now) in [("10", "20"), ("10.1", "20.1"), ("10_fsm", "20_fsm"), ("11", "21")] {
            fs::write(old.join("base/1").join(was), "builder").unwrap();
            fs::hard_link(old.join("base/1").join(was), new.join("base/2").join(now)).unwrap();
        }
        fs::write(old.join("base/1/11_init"), "").unwrap();
        fs::write(new.join("base/2/1259"), "catalog").unwrap();
        own.iter().for_each(|name| fs::write(mine.join("base/1").join(name), name).unwrap());
        let mut bytes = Vec::new();
        write(STOP, (&old, &new), &mut bytes).unwrap();
        fs::write(bundle_path(&made), &bytes[..bytes.len() - cut]).unwrap();
        let (done, dir) = (unpack(stop, (&mine, &made), None), made.join("base/2"));
        let read = |name| format!("{name}={}", fs::read_to_string(dir.join(&name)).unwrap());
        let mut all = Vec::from_iter(durable::list_dir(&dir).unwrap().into_iter().map(read));
        all.sort();
        fs::remove_dir_all(home).unwrap();
        done.map(|_| all).map_err(|error| error.to_string())
    }

    #[test]
    fn a_standby_links_its_own_relations_only_at_the_same_checkpoint_and_from_a_whole_bundle() {
        let own = &["10", "10.1"];
        assert_eq!(
            unpacked(STOP, own, 0).unwrap(),
            ["1259=catalog", "20.1=10.1", "20=10", "21=builder"]
        );
        for other in [
            FinalCheckpoint { checkpoint: 4000, ..STOP },
            FinalCheckpoint { timeline: 1, ..STOP },
            FinalCheckpoint { system: 8, ..STOP },
            FinalCheckpoint { is_clean: false, ..STOP },
        ] {
            assert!(unpacked(other, own, 0).unwrap_err().contains("shutdown checkpoint"));
        }
        assert!(unpacked(STOP, &["10"], 0).unwrap_err().contains("cannot link base/1/10.1"));
        (2..40).for_each(|cut| assert!(unpacked(STOP, own, cut).is_err(), "{cut}"));
    }

    #[test]
    fn without_its_rule_a_copy_at_an_earlier_checkpoint_links_its_files() {
        let earlier = || unpacked(FinalCheckpoint { checkpoint: 4000, ..STOP }, &["10", "10.1"], 0);
        assert!(
            regent_core::mutant::with_rule_disabled(Some(Mutant::LinksAtCheckpoint), earlier)
                .is_ok()
        );
    }

    #[test]
    fn formats_of_the_entries_stay_readable() {
        let encode = |entry: &BundleEntry| serde_json::to_vec(entry).unwrap();
        let decode =
            |bytes: &[u8]| serde_json::from_slice(bytes).map_err(|error| error.to_string());
        regent_formats::Format::new(env!("CARGO_MANIFEST_DIR"), "bundle", &encode, &decode)
            .check_cases(vec![
                ("stop", BundleEntry::Stop(STOP)),
                ("dir", BundleEntry::Dir("base".into())),
                ("file", BundleEntry::File { path: "PG_VERSION".into(), bytes: 3 }),
                (
                    "link",
                    BundleEntry::Link {
                        path: "base/2/20".into(),
                        old: "base/1/10".into(),
                        is_needed: true,
                    },
                ),
                ("end", BundleEntry::End),
            ]);
    }
}
