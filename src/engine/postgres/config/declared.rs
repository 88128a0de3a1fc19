//! Applies the PostgreSQL settings that the service declares for this instance.
//!
//! The settings are validated with PostgreSQL before they are written. The last accepted ones are
//! saved in `state_dir/declared`, so that a start without a reachable coordinator has them too.
//! They are written to Regent's own file, where they override `postgresql.conf` but not the values
//! that Regent needs. Between a declaration and an `ALTER SYSTEM`, the newer one wins.

use std::os::unix::fs::MetadataExt as _;

use regent_core::spec::Parameters;
use tokio::time::Instant;

use super::declared_file::declared_settings_path;
use super::managed::ManagedSettings;
use super::{alter_system, libraries, overridden, standby_minimums, trial_start};
use crate::checks::PendingRestartSetting;
use crate::engine::ServerProcess;
use crate::error::{DiskError, ServerChangeError, SqlError};
use crate::orders::DeclaredSettings;
use crate::postgres::auth::{hba_rules, maps};
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::options::{PostgresOptions, SharedDeclaredSettings};
use crate::postgres::pgdata::durable;
use crate::postgres::programs::PostgresPrograms;

const SERVER_VERSION_SETTING: &str = "server_version";

/// Validates declared settings with PostgreSQL. Returns each rejected item (a parameter,
/// `access[N]` or `ident`) with the reason.
///
/// # Errors
/// When the PostgreSQL programs cannot be run.
pub(crate) async fn validate(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    desired: &DeclaredSettings,
) -> Result<Vec<(String, String)>, DiskError> {
    let mut problems = Vec::new();
    // Test all parameters at once, because they are usually valid. Test them one by one only to
    // identify the invalid ones.
    if let Err(why) =
        trial_start::validate_parameters(options, programs, &desired.parameters).await?
    {
        for (key, value) in &desired.parameters {
            let one = Parameters::from([(key.clone(), value.clone())]);
            if let Err(why) = trial_start::validate_parameters(options, programs, &one).await? {
                problems.push((format!("parameters.{key}"), why));
            }
        }
        if problems.is_empty() {
            problems.push(("parameters".to_owned(), why));
        }
    }
    if desired.access.is_some() {
        let changed =
            PostgresOptions { declared: SharedDeclaredSettings::default(), ..options.clone() };
        *changed.declared.0.write() = desired.clone();
        let verdict = hba_rules::validate_rules(&changed, programs).await?;
        problems.extend(
            verdict.rejected_client_rules().map(|(at, why)| (format!("access[{at}]"), why)),
        );
    }
    if !desired.ident.is_empty() {
        let (rules, maps) = ("local all all reject\n", Some(maps::format_lines(&desired.ident)));
        let refused =
            trial_start::validate_access_rules(options, programs, rules, maps).await?.map_errors;
        problems.extend(refused.into_iter().map(|why| ("ident".to_owned(), why)));
    }
    Ok(problems)
}

/// Asks PostgreSQL about the names and values of `parameters`, on a machine that has no data
/// directory. Returns each rejected parameter with PostgreSQL's message, which may quote the value.
///
/// # Errors
/// When the PostgreSQL programs cannot be run.
pub async fn rejected_parameters(
    programs: &PostgresPrograms,
    parameters: &Parameters,
) -> Result<Parameters, DiskError> {
    let options = PostgresOptions::new("/nonexistent", 5432);
    let mut rejected = Parameters::new();
    if trial_start::validate_parameters(&options, programs, parameters).await?.is_ok() {
        return Ok(rejected);
    }
    // A program that does not work at all must not make every parameter look invalid.
    let none = Parameters::new();
    trial_start::validate_parameters(&options, programs, &none)
        .await?
        .map_err(DiskError::Setting)?;
    for (key, value) in parameters {
        let one = Parameters::from([(key.clone(), value.clone())]);
        let verdict = trial_start::validate_parameters(&options, programs, &one).await?;
        rejected.extend(verdict.err().map(|why| (key.clone(), why)));
    }
    Ok(rejected)
}

/// Writes the declared user name maps if they differ. This runs on every check, because a clone,
/// rewind, restore or upgrade replaces `pg_ident.conf`.
async fn reconcile_ident_maps(
    pg: &Postgres,
    postmaster: Option<&dyn ServerProcess>,
) -> Result<(), ServerChangeError> {
    let write = |options: &PostgresOptions, programs: &PostgresPrograms| {
        maps::write(options, &options.declared.current().ident, programs.owner)
    };
    // Write only while the server runs. Otherwise the data directory may belong to a different
    // cluster.
    if let Some(postmaster) = postmaster
        && pg.modify_files(write).await?
    {
        postmaster.reload().await.map_err(ServerChangeError::Signal)?;
    }
    Ok(())
}

/// Applies the declared settings, as far as that needs no restart. Returns the items that
/// PostgreSQL rejects; in that case the current settings are kept.
pub(crate) async fn apply(
    pg: &Postgres,
    desired: DeclaredSettings,
    postmaster: Option<&dyn ServerProcess>,
) -> Result<Vec<(String, String)>, ServerChangeError> {
    let was = pg.options.declared.current();
    if let Some(postmaster) = postmaster {
        overridden::reconcile_settings(pg, postmaster).await?;
    }
    if was == desired {
        reconcile_ident_maps(pg, postmaster).await?;
        return Ok(Vec::new());
    }
    let problems = validate(&pg.options, pg.programs(), &desired).await?;
    if !problems.is_empty() {
        return Ok(problems);
    }
    if was.access != desired.access {
        pg.options.access.invalidate();
    }
    *pg.options.declared.0.write() = desired.clone();
    hba_rules::resolve_effective_rules(&pg.options, pg.programs()).await;
    let has_server = pg
        .modify_files(move |options, programs| {
            durable::make_dir(&options.state_dir, programs.owner)?;
            durable::write_if_changed(
                &declared_settings_path(options),
                &desired.text(),
                programs.owner,
            )?;
            if !options.data_dir.join(crate::postgres::names::REGENT_CONF_FILE).is_file() {
                return Ok(false);
            }
            let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
            managed.replace_declaration(&was.parameters, options);
            managed.store()?;
            Ok(true)
        })
        .await?;
    if let Some(postmaster) = postmaster.filter(|_| has_server) {
        postmaster.reload().await.map_err(ServerChangeError::Signal)?;
    }
    reconcile_ident_maps(pg, postmaster).await?;
    Ok(Vec::new())
}

/// Strips the packager's suffix from a version string.
fn version_number(version: &str) -> String {
    version.split_whitespace().next().unwrap_or_default().to_owned()
}

/// Returns the PostgreSQL version that the next start would run. The result is cached until the
/// executable changes.
async fn installed_version(pg: &Postgres) -> Result<Option<String>, DiskError> {
    let file = pg.run_file_io(|_, programs| Ok(programs.path("postgres").metadata().ok())).await?;
    let Some(file) = file.map(|it| (it.ino(), it.ctime())) else { return Ok(None) };
    if let Some((_, version)) = pg.installed.lock().clone().filter(|(was, _)| *was == file) {
        return Ok(Some(version));
    }
    let reported = trial_start::configured_value(
        pg.programs(),
        &pg.options.data_dir,
        None,
        SERVER_VERSION_SETTING,
    )
    .await?;
    let version = reported.ok().map(|it| version_number(&it));
    *pg.installed.lock() = version.clone().map(|it| (file, it));
    Ok(version)
}

/// Returns the settings of the running server that are pending a restart. A newly installed
/// PostgreSQL version counts as such a setting.
pub(crate) async fn pending_restart_settings(
    pg: &Postgres,
    link: &SqlSession,
    by: Instant,
) -> Result<Vec<PendingRestartSetting>, SqlError> {
    let sql = "SELECT name, coalesce(setting, '') AS setting, coalesce(unit, '') AS unit,
      source = 'command line' AS is_fixed
      FROM pg_settings WHERE pending_restart OR name = 'server_version'
        OR name = 'shared_preload_libraries' AND source = 'command line' ORDER BY name";
    let rows =
        link.cached_settings_rows("read the settings that are pending a restart", sql, by).await?;
    let mut all = Vec::new();
    for row in rows.iter() {
        let name: String = get(row, "name")?;
        // Every start passes `hba_file` on the command line, although its source shows as `override`.
        if name == "hba_file" {
            continue;
        }
        let mut current_value = get::<String>(row, "setting")?;
        if name == SERVER_VERSION_SETTING {
            let current_value = version_number(&current_value);
            let value_after_restart =
                installed_version(pg).await?.unwrap_or_else(|| current_value.clone());
            all.push(PendingRestartSetting {
                name,
                current_value,
                value_after_restart,
                unit: String::new(),
                lowers: false,
            });
            continue;
        }
        if let Some(of_site) = libraries::without_regent_libraries(&current_value) {
            // Compare the lists, because `pending_restart` changes only at a reload.
            let asked = pg
                .run_file_io(|options, _| alter_system::requested_settings(options))
                .await
                .unwrap_or_default();
            if asked.get(&name).map_or("", |it| it.trim()) == of_site {
                continue;
            }
            // A restart would keep the running list if the new one does not load.
            if let Ok(Some(_)) = libraries::startup_load_error(&pg.options, pg.programs()).await {
                continue;
            }
            current_value = of_site.to_owned();
        } else if get::<bool>(row, "is_fixed")? && !standby_minimums::has_standby_minimum(&name) {
            // Every start passes addresses and similar settings on the command line. The minimum
            // values that a standby requires are passed there only while necessary.
            continue;
        }
        let dir = &pg.options.data_dir;
        let value_after_restart = trial_start::configured_value(pg.programs(), dir, None, &name)
            .await?
            .unwrap_or_default();
        let value_after_restart = libraries::operator_list(&value_after_restart).to_owned();
        let lowers = standby_minimums::has_standby_minimum(&name)
            && matches!(
                (current_value.parse::<u64>(), value_after_restart.parse::<u64>()),
                (Ok(current_value), Ok(value_after_restart)) if value_after_restart < current_value
            );
        all.push(PendingRestartSetting {
            name,
            current_value,
            value_after_restart,
            unit: get(row, "unit")?,
            lowers,
        });
    }
    // Report only values that a restart would change. The command line keeps the value from the
    // last start, whatever the files say.
    all.retain(|one| one.current_value != one.value_after_restart);
    Ok(all)
}
