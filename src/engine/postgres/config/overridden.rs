//! Compares the operator's settings with `pg_settings`, and explains each value that is overridden.

use std::time::Duration;

use tokio::time::Instant;

use super::alter_system::{self, read_auto_conf, requested_settings};
use super::archiving::{self, DeclaredArchiving};
use super::libraries;
use super::managed::ManagedSettings;
pub(crate) use super::quantity::parse_quantity;
use super::required::{self, ManagedValueRequirement};
use crate::engine::ServerProcess;
use crate::error::{ServerChangeError, SqlError};
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::options::PostgresOptions;

const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// Query for the settings in effect that come from a file or the command line. Session-level values
/// are excluded, because they say nothing about the server.
const EFFECTIVE_SETTINGS_SQL: &str =
    "SELECT lower(name) AS name, setting, coalesce(unit, '') AS unit,
  coalesce(sourcefile LIKE '%/postgresql.auto.conf', false) AS is_altered FROM pg_settings
  WHERE source IN ('configuration file', 'command line')
    AND (NOT pending_restart OR name = 'shared_preload_libraries')";

/// Returns true if `value`, from a configuration file, is equivalent to `setting`, as `pg_settings`
/// shows it.
fn is_equivalent(value: &str, setting: &str, unit: &str) -> bool {
    let plain = |text: &str| match text.to_ascii_lowercase().replace(' ', "").as_str() {
        "true" | "yes" | "1" => "on".to_owned(),
        "false" | "no" | "0" => "off".to_owned(),
        "hot_standby" | "archive" => "replica".to_owned(),
        other => other.to_owned(),
    };
    plain(value) == plain(setting)
        || parse_quantity(value, unit).is_some_and(|it| Some(it) == parse_quantity(setting, unit))
}

impl Postgres {
    /// Returns each setting whose effective value differs from the operator's, as its name and a
    /// message with the reason.
    ///
    /// # Errors
    /// When the server does not respond, or a file cannot be read.
    pub async fn overridden(&self) -> Result<Vec<(String, String)>, SqlError> {
        let by = Instant::now() + QUERY_TIMEOUT;
        let rows = self
            .monitor(by)
            .await?
            .cached_settings_rows("read the settings", EFFECTIVE_SETTINGS_SQL, by)
            .await?;
        let (asked, auto_conf, managed) = self
            .run_file_io(|options, programs| {
                let managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
                Ok((requested_settings(options)?, read_auto_conf(options)?, managed))
            })
            .await?;
        let (removed, altered) =
            (alter_system::removed_values(&auto_conf), alter_system::operator_values(&auto_conf));
        let declared = self.options.declared.current().parameters;
        let mut found = Vec::new();
        for row in rows.iter() {
            let (name, setting, unit): (&str, &str, &str) =
                (get(row, "name")?, get(row, "setting")?, get(row, "unit")?);
            // The libraries are set on the command line, so `pg_settings` does not show which file
            // they came from.
            let (setting, is_altered) = match libraries::without_regent_libraries(setting) {
                Some(of_site) => (of_site, altered.get(name).is_some_and(|it| it == of_site)),
                None => (setting, get(row, "is_altered")?),
            };
            let differs = |value: &&String| !is_equivalent(value, setting, unit);
            // Do not print a command's value, because it may contain a secret.
            let describe = |value: &str| match name.ends_with("_command") {
                true => format!("the value of {name}"),
                false => format!(
                    "{name} = '{}'",
                    regent_core::spec::SettingQuotingContext::Parameter(name).hide_secrets(value)
                ),
            };
            let why = match managed.requirement(name) {
                _ if required::ROLE_DEPENDENT_SETTINGS.contains(&name) => continue,
                ManagedValueRequirement::Always(why)
                | ManagedValueRequirement::ForNow(Some(why)) => Some(why),
                ManagedValueRequirement::ForNow(None) => continue,
                ManagedValueRequirement::None => None,
            };
            let reset = format!("`ALTER SYSTEM RESET {name}`");
            let sentence = if let Some(value) = removed.get(name).filter(differs) {
                let why = why.unwrap_or("a newer declaration sets it");
                format!(
                    "the agent removed {}, set with ALTER SYSTEM, because {why}; run {reset} to \
                     clear this notice",
                    describe(value)
                )
            } else if let (Some(why), Some(value)) = (why, asked.get(name).filter(differs)) {
                let remedy = match [archiving::COMMAND, archiving::LIBRARY].contains(&name) {
                    true => {
                        "; to clear this notice, remove it from the declaration and \
                        postgresql.conf"
                    }
                    false => "",
                };
                format!("the agent overrides {}, because {why}{remedy}", describe(value))
            } else if let (true, Some(value)) = (is_altered, declared.get(name).filter(differs)) {
                format!("ALTER SYSTEM overrides the declared {}: run {reset}", describe(value))
            } else {
                continue;
            };
            found.push((name.to_owned(), sentence));
        }
        if self.options.archive.is_some() {
            found.extend(DeclaredArchiving::of(&self.options).overrides_of_backup());
        }
        Ok(found)
    }
}

/// Updates a running server's configuration files to match Regent's current requirements and the
/// operator's current settings, and reloads if anything changed.
pub(crate) async fn reconcile_settings(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
) -> Result<(), ServerChangeError> {
    let plan = |options: &PostgresOptions, programs: &crate::postgres::PostgresPrograms| {
        let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
        if managed.get("port").is_empty() {
            return Ok(None);
        }
        let has_changed =
            managed.refresh_operator_settings(options) || managed.is_library_list_outdated()?;
        Ok((has_changed || managed.is_overridden()?).then_some(managed))
    };
    // Check read-only first, so that write access to the files is taken only if something must
    // change.
    if pg.run_file_io(plan).await?.is_none() {
        return Ok(());
    }
    pg.modify_files(move |options, programs| {
        plan(options, programs)?.map_or(Ok(()), |it| it.store())
    })
    .await?;
    postmaster.reload().await.map_err(ServerChangeError::Signal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_compared_as_the_server_reads_it() {
        for (value, setting, unit, same) in [
            ("1GB", "1024", "MB", true),
            ("128 MB", "16384", "8kB", true),
            ("2s", "2000", "ms", true),
            ("True", "on", "", true),
            ("a, b", "a,b", "", true),
            ("1min", "2000", "ms", false),
            ("off", "on", "", false),
            ("10", "20", "", false),
            ("md5", "scram-sha-256", "", false),
        ] {
            assert_eq!(is_equivalent(value, setting, unit), same, "{value}");
        }
    }
}
