//! Fetches the primary's configuration files and certificates for a clone whose data comes from a
//! backup or a standby.
//!
//! A backup has outdated files, and a standby has those of its own host. A clone must not start
//! with either, because they would affect the application after a role change. The primary's files
//! replace them, and [`host_files::restore_saved`] then adds the files that this host has saved.

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::error::SqlState;

use super::host_files::{self, MAX_BYTES, MAX_FILES};
use crate::error::{DiskError, SqlError};
use crate::orders::CopySourceServer;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of nested directories that are searched for settings under one subdirectory of
/// the data directory.
const MAX_NESTED_DIRS: usize = 50;

/// Returns true if a nested directory may hold included settings. A name such as `PG_15_202209061`
/// is a tablespace.
fn may_hold_settings(name: &str) -> bool {
    !name.starts_with("PG_")
}

/// Returns true for `.conf` files. Only these are replaced in nested directories, which may hold
/// anything.
fn is_conf_file(name: &str) -> bool {
    Path::new(name).extension().is_some_and(|it| it == "conf")
}

/// The primary's [`host_files`] and the `.conf` files in its nested directories, keyed by their
/// paths in the data directory.
pub(crate) struct PrimaryFiles {
    /// The directories to create, each after its parent.
    dirs: Vec<PathBuf>,
    files: BTreeMap<PathBuf, Vec<u8>>,
    /// Files and directories that PostgreSQL on the primary may not read, and therefore does not
    /// use.
    unreadable: Vec<PathBuf>,
}

/// An entry of a directory on the primary.
struct RemoteDirEntry {
    name: String,
    is_dir: bool,
    bytes: u64,
}

impl RemoteDirEntry {
    fn is_small_file(&self) -> bool {
        !self.is_dir && self.bytes <= MAX_BYTES
    }
}

/// Returns a hex-encoded SQL expression for a path, which may contain any character.
fn sql_text(path: &str) -> String {
    let hex = path.bytes().fold(String::new(), |mut hex, byte| {
        let _ = write!(hex, "{byte:02x}");
        hex
    });
    format!("convert_from(decode('{hex}', 'hex'), 'UTF8')")
}

async fn list_remote_dir(link: &SqlSession, dir: &str) -> Result<Vec<RemoteDirEntry>, SqlError> {
    let dir = sql_text(dir);
    let sql = format!(
        "SELECT name, stat.isdir, stat.size
         FROM pg_ls_dir({dir}, true, false) AS name, pg_stat_file({dir} || '/' || name, true) AS stat
         WHERE stat.size IS NOT NULL AND name NOT LIKE '.s.PGSQL.%' ORDER BY name"
    );
    let rows = link.rows("list the primary's files", &sql, Instant::now() + QUERY_TIMEOUT).await?;
    let entry = |row| {
        let bytes = get::<i64>(row, "size")?.unsigned_abs();
        Ok(RemoteDirEntry { name: get(row, "name")?, is_dir: get(row, "isdir")?, bytes })
    };
    rows.iter().map(entry).collect()
}

impl PrimaryFiles {
    /// Reads the files from the primary over SQL.
    pub async fn read(
        options: &PostgresOptions,
        primary: &CopySourceServer,
    ) -> Result<Self, SqlError> {
        let link = SqlSession::connect_remote(
            options,
            primary,
            QUERY_TIMEOUT,
            Instant::now() + QUERY_TIMEOUT,
        )
        .await?;
        let mut found = Self { dirs: Vec::new(), files: BTreeMap::new(), unreadable: Vec::new() };
        for entry in list_remote_dir(&link, ".").await? {
            if entry.is_dir && host_files::is_host_dir(&entry.name) {
                found.add_tree(&link, entry.name).await?;
            } else if entry.is_small_file() && host_files::is_host_file(&entry.name) {
                found.add(&link, &entry.name, entry.bytes).await?;
            }
        }
        Ok(found)
    }

    /// Adds the files in a subdirectory of the data directory, and the `.conf` files nested below
    /// it.
    async fn add_tree(&mut self, link: &SqlSession, top: String) -> Result<(), SqlError> {
        let mut queue = VecDeque::from([top]);
        for count in 0..=MAX_NESTED_DIRS {
            let Some(dir) = queue.pop_front() else { break };
            let inside = list_remote_dir(link, &dir).await;
            let Some(inside) = self.if_readable(&dir, inside)? else { continue };
            let is_selected =
                |it: &&RemoteDirEntry| it.is_small_file() && (count == 0 || is_conf_file(&it.name));
            for file in inside.iter().filter(is_selected).take(MAX_FILES) {
                self.add(link, &format!("{dir}/{}", file.name), file.bytes).await?;
            }
            let nested = inside.iter().filter(|it| it.is_dir && may_hold_settings(&it.name));
            queue.extend(nested.map(|it| format!("{dir}/{}", it.name)));
            self.dirs.push(dir.into());
        }
        Ok(())
    }

    /// Lists the `.conf` files that the clone in `dir` has in the primary's nested directories.
    fn nested_settings(&self, dir: &Path) -> Result<Vec<PathBuf>, DiskError> {
        let mut found = Vec::new();
        for nested in self.dirs.iter().filter(|it| it.components().count() > 1) {
            let names = durable::list_dir(&dir.join(nested))?.into_iter();
            let paths = names.filter(|name| is_conf_file(name)).map(|name| nested.join(name));
            found.extend(
                paths
                    .filter(|path| host_files::is_small_file_or_link(&dir.join(path)))
                    .take(MAX_FILES),
            );
        }
        Ok(found)
    }

    async fn add(&mut self, link: &SqlSession, path: &str, bytes: u64) -> Result<(), SqlError> {
        // Do not read empty files, because a named pipe also has size 0 and reading it would block.
        let content = if bytes == 0 {
            Some(Vec::new())
        } else {
            let file = sql_text(path);
            let sql = format!("SELECT pg_read_binary_file({file}, 0, {MAX_BYTES}, true) AS bytes");
            let row =
                link.row("read the primary's files", &sql, Instant::now() + QUERY_TIMEOUT).await;
            let Some(row) = self.if_readable(path, row)? else { return Ok(()) };
            get(&row, "bytes")?
        };
        self.files.extend(content.map(|content| (path.into(), content)));
        Ok(())
    }

    /// Turns a permission error into `None`, for example for a file that belongs to root. The clone
    /// then keeps its own source's version of that path.
    fn if_readable<T>(
        &mut self,
        path: &str,
        read: Result<T, SqlError>,
    ) -> Result<Option<T>, SqlError> {
        match read {
            Err(SqlError::Statement { source, .. })
                if source.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) =>
            {
                tracing::warn!(
                    path,
                    "PostgreSQL on the primary is not permitted to read this file, so the file is \
                     not copied to the clone"
                );
                self.unreadable.push(path.into());
                Ok(None)
            }
            read => read.map(Some),
        }
    }

    /// Replaces the small files of the clone in `dir`, and removes those that the primary does not have.
    pub fn install(
        &self,
        options: &PostgresOptions,
        dir: &Path,
        owner: FileOwner,
    ) -> Result<(), DiskError> {
        // Skip paths that are symlinks on this host, because they lead out of the data directory to
        // files that a clone must not change.
        let kept = options.state_dir.join(host_files::SAVED_FILES_DIR);
        let is_linked = |path: &Path| {
            let mut parts = path.ancestors().filter(|part| !part.as_os_str().is_empty());
            parts.any(|part| dir.join(part).is_symlink() || kept.join(part).is_symlink())
        };
        for path in [host_files::list(dir)?, self.nested_settings(dir)?].concat() {
            let is_unreadable = self.unreadable.iter().any(|it| path.starts_with(it));
            if !self.files.contains_key(&path) && !is_unreadable && !is_linked(&path) {
                durable::remove(&dir.join(path))?;
            }
        }
        for path in self.dirs.iter().filter(|path| !is_linked(path)) {
            durable::make_dir(&dir.join(path), owner)?;
        }
        for (path, content) in self.files.iter().filter(|(path, _)| !is_linked(path)) {
            // The primary does not report file modes, so keep the existing file's mode, which
            // leaves a script executable.
            let path = dir.join(path);
            let permissions = fs::metadata(&path).map(|it| it.permissions());
            durable::replace(&path, content, owner, regent_files::FlushScope::Content)?;
            if let Ok(permissions) = permissions {
                let what = "set the permissions of";
                fs::set_permissions(&path, permissions).map_err(|source| DiskError::Io {
                    what,
                    path,
                    source,
                })?;
            }
        }
        Ok(())
    }
}
