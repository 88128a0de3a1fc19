//! The record that an adoption keeps in `state_dir/adopted`, so that a release can put the
//! configuration back where the server's previous manager expects it.
//!
//! The record always describes the latest adoption on this host. It is not in the data directory,
//! because a clone or a rewind would replace it with the record of another host.

use std::path::{Path, PathBuf};

use super::durable::{self, FileOwner};
use crate::error::DiskError;
use crate::postgres::config::conf_files::{self, ConfigFilePaths};
use crate::postgres::config::managed::format_setting;
use crate::postgres::options::PostgresOptions;

/// Suffix appended to the old configuration file, so that no server can be started with it any
/// more.
pub(super) const OLD_CONFIG_SUFFIX: &str = ".before-regent";
/// The paths of the three configuration files before the adoption, in the syntax of
/// `postgresql.conf`.
const LOCATIONS_FILE: &str = "locations";
/// The name of [`LOCATIONS_FILE`] until the adoption has finished.
const UNFINISHED_FILE: &str = "locations.unfinished";
/// A copy of `global/pg_control` from the end of the adoption. Every start of the server changes
/// the original.
const CONTROL_FILE: &str = "pg_control";
/// First line of a `postgresql.conf` that only includes the real file from another directory.
const FORWARDING_HEADER: &str =
    "# Left by Regent. This server's configuration is in the file below.";

fn directory(options: &PostgresOptions) -> PathBuf {
    options.state_dir.join("adopted")
}

/// Returns the content that the file with this standard name had before the adoption.
pub(super) fn saved(options: &PostgresOptions, name: &str) -> Result<Option<String>, DiskError> {
    durable::read(&directory(options).join(name))
}

/// Starts the record of an adoption, unless this adoption continues an interrupted one. The record
/// of an earlier adoption moves to `adopted.earlier`, because its files are out of date.
pub(super) fn begin_record(
    options: &PostgresOptions,
    files: &ConfigFilePaths,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let dir = directory(options);
    if dir.join(UNFINISHED_FILE).exists() {
        return Ok(());
    }
    if dir.exists() {
        let earlier = dir.with_extension("earlier");
        let _ = std::fs::remove_dir_all(&earlier);
        durable::rename(&dir, &earlier)?;
    }
    durable::make_dir(&dir, owner)?;
    let lines =
        [("config_file", &files.config), ("hba_file", &files.hba), ("ident_file", &files.ident)]
            .map(|(key, path)| format_setting(key, &path.to_string_lossy()));
    durable::write(&dir.join(UNFINISHED_FILE), &lines.concat(), owner)
}

/// Completes the record of an adoption.
pub(super) fn finish_record(options: &PostgresOptions, owner: FileOwner) -> Result<(), DiskError> {
    let dir = directory(options);
    if let Some(control) = read_control_file(options)? {
        durable::write(&dir.join(CONTROL_FILE), &control, owner)?;
    }
    durable::rename(&dir.join(UNFINISHED_FILE), &dir.join(LOCATIONS_FILE))
}

fn read_control_file(options: &PostgresOptions) -> Result<Option<String>, DiskError> {
    durable::read(&options.data_dir.join("global/pg_control"))
}

/// Returns true if the data directory is known to be the adopted one, and no server has run on it
/// since the adoption.
pub(super) fn is_unused_since_adoption(options: &PostgresOptions) -> Result<bool, DiskError> {
    let at_adoption = saved(options, CONTROL_FILE)?;
    Ok(at_adoption.is_some() && at_adoption == read_control_file(options)?)
}

/// Returns the paths that the configuration files had before the adoption, or `None` if nothing was
/// adopted on this host.
pub(super) fn locations(options: &PostgresOptions) -> Result<Option<ConfigFilePaths>, DiskError> {
    let dir = &options.data_dir;
    let record = match saved(options, LOCATIONS_FILE)? {
        Some(text) => Some(text),
        None => saved(options, UNFINISHED_FILE)?,
    };
    // Releases up to 0.3.0 recorded no paths. Both Debian and Patroni write the other two paths
    // into `postgresql.conf`, which is normally in the same directory as those files.
    let Some(text) = record.or(saved(options, "postgresql.conf")?) else { return Ok(None) };
    let settings = conf_files::parse_settings([text.as_str()]);
    let path = |key: &str| settings.get(key).filter(|it| !it.is_empty()).map(|it| dir.join(it));
    let hba = path("hba_file").unwrap_or_else(|| dir.join("pg_hba.conf"));
    let ident = path("ident_file").unwrap_or_else(|| dir.join("pg_ident.conf"));
    let beside = [&hba, &ident].map(|it| it.with_file_name("postgresql.conf"));
    let config = path("config_file")
        .or_else(|| beside.into_iter().find(|it| it.exists() || renamed_config(it).is_some()))
        .unwrap_or_else(|| dir.join("postgresql.conf"));
    Ok(Some(ConfigFilePaths { config, hba, ident }))
}

/// Returns the name that the latest adoption gave to the configuration file `config`, if that file
/// still exists. An adoption appends `~` for as long as the name is taken.
pub(super) fn renamed_config(config: &Path) -> Option<PathBuf> {
    let names =
        std::iter::successors(Some(config.with_added_extension(&OLD_CONFIG_SUFFIX[1..])), |it| {
            let mut longer = it.clone().into_os_string();
            longer.push("~");
            Some(longer.into())
        });
    names.take_while(|it| it.symlink_metadata().is_ok()).last()
}

/// Returns a `postgresql.conf` for the data directory that only includes `config`. With it, the
/// server has the same settings whether or not it is started with `config_file`.
pub(super) fn forwarding_config(config: &Path) -> String {
    format!("{FORWARDING_HEADER}\n{}", format_setting("include", &config.to_string_lossy()))
}

/// Returns the real configuration file if `config` is an unedited [`forwarding_config`].
pub(crate) fn forwarded_to(config: &Path) -> Result<Option<PathBuf>, DiskError> {
    let text = durable::read(config)?.unwrap_or_default();
    let target = text.lines().find_map(conf_files::parse_setting).map(|it| PathBuf::from(it.1));
    Ok(target.filter(|it| forwarding_config(it) == text))
}
