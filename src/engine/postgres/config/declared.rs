//! The settings that the service declares for this instance.
//!
//! PostgreSQL judges them before they are written, and the last ones that it took are kept in
//! `state_dir/declared`. So a start without a coordinator has them, too. They stand in Regent's own
//! file: they override `postgresql.conf`, and what Regent needs overrides them. Of a declaration and an
//! `ALTER SYSTEM`, the newer one counts.

use std::os::unix::fs::MetadataExt as _;

use regent_core::spec::Parameters;
use tokio::time::Instant;

use super::declared_file::file;
use super::managed::Managed;
use super::{alter_system, libraries, overridden, standby_minimums, trial_start};
use crate::checks::Pending;
use crate::engine::ServerProcess;
use crate::error::{ChangeError, DiskError, SqlError};
use crate::orders::DeclaredSettings;
use crate::postgres::auth::{hba_rules, maps};
use crate::postgres::connection::link::{Link, get};
use crate::postgres::instance::Postgres;
use crate::postgres::options::{Declared, Options};
use crate::postgres::pgdata::durable;
use crate::postgres::programs::Programs;

const VERSION: &str = "server_version";

/// What PostgreSQL refuses: the name of a parameter, `access[N]` or `ident`, and why.
///
/// # Errors
/// When its programs cannot be asked.
pub(crate) async fn judge(
    options: &Options,
    programs: &Programs,
    wanted: &DeclaredSettings,
) -> Result<Vec<(String, String)>, DiskError> {
    let mut problems = Vec::new();
    // All at once, because that is the usual case. One by one only to name what is wrong.
    if let Err(why) = trial_start::starts(options, programs, &wanted.parameters).await? {
        for (key, value) in &wanted.parameters {
            let one = Parameters::from([(key.clone(), value.clone())]);
            if let Err(why) = trial_start::starts(options, programs, &one).await? {
                problems.push((format!("parameters.{key}"), why));
            }
        }
        if problems.is_empty() {
            problems.push(("parameters".to_owned(), why));
        }
    }
    if wanted.access.is_some() {
        let changed = Options { declared: Declared::default(), ..options.clone() };
        *changed.declared.0.write() = wanted.clone();
        let verdict = hba_rules::judge(&changed, programs).await?;
        problems.extend(verdict.clients_refused().map(|(at, why)| (format!("access[{at}]"), why)));
    }
    if !wanted.ident.is_empty() {
        let (rules, maps) = ("local all all reject\n", Some(maps::text(&wanted.ident)));
        let refused = trial_start::judge(options, programs, rules, maps).await?.maps;
        problems.extend(refused.into_iter().map(|why| ("ident".to_owned(), why)));
    }
    Ok(problems)
}

/// Writes the maps at each look, because a clone, a rewind and a cutover bring another `pg_ident.conf`.
async fn keep_maps(
    pg: &Postgres,
    postmaster: Option<&dyn ServerProcess>,
) -> Result<(), ChangeError> {
    let write = |options: &Options, programs: &Programs| {
        maps::write(options, &options.declared.now().ident, programs.owner)
    };
    // The directory of a server that does not run may be of another system.
    if let Some(postmaster) = postmaster
        && pg.change(write).await?
    {
        postmaster.reload().await.map_err(ChangeError::Signal)?;
    }
    Ok(())
}

/// Puts settings in force, as far as that needs no restart. Returns what PostgreSQL refuses; the present ones
/// stay then.
pub(crate) async fn apply(
    pg: &Postgres,
    wanted: DeclaredSettings,
    postmaster: Option<&dyn ServerProcess>,
) -> Result<Vec<(String, String)>, ChangeError> {
    let was = pg.options.declared.now();
    if let Some(postmaster) = postmaster {
        overridden::settle(pg, postmaster).await?;
    }
    if was == wanted {
        keep_maps(pg, postmaster).await?;
        return Ok(Vec::new());
    }
    let problems = judge(&pg.options, pg.programs(), &wanted).await?;
    if !problems.is_empty() {
        return Ok(problems);
    }
    if was.access != wanted.access {
        pg.options.access.forget();
    }
    *pg.options.declared.0.write() = wanted.clone();
    hba_rules::settle(&pg.options, pg.programs()).await;
    let has_server = pg
        .change(move |options, programs| {
            durable::make_dir(&options.state_dir, programs.owner)?;
            durable::write_if_other(&file(options), &wanted.text(), programs.owner)?;
            if !options.data_dir.join(crate::postgres::names::FILE).is_file() {
                return Ok(false);
            }
            let mut managed = Managed::load(&options.data_dir, programs.owner)?;
            managed.redeclare(&was.parameters, options);
            managed.store()?;
            Ok(true)
        })
        .await?;
    if let Some(postmaster) = postmaster.filter(|_| has_server) {
        postmaster.reload().await.map_err(ChangeError::Signal)?;
    }
    keep_maps(pg, postmaster).await?;
    Ok(Vec::new())
}

/// A version without the packager's words behind it.
fn number(version: &str) -> String {
    version.split_whitespace().next().unwrap_or_default().to_owned()
}

/// The version that a start would run. The program is asked again only when its file has changed.
async fn installed_version(pg: &Postgres) -> Result<Option<String>, DiskError> {
    let file = pg.disk(|_, programs| Ok(programs.path("postgres").metadata().ok())).await?;
    let Some(file) = file.map(|it| (it.ino(), it.ctime())) else { return Ok(None) };
    if let Some((_, version)) = pg.installed.lock().clone().filter(|(was, _)| *was == file) {
        return Ok(Some(version));
    }
    let said = trial_start::setting(pg.programs(), &pg.options.data_dir, None, VERSION).await?;
    let version = said.ok().map(|it| number(&it));
    *pg.installed.lock() = version.clone().map(|it| (file, it));
    Ok(version)
}

/// The settings of the running server that only a restart changes. Its version is one of them.
pub(crate) async fn pending(
    pg: &Postgres,
    link: &Link,
    by: Instant,
) -> Result<Vec<Pending>, SqlError> {
    let sql = "SELECT name, coalesce(setting, '') AS setting, coalesce(unit, '') AS unit,
      source = 'command line' AS is_fixed
      FROM pg_settings WHERE pending_restart OR name = 'server_version'
        OR name = 'shared_preload_libraries' AND source = 'command line' ORDER BY name";
    let rows =
        link.rows_of_settings("read the settings that are pending a restart", sql, by).await?;
    let mut all = Vec::new();
    for row in rows.iter() {
        let name: String = get(row, "name")?;
        let mut now = get::<String>(row, "setting")?;
        if name == VERSION {
            let now = number(&now);
            let then = installed_version(pg).await?.unwrap_or_else(|| now.clone());
            all.push(Pending { name, now, then, unit: String::new(), lowers: false });
            continue;
        }
        if let Some(of_site) = libraries::without_own(&now) {
            // The server compares the files with the whole list, so its own flag says nothing.
            let asked =
                pg.disk(|options, _| alter_system::asked(options)).await.unwrap_or_default();
            if asked.get(&name).map_or("", |it| it.trim()) == of_site {
                continue;
            }
            now = of_site.to_owned();
        } else if get::<bool>(row, "is_fixed")? && !standby_minimums::is_demanded(&name) {
            // Each start gives addresses and the like on the command line. It does so for the settings that a
            // standby demands only as long as that is needed.
            continue;
        }
        let dir = &pg.options.data_dir;
        let then = trial_start::setting(pg.programs(), dir, None, &name).await?.unwrap_or_default();
        let lowers = standby_minimums::is_demanded(&name)
            && matches!((now.parse::<u64>(), then.parse::<u64>()), (Ok(now), Ok(then)) if then < now);
        all.push(Pending { name, now, then, unit: get(row, "unit")?, lowers });
    }
    // The command line keeps what the last start gave there, whatever the files say.
    all.retain(|one| one.now != one.then);
    Ok(all)
}
