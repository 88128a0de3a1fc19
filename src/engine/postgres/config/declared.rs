//! The settings that the service declares for this instance.
//!
//! PostgreSQL judges them before they are written, and the last ones that it took are kept in
//! `state_dir/declared`. So a start without a coordinator has them, too. They stand in Regent's own
//! file: they override `postgresql.conf`, and what Regent needs overrides them. Of a declaration and an
//! `ALTER SYSTEM`, the newer one counts.

use std::os::unix::fs::MetadataExt as _;

use regent_core::spec::Parameters;
use tokio::time::Instant;

use super::declared_file::declared_settings_path;
use super::managed::ManagedSettings;
use super::{alter_system, libraries, overridden, standby_minimums, trial_start};
use crate::checks::PendingRestartSetting;
use crate::engine::ServerProcess;
use crate::error::{ChangeError, DiskError, SqlError};
use crate::orders::DeclaredSettings;
use crate::postgres::auth::{hba_rules, maps};
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::options::{PostgresOptions, SharedDeclaredSettings};
use crate::postgres::pgdata::durable;
use crate::postgres::programs::Programs;

const SERVER_VERSION_SETTING: &str = "server_version";

/// What PostgreSQL refuses: the name of a parameter, `access[N]` or `ident`, and why.
///
/// # Errors
/// When its programs cannot be asked.
pub(crate) async fn validate(
    options: &PostgresOptions,
    programs: &Programs,
    desired: &DeclaredSettings,
) -> Result<Vec<(String, String)>, DiskError> {
    let mut problems = Vec::new();
    // All at once, because that is the usual case. One by one only to name what is wrong.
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

/// Writes the maps at each look, because a clone, a rewind and a cutover bring another `pg_ident.conf`.
async fn reconcile_ident_maps(
    pg: &Postgres,
    postmaster: Option<&dyn ServerProcess>,
) -> Result<(), ChangeError> {
    let write = |options: &PostgresOptions, programs: &Programs| {
        maps::write(options, &options.declared.current().ident, programs.owner)
    };
    // The directory of a server that does not run may be of another system.
    if let Some(postmaster) = postmaster
        && pg.modify_files(write).await?
    {
        postmaster.reload().await.map_err(ChangeError::Signal)?;
    }
    Ok(())
}

/// Puts settings in force, as far as that needs no restart. Returns what PostgreSQL refuses; the present ones
/// stay then.
pub(crate) async fn apply(
    pg: &Postgres,
    desired: DeclaredSettings,
    postmaster: Option<&dyn ServerProcess>,
) -> Result<Vec<(String, String)>, ChangeError> {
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
        postmaster.reload().await.map_err(ChangeError::Signal)?;
    }
    reconcile_ident_maps(pg, postmaster).await?;
    Ok(Vec::new())
}

/// A version without the packager's words behind it.
fn version_number(version: &str) -> String {
    version.split_whitespace().next().unwrap_or_default().to_owned()
}

/// The version that a start would run. The program is asked again only when its file has changed.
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

/// The settings of the running server that only a restart changes. Its version is one of them.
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
            // The server compares the files with the whole list, so its own flag says nothing.
            let asked = pg
                .run_file_io(|options, _| alter_system::requested_settings(options))
                .await
                .unwrap_or_default();
            if asked.get(&name).map_or("", |it| it.trim()) == of_site {
                continue;
            }
            current_value = of_site.to_owned();
        } else if get::<bool>(row, "is_fixed")? && !standby_minimums::has_standby_minimum(&name) {
            // Each start gives addresses and the like on the command line. It does so for the settings that a
            // standby demands only as long as that is needed.
            continue;
        }
        let dir = &pg.options.data_dir;
        let value_after_restart = trial_start::configured_value(pg.programs(), dir, None, &name)
            .await?
            .unwrap_or_default();
        let lowers = standby_minimums::has_standby_minimum(&name)
            && matches!((current_value.parse::<u64>(), value_after_restart.parse::<u64>()), (Ok(current_value), Ok(value_after_restart)) if value_after_restart < current_value);
        all.push(PendingRestartSetting {
            name,
            current_value,
            value_after_restart,
            unit: get(row, "unit")?,
            lowers,
        });
    }
    // The command line keeps what the last start gave there, whatever the files say.
    all.retain(|one| one.current_value != one.value_after_restart);
    Ok(all)
}
