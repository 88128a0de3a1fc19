//! Settings that a standby needs to be at least as high as on its primary, and a configuration that
//! a start can rely on.
//!
//! The primary writes these settings into the WAL when they change. A standby copies them into its
//! control file when it replays that WAL. If its own values are lower, it pauses its replay (below
//! version 14 it shuts down), and cannot be started as a standby. So each start as a standby gets
//! at least what the control file demands. The site's own values count where they are higher. A
//! primary starts with its own values: an operator may have lowered them on purpose.
//!
//! If the server refuses its `postgresql.conf`, it cannot start at all. So the settings of a run
//! that went well are kept, and a start falls back on them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use tokio::time::Instant;

use super::{conf_files, libraries, managed, trial_start};
use crate::checks::{Demand, list};
use crate::error::{DiskError, SqlError};
use crate::orders::{StartAs, StartCommand};
use crate::postgres::connection::link::{Link, get};
use crate::postgres::names::FILE;
use crate::postgres::options::Options;
use crate::postgres::pgdata::{durable, pg_control};
use crate::postgres::programs::Programs;

/// Settings, and their names in the control file.
const SETTINGS: [(&str, &str); 5] = [
    ("max_connections", "max_connections setting"),
    ("max_worker_processes", "max_worker_processes setting"),
    ("max_wal_senders", "max_wal_senders setting"),
    ("max_prepared_transactions", "max_prepared_xacts setting"),
    ("max_locks_per_transaction", "max_locks_per_xact setting"),
];
/// The settings of the last run, in one file that includes no others but the managed one.
pub(crate) const LAST: &str = "regent.last.conf";
const HEADER: &str = "# The settings of the last run that went well, for a start when postgresql.conf \
    has a fault.\n# Written by Regent; changes are lost.\n";

const RUNNING: &str = "SELECT name, setting FROM pg_settings WHERE name IN ('max_connections',
  'max_worker_processes', 'max_wal_senders', 'max_prepared_transactions',
  'max_locks_per_transaction')";
const RAISED: &str =
    "SELECT name, setting FROM pg_settings WHERE source = 'command line' AND name IN
  ('max_connections', 'max_worker_processes', 'max_wal_senders', 'max_prepared_transactions',
  'max_locks_per_transaction')";
/// The managed file's settings are left out: the kept file includes that file as it is by then. The
/// libraries in force are kept wherever they were named.
const CONFIGURED: &str = "SELECT name, setting FROM pg_settings WHERE source = 'configuration file'
  AND sourcefile NOT LIKE '%/regent.conf' OR name = 'shared_preload_libraries' ORDER BY name";

/// Whether a standby needs this setting at least as high as its primary.
pub(crate) fn is_demanded(setting: &str) -> bool {
    SETTINGS.iter().any(|(name, _)| *name == setting)
}

type Values = [u64; SETTINGS.len()];

/// What the WAL here demands of a standby.
async fn demanded(dir: &Path, programs: &Programs) -> Result<Values, DiskError> {
    let fields = pg_control::fields(dir, programs).await?;
    Ok(SETTINGS.map(|(_, field)| fields.get(field).and_then(|it| it.parse().ok()).unwrap_or(0)))
}

/// The values that a start would have. The inner error is the server's, about its configuration.
async fn configured(
    dir: &Path,
    programs: &Programs,
    config: Option<&Path>,
) -> Result<Result<Values, String>, DiskError> {
    let ask = |at: usize| trial_start::setting(programs, dir, config, SETTINGS[at].0);
    let (a, b, c, d, e) = tokio::try_join!(ask(0), ask(1), ask(2), ask(3), ask(4))?;
    let mut values = Values::default();
    for (value, said) in values.iter_mut().zip([a, b, c, d, e]) {
        match said {
            Ok(text) => *value = text.parse().unwrap_or(u64::MAX),
            Err(why) => return Ok(Err(why)),
        }
    }
    Ok(Ok(values))
}

fn lower(has: Values, needs: Values) -> Vec<Demand> {
    let all = SETTINGS.iter().zip(has).zip(needs);
    let all = all.map(|(((setting, _), has), needs)| Demand { setting, has, needs });
    all.filter(|one| one.has < one.needs).collect()
}

fn option(command: &mut StartCommand, key: &str, value: impl Into<OsString>) {
    let mut word = OsString::from(format!("{key}="));
    word.push(value.into());
    command.args.extend(["-c".into(), word]);
}

fn last(options: &Options) -> PathBuf {
    options.data_dir.join(LAST)
}

/// Adds to a start what its configuration lacks.
///
/// # Errors
/// When a program cannot be run. The unchanged command may work all the same.
pub(crate) async fn fit(
    options: &Options,
    programs: &Programs,
    start: &StartAs,
    command: &mut StartCommand,
) -> Result<(), DiskError> {
    let (dir, last) = (&options.data_dir, last(options));
    let of_site = |config| trial_start::setting(programs, dir, config, libraries::AT_START);
    let (mut has, mut preloaded) =
        tokio::try_join!(configured(dir, programs, None), of_site(None))?;
    if let Err(why) = &has
        && last.is_file()
        && let Ok(values) = configured(dir, programs, Some(&last)).await?
    {
        tracing::error!(
            why,
            "postgresql.conf is invalid; PostgreSQL starts with the settings of its last run"
        );
        option(command, "config_file", &last);
        has = Ok(values);
        preloaded = of_site(Some(&last)).await?;
    }
    // On the command line, because `ALTER SYSTEM` overrides each file.
    if let Ok(Some(why)) = libraries::fault_of_start(options, programs).await
        && let Some(text) = durable::read(&last)?
        && let Some(list) = conf_files::settings([text.as_str()]).get(libraries::AT_START)
    {
        tracing::error!(
            why,
            list,
            "a library that PostgreSQL is configured to preload is missing; starting PostgreSQL \
             with the list of libraries from its last run"
        );
        // Without Regent's libraries, so that the missing one does not count as waiting for a restart.
        option(command, libraries::AT_START, list);
    } else if let Ok(list) = preloaded {
        option(command, libraries::AT_START, libraries::with_own(&list));
    }
    let (Ok(has), StartAs::Standby { .. }) = (has, start) else { return Ok(()) };
    let low = lower(has, demanded(dir, programs).await?);
    if !low.is_empty() {
        let why = list(&low);
        tracing::warn!(
            why,
            "this standby's settings are too low, so it starts with the primary's values; raise \
             them in its configuration"
        );
    }
    for one in low {
        option(command, one.setting, one.needs.to_string());
    }
    Ok(())
}

fn values(rows: &[tokio_postgres::Row], otherwise: u64) -> Result<Values, SqlError> {
    let mut values = [otherwise; SETTINGS.len()];
    for row in rows {
        let name: &str = get(row, "name")?;
        if let Some(at) = SETTINGS.iter().position(|(setting, _)| *setting == name) {
            values[at] = get::<&str>(row, "setting")?.parse().unwrap_or(otherwise);
        }
    }
    Ok(values)
}

/// The settings of the running server that are lower than its WAL demands.
pub(crate) async fn lacking(
    options: &Options,
    programs: &Programs,
    link: &Link,
    by: Instant,
) -> Result<Vec<Demand>, SqlError> {
    let rows = link.rows("read the settings", RUNNING, by).await?;
    let needs = demanded(&options.data_dir, programs).await?;
    Ok(lower(values(&rows, u64::MAX)?, needs))
}

/// Whether the WAL that is replayed here demands more than `primary` runs with by now.
pub(crate) async fn are_outdated(
    options: &Options,
    programs: &Programs,
    primary: &Link,
    by: Instant,
) -> bool {
    lacking(options, programs, primary, by).await.is_ok_and(|lowered| !lowered.is_empty())
}

/// The settings of the configuration that are too low, or why the server refuses the configuration.
/// On a standby the WAL says what is needed. On a primary it is what the last start had to raise.
pub(crate) async fn review(
    options: &Options,
    programs: &Programs,
    link: Option<&Link>,
    by: Instant,
) -> Result<Result<Vec<Demand>, String>, DiskError> {
    let dir = &options.data_dir;
    let has = match configured(dir, programs, None).await? {
        Ok(has) => has,
        Err(why) => return Ok(Err(why)),
    };
    if dir.join("standby.signal").is_file() {
        return Ok(Ok(lower(has, demanded(dir, programs).await?)));
    }
    let Some(link) = link else { return Ok(Ok(Vec::new())) };
    let raised = link.rows("read the raised settings", RAISED, by).await;
    let raised = raised.and_then(|rows| values(&rows, 0)).unwrap_or_default();
    Ok(Ok(lower(has, raised)))
}

/// Keeps the settings of a run whose configuration is in order.
pub(crate) async fn keep(
    options: &Options,
    programs: &Programs,
    link: &Link,
    by: Instant,
) -> Result<(), SqlError> {
    let rows = link.rows("read the configured settings", CONFIGURED, by).await?;
    let mut text = HEADER.to_owned();
    for row in &rows {
        let (name, value): (&str, &str) = (get(row, "name")?, get(row, "setting")?);
        if value.contains(['\n', '\r']) {
            return Ok(());
        }
        text += &managed::setting(name, libraries::without_own(value).unwrap_or(value));
    }
    let ours = options.data_dir.join(FILE).display().to_string();
    text += &managed::setting("include_if_exists", &ours);
    let (path, owner) = (last(options), programs.owner);
    Ok(crate::postgres::task::beside(move || durable::write_if_other(&path, &text, owner)).await?)
}

/// Forgets the settings of another host, which came with its files.
pub(crate) fn forget(data_dir: &Path) -> Result<(), DiskError> {
    durable::remove(&data_dir.join(LAST))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_setting_is_compared_with_what_its_wal_demands() {
        let low = lower([100, 8, 20, 0, 64], [100, 16, 10, 5, 64]);
        let said = "max_worker_processes is 8 but must be at least 16, \
                    max_prepared_transactions is 0 but must be at least 5";
        assert_eq!(list(&low), said);
    }
}
