//! Checks whether the application could use this instance, by logging in to each database and
//! running the service's declared health check.
//!
//! Standbys have the primary's data but run on other hosts. A locale, library or extension that one
//! host lacks does not affect the agent's own database, so it would otherwise be noticed only at
//! the application's first login.

use std::io::ErrorKind::{HostUnreachable, InvalidData, NetworkUnreachable, TimedOut};
use std::time::Duration;

use regent_core::spec::{HealthCheckQuery, Parameters};
use tokio::time::{Instant, timeout_at};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, SimpleQueryMessage};

use crate::LoginRejection;
use crate::checks::{DatabaseHealth, PeerLoginFailure};
use crate::error::SqlError;
use crate::orders::CopySourceServer;
use crate::postgres::auth::{passfile, rule_files};
use crate::postgres::config::{alter_system, libraries, named_files, trial_start};
use crate::postgres::connection::link::{self, SessionPurpose, SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::options::HbaRuleSet;

/// Timeout for checking one database.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// The first PostgreSQL version that records the version of a database's collation.
const COLLATION_VERSION_SINCE: u32 = 15;
/// SQLSTATE classes that indicate a problem with the host: data exception, system error,
/// configuration file error and internal error. Errors such as a missing privilege, too many
/// connections or a dropped database say nothing about the application's login.
const HOST_ERROR_CLASSES: [&str; 4] = ["22", "58", "F0", "XX"];
/// Transaction ID age above which a database is reported. PostgreSQL refuses writes at 2.14
/// billion, and an emergency vacuum begins at 1.6 billion.
const WRAPAROUND_WARNING_AGE: i32 = 1_800_000_000;

const HEALTH_INPUTS_SQL: &str = "SELECT concat(pg_postmaster_start_time(),
  (SELECT hashtext(string_agg(concat(oid, datname, datallowconn), ',' ORDER BY oid)) FROM pg_database),
  (SELECT hashtext(string_agg(concat(setconfig, rolcanlogin), ',' ORDER BY setdatabase, setrole))
     FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole)) AS inputs";
const DATABASES_SQL: &str =
    "SELECT datname::text AS name, datallowconn AND NOT datistemplate AS is_used,
  EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) it WHERE setdatabase = pg_database.oid
    AND setrole = 0 AND it ~* '^default_transaction_read_only=(on|t|y|1)') AS is_read_only,
  greatest(age(datfrozenxid), mxid_age(datminmxid)) AS age FROM pg_database ORDER BY 1";
const ROLE_LIBRARIES_SQL: &str =
    "SELECT split_part(it, '=', 1) AS key, split_part(it, '=', 2) AS list,
    min(concat('role ' || r.rolname || ': ', 'database ' || d.datname || ': ')) AS whose
  FROM pg_db_role_setting s LEFT JOIN pg_roles r ON r.oid = s.setrole
    LEFT JOIN pg_database d ON d.oid = s.setdatabase, unnest(setconfig) it
  WHERE it ~ '^(session|local)_preload_libraries=' AND r.rolcanlogin IS NOT FALSE
    AND d.datallowconn IS NOT FALSE GROUP BY 1, 2";
const HOST_DIFFERENCES_SQL: &str = "WITH used AS MATERIALIZED (SELECT oid, collname, collversion \
    FROM pg_collation
    WHERE collversion IS NOT NULL
      AND oid IN (SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass))
  SELECT format('this host lacks the extension %s', extname) AS what FROM pg_extension
    WHERE extname NOT IN (SELECT name FROM pg_available_extensions)
  UNION ALL SELECT format('its collation %s has version %s, and this host has %s', collname, collversion,
      pg_collation_actual_version(oid)) FROM used
    WHERE collversion <> pg_collation_actual_version(oid)";

/// Query for the libraries of C functions. PostgreSQL loads such a library only at the first call.
const FUNCTION_LIBRARIES_SQL: &str =
    "SELECT DISTINCT probin AS name FROM pg_proc WHERE probin IS NOT NULL AND oid >= 16384";
/// Query that exercises each user-defined text search dictionary, because a dictionary reads its
/// files only on first use. The built-in ones ship with the server.
const DICTIONARY_TEST_SQL: &str = "SELECT count(ts_lexize(oid::regdictionary, 'a')) FROM pg_ts_dict
    WHERE oid >= 16384 AND dicttemplate NOT IN (SELECT oid FROM pg_ts_template WHERE tmplname = 'thesaurus')";
/// Timeout for a test login to another instance.
const PEER_LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the server's error message if the error indicates a problem with the host.
fn host_error_message(error: &SqlError) -> Option<String> {
    let (SqlError::Connect(source) | SqlError::Statement { source, .. }) = error else {
        return None;
    };
    let error = source.as_db_error()?;
    let detail = error.detail().map(|it| format!(": {it}")).unwrap_or_default();
    let counts = HOST_ERROR_CLASSES.iter().any(|class| error.code().code().starts_with(class));
    counts.then(|| format!("{}{detail}", error.message()))
}

impl Postgres {
    /// Returns a fingerprint that changes when [`Self::health`] should be run again.
    ///
    /// # Errors
    /// When the server does not respond.
    pub async fn health_inputs(&self) -> Result<String, SqlError> {
        let by = Instant::now() + CHECK_TIMEOUT;
        let row = self
            .monitor(by)
            .await?
            .prepared_row("list the databases", HEALTH_INPUTS_SQL, by)
            .await?;
        let asked =
            self.run_file_io(|options, _| alter_system::requested_settings(options)).await?;
        let lists = libraries::LOGIN_LIBRARY_SETTINGS.map(|key| asked.get(key));
        let lacking = self.missing_referenced_files(asked.clone()).await?;
        Ok(format!("{} {lists:?} {lacking:?}", get::<&str>(&row, "inputs")?))
    }

    /// Returns a message for each file or user name map that a setting or an access rule refers to
    /// and this host lacks.
    async fn missing_referenced_files(&self, asked: Parameters) -> Result<Vec<String>, SqlError> {
        let found = self.run_file_io(move |options, _| {
            let (settings, rules) =
                ((&asked, options.tls.is_some()), HbaRuleSet::configured(options));
            let mut found = named_files::missing_files(&options.data_dir, settings, &rules.clients);
            let maps = rule_files::read(&options.data_dir.join("pg_ident.conf"), u32::MAX)
                .unwrap_or_default();
            found.extend(named_files::missing_maps(
                &maps,
                &options.declared.current().ident,
                &rules.clients,
            ));
            Ok(found)
        });
        Ok(found.await?)
    }

    /// Logs in to each database that allows connections, and tests the libraries that a login would
    /// load.
    ///
    /// # Errors
    /// When the server does not respond to the agent.
    pub async fn health(&self) -> Result<DatabaseHealth, SqlError> {
        let by = Instant::now() + CHECK_TIMEOUT;
        // Use a new session, because a backend remembers that a locale was missing.
        let link = SqlSession::open(&self.options, AGENT_ROLE, SessionPurpose::Facts, by).await?;
        let databases = link.rows("list the databases", DATABASES_SQL, by).await?;
        let of_roles = link.rows("list the libraries of roles", ROLE_LIBRARIES_SQL, by).await?;
        let mut health = DatabaseHealth::default();
        for row in &databases {
            let (name, age): (&str, i32) = (get(row, "name")?, get(row, "age")?);
            if age > WRAPAROUND_WARNING_AGE {
                health.wraparound.push(format!(
                    "database {name} must be vacuumed within {} million transactions to prevent \
                     transaction ID wraparound",
                    (i32::MAX - age) / 1_000_000
                ));
            }
            if get(row, "is_used")? {
                let named = |what: String| format!("database {name}: {what}");
                if get(row, "is_read_only")? {
                    let what = "default_transaction_read_only is on, so its clients cannot write";
                    health.read_only.push(named(what.to_owned()));
                }
                match self.host_differences(&link, name).await {
                    Ok(all) => health.mismatches.extend(all.into_iter().map(named)),
                    Err(why) => health.login_failures.extend(why.map(named)),
                }
            }
        }
        health.mismatches.extend(self.md5_roles(&link, by).await?);
        let mut asked =
            self.run_file_io(|options, _| alter_system::requested_settings(options)).await?;
        // Ask PostgreSQL for the keytab's path, because the default differs between packages.
        if named_files::need_keytab(&HbaRuleSet::configured(&self.options).clients) {
            let (dir, key) = (&self.options.data_dir, named_files::KEYTAB_SETTING);
            let keytab = trial_start::configured_value(self.programs(), dir, None, key).await?;
            asked.extend(keytab.map(|it| (key.to_owned(), it)));
        }
        health.mismatches.extend(self.missing_referenced_files(asked.clone()).await?);
        let of_files = libraries::LOGIN_LIBRARY_SETTINGS
            .into_iter()
            .filter_map(|key| Some(("", key, &**asked.get(key)?)));
        let mut lists: Vec<(&str, &str, &str)> = of_files.collect();
        for row in &of_roles {
            lists.push((get(row, "whose")?, get(row, "key")?, get(row, "list")?));
        }
        for (whose, key, list) in lists {
            let why = libraries::load_error((&self.options, self.programs()), &asked, (key, list))
                .await?;
            health.login_failures.extend(why.map(|why| format!("{whose}{why}")));
        }
        Ok(health)
    }

    /// On a standby of an external primary, reports the roles with md5 passwords that the access
    /// rules would lock out. Only a superuser can see these passwords.
    async fn md5_roles(&self, link: &SqlSession, by: Instant) -> Result<Option<String>, SqlError> {
        let takes_md5 =
            HbaRuleSet::configured(&self.options).clients.iter().any(|it| it.contains("md5"));
        if self.options.borrowed().is_none() || takes_md5 {
            return Ok(None);
        }
        let sql = "SELECT string_agg(rolname, ', ' ORDER BY rolname) AS names FROM pg_authid
            WHERE rolcanlogin AND NOT rolreplication AND rolpassword LIKE 'md5%'";
        let names: Option<String> =
            get(&link.row("look for md5 passwords", sql, by).await?, "names")?;
        Ok(names.map(|it| {
            format!("these roles have md5 passwords, but no access rule uses the md5 method: {it}")
        }))
    }

    /// Returns the ways in which this host differs from what the database expects, such as
    /// collation versions and missing extensions. `Err(Some)` holds the error that the application
    /// would get, and `Err(None)` means that the check was inconclusive.
    async fn host_differences(
        &self,
        own: &SqlSession,
        name: &str,
    ) -> Result<Vec<String>, Option<String>> {
        let (by, judged) =
            (Instant::now() + CHECK_TIMEOUT, |error: SqlError| host_error_message(&error));
        let of_database = |what: &str| {
            let name = postgres_protocol::escape::escape_literal(name);
            format!("SELECT {what} AS what FROM pg_database WHERE datname = {name}")
        };
        let mut config =
            link::config(&self.options, AGENT_ROLE, SessionPurpose::Facts).map_err(judged)?;
        let mut lacking = Vec::new();
        let mut rows = match SqlSession::connect(config.dbname(name), by).await.map_err(judged) {
            Ok(link) => {
                lacking = self.missing_database_files(&link, by).await;
                link.rows("compare the collations", HOST_DIFFERENCES_SQL, by)
                    .await
                    .map_err(judged)?
            }
            Err(Some(why)) => return Err(Some(why)),
            // The operator may have revoked CONNECT on this database. The locale can still be
            // tested from any session.
            Err(None) => {
                let sql = "set_config('lc_time', datcollate, true) || set_config('lc_time', datctype, true)";
                let tried = own.rows("try the locale", &of_database(sql), by).await;
                let lacks = |why: String| {
                    format!(
                        "this host is missing the locale {}",
                        why.rsplit(": ").next().unwrap_or_default()
                    )
                };
                tried.map(|_| Vec::new()).map_err(|error| judged(error).map(lacks))?
            }
        };
        if self.programs().version >= COLLATION_VERSION_SINCE {
            let actual = "pg_database_collation_actual_version(oid)";
            let what = format!(
                "CASE WHEN datcollversion <> {actual} THEN format('its collation has version %s, and this \
                 host has %s', datcollversion, {actual}) END"
            );
            rows.extend(
                own.rows("compare the collation", &of_database(&what), by).await.map_err(judged)?,
            );
        }
        let differing = rows.iter().filter_map(|row| get::<Option<String>>(row, "what").ok()?);
        Ok(differing.chain(lacking).collect())
    }

    /// Returns a message for each library or dictionary file that the database needs and this host
    /// lacks.
    async fn missing_database_files(&self, link: &SqlSession, by: Instant) -> Vec<String> {
        let rows =
            link.rows("list the libraries", FUNCTION_LIBRARIES_SQL, by).await.unwrap_or_default();
        let names = rows.iter().filter_map(|row| get::<String>(row, "name").ok());
        let mut found = Vec::new();
        let dir = libraries::find_libdir(self.programs());
        for name in names {
            // Other names are resolved through `dynamic_library_path`, which the agent's role
            // cannot read, so they are skipped.
            let path = match (name.strip_prefix("$libdir/"), &dir) {
                (Some(rest), Some(dir)) => dir.join(rest).into_os_string(),
                _ if name.starts_with('/') => name.clone().into(),
                _ => continue,
            };
            let with_suffix = [path.as_os_str(), ".so".as_ref()].join("".as_ref());
            let is_absent = async |path| matches!(tokio::fs::try_exists(path).await, Ok(false));
            if is_absent(path).await && is_absent(with_suffix).await {
                found.push(format!("this host is missing the library {name}"));
            }
        }
        let tried = link.rows("try the dictionaries", DICTIONARY_TEST_SQL, by).await;
        found.extend(tried.err().as_ref().and_then(host_error_message));
        found
    }

    /// Tests logins to another instance with the rewind and replication roles, which are needed to
    /// follow it. A server that is down, starting or out of connections is not reported as a fault.
    pub async fn try_peer(&self, peer: &CopySourceServer) -> Option<PeerLoginFailure> {
        let by = Instant::now() + PEER_LOGIN_TIMEOUT;
        let logins = async {
            for role in [REWIND_ROLE, REPLICATION_ROLE] {
                let password = passfile::password(&self.options.passfile, role)?;
                SqlSession::connect_remote_as(
                    &self.options,
                    peer,
                    (role, &password, "postgres"),
                    PEER_LOGIN_TIMEOUT,
                    by,
                )
                .await?;
            }
            Ok::<_, SqlError>(())
        };
        let error = logins.await.err()?;
        // A standby of an external primary does not have Regent's roles yet. The login has still
        // tested the network and the certificates.
        let no_role = Some(&SqlState::INVALID_PASSWORD);
        let lacks_role = matches!(&error, SqlError::Connect(it) if it.code() == no_role);
        if lacks_role && self.options.borrowed().is_some() {
            return None;
        }
        let cause = match &error {
            SqlError::Connect(source) => std::error::Error::source(source),
            _ => None,
        };
        let kind =
            cause.and_then(|it| it.downcast_ref::<std::io::Error>()).map(std::io::Error::kind);
        let is_silent = match (&error, kind) {
            (SqlError::TimedOut(_), _) => true,
            (_, Some(TimedOut | HostUnreachable | NetworkUnreachable)) => true,
            // This is how the TLS library reports a rejected certificate.
            (_, Some(InvalidData)) => false,
            _ if error.login_rejection() == Some(LoginRejection::Refused) => false,
            _ => return None,
        };
        let why = match error.server_message() {
            words if words.contains("UnknownIssuer") => {
                "postgres.tls.ca does not include the CA that signed the server's certificate: \
                 copy the new CA bundle to this host"
                    .to_owned()
            }
            words => words,
        };
        Some(PeerLoginFailure { is_silent, why })
    }

    /// Runs the service's health check as a client of `own`, the instance's declared address.
    /// Returns the reason for a failure, or `None` if the check passes.
    pub async fn fails(&self, check: &HealthCheckQuery, own: &CopySourceServer) -> Option<String> {
        let by = Instant::now() + Duration::from_millis(check.timeout_ms);
        let mut config = Config::new();
        let options = format!(
            "-c default_transaction_read_only=on -c statement_timeout={}",
            check.timeout_ms
        );
        config
            .user(&check.user)
            .dbname(&check.database)
            .application_name("regent check")
            .options(options);
        let user = check.user.clone();
        // The password is optional, because the access rules may admit the role without one.
        if let Ok(password) =
            self.run_file_io(move |it, _| passfile::password(&it.passfile, &user)).await
        {
            config.password(password.reveal());
        }
        let run = async {
            let link = SqlSession::connect_remote_with(&self.options, own, config, by).await?;
            let answer = timeout_at(by, link.client().simple_query(&check.query)).await;
            let answer = answer.map_err(|_| SqlError::TimedOut("run the health check query"))?;
            answer.map_err(|source| SqlError::Statement {
                what: "run the health check query",
                source,
            })
        };
        let is_false = |it: &SimpleQueryMessage| match it {
            SimpleQueryMessage::Row(row) => matches!(row.try_get(0), Ok(Some("f"))),
            _ => false,
        };
        match run.await {
            Ok(answer) => {
                answer.iter().any(is_false).then(|| "the check's query returned false".to_owned())
            }
            Err(error) => Some(error.server_message()),
        }
    }
}
