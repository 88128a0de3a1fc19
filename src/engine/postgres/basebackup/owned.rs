//! What Regent may remove (R8): the directories that it has recorded, and in them the files that it knows.
//!
//! A name alone proves nothing. Operators call their own copies `data.old-1`, and put dumps into a data
//! directory. Whatever is not recognised stays, and the log names it.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use regent_core::agent::ownership::{self, Content};
use serde::{Deserialize, Serialize};

use super::paths::{
    CUTOVERS, LOST, beside, bytes_below, cutover_stem, failed, is_mount, is_nothing, is_wal,
};
use crate::error::{DiskError, RebuildError};
use crate::postgres::config::host_files;
use crate::postgres::names::FILE;
use crate::postgres::options::Options;
use crate::postgres::pgdata::durable::{self, Owner};
use crate::postgres::pgdata::{marker, pg_control};
use crate::postgres::programs::Programs;

/// Between the name of the data directory and a number: data that a clone has replaced.
pub(super) const OLD: &str = ".old-";
/// The copy of a cutover.
pub(crate) const STAGED: &str = ".staged-";
/// Data that a cutover has replaced.
pub(crate) const BEFORE: &str = ".before-";

const RECORD: &str = "beside";
const HEADER: &str = "# The directories that Regent has made beside the data directory.";
/// What PostgreSQL keeps in a data directory, beside [`host_files::DATABASE`].
const CLUSTER: &str = "autoprewarm.blocks base global log pg_commit_ts pg_dynshmem pg_hba.conf pg_ident.conf \
    pg_log pg_logical pg_multixact pg_notify pg_replslot pg_serial pg_snapshots pg_stat pg_stat_tmp \
    pg_subtrans pg_tblspc pg_twophase pg_upgrade_output.d pg_wal pg_xact postgresql.auto.conf \
    postgresql.auto.conf.tmp postgresql.conf";

/// The endings of Regent's own entries there.
const REGENT: &str = "conf copy generation hba last.conf link outdated";

/// The names of the recorded directories.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record(BTreeSet<String>);

impl Record {
    fn text(&self) -> String {
        self.0.iter().fold(format!("{HEADER}\n"), |text, name| text + name + "\n")
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        (lines.next()? == HEADER).then(|| Self(lines.map(str::to_owned).collect()))
    }

    /// Earlier releases kept no record. Their directories have a plain number and Regent's mark.
    fn read(options: &Options) -> Result<Self, DiskError> {
        if let Some(text) = durable::read(&options.state_dir.join(RECORD))? {
            return Ok(Self::parse(&text).unwrap_or_default());
        }
        let mut found = Self::default();
        for kind in [OLD, STAGED, BEFORE] {
            let marked = numbered(options, kind)?.into_iter().filter(|(_, dir)| has_mark(dir));
            found.0.extend(marked.map(|(_, dir)| name(&dir)));
        }
        Ok(found)
    }

    fn write(&self, options: &Options, owner: Owner) -> Result<(), DiskError> {
        durable::make_dir(&options.state_dir, owner)?;
        durable::write_if_other(&options.state_dir.join(RECORD), &self.text(), owner)
    }
}

fn name(dir: &Path) -> String {
    dir.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

fn has_mark(dir: &Path) -> bool {
    dir.join(marker::GENERATION).is_file() || dir.join(FILE).is_file()
}

fn is_known(name: &str) -> bool {
    CLUSTER.split(' ').any(|it| it == name)
        || host_files::DATABASE.contains(&name)
        || REGENT.split(' ').any(|it| name.strip_prefix("regent.") == Some(it))
        || name.ends_with(regent_files::TEMPORARY)
        || name.trim_end_matches(|it: char| it.is_ascii_digit() || it == '.') == "core"
}

/// The directories of one kind beside the data directory, whoever has made them.
fn numbered(options: &Options, kind: &str) -> Result<Vec<(u64, PathBuf)>, DiskError> {
    let (parent, stem) = (durable::parent(&options.data_dir), name(&options.data_dir) + kind);
    let one = |name: String| Some((name.strip_prefix(&stem)?.parse().ok()?, parent.join(&name)));
    Ok(durable::names(parent)?.into_iter().filter_map(one).collect())
}

/// A name for replaced data that no directory has.
pub(super) fn next_old(options: &Options) -> Result<PathBuf, DiskError> {
    let last = numbered(options, OLD)?.into_iter().map(|(number, _)| number).max().unwrap_or(0);
    Ok(beside(&options.data_dir, &format!("{OLD}{}", last.saturating_add(1))))
}

/// Begins the record, so that no directory that appears later passes for one of an earlier release.
pub(crate) fn begin(options: &Options, owner: Owner) -> Result<(), DiskError> {
    Record::read(options)?.write(options, owner)
}

/// The recorded directories of one kind. Some may not exist.
pub(crate) fn recorded(options: &Options, kind: &str) -> Result<Vec<PathBuf>, DiskError> {
    let dir = if kind == OLD { options.data_dir.clone() } else { cutover_stem(&options.data_dir) };
    let (parent, stem) = (durable::parent(&dir), name(&dir) + kind);
    let names = Record::read(options)?.0.into_iter().filter(|name| name.starts_with(&stem));
    Ok(names.map(|name| parent.join(name)).collect())
}

/// Fails if somebody else's file has this name.
pub(crate) fn is_free(options: &Options, dir: &Path) -> Result<(), DiskError> {
    if fs::symlink_metadata(dir).is_err() || Record::read(options)?.0.contains(&name(dir)) {
        return Ok(());
    }
    Err(DiskError::Setting(format!(
        "Regent needs the path {}, but it already exists and was not created by Regent: rename it",
        dir.display()
    )))
}

/// Records a directory before it is made.
pub(crate) fn claim(options: &Options, dir: &Path, owner: Owner) -> Result<(), DiskError> {
    is_free(options, dir)?;
    let mut record = Record::read(options)?;
    record.0.insert(name(dir));
    record.write(options, owner)
}

/// Takes a directory out of the record.
pub(crate) fn forget(options: &Options, dir: &Path, owner: Owner) -> Result<(), DiskError> {
    let mut record = Record::read(options)?;
    record.0.remove(&name(dir));
    record.write(options, owner)
}

/// The entries of a cluster's directory that must stay. `present` is the data that replaces it: an entry
/// that it has too came with a clone.
pub(super) fn strangers(
    options: &Options,
    dir: &Path,
    present: Option<&Path>,
) -> Result<Vec<String>, DiskError> {
    let size = |path: &Path| {
        let meta = fs::symlink_metadata(path).ok()?;
        Some(if meta.is_dir() { bytes_below(path) } else { meta.len() })
    };
    let has_twin =
        |name: &str| present.is_some_and(|other| size(&other.join(name)) == size(&dir.join(name)));
    let must_stay = |name: &String| {
        !is_known(name)
            && (is_mount(&dir.join(name))
                || [LOST, CUTOVERS].contains(&name.as_str()) && is_mount(dir)
                || !host_files::is_kept(options, dir, name) && !has_twin(name))
    };
    Ok(durable::names(dir)?.into_iter().filter(must_stay).collect())
}

/// Moves the strangers out of the data directory, because `pg_rewind` removes what its source lacks.
/// Returns the directory that has them. It is in no record, so it stays if the rewind fails.
pub(crate) fn put_aside(options: &Options, owner: Owner) -> Result<Option<PathBuf>, DiskError> {
    let dir = &options.data_dir;
    let files: Vec<_> =
        strangers(options, dir, None)?.into_iter().filter(|it| !is_nothing(it)).collect();
    if files.is_empty() {
        return Ok(None);
    }
    let aside = next_old(options)?;
    durable::make_dir(&aside, owner)?;
    tracing::info!(
        aside = %aside.display(),
        files = files.join(", "),
        "pg_rewind would delete these files; moving them aside"
    );
    for name in files {
        if let Err(error) = fs::rename(dir.join(&name), aside.join(&name)) {
            take_back(options, &aside)?;
            return Err(failed("move aside", &dir.join(name))(error));
        }
    }
    Ok(Some(aside))
}

/// Undoes [`put_aside`], but for the names that the rewind has brought from its source.
pub(crate) fn take_back(options: &Options, aside: &Path) -> Result<(), DiskError> {
    for name in durable::names(aside)? {
        let to = options.data_dir.join(&name);
        if fs::symlink_metadata(&to).is_err() {
            fs::rename(aside.join(name), &to).map_err(failed("put back", &to))?;
        }
    }
    if fs::remove_dir(aside).is_err() {
        let aside = aside.display();
        tracing::warn!(
            %aside,
            "cannot move some of this host's files back after pg_rewind, because it copied files \
             with the same names from the primary; this host's versions remain in the directory \
             shown as `aside`"
        );
    }
    Ok(())
}

/// Removes a file, a link or a directory. No link is followed.
pub(crate) fn remove_entry(path: &Path) -> Result<(), DiskError> {
    let is_dir = fs::symlink_metadata(path).is_ok_and(|meta| meta.is_dir());
    let gone = if is_dir { super::removal::remove_dir(path) } else { fs::remove_file(path) };
    gone.map_err(failed("remove", path))
}

/// Removes an entry of a cluster. In the directories where operators put files, only PostgreSQL's go.
pub(super) fn remove_known(dir: &Path, name: &str) -> Result<(), DiskError> {
    let path = dir.join(name);
    let is_ours: fn(&str) -> bool = match name {
        _ if !fs::symlink_metadata(&path).is_ok_and(|meta| meta.is_dir()) => {
            return remove_entry(&path);
        }
        "base" => |name| name == "pgsql_tmp" || name.parse::<u32>().is_ok(),
        "log" | "pg_log" => |name| name.starts_with("postgresql-"),
        "pg_wal" => is_wal,
        _ => return remove_entry(&path),
    };
    for name in durable::names(&path)?.into_iter().filter(|name| is_ours(name)) {
        remove_entry(&path.join(name))?;
    }
    // It stays if it has other files.
    let _ = fs::remove_dir(path);
    Ok(())
}

/// Removes a recorded cluster beside the data directory. With strangers in it, the directory becomes the
/// operators' own.
pub(super) fn remove_cluster(options: &Options, dir: &Path, owner: Owner) -> Result<(), DiskError> {
    if fs::symlink_metadata(dir).is_ok_and(|meta| meta.is_dir()) {
        let files = strangers(options, dir, Some(&options.data_dir))?;
        for name in durable::names(dir)?.into_iter().filter(|name| !files.contains(name)) {
            remove_known(dir, &name)?;
        }
        let files = durable::names(dir)?;
        if files.is_empty() {
            fs::remove_dir(dir).map_err(failed("remove", dir))?;
        } else {
            let (dir, files) = (dir.display(), files.join(", "));
            tracing::warn!(
                %dir,
                files,
                "an outdated data directory contains files that Regent did not create; not \
                 deleting them"
            );
        }
    }
    forget(options, dir, owner)
}

/// Fails unless the data directory is empty, or Regent's to replace by data of the system `source`.
/// `may_run`: the instance's own server may still run there.
pub(crate) async fn is_replaceable(
    options: &Options,
    programs: &Programs,
    source: Option<u64>,
    may_run: bool,
) -> Result<(), RebuildError> {
    let dir = &options.data_dir;
    let names: Vec<_> = durable::names(dir)?.into_iter().filter(|name| !is_nothing(name)).collect();
    if names.is_empty() {
        return Ok(());
    }
    // Each version begins its control file with the system identifier.
    let control = tokio::fs::read(dir.join("global/pg_control")).await.unwrap_or_default();
    let content = Content {
        has_mark: has_mark(dir),
        is_half_rebuilt: marker::interrupted(options)?.is_some()
            && names.iter().any(|it| is_known(it)),
        system: control.first_chunk().map(|it| u64::from_ne_bytes(*it)).filter(|it| *it != 0),
        wrong_rights: pg_control::wrong_rights(dir, programs.owner)?,
        server_pid: pg_control::running(dir)?.filter(|_| !may_run).map(|it| it.pid),
    };
    let refused = |why| RebuildError::NotOurs { dir: dir.clone(), why };
    if options.state_dir.starts_with(dir) {
        return Err(refused("contains the agent's state_dir: move state_dir elsewhere".to_owned()));
    }
    ownership::judge(&content, source).map_err(refused)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn host(files: &[&str]) -> Options {
        let home = std::env::temp_dir().join(format!("regent-owned-{}", rand::random::<u64>()));
        put(&home, files);
        Options::new(home.join("data"), 5432)
    }

    fn put(home: &Path, files: &[&str]) {
        for file in files.iter().map(|file| home.join(file)) {
            fs::create_dir_all(durable::parent(&file)).unwrap();
            fs::write(file, "x").unwrap();
        }
    }

    #[test]
    fn a_name_like_regents_own_makes_no_directory_regents() {
        let options = host(&[
            "data.old-1/regent.generation",
            "data.old-2/PG_VERSION",
            "data.old-copy/regent.generation",
            "data.before-upgrade/regent.generation",
        ]);
        let home = durable::parent(&options.data_dir);
        begin(&options, None).unwrap();
        put(home, &["data.old-3/regent.generation", "data.before-9/regent.generation"]);
        assert_eq!(recorded(&options, OLD).unwrap(), [home.join("data.old-1")]);
        assert_eq!(recorded(&options, BEFORE).unwrap(), [] as [PathBuf; 0]);
        assert!(claim(&options, &home.join("data.before-9"), None).is_err());
        fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn the_removal_of_a_cluster_leaves_the_files_of_operators() {
        let options = host(&[
            "data.old-1/regent.generation",
            "data.old-1/base/1/2",
            "data.old-1/server.crt",
            "data.regent/own/server.crt",
            "data.old-1/cloned.txt",
            "data/cloned.txt",
            "data.old-1/pg_dump.sql",
            "data.old-1/backups/monday",
            "data.old-1/regent.notes",
            "data.old-1/log/incident.txt",
            "data.old-1/pg_wal/000000010000000000000002",
        ]);
        let (home, old) =
            (durable::parent(&options.data_dir), options.data_dir.with_extension("old-1"));
        remove_cluster(&options, &old, None).unwrap();
        let left: BTreeSet<_> = durable::names(&old).unwrap().into_iter().collect();
        assert_eq!(
            left,
            ["backups", "log", "pg_dump.sql", "regent.notes"].map(str::to_owned).into()
        );
        assert_eq!(recorded(&options, OLD).unwrap(), [] as [PathBuf; 0]);
        fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn formats_of_the_record_stay_readable() {
        let encode = |record: &Record| record.text().into_bytes();
        let decode = |bytes: &[u8]| {
            Record::parse(&String::from_utf8_lossy(bytes))
                .ok_or_else(|| "it has no header".to_owned())
        };
        let names = Record(["data.before-40", "data.old-1"].map(str::to_owned).into());
        regent_formats::Format::new(env!("CARGO_MANIFEST_DIR"), "beside", &encode, &decode)
            .check_cases(vec![("empty", Record::default()), ("names", names)]);
    }
}
