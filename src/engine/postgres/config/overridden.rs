//! What the site asks for, compared with `pg_settings`: each difference with its reason.

use std::time::Duration;

use tokio::time::Instant;

use super::alter_system::{self, asked, auto_conf};
use super::libraries;
use super::managed::Managed;
use super::required::{self, Need};
use crate::engine::ServerProcess;
use crate::error::{ChangeError, SqlError};
use crate::postgres::connection::link::get;
use crate::postgres::instance::Postgres;
use crate::postgres::options::Options;

const WITHIN: Duration = Duration::from_secs(2);
/// A session's own values say nothing of the server's.
const IN_FORCE: &str = "SELECT lower(name) AS name, setting, coalesce(unit, '') AS unit,
  coalesce(sourcefile LIKE '%/postgresql.auto.conf', false) AS is_altered FROM pg_settings
  WHERE source IN ('configuration file', 'command line')
    AND (NOT pending_restart OR name = 'shared_preload_libraries')";

/// A number with its unit, in bytes or microseconds. A bare number counts in `unit`.
pub(crate) fn amount(text: &str, unit: &str) -> Option<f64> {
    let (number, own) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let factor = match own.trim() {
        "" if unit.is_empty() => 1.0,
        "" => amount(
            &format!("{}{unit}", if unit.starts_with(char::is_numeric) { "" } else { "1" }),
            "",
        )?,
        "B" | "us" => 1.0,
        "kB" => 1024.0,
        "MB" => 1024.0_f64.powi(2),
        "GB" => 1024.0_f64.powi(3),
        "TB" => 1024.0_f64.powi(4),
        "ms" => 1e3,
        "s" => 1e6,
        "min" => 60e6,
        "h" => 3_600e6,
        "d" => 86_400e6,
        _ => return None,
    };
    Some(number.trim().parse::<f64>().ok()? * factor)
}

/// Whether a value of a file means the `setting` that `pg_settings` shows.
fn means(value: &str, setting: &str, unit: &str) -> bool {
    let plain = |text: &str| match text.to_ascii_lowercase().replace(' ', "").as_str() {
        "true" | "yes" | "1" => "on".to_owned(),
        "false" | "no" | "0" => "off".to_owned(),
        "hot_standby" | "archive" => "replica".to_owned(),
        other => other.to_owned(),
    };
    plain(value) == plain(setting)
        || amount(value, unit).is_some_and(|it| Some(it) == amount(setting, unit))
}

impl Postgres {
    /// Each setting that is in force otherwise than the site asks: its name, and a sentence with the reason.
    ///
    /// # Errors
    /// When the server does not answer, or a file cannot be read.
    pub async fn overridden(&self) -> Result<Vec<(String, String)>, SqlError> {
        let by = Instant::now() + WITHIN;
        let rows =
            self.monitor(by).await?.rows_of_settings("read the settings", IN_FORCE, by).await?;
        let (asked, auto_conf, managed) = self
            .disk(|options, programs| {
                let managed = Managed::load(&options.data_dir, programs.owner)?;
                Ok((asked(options)?, auto_conf(options)?, managed))
            })
            .await?;
        let (removed, altered) =
            (alter_system::removed(&auto_conf), alter_system::wanted(&auto_conf));
        let declared = self.options.declared.now().parameters;
        let mut found = Vec::new();
        for row in rows.iter() {
            let (name, setting, unit): (&str, &str, &str) =
                (get(row, "name")?, get(row, "setting")?, get(row, "unit")?);
            // The libraries come from the command line, which hides the file that names them.
            let (setting, is_altered) = match libraries::without_own(setting) {
                Some(of_site) => (of_site, altered.get(name).is_some_and(|it| it == of_site)),
                None => (setting, get(row, "is_altered")?),
            };
            let differs = |value: &&String| !means(value, setting, unit);
            // A command may hold a secret.
            let said = |value: &str| match name.ends_with("_command") {
                true => format!("the value of {name}"),
                false => format!(
                    "{name} = '{}'",
                    regent_core::spec::Setting::Parameter(name).hide(value)
                ),
            };
            let why = match managed.need(name) {
                _ if required::OF_THE_ROLE.contains(&name) => continue,
                Need::Always(why) | Need::ForNow(Some(why)) => Some(why),
                Need::ForNow(None) => continue,
                Need::None => None,
            };
            let reset = format!("`ALTER SYSTEM RESET {name}`");
            let sentence = if let Some(value) = removed.get(name).filter(differs) {
                let why = why.unwrap_or("a newer declaration sets it");
                format!(
                    "the agent removed {}, set with ALTER SYSTEM, because {why}; run {reset} to \
                     clear this notice",
                    said(value)
                )
            } else if let (Some(why), Some(value)) = (why, asked.get(name).filter(differs)) {
                format!("the agent overrides {}, because {why}", said(value))
            } else if let (true, Some(value)) = (is_altered, declared.get(name).filter(differs)) {
                format!("ALTER SYSTEM overrides the declared {}: run {reset}", said(value))
            } else {
                continue;
            };
            found.push((name.to_owned(), sentence));
        }
        Ok(found)
    }
}

/// Brings the files of a running server in line with what Regent needs now, and with what the site asks now.
pub(crate) async fn settle(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
) -> Result<(), ChangeError> {
    let plan = |options: &Options, programs: &crate::postgres::Programs| {
        let mut managed = Managed::load(&options.data_dir, programs.owner)?;
        if managed.get("port").is_empty() {
            return Ok(None);
        }
        let has_changed = managed.yield_to_site(options);
        Ok((has_changed || managed.is_overridden()?).then_some(managed))
    };
    // The right to change the files is taken only when there is something to change.
    if pg.disk(plan).await?.is_none() {
        return Ok(());
    }
    pg.change(move |options, programs| plan(options, programs)?.map_or(Ok(()), |it| it.store()))
        .await?;
    postmaster.reload().await.map_err(ChangeError::Signal)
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
            assert_eq!(means(value, setting, unit), same, "{value}");
        }
    }
}
