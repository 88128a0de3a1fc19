//! Applies the declared roles, databases and extensions to the primary (docs/adr/0046). The `plan`
//! module computes the changes, and this module queries the server and runs them.
//!
//! Nothing is written if the server already matches the declaration, because a write would abort a
//! logical upgrade. The state is compared again after a change, because a statement can succeed
//! without having the intended effect.

mod plan;

use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use self::plan::{CatalogChange, DeclaredDatabase, ExistingObjects, ExistingRole, RoleMembership};
pub use self::plan::{DeclaredCatalog, RemovedPrivilege};
use super::connection::link::{self, SqlSession, get};
use super::instance::Postgres;
use super::task;
use crate::engine::ServerProcess;
use crate::error::{ServerChangeError, SqlError};

const QUERY_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for one statement. It is long because a new database copies its template, and an
/// extension may load a lot of data.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(600);
/// Session settings that keep password verifiers out of logs and statistics, and that keep clients
/// from queuing behind a lock that the agent is waiting for.
const SESSION_SETTINGS_SQL: &str =
    "SET log_statement = 'none'; SET log_min_duration_statement = -1;
  SET log_min_duration_sample = -1; SET log_transaction_sample_rate = 0;
  SET log_min_error_statement = 'panic'; SET pg_stat_statements.track_utility = off;
  SET pgaudit.log = 'none'; SET statement_timeout = '10min'; SET lock_timeout = '2s'";
const ROLES_SQL: &str =
    "SELECT rolname::text AS name, rolpassword, rolconnlimit, oid = 10 AS is_first,
    ARRAY[rolcanlogin, rolsuper, rolcreatedb, rolcreaterole, rolreplication, rolbypassrls] AS flags
  FROM pg_authid";
/// Query for role memberships. The grantor is omitted before PostgreSQL 16, where a membership has
/// one row and its grantor may be a dropped role.
const MEMBERSHIPS_SQL: &str = "SELECT pg_get_userbyid(member)::text AS member,
    pg_get_userbyid(roleid)::text AS role,
    CASE WHEN current_setting('server_version_num')::int >= 160000
      THEN pg_get_userbyid(grantor)::text END AS grantor
  FROM pg_auth_members ORDER BY 1, 2, 3";
const DATABASES_SQL: &str =
    "SELECT datname::text AS name, pg_get_userbyid(datdba)::text AS value FROM pg_database";
const EXTENSIONS_SQL: &str = "SELECT extname::text AS name, extversion AS value FROM pg_extension";

impl Postgres {
    /// Applies the declared catalog, and returns a message for each object that still differs
    /// afterwards. Returns `None` if this server is not a primary that accepts clients.
    /// Each privilege that a role loses is added to `removed`, even if a later statement fails.
    ///
    /// # Errors
    /// When the server does not respond, or rejects its bootstrap superuser.
    pub async fn reconcile_catalog(
        &self,
        catalog: &DeclaredCatalog,
        postmaster: &dyn ServerProcess,
        removed: &mut Vec<RemovedPrivilege>,
    ) -> Result<Option<Vec<String>>, ServerChangeError> {
        let by = Instant::now() + QUERY_TIMEOUT;
        let ask =
            "SELECT pg_is_in_recovery() AS is_standby, pg_get_userbyid(10)::text AS superuser";
        let row = self.monitor(by).await?.row("look up the bootstrap superuser", ask, by).await?;
        // Under the promotion client lockout rule (D8), a new primary must write nothing before the
        // first transaction of its epoch.
        if get(&row, "is_standby")? || link::accepts_clients(&self.options, by).await? != Some(true)
        {
            return Ok(None);
        }
        let superuser: &str = get(&row, "superuser")?;
        let session = async |database: &str| {
            let by = Instant::now() + QUERY_TIMEOUT;
            let link = self.log_in_to((superuser, database), postmaster, by).await?;
            run(&link, SESSION_SETTINGS_SQL).await?;
            Ok::<_, ServerChangeError>(link)
        };
        let link = session("postgres").await?;
        let mut refusals = reconcile_part(&link, CatalogPart::Cluster(catalog), removed).await?;
        let present = read(&link, DATABASES_SQL).await?;
        let is_due =
            |it: &&DeclaredDatabase| !it.extensions.is_empty() && present.contains_key(&it.name);
        for database in catalog.databases.iter().filter(|it| !it.absent).filter(is_due) {
            match session(&database.name).await {
                Ok(link) => {
                    let part =
                        CatalogPart::Extensions { database, owner: &present[&database.name] };
                    refusals.extend(reconcile_part(&link, part, removed).await?);
                }
                Err(ServerChangeError::Sql(error)) if error.login_rejection().is_some() => {
                    refusals.push(format!(
                        "database {}: {}",
                        database.name,
                        error.server_message()
                    ));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Some(refusals))
    }
}

/// The part of a catalog that one session can change.
#[derive(Clone, Copy)]
enum CatalogPart<'c> {
    /// Roles and databases.
    Cluster(&'c DeclaredCatalog),
    Extensions {
        database: &'c DeclaredDatabase,
        owner: &'c str,
    },
}

/// Reads the server's catalog, and returns the changes that this part needs.
async fn compare(link: &SqlSession, part: CatalogPart<'_>) -> Result<Vec<CatalogChange>, SqlError> {
    match part {
        CatalogPart::Cluster(catalog) => {
            let (roles, databases) = (read_roles(link).await?, read(link, DATABASES_SQL).await?);
            let declared = catalog.clone();
            Ok(task::run_blocking(move || declared.changes(&roles, &databases)).await)
        }
        CatalogPart::Extensions { database, owner } => {
            Ok(database.extension_changes(owner, &read(link, EXTENSIONS_SQL).await?))
        }
    }
}

/// Runs the needed statements and compares again. Returns a message for each failed statement, and
/// for each other object that still differs.
async fn reconcile_part(
    link: &SqlSession,
    part: CatalogPart<'_>,
    removed: &mut Vec<RemovedPrivilege>,
) -> Result<Vec<String>, SqlError> {
    let changes = compare(link, part).await?;
    if changes.is_empty() {
        return Ok(Vec::new());
    }
    let mut problems = execute_changes(link, changes, removed).await?;
    for CatalogChange { object, action, .. } in compare(link, part).await? {
        if problems.iter().all(|(reported, _)| *reported != object) {
            let why = format!(
                "the SQL statements succeeded, but it still differs from the declaration \
                    ({} is still needed)",
                action.to_uppercase()
            );
            problems.push((object, why));
        }
    }
    Ok(problems.into_iter().map(|(object, why)| format!("{object}: {why}")).collect())
}

async fn run(link: &SqlSession, sql: &str) -> Result<(), SqlError> {
    let what = "change a declared role, database or extension";
    let done = timeout_at(Instant::now() + STATEMENT_TIMEOUT, link.execute(what, sql)).await;
    done.map_err(|_| SqlError::TimedOut(what))?
}

/// Executes the changes, and returns the object and the cause for each one that failed. A failure
/// does not stop the other changes.
async fn execute_changes(
    link: &SqlSession,
    changes: Vec<CatalogChange>,
    removed: &mut Vec<RemovedPrivilege>,
) -> Result<Vec<(String, String)>, SqlError> {
    let mut refusals = Vec::new();
    for CatalogChange { object, action, sql, removes } in changes {
        let why = match sql {
            Err(why) => why.to_owned(),
            Ok(sql) => match run(link, &sql).await {
                Ok(()) => {
                    tracing::info!(
                        object,
                        action,
                        "a role, database or extension differed from the service's declaration; \
                         changed it to match"
                    );
                    removed.extend(removes);
                    continue;
                }
                Err(SqlError::Statement { source, .. }) if source.as_db_error().is_some() => {
                    let db_error = source.as_db_error().map(|it| (it.message(), it.detail()));
                    let (message, detail) = db_error.unwrap_or_default();
                    [message].into_iter().chain(detail).collect::<Vec<_>>().join(": ")
                }
                Err(error) => return Err(error),
            },
        };
        refusals.push((object, why));
    }
    Ok(refusals)
}

async fn read(link: &SqlSession, sql: &str) -> Result<ExistingObjects<String>, SqlError> {
    let rows = link.rows("read the catalog", sql, Instant::now() + QUERY_TIMEOUT).await?;
    rows.iter().map(|row| Ok((get(row, "name")?, get(row, "value")?))).collect()
}

async fn read_roles(link: &SqlSession) -> Result<ExistingObjects<ExistingRole>, SqlError> {
    let rows = link.rows("read the roles", ROLES_SQL, Instant::now() + QUERY_TIMEOUT).await?;
    let role = |row| {
        let found = ExistingRole {
            verifier: get(row, "rolpassword")?,
            connection_limit: get(row, "rolconnlimit")?,
            is_bootstrap_superuser: get(row, "is_first")?,
            flags: get(row, "flags")?,
            memberships: Vec::new(),
        };
        Ok((get(row, "name")?, found))
    };
    let mut roles = rows.iter().map(role).collect::<Result<ExistingObjects<_>, SqlError>>()?;
    for row in
        link.rows("read the memberships", MEMBERSHIPS_SQL, Instant::now() + QUERY_TIMEOUT).await?
    {
        if let Some(member) = roles.get_mut(get::<&str>(&row, "member")?) {
            let (role, grantor) = (get(&row, "role")?, get(&row, "grantor")?);
            member.memberships.push(RoleMembership { role, grantor });
        }
    }
    Ok(roles)
}
