//! Detects within seconds the problems that would otherwise abort an upgrade only after its copy
//! has been made.
//!
//! `pg_upgrade --check` finds some of them, but it needs the live data directory and stops at the
//! first finding. So this module queries the catalogs. It must not reject anything that an upgrade
//! could handle.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, timeout};
use tokio_postgres::SimpleQueryMessage;

use super::server::{Psql, RuntimeDir};
use super::upgrade;
use crate::capability::CutoverPhaseError;
use crate::error::SqlError;
use crate::postgres::config::{host_files, trial_start};
use crate::postgres::connection::link::{self, SessionPurpose, SqlSession};
use crate::postgres::instance::Postgres;
use crate::postgres::names::REWIND_ROLE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;

/// Time limit for reading the catalogs of one database.
const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of objects of one kind that are listed for each database.
const MAX_LISTED: usize = 5;
const CONNECTABLE_DATABASES_SQL: &str =
    "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY oid";
/// Selects each shared library that an application function needs, with one such function.
const LIBRARIES_SQL: &str =
    "SELECT substr(probin, 9) || ' function ' || min(p.oid::regprocedure::text)
  FROM pg_proc p WHERE p.oid >= 16384 AND probin LIKE '$libdir/%' GROUP BY probin";
/// Selects each parameter set on a function, role or database, with one object that sets it. Names
/// with a dot are skipped, because every version accepts them.
const OBJECT_SETTINGS_SQL: &str = "SELECT name || ' ' || min(object) FROM (
    SELECT proconfig, 'function ' || oid::regprocedure FROM pg_proc WHERE oid >= 16384
    UNION ALL SELECT setconfig, concat_ws(' in ', 'role ' || nullif(setrole, 0)::regrole,
      'database ' || datname)
      FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase
      WHERE coalesce(datname, 'postgres') = current_database()
  ) objects (config, object), unnest(config) it, split_part(it, '=', 1) name
    WHERE name !~ '[. ]' GROUP BY name";
/// Finds a table or column name that cannot be converted to UTF-8, the encoding of the comparison's
/// statements.
const NON_UTF8_NAMES_SQL: &str = "DO $$ DECLARE it text; found text := ''; BEGIN
  FOR it IN SELECT name FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0,
      format('%s.%I', c.oid::regclass, attname) name
    WHERE getdatabaseencoding() <> 'UTF8' AND relkind IN ('r', 'm', 'S') AND relpersistence = 'p'
      AND c.oid >= 16384 AND name ~ '[^[:ascii:]]'
  LOOP
    BEGIN
      PERFORM convert_to(it, 'UTF8');
    EXCEPTION WHEN character_not_in_repertoire OR untranslatable_character THEN
      found := format('the name %s has no form in UTF-8: rename it',
        encode(convert_to(it, getdatabaseencoding()), 'escape'));
      EXIT;
    END;
  END LOOP;
  PERFORM set_config('regent.found', found, false);
END $$;
SELECT current_setting('regent.found') WHERE current_setting('regent.found') <> ''";
/// The built-in functions whose arguments changed from `anyarray` to `anycompatiblearray` in version 14.
const CHANGED_ARRAY_FUNCTIONS_SQL: &str =
    "SELECT oid FROM pg_proc WHERE oid < 16384 AND (proname = 'width_bucket' AND pronargs = 2
  OR proname ~ '^array_(append|cat|prepend|remove|replace|positions?)$')";

/// Returns a query for the databases that `pg_upgrade` or the comparison cannot handle.
fn database_obstacles_sql(old: u32, new: u32) -> String {
    let locale =
        "translate(lower(replace(concat(encoding, datcollate, datctype), 'POSIX', 'C')), '-', '')";
    format!(
        "SELECT format('database %s %s', to_json(datname), why) FROM pg_database d, LATERAL (SELECT CASE
           WHEN datconnlimit = -2 THEN 'is invalid after an interrupted DROP DATABASE: drop it again'
           WHEN datname = 'template0' THEN CASE WHEN datallowconn
             THEN 'must allow no connections: run ALTER DATABASE ... ALLOW_CONNECTIONS false' END
           WHEN NOT datallowconn
             THEN 'allows no connections: run ALTER DATABASE ... ALLOW_CONNECTIONS true, or drop it'
           WHEN datconnlimit = 0 AND {old} >= 14
             THEN 'cannot be compared with a CONNECTION LIMIT of 0: raise it, and revoke CONNECT instead'
           WHEN datname ~ '[\\n\\r]' THEN 'has a line break in its name: rename it'
           WHEN {new} < 16 AND datname IN ('postgres', 'template1') AND ({locale}) <>
             (SELECT {locale} FROM pg_database WHERE datname = 'template0')
             THEN 'has another encoding or locale than template0: upgrade to version 16 or later'
         END) it (why) WHERE why IS NOT NULL;
         SELECT 'database template1 is missing: create it from template0'
           WHERE NOT EXISTS (SELECT FROM pg_database WHERE datname = 'template1')"
    )
}

/// Returns a query for the stored columns whose types `pg_upgrade` cannot preserve, including those
/// within arrays, domains, composite types and ranges.
fn column_obstacles_sql(old: u32, new: u32) -> String {
    format!(
        "WITH RECURSIVE parts (whole, part) AS MATERIALIZED (
             SELECT oid, typbasetype FROM pg_type WHERE typtype = 'd'
             UNION ALL SELECT oid, typelem FROM pg_type WHERE typtype = 'b' AND typelem <> 0
             UNION ALL SELECT rngtypid, rngsubtype FROM pg_range
             UNION ALL SELECT reltype, atttypid FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
               WHERE reltype <> 0 AND attnum > 0 AND NOT attisdropped
           ), unfit (id, cause) AS (
             SELECT oid, oid FROM pg_type WHERE typtype = 'c'
                 AND (oid < 16384 OR typnamespace = to_regnamespace('information_schema'))
               OR typnamespace = 11 AND (typname = 'aclitem' AND {old} < 16 AND {new} >= 16
                 OR typname ~ '^reg(collation|config|dictionary|namespace|oper|operator|proc|procedure)$')
             UNION SELECT whole, cause FROM unfit JOIN parts ON part = id)
         SELECT format('column %s.%I holds the type %s, which pg_upgrade cannot keep: change or drop it',
             attrelid::regclass, attname, max(cause)::regtype)
           FROM pg_attribute JOIN unfit ON id = atttypid JOIN pg_class c ON c.oid = attrelid
           JOIN pg_namespace n ON n.oid = relnamespace
           WHERE relkind IN ('r', 'm', 'i') AND relpersistence <> 't' AND NOT attisdropped
             AND nspname NOT IN ('pg_catalog', 'information_schema') GROUP BY attrelid, attname"
    )
}

/// Returns a script that lists the objects in one database that the new version rejects.
fn object_obstacles_sql(old: u32, new: u32) -> String {
    let again = "drop it, and make it again afterwards";
    let mut all = vec![column_obstacles_sql(old, new)];
    if old < 14 {
        all.extend([
            "SELECT format('the postfix operator %s has no successor: drop it', oid::regoperator)
             FROM pg_operator WHERE oid >= 16384 AND oprright = 0"
                .to_owned(),
            format!(
                "SELECT format('the conversion %I has a function of the old form: {again}', conname)
                 FROM pg_conversion WHERE oid >= 16384"
            ),
            format!(
                "SELECT format('%s uses an array function whose signature changes: {again}', name) FROM (
                   SELECT 'operator ' || oid::regoperator, oprcode, oprleft FROM pg_operator
                     WHERE oid >= 16384
                   UNION SELECT 'aggregate ' || aggfnoid::regprocedure, unnest(ARRAY[aggtransfn, aggfinalfn]),
                     aggtranstype FROM pg_aggregate WHERE aggfnoid::oid >= 16384) it (name, code, type)
                 WHERE code::oid IN ({CHANGED_ARRAY_FUNCTIONS_SQL}) \
                   AND type::regtype::text IN ('anyarray', 'anyelement')"
            ),
        ]);
    }
    if old < 18 && new >= 18 {
        all.push(
            "SELECT format('column %s.%I may be null, unlike its parent''s: run ALTER TABLE ... SET NOT NULL',
               inhrelid::regclass, child.attname)
             FROM pg_inherits JOIN pg_attribute parent ON parent.attrelid = inhparent AND parent.attnum > 0
             JOIN pg_attribute child ON (child.attrelid, child.attname) = (inhrelid, parent.attname)
             WHERE parent.attnotnull AND NOT child.attnotnull"
                .to_owned(),
        );
    }
    let all: Vec<_> = all.iter().map(|sql| format!("{sql} LIMIT {MAX_LISTED};\n")).collect();
    all.concat() + NON_UTF8_NAMES_SQL
}

/// An empty cluster of the new version with this host's settings. It is removed when this is dropped.
pub(super) struct EmptyCluster {
    programs: PostgresPrograms,
    options: PostgresOptions,
    _home: RuntimeDir,
}

impl EmptyCluster {
    /// Creates the cluster. Fails if the new version rejects the host's settings, or if the backup
    /// program does not support that version.
    pub async fn create(
        live: &PostgresOptions,
        new: &PostgresPrograms,
    ) -> Result<Self, CutoverPhaseError> {
        let home = RuntimeDir::new(new, "")?;
        let options = PostgresOptions {
            data_dir: home.0.join("data"),
            state_dir: home.0.join("state"),
            shared: Arc::default(),
            ..live.clone()
        };
        host_files::copy_for_staging(live, &options, new.owner)?;
        let args =
            ["-N", "-A", "reject", "--no-locale", "--wal-segsize=1", "-D"].map(OsString::from);
        upgrade::init_new_cluster(
            &options,
            new,
            &[&args[..], &[options.data_dir.clone().into()]].concat(),
        )
        .await?;
        Ok(Self { programs: new.clone(), options, _home: home })
    }
}

/// Reads the primary's catalogs as the superuser if possible, or else as the role used for
/// comparisons.
pub(super) struct CatalogReader<'c> {
    live: &'c Postgres,
    superuser: Option<&'c Psql>,
    /// The databases that the comparison role could not connect to.
    unreadable_databases: BTreeSet<String>,
}

impl<'c> CatalogReader<'c> {
    pub fn new(live: &'c Postgres, superuser: Option<&'c Psql>) -> Self {
        Self { live, superuser, unreadable_databases: BTreeSet::new() }
    }

    /// Runs a script in `database` and returns its output lines.
    async fn lines(&mut self, database: &str, sql: &str) -> Result<Vec<String>, CutoverPhaseError> {
        if let Some(psql) = self.superuser {
            return Ok(psql.run(database, sql).await?.lines().map(str::to_owned).collect());
        }
        let mut config = link::config(&self.live.options, REWIND_ROLE, SessionPurpose::Commits)?;
        let Ok(link) =
            SqlSession::connect(config.dbname(database), Instant::now() + QUERY_TIMEOUT).await
        else {
            self.unreadable_databases.insert(database.to_owned());
            return Ok(Vec::new());
        };
        let what = "read the catalogs";
        let said = timeout(QUERY_TIMEOUT, link.client().simple_query(sql)).await;
        let said = said.map_err(|_| SqlError::TimedOut(what))?;
        let line = |it: &SimpleQueryMessage| match it {
            SimpleQueryMessage::Row(row) => row.get(0).map(str::to_owned),
            _ => None,
        };
        Ok(said
            .map_err(|source| SqlError::Statement { what, source })?
            .iter()
            .filter_map(line)
            .collect())
    }

    /// Returns one sentence for each object that would make the upgrade fail, with its database and
    /// the fix.
    pub async fn upgrade_blockers(
        &mut self,
        empty: &EmptyCluster,
    ) -> Result<Vec<String>, CutoverPhaseError> {
        let (old, new) = (self.live.programs().version, &empty.programs);
        let mut all = self.lines("postgres", &database_obstacles_sql(old, new.version)).await?;
        // The remaining queries list databases one per line, so they are skipped if a name contains
        // a line break.
        let broken = "SELECT 1 FROM pg_database WHERE datname ~ '[\\n\\r]'";
        let is_listable = self.lines("postgres", broken).await?.is_empty();
        let mut extensions = BTreeSet::new();
        let (mut libraries, mut settings) = (BTreeMap::new(), BTreeMap::new());
        for database in
            self.lines("postgres", CONNECTABLE_DATABASES_SQL).await?.iter().filter(|_| is_listable)
        {
            let objects = self.lines(database, &object_obstacles_sql(old, new.version)).await?;
            all.extend(objects.iter().map(|it| format!("in database {database}, {it}")));
            extensions.extend(self.lines(database, "SELECT extname FROM pg_extension").await?);
            for (sql, needed) in
                [(LIBRARIES_SQL, &mut libraries), (OBJECT_SETTINGS_SQL, &mut settings)]
            {
                for line in self.lines(database, sql).await? {
                    let (name, object) = line.split_once(' ').unwrap_or_default();
                    needed.insert(name.to_owned(), format!("in database {database}, {object}"));
                }
            }
        }
        all.extend(upgrade::missing_extensions(new, &Vec::from_iter(extensions)).await);
        let (near, version) = (["../lib", "../lib/postgresql"], new.version);
        if let Some(dir) =
            upgrade::find_install_dir(new, ("--pkglibdir", "plpgsql.so"), &near).await
        {
            libraries.retain(|name, _| {
                !dir.join(name).exists() && !dir.join(format!("{name}.so")).exists()
            });
            all.extend(libraries.iter().map(|(name, user)| {
                format!(
                    "{user} needs the library {name}, which is not installed for PostgreSQL \
                     {version} on this host: install it, update its extension, or drop the \
                     function"
                )
            }));
        }
        for (name, user) in settings {
            if trial_start::configured_value(new, &empty.options.data_dir, None, &name)
                .await?
                .is_err()
            {
                all.push(format!(
                    "{user} sets {name}, which does not exist in PostgreSQL {version}: RESET it"
                ));
            }
        }
        Ok(all)
    }

    /// Returns one sentence for each database that could not be checked.
    pub fn unchecked_database_notes(&self) -> impl Iterator<Item = String> {
        let note = |it| {
            format!(
                "{REWIND_ROLE} cannot connect to database {it}, so only a rehearsal of the upgrade can \
                 check that database"
            )
        };
        self.unreadable_databases.iter().map(note)
    }
}
