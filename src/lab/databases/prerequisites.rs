//! What this machine must have before databases can be made: PostgreSQL's programs, and, for root,
//! an ordinary user to run them as.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};
use regent_core::spec::TESTED_POSTGRES;

use super::{CutoverOptions, DatabaseOptions, HaproxyMode, LabEngine, proxy};

/// What the agents call; all of them come with the server's package.
const PROGRAMS: [&str; 5] = ["postgres", "initdb", "pg_ctl", "pg_basebackup", "pg_rewind"];
/// Where Debian and its children put each version.
const DEBIAN_INSTALL_DIR: &str = "/usr/lib/postgresql";
/// Names the programs of another version, for labs and for the tests of the engine.
const BIN_DIR_ENV: &str = "REGENT_POSTGRES_BIN";
/// PostgreSQL refuses to run as root; packages make this user.
const POSTGRES_USER: &str = "postgres";
/// Newer versions' receivers and functions are used.
const MIN_POSTGRES_VERSION: u32 = *TESTED_POSTGRES.start();

/// What was found.
#[derive(Clone, Debug, Default)]
pub struct Prerequisites {
    /// Where PostgreSQL's programs are.
    pub bin_dir: PathBuf,
    /// The programs of the version that the lab can be upgraded to.
    pub upgrade_bin_dir: Option<PathBuf>,
    /// The user that runs them and owns their files; `None`: the user that runs the lab.
    pub owner: Option<SystemUser>,
    /// HAProxy's program; `None`: none is wanted, or none is there.
    pub haproxy: Option<PathBuf>,
}

/// A user of the system.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SystemUser {
    /// Its name.
    pub name: String,
    /// Its number.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
}

/// What is missing, and how to get it.
#[derive(Debug, thiserror::Error)]
pub enum PrerequisiteError {
    /// No PostgreSQL.
    #[error(
        "PostgreSQL {MIN_POSTGRES_VERSION} or newer was found neither on PATH nor in {DEBIAN_INSTALL_DIR}"
    )]
    NoPostgres,
    /// No Valkey.
    #[error("neither valkey-server nor redis-server was found on PATH")]
    NoValkey,
    /// The programs of a wanted version are missing.
    #[error("PostgreSQL {0} was found neither on PATH nor in {DEBIAN_INSTALL_DIR}")]
    NoVersion(u32),
    /// The lab would begin on the version that it is to be upgraded to, or on a later one.
    #[error("cannot test an upgrade to PostgreSQL {0}, because no older version was found")]
    NoEarlierVersion(u32),
    /// A program that backups need is missing.
    #[error("{0} was not found on PATH")]
    NoBackupProgram(&'static str),
    /// No HAProxy, and it is required.
    #[error("HAProxy was found neither on PATH nor in /usr/sbin")]
    NoHaproxy,
    /// The lab runs as root, and there is no other user to run PostgreSQL as.
    #[error("PostgreSQL does not run as root, and there is no user {POSTGRES_USER:?}")]
    NoOwner,
    /// The user cannot reach the lab.
    #[error("the user {user:?} has no permission to enter the directory {}", at.display())]
    Closed {
        /// The user.
        user: String,
        /// The directory that is closed to this user.
        at: PathBuf,
    },
}

impl Prerequisites {
    /// Looks around.
    ///
    /// # Errors
    /// [`GroundError`].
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

    /// Whether PostgreSQL's user can get to `dir` (which exists).
    ///
    /// # Errors
    /// Names the first directory on the way that is closed to it.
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

/// The newest of Debian's versions with all programs, a tested one if possible; else the first place on PATH.
///
/// Debian first: on its machines only the clients' wrappers are on PATH, and a symbolic link there
/// would hide where the rest is.
fn find_bin_dir(on_path: &[PathBuf], debian: &Path) -> Option<PathBuf> {
    let complete = |dir: &Path| PROGRAMS.iter().all(|program| dir.join(program).is_file());
    let versions = std::fs::read_dir(debian).into_iter().flatten().flatten();
    let mut found: Vec<(u32, PathBuf)> = versions
        .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.path())))
        .map(|(version, path)| (version, path.join("bin")))
        .filter(|(version, path)| *version >= MIN_POSTGRES_VERSION && complete(path))
        .collect();
    found.sort_by_key(|(version, _)| (TESTED_POSTGRES.contains(version), *version));
    let newest = found.pop().map(|(_, path)| path);
    newest.or_else(|| on_path.iter().find(|dir| complete(dir)).cloned())
}

/// The programs of a major version: in the places of Debian and Red Hat, in that of `scripts/other-postgres`,
/// or on PATH.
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

/// The major version of these programs, if it is newer than the tested ones. A lab is the place to try it.
pub(super) fn untested_version(bin_dir: &Path) -> Option<u32> {
    major_version(bin_dir).filter(|major| major > TESTED_POSTGRES.end())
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
