//! The settings that the service declares for this instance.
//!
//! PostgreSQL judges them before they are written, and the last ones that it took are kept in
//! `state_dir/declared`. So a start without a coordinator has them, too. They stand in Regent's own
//! file: they override `postgresql.conf`, and what Regent needs overrides them. Of a declaration and an
//! `ALTER SYSTEM`, the newer one counts.

use regent_core::spec::Parameters;
use tokio::time::Instant;

use super::declared_file::file;
use super::managed::Managed;
use super::{overridden, standby_minimums, trial_start};
use crate::checks::Pending;
use crate::engine::ServerProcess;
use crate::error::{ChangeError, DiskError, SqlError};
use crate::orders::DeclaredSettings;
use crate::postgres::auth::hba_rules;
use crate::postgres::connection::link::{Link, get};
use crate::postgres::instance::Postgres;
use crate::postgres::options::{Declared, Options};
use crate::postgres::pgdata::durable;
use crate::postgres::programs::Programs;

/// What PostgreSQL refuses: the name of a parameter or `access[N]`, and why.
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
    Ok(problems)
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
    Ok(Vec::new())
}

/// The settings of the running server that only a restart changes.
pub(crate) async fn pending(
    pg: &Postgres,
    link: &Link,
    by: Instant,
) -> Result<Vec<Pending>, SqlError> {
    let sql = "SELECT name, coalesce(setting, '') AS setting, coalesce(unit, '') AS unit,
      source = 'command line' AS is_fixed
      FROM pg_settings WHERE pending_restart ORDER BY name";
    let rows = link.rows_of_settings("read what waits for a restart", sql, by).await?;
    let mut all = Vec::new();
    for row in rows.iter() {
        let name: String = get(row, "name")?;
        // Each start gives addresses and the like on the command line. It does so for the settings that a
        // standby demands only as long as that is needed.
        if get::<bool>(row, "is_fixed")? && !standby_minimums::is_demanded(&name) {
            continue;
        }
        let dir = &pg.options.data_dir;
        let then = trial_start::setting(pg.programs(), dir, None, &name).await?.unwrap_or_default();
        let now = get::<String>(row, "setting")?;
        let lowers = standby_minimums::is_demanded(&name)
            && matches!((now.parse::<u64>(), then.parse::<u64>()), (Ok(now), Ok(then)) if then < now);
        all.push(Pending { name, now, then, unit: get(row, "unit")?, lowers });
    }
    // The command line keeps what the last start gave there, whatever the files say.
    all.retain(|one| one.now != one.then);
    Ok(all)
}
