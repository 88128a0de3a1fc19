//! Finds what this machine needs to run a lab's databases: the PostgreSQL binaries, optional tools
//! and, if the lab runs as root, an unprivileged user for PostgreSQL.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use regent_core::spec::TESTED_POSTGRES_VERSIONS;

use super::{CutoverOptions, DatabaseOptions, HaproxyMode, LabEngine, proxy};

/// PostgreSQL binaries that the agents run. All of them come with the server package.
const PROGRAMS: [&str; 5] = ["postgres", "initdb", "pg_ctl", "pg_basebackup", "pg_rewind"];
/// Directory under which Debian and its derivatives install each PostgreSQL version.
const DEBIAN_INSTALL_DIR: &str = "/usr/lib/postgresql";
/// Environment variable that overrides the directory of the PostgreSQL binaries, for labs and for
/// the engine's tests.
const BIN_DIR_ENV: &str = "REGENT_POSTGRES_BIN";
/// System user that PostgreSQL packages create. A lab run by root uses it, because PostgreSQL
/// refuses to run as root.
const POSTGRES_USER: &str = "postgres";
/// Oldest supported major version. Regent relies on WAL receiver features and functions that older
/// versions lack.
const MIN_POSTGRES_VERSION: u32 = *TESTED_POSTGRES_VERSIONS.start();

/// The binaries and the system user that were found on this machine for the lab's databases.
#[derive(Clone, Debug, Default)]
pub struct Prerequisites {
    /// Directory of the PostgreSQL binaries.
    pub bin_dir: PathBuf,
    /// Directory of the binaries of the PostgreSQL version to upgrade to, if any.
    pub upgrade_bin_dir: Option<PathBuf>,
    /// System user that runs PostgreSQL and owns its files, or `None` for the user that runs the
    /// lab.
    pub owner: Option<SystemUser>,
    /// Path of the HAProxy executable, or `None` if HAProxy is not requested or not installed.
    pub haproxy: Option<PathBuf>,
}

/// An operating system user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemUser {
    pub name: String,
    pub uid: u32,
    pub gid: u32,
}

/// A prerequisite of the lab that this machine lacks.
#[derive(Debug, thiserror::Error)]
pub enum PrerequisiteError {
    /// No supported PostgreSQL version was found.
    #[error(
        "PostgreSQL {MIN_POSTGRES_VERSION} or newer was found neither on PATH nor in {DEBIAN_INSTALL_DIR}"
    )]
    NoPostgres,
    /// Neither Valkey nor Redis was found.
    #[error("neither valkey-server nor redis-server was found on PATH")]
    NoValkey,
    /// The binaries of the requested major version were not found.
    #[error("PostgreSQL {0} was found neither on PATH nor in {DEBIAN_INSTALL_DIR}")]
    NoVersion(u32),
    /// No PostgreSQL version older than the upgrade target was found.
    #[error("cannot test an upgrade to PostgreSQL {0}, because no older version was found")]
    NoEarlierVersion(u32),
    /// A program that backups need is missing.
    #[error("{0} was not found on PATH")]
    NoBackupProgram(&'static str),
    /// HAProxy is required but was not found.
    #[error("HAProxy was found neither on PATH nor in /usr/sbin")]
    NoHaproxy,
    /// The lab runs as root, and there is no other user to run PostgreSQL as.
    #[error("PostgreSQL does not run as root, and there is no user {POSTGRES_USER:?}")]
    NoOwner,
    /// PostgreSQL's system user cannot enter a directory on the path to the lab.
    #[error("the user {user:?} has no permission to enter the directory {}", at.display())]
    Closed {
        /// Name of the system user.
        user: String,
        /// The directory that the user cannot enter.
        at: PathBuf,
    },
}

impl Prerequisites {
    /// Finds the binaries and the system user that the given options require.
    ///
    /// # Errors
    /// Returns a `PrerequisiteError` for the first missing prerequisite.
    pub fn detect(requested: &DatabaseOptions) -> Result<Self, PrerequisiteError> {
        if requested.engine == LabEngine::Valkey {
            regent_driver::valkey::find_server_binary(None)
                .map_err(|_| PrerequisiteError::NoValkey)?;
        }
        if !requested.engine.is_postgres() {
            return Ok(Self::default());
        }
        let path = std::env::var_os("PATH").unwrap_or_default();
        let on_path: Vec<PathBuf> = std::env::split_paths(&path).collect();
        let chosen = std::env::var_os(BIN_DIR_ENV).map(PathBuf::from);
        let CutoverOptions { backups, upgrade_to } = requested.cutovers;
        let found =
            chosen.clone().or_else(|| find_bin_dir(&on_path, Path::new(DEBIAN_INSTALL_DIR)));
        let (mut bin_dir, mut upgrade_bin_dir) =
            (found.ok_or(PrerequisiteError::NoPostgres)?, None);
        if let Some(to) = upgrade_to {
            upgrade_bin_dir = Some(
                find_bin_dir_for_version(to, &on_path).ok_or(PrerequisiteError::NoVersion(to))?,
            );
            if major_version(&bin_dir).is_none_or(|found| found >= to) {
                let earlier = (MIN_POSTGRES_VERSION..to).rev().filter(|_| chosen.is_none());
                let found =
                    earlier.into_iter().find_map(|it| find_bin_dir_for_version(it, &on_path));
                bin_dir = found.ok_or(PrerequisiteError::NoEarlierVersion(to))?;
            }
        }
        let is_missing =
            |name: &&str| backups && !on_path.iter().any(|dir| dir.join(name).is_file());
        if let Some(name) = ["pgbackrest", "jq"].into_iter().find(is_missing) {
            return Err(PrerequisiteError::NoBackupProgram(name));
        }
        let haproxy = match requested.haproxy {
            HaproxyMode::Off => None,
            HaproxyMode::Auto => proxy::haproxy_path(),
            HaproxyMode::Require => {
                Some(proxy::haproxy_path().ok_or(PrerequisiteError::NoHaproxy)?)
            }
        };
        if !Uid::effective().is_root() {
            return Ok(Self { bin_dir, upgrade_bin_dir, owner: None, haproxy });
        }
        let user =
            User::from_name(POSTGRES_USER).ok().flatten().ok_or(PrerequisiteError::NoOwner)?;
        let owner = SystemUser { name: user.name, uid: user.uid.as_raw(), gid: user.gid.as_raw() };
        Ok(Self { bin_dir, upgrade_bin_dir, owner: Some(owner), haproxy })
    }

    /// Checks that PostgreSQL's system user can reach the existing directory `dir`.
    ///
    /// # Errors
    /// Reports the first directory on the path that the user cannot enter.
    pub fn check_dir_access(&self, dir: &Path) -> Result<(), PrerequisiteError> {
        let Some(owner) = &self.owner else { return Ok(()) };
        let mut way: Vec<&Path> = dir.ancestors().collect();
        way.reverse();
        for at in way {
            let Ok(meta) = at.metadata() else { continue };
            let bit = match (meta.uid() == owner.uid, meta.gid() == owner.gid) {
                (true, _) => 0o100,
                (false, true) => 0o010,
                (false, false) => 0o001,
            };
            if meta.mode() & bit == 0 {
                return Err(PrerequisiteError::Closed {
                    user: owner.name.clone(),
                    at: at.to_owned(),
                });
            }
        }
        Ok(())
    }
}

/// Returns the binary directory of the newest complete Debian installation, preferring tested
/// versions. Falls back to the first directory on `PATH` that has all the binaries.
///
/// Debian's directories come first because on Debian only client wrappers are on `PATH`, and a
/// symbolic link there would hide the location of the other binaries.
fn find_bin_dir(on_path: &[PathBuf], debian: &Path) -> Option<PathBuf> {
    let complete = |dir: &Path| PROGRAMS.iter().all(|program| dir.join(program).is_file());
    let versions = std::fs::read_dir(debian).into_iter().flatten().flatten();
    let mut found: Vec<(u32, PathBuf)> = versions
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
        .map(|(version, path)| (version, path.join("bin")))
        .filter(|(version, path)| *version >= MIN_POSTGRES_VERSION && complete(path))
        .collect();
    found.sort_by_key(|(version, _)| (TESTED_POSTGRES_VERSIONS.contains(version), *version));
    let newest = found.pop().map(|(_, path)| path);
    newest.or_else(|| on_path.iter().find(|dir| complete(dir)).cloned())
}

/// Returns the binary directory of one major version. Searches the install locations of Debian, Red
/// Hat and `scripts/other-postgres`, and then `PATH`.
fn find_bin_dir_for_version(requested: u32, on_path: &[PathBuf]) -> Option<PathBuf> {
    let usual = [
        format!("{DEBIAN_INSTALL_DIR}/"),
        "/usr/pgsql-".to_owned(),
        "/opt/regent-postgresql-".to_owned(),
    ];
    let usual = usual.map(|stem| PathBuf::from(format!("{stem}{requested}/bin")));
    usual.iter().chain(on_path).find(|dir| major_version(dir) == Some(requested)).cloned()
}

fn major_version(bin_dir: &Path) -> Option<u32> {
    let output =
        std::process::Command::new(bin_dir.join("postgres")).arg("--version").output().ok()?;
    let output = String::from_utf8_lossy(&output.stdout);
    let (_, number) = output.split_once("(PostgreSQL) ")?;
    number.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// Returns the major version of the binaries in `bin_dir` if it is newer than all tested versions.
/// A lab allows such a version, so that users can try it.
pub(super) fn untested_version(bin_dir: &Path) -> Option<u32> {
    major_version(bin_dir).filter(|major| major > TESTED_POSTGRES_VERSIONS.end())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use std::fs;

    fn install(dir: &Path) {
        fs::create_dir_all(dir).unwrap();
        for program in PROGRAMS {
            fs::write(dir.join(program), "").unwrap();
        }
    }

    #[test]
    fn the_newest_complete_version_is_taken_and_path_is_the_fallback() {
        let scratch = std::env::temp_dir().join(format!("regent-ground-{}", std::process::id()));
        let (debian, other) = (scratch.join("debian"), scratch.join("other"));
        install(&other);
        assert_eq!(find_bin_dir(&[scratch.clone(), other.clone()], &debian), Some(other.clone()));
        for version in ["9", "13", "15", "99"] {
            install(&debian.join(version).join("bin"));
        }
        fs::create_dir_all(debian.join("17/bin")).unwrap();
        let path = std::slice::from_ref(&other);
        assert_eq!(
            find_bin_dir(path, &debian),
            Some(debian.join("15/bin")),
            "17 is half installed"
        );
        fs::remove_dir_all(&scratch).unwrap();
        assert_eq!(find_bin_dir(&[], &debian), None);
    }
}
