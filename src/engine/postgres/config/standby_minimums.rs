//! Raises the settings that a standby needs to be at least as high as on its primary, and keeps a
//! fallback configuration for starts.
//!
//! The primary writes settings such as `max_connections` into the WAL when they change, and a
//! standby copies them into its control file during replay. If the standby's own values are lower,
//! it pauses replay (below version 14 it shuts down) and cannot be started as a standby. So a
//! standby starts with the higher of its configured value and the control file's. A primary starts
//! with its configured values, because an operator may have lowered them on purpose.
//!
//! PostgreSQL cannot start with an invalid `postgresql.conf`, so the settings of the last good run
//! are saved as a fallback.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use tokio::time::Instant;

use super::{conf_files, libraries, managed, trial_start};
use crate::checks::{StandbySettingMinimum, format_requirements};
use crate::error::{DiskError, SqlError};
use crate::orders::{ServerStartRole, StartCommand};
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::names::REGENT_CONF_FILE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::{durable, pg_control};
use crate::postgres::programs::PostgresPrograms;

/// The settings that have a minimum on a standby, each with its label in the output of
/// `pg_controldata`.
const SETTINGS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];
/// Name of the file that saves the settings of the last good run. It includes only Regent's managed
/// configuration file.
pub(crate) const LAST_GOOD_FILE: &str = "regent.last.conf";
const HEADER: &str = "# The settings of the last run that went well, for a start when postgresql.conf \
    has a fault.\n# Written by Regent; changes are lost.\n";

const RUNNING_VALUES_SQL: &str =
    "SELECT name, setting FROM pg_settings WHERE name IN ('max_connections',
  'max_worker_processes', 'max_wal_senders', 'max_prepared_transactions',
  'max_locks_per_transaction')";
const RAISED_VALUES_SQL: &str =
    "SELECT name, setting FROM pg_settings WHERE source = 'command line' AND name IN
  ('max_connections', 'max_worker_processes', 'max_wal_senders', 'max_prepared_transactions',
  'max_locks_per_transaction')";
/// Selects the settings to save as a fallback. Those of `regent.conf` are omitted, because the
/// fallback file includes that file. `shared_preload_libraries` is saved wherever it was set.
const CONFIGURED_VALUES_SQL: &str =
    "SELECT name, setting FROM pg_settings WHERE source = 'configuration file'
  AND sourcefile NOT LIKE '%/regent.conf' OR name = 'shared_preload_libraries' ORDER BY name";

/// Whether a standby needs this setting at least as high as its primary.
pub(crate) fn has_standby_minimum(setting: &str) -> bool {
    SETTINGS.iter().any(|(name, _)| *name == setting)
}

type SettingValues = [u64; SETTINGS.len()];

/// Reads from the control file the minimum values that the replayed WAL requires of a standby.
async fn required_values(
    dir: &Path,
    programs: &PostgresPrograms,
) -> Result<SettingValues, DiskError> {
    let fields = pg_control::fields(dir, programs).await?;
    Ok(SETTINGS.map(|(_, field)| fields.get(field).and_then(|it| it.parse().ok()).unwrap_or(0)))
}

/// Returns the values that a start would use. The inner error is PostgreSQL's message about an
/// invalid configuration.
async fn configured_values(
    dir: &Path,
    programs: &PostgresPrograms,
    config: Option<&Path>,
) -> Result<Result<SettingValues, String>, DiskError> {
    let ask = |at: usize| trial_start::configured_value(programs, dir, config, SETTINGS[at].0);
    let (a, b, c, d, e) = tokio::try_join!(ask(0), ask(1), ask(2), ask(3), ask(4))?;
    let mut values = SettingValues::default();
    for (value, said) in values.iter_mut().zip([a, b, c, d, e]) {
        match said {
            Ok(text) => *value = text.parse().unwrap_or(u64::MAX),
            Err(why) => return Ok(Err(why)),
        }
    }
    Ok(Ok(values))
}

fn settings_below_minimum(
    current: SettingValues,
    required: SettingValues,
) -> Vec<StandbySettingMinimum> {
    let all = SETTINGS.iter().zip(current).zip(required);
    let all = all.map(|(((setting, _), current), required)| StandbySettingMinimum {
        setting,
        current,
        required,
    });
    all.filter(|one| one.current < one.required).collect()
}

fn add_setting_argument(command: &mut StartCommand, key: &str, value: impl Into<OsString>) {
    let mut word = OsString::from(format!("{key}="));
    word.push(value.into());
    command.args.extend(["-c".into(), word]);
}

fn last_good_path(options: &PostgresOptions) -> PathBuf {
    options.data_dir.join(LAST_GOOD_FILE)
}

/// Adds to the start command the fallback configuration if needed, the libraries to preload, and
/// any standby minimums that the configuration does not meet.
///
/// # Errors
/// Fails if a PostgreSQL program cannot be run. The unchanged command may still work.
pub(crate) async fn adjust_start_command(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    start: &ServerStartRole,
    command: &mut StartCommand,
) -> Result<(), DiskError> {
    let (dir, last) = (&options.data_dir, last_good_path(options));
    let key = libraries::STARTUP_LIBRARIES_SETTING;
    let last_list = || -> Result<_, DiskError> {
        let text = durable::read(&last)?.unwrap_or_default();
        Ok(conf_files::parse_settings([text.as_str()]).remove(key))
    };
    let (mut has, preloaded) = tokio::try_join!(
        configured_values(dir, programs, None),
        trial_start::configured_value(programs, dir, None, key)
    )?;
    let mut preloaded = preloaded.ok();
    if let Err(why) = &has
        && last.is_file()
        && let Ok(values) = configured_values(dir, programs, Some(&last)).await?
    {
        tracing::error!(
            why,
            "postgresql.conf is invalid; PostgreSQL starts with the settings of its last run"
        );
        add_setting_argument(command, "config_file", &last);
        has = Ok(values);
        preloaded = Some(last_list()?.unwrap_or_default());
    }
    if let Ok(Some(why)) = libraries::startup_load_error(options, programs).await
        && let Some(list) = last_list()?
    {
        tracing::error!(
            why,
            list,
            "a library that PostgreSQL is configured to preload is missing; starting PostgreSQL \
             with the list of libraries from its last run"
        );
        preloaded = Some(list);
    }
    // The command line overrides the files, whose list may be the cause of a fault.
    if let Some(list) = preloaded {
        add_setting_argument(command, key, libraries::with_regent_libraries(&list));
    }
    let (Ok(has), ServerStartRole::Standby { .. }) = (has, start) else { return Ok(()) };
    let low = settings_below_minimum(has, required_values(dir, programs).await?);
    if !low.is_empty() {
        let why = format_requirements(&low);
        tracing::warn!(
            why,
            "this standby's settings are too low, so it starts with the primary's values; raise \
             them in its configuration"
        );
    }
    for one in low {
        add_setting_argument(command, one.setting, one.required.to_string());
    }
    Ok(())
}

fn values_from_rows(
    rows: &[tokio_postgres::Row],
    otherwise: u64,
) -> Result<SettingValues, SqlError> {
    let mut values = [otherwise; SETTINGS.len()];
    for row in rows {
        let name: &str = get(row, "name")?;
        if let Some(at) = SETTINGS.iter().position(|(setting, _)| *setting == name) {
            values[at] = get::<&str>(row, "setting")?.parse().unwrap_or(otherwise);
        }
    }
    Ok(values)
}

/// Returns the settings of the server behind `link` that are lower than the local control file
/// requires.
pub(crate) async fn too_low_settings(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    link: &SqlSession,
    by: Instant,
) -> Result<Vec<StandbySettingMinimum>, SqlError> {
    let rows = link.rows("read the settings", RUNNING_VALUES_SQL, by).await?;
    let needs = required_values(&options.data_dir, programs).await?;
    Ok(settings_below_minimum(values_from_rows(&rows, u64::MAX)?, needs))
}

/// True if the locally replayed WAL requires higher values than `primary` now runs with.
pub(crate) async fn are_minimums_outdated(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    primary: &SqlSession,
    by: Instant,
) -> bool {
    too_low_settings(options, programs, primary, by).await.is_ok_and(|lowered| !lowered.is_empty())
}

/// Returns the configured settings that are too low, or PostgreSQL's reason for rejecting the
/// configuration. On a standby the minimums come from the control file. On a primary they are the
/// values that the last start had to raise.
pub(crate) async fn check_configured_values(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    link: Option<&SqlSession>,
    by: Instant,
) -> Result<Result<Vec<StandbySettingMinimum>, String>, DiskError> {
    let dir = &options.data_dir;
    let has = match configured_values(dir, programs, None).await? {
        Ok(has) => has,
        Err(why) => return Ok(Err(why)),
    };
    if dir.join("standby.signal").is_file() {
        return Ok(Ok(settings_below_minimum(has, required_values(dir, programs).await?)));
    }
    let Some(link) = link else { return Ok(Ok(Vec::new())) };
    let raised = link.rows("read the raised settings", RAISED_VALUES_SQL, by).await;
    let raised = raised.and_then(|rows| values_from_rows(&rows, 0)).unwrap_or_default();
    Ok(Ok(settings_below_minimum(has, raised)))
}

/// Saves the running server's settings as the fallback. Call it only when the configuration is
/// valid.
pub(crate) async fn save_last_good(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    link: &SqlSession,
    by: Instant,
) -> Result<(), SqlError> {
    let rows = link.rows("read the configured settings", CONFIGURED_VALUES_SQL, by).await?;
    let mut text = HEADER.to_owned();
    for row in &rows {
        let (name, value): (&str, &str) = (get(row, "name")?, get(row, "setting")?);
        if value.contains(['\n', '\r']) {
            return Ok(());
        }
        text += &managed::format_setting(name, libraries::operator_list(value));
    }
    let ours = options.data_dir.join(REGENT_CONF_FILE).display().to_string();
    text += &managed::format_setting("include_if_exists", &ours);
    let (path, owner) = (last_good_path(options), programs.owner);
    Ok(crate::postgres::task::run_blocking(move || durable::write_if_changed(&path, &text, owner))
        .await?)
}

/// Removes the fallback settings that were copied from another host with its data.
pub(crate) fn remove_last_good(data_dir: &Path) -> Result<(), DiskError> {
    durable::remove(&data_dir.join(LAST_GOOD_FILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_is_compared_with_what_its_wal_demands() {
        let low = settings_below_minimum([100, 8, 20, 0, 64], [100, 16, 10, 5, 64]);
        let said = "max_worker_processes is 8 but must be at least 16, \
                    max_prepared_transactions is 0 but must be at least 5";
        assert_eq!(format_requirements(&low), said);
    }
}
