//! The settings that the service declares for this instance.
//!
//! PostgreSQL judges them before they are written, and the last ones that it took are kept in
//! `state_dir/declared`. So a start without a coordinator has them, too. They stand in Regent's own
//! file: they override `postgresql.conf`, and what Regent needs overrides them. Of a declaration and an
//! `ALTER SYSTEM`, the newer one counts.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::RwLock;
use regent_core::spec::Parameters;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::link::{Link, get};
use super::managed::Managed;
use super::options::Options;
use super::programs::Programs;
use super::{Postgres, access, demands, durable, overridden, scratch};
use crate::checks::Pending;
use crate::engine::Postmaster;
use crate::error::{ChangeError, DiskError, SqlError};

const FILE: &str = "declared";
const HEADER: &str = "# The declared settings that PostgreSQL took last. Written by Regent.";

/// What is declared for one instance.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclaredSettings {
    /// Parameters.
    pub parameters: Parameters,
    /// Lines of `pg_hba.conf` for clients; `None`: those of the agent's file.
    pub access: Option<Vec<String>>,
}

/// Those in force; shared by all copies of an instance's options.
#[derive(Clone, Debug, Default)]
pub struct Declared(Arc<RwLock<DeclaredSettings>>);

impl Declared {
    /// The settings as they are now.
    pub(super) fn now(&self) -> DeclaredSettings {
        self.0.read().clone()
    }
}

impl DeclaredSettings {
    fn text(&self) -> String {
        let parameters = self.parameters.iter().map(|(key, value)| format!("set {key} {value}\n"));
        let rules = self.access.iter().flatten().map(|rule| format!("access {rule}\n"));
        let has_rules = if self.access.is_some() { "own access\n" } else { "" };
        format!(
            "{HEADER}\n{}{has_rules}{}",
            parameters.collect::<String>(),
            rules.collect::<String>()
        )
    }

    fn parse(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        lines.next().filter(|line| *line == HEADER)?;
        let mut settings = Self::default();
        for line in lines {
            match line.split_once(' ')? {
                ("set", pair) => {
                    let (key, value) = pair.split_once(' ').unwrap_or((pair, ""));
                    settings.parameters.insert(key.to_owned(), value.to_owned());
                }
                ("own", "access") => settings.access = Some(Vec::new()),
                ("access", rule) => settings.access.as_mut()?.push(rule.to_owned()),
                _ => return None,
            }
        }
        Some(settings)
    }
}

pub(super) fn file(options: &Options) -> PathBuf {
    options.state_dir.join(FILE)
}

/// Takes up what was kept by an earlier start of the agent.
pub(super) fn load(options: &Options) -> Result<(), DiskError> {
    let kept = durable::read(&file(options))?.and_then(|text| DeclaredSettings::parse(&text));
    if let Some(kept) = kept {
        *options.declared.0.write() = kept;
    }
    Ok(())
}

/// What PostgreSQL refuses: the name of a parameter or `access[N]`, and why.
///
/// # Errors
/// When its programs cannot be asked.
pub(super) async fn judge(
    options: &Options,
    programs: &Programs,
    wanted: &DeclaredSettings,
) -> Result<Vec<(String, String)>, DiskError> {
    let mut problems = Vec::new();
    // All at once, because that is the usual case. One by one only to name what is wrong.
    if let Err(why) = scratch::starts(options, programs, &wanted.parameters).await? {
        for (key, value) in &wanted.parameters {
            let one = Parameters::from([(key.clone(), value.clone())]);
            if let Err(why) = scratch::starts(options, programs, &one).await? {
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
        let verdict = access::judge(&changed, programs).await?;
        problems.extend(verdict.clients_refused().map(|(at, why)| (format!("access[{at}]"), why)));
    }
    Ok(problems)
}

/// Puts settings in force, as far as that needs no restart. Returns what PostgreSQL refuses; the present ones
/// stay then.
pub(super) async fn apply(
    pg: &Postgres,
    wanted: DeclaredSettings,
    postmaster: Option<&dyn Postmaster>,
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
    access::settle(&pg.options, pg.programs()).await;
    let has_server = pg
        .change(move |options, programs| {
            durable::make_dir(&options.state_dir, programs.owner)?;
            durable::write_if_other(&file(options), &wanted.text(), programs.owner)?;
            if !options.data_dir.join(super::managed::FILE).is_file() {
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
pub(super) async fn pending(
    pg: &Postgres,
    link: &Link,
    by: Instant,
) -> Result<Vec<Pending>, SqlError> {
    let sql = "SELECT name, coalesce(setting, '') AS setting, coalesce(unit, '') AS unit,
      source = 'command line' AS is_fixed
      FROM pg_settings WHERE pending_restart ORDER BY name";
    let rows = link.rows("read what waits for a restart", sql, by).await?;
    let mut all = Vec::new();
    for row in rows {
        let name: String = get(&row, "name")?;
        // Each start gives addresses and the like on the command line. It does so for the settings that a
        // standby demands only as long as that is needed.
        if get::<bool>(&row, "is_fixed")? && !demands::is_demanded(&name) {
            continue;
        }
        let dir = &pg.options.data_dir;
        let then = scratch::setting(pg.programs(), dir, None, &name).await?.unwrap_or_default();
        let now = get::<String>(&row, "setting")?;
        let lowers = demands::is_demanded(&name)
            && matches!((now.parse::<u64>(), then.parse::<u64>()), (Ok(now), Ok(then)) if then < now);
        all.push(Pending { name, now, then, unit: get(&row, "unit")?, lowers });
    }
    // The command line keeps what the last start gave there, whatever the files say.
    all.retain(|one| one.now != one.then);
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_kept_reads_back() {
        let parameters =
            [("work_mem", "4MB"), ("search_path", ""), ("log_line_prefix", "%m [%p] ")];
        let parameters = parameters.map(|(key, value)| (key.to_owned(), value.to_owned())).into();
        let rules = vec!["host all all all scram-sha-256".to_owned()];
        for access in [None, Some(Vec::new()), Some(rules)] {
            let settings = DeclaredSettings { parameters: Parameters::clone(&parameters), access };
            assert_eq!(DeclaredSettings::parse(&settings.text()), Some(settings));
        }
        assert_eq!(DeclaredSettings::parse("another release\n"), None);
    }

    #[test]
    fn formats_of_declared_settings_stay_readable() {
        let encode = |settings: &DeclaredSettings| settings.text().into_bytes();
        let decode = |bytes: &[u8]| {
            let text = std::str::from_utf8(bytes).map_err(|error| error.to_string())?;
            DeclaredSettings::parse(text).ok_or_else(|| "it is of another release".to_owned())
        };
        regent_formats::Format::new(env!("CARGO_MANIFEST_DIR"), "declared", &encode, &decode)
            .check();
    }
}
