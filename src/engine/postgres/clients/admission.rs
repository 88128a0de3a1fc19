//! Admits or locks out clients by rewriting `pg_hba.conf` and reloading, and verifies that the
//! change took effect.
//!
//! A lockout is verified with a test login of a nonexistent role. Once the server rejects that
//! login, the postmaster has loaded the new file, and every new backend obeys it. Existing sessions
//! are then terminated.
//!
//! An older backend may still be authenticating. It appears in no view, and can take as long as it
//! likes to send a password, so it is found among the postmaster's children and terminated too.
//! Otherwise, after a promotion, such a session could write before the first transaction of the new
//! epoch.

use std::collections::BTreeSet;

use tokio::time::Instant;

use crate::engine::ServerProcess;
use crate::error::ServerChangeError;
use crate::facts::SyncCommitOverride;
use crate::postgres::PostgresPrograms;
use crate::postgres::auth::pg_hba;
use crate::postgres::config::managed;
use crate::postgres::connection::link::{self, SqlSession, get, wait_for_next_poll};
use crate::postgres::instance::Postgres;

/// SQL fragment that selects client sessions. It includes Regent's data verification sessions,
/// because a reader can delay WAL replay on a standby.
const CLIENT_SESSIONS_SQL: &str =
    "FROM pg_stat_activity a LEFT JOIN pg_roles r ON r.oid = a.usesysid
  WHERE a.backend_type = 'client backend'
    AND (a.application_name = 'regent verify'
      OR coalesce(a.usename, '') NOT IN ('regent_agent', 'regent_replication', 'regent_rewind'))";
/// SQL fragment that terminates sessions. The agent's role may not terminate a superuser's session,
/// so such a process is signalled through the fencer instead.
const TERMINATE_SQL: &str = "SELECT a.pid, coalesce(r.rolsuper, true) AS by_signal,
  CASE WHEN coalesce(r.rolsuper, true) THEN false ELSE pg_terminate_backend(a.pid) END AS told";

/// SQL fragment that selects other users' WAL senders on a standby that has few free sender slots.
/// After a promotion the other instances must be able to connect, because the first commit waits
/// for them.
const EXCESS_WAL_SENDERS_SQL: &str =
    "FROM pg_stat_activity a LEFT JOIN pg_roles r ON r.oid = a.usesysid
  WHERE a.backend_type = 'walsender' AND a.usename <> 'regent_replication' AND pg_is_in_recovery()
    AND (SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walsender')
      > current_setting('max_wal_senders')::int - 8";

/// Terminates all client sessions, and returns how many there were.
pub(crate) async fn terminate_client_sessions(
    pg: &Postgres,
    link: &SqlSession,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<usize, ServerChangeError> {
    terminate_matching(link, &client_sessions_sql(pg), postmaster, by).await
}

/// Returns the SQL fragment that selects client sessions. On a standby of an external primary the
/// agent connects as a superuser, so its own sessions are excluded separately.
fn client_sessions_sql(pg: &Postgres) -> String {
    let own = " AND NOT (a.usename = current_user AND a.application_name = 'regent'
        AND a.client_addr IS NULL)";
    format!("{CLIENT_SESSIONS_SQL}{}", if pg.options.borrowed().is_some() { own } else { "" })
}

async fn terminate_matching(
    link: &SqlSession,
    whose: &str,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<usize, ServerChangeError> {
    let rows =
        link.rows("terminate client sessions", &format!("{TERMINATE_SQL} {whose}"), by).await?;
    for row in &rows {
        if get::<bool>(row, "by_signal")? {
            let pid = get::<i32>(row, "pid")?;
            postmaster.terminate(pid).await.map_err(ServerChangeError::Signal)?;
        }
    }
    Ok(rows.len())
}

/// Determines which clients PostgreSQL admits.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClientAdmission<'a> {
    /// No client is admitted.
    Closed,
    /// Clients that the access rules allow can log in, but the standby rejects their queries.
    Greeting,
    /// Clients that the access rules allow are admitted, except for the listed roles and databases.
    Open(&'a [SyncCommitOverride]),
}

/// Writes `pg_hba.conf` and the settings for the given admission mode. They take effect at the next
/// reload.
pub(crate) async fn write_admission_files(
    pg: &Postgres,
    doors: ClientAdmission<'_>,
) -> Result<(), ServerChangeError> {
    let (open, greets) = match doors {
        ClientAdmission::Closed => (None, false),
        ClientAdmission::Greeting => (Some(Vec::new()), true),
        ClientAdmission::Open(refused) => (Some(refused.to_vec()), false),
    };
    let work = move |options: &_, programs: &PostgresPrograms| {
        managed::refuse_queries(options, greets, programs.owner)?;
        pg_hba::install(options, open.as_deref(), programs.owner)
    };
    Ok(pg.modify_files(work).await?)
}

/// Admits clients, and waits until a test login is asked for a password, which proves that the
/// server has reloaded.
pub(crate) async fn admit_clients(
    pg: &Postgres,
    doors: ClientAdmission<'_>,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    write_admission_files(pg, doors).await?;
    postmaster.reload().await.map_err(ServerChangeError::Signal)?;
    loop {
        match link::accepts_clients(&pg.options, by).await? {
            Some(true) => return Ok(()),
            // The server has no free connections, but clients are connected, so they are being
            // admitted.
            None if has_clients(pg, by).await? => return Ok(()),
            _ => wait_for_next_poll(by, "PostgreSQL to accept client connections").await?,
        }
    }
}

async fn has_clients(pg: &Postgres, by: Instant) -> Result<bool, ServerChangeError> {
    let sql = format!("SELECT EXISTS (SELECT {}) AS are_there", client_sessions_sql(pg));
    let row = pg.monitor(by).await?.row("look for clients", &sql, by).await?;
    Ok(get(&row, "are_there")?)
}

/// Locks clients out, waits until a test login is rejected, and terminates all client sessions,
/// including those still authenticating.
pub(crate) async fn lock_out_clients(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    write_admission_files(pg, ClientAdmission::Closed).await?;
    postmaster.reload().await.map_err(ServerChangeError::Signal)?;
    let link = pg.monitor(by).await?;
    loop {
        match link::accepts_clients(&pg.options, by).await? {
            Some(false) => break,
            Some(true) => {}
            // The server has no free connections. Terminating client sessions frees one for the
            // test login.
            None => drop(terminate_client_sessions(pg, &link, postmaster, by).await?),
        }
        wait_for_next_poll(by, "PostgreSQL to reject client connections").await?;
    }
    let mut entering = authenticating_backends(&link, postmaster, by).await?;
    for pid in &entering {
        postmaster.terminate(*pid).await.map_err(ServerChangeError::Signal)?;
    }
    loop {
        // A process that completed its login is now in `pg_stat_activity`, and leaves `entering`.
        // Every older process is either in `entering` or visible in that view until it exits, so
        // one empty result is enough.
        if !entering.is_empty() {
            let now = authenticating_backends(&link, postmaster, by).await?;
            entering.retain(|pid| now.contains(pid));
        }
        if terminate_client_sessions(pg, &link, postmaster, by).await? == 0 && entering.is_empty() {
            terminate_matching(&link, EXCESS_WAL_SENDERS_SQL, postmaster, by).await?;
            return Ok(());
        }
        wait_for_next_poll(by, "client sessions to end").await?;
    }
}

/// Returns the server processes that are missing from `pg_stat_activity` and may still be
/// authenticating.
async fn authenticating_backends(
    link: &SqlSession,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<BTreeSet<i32>, ServerChangeError> {
    let children = postmaster.children().await.map_err(ServerChangeError::Signal)?;
    let sql = "SELECT pid, current_setting('cluster_name') AS cluster FROM pg_stat_activity";
    let rows = link.rows("list the processes", sql, by).await?;
    let mut listed = BTreeSet::new();
    let mut cluster = String::new();
    for row in &rows {
        listed.insert(get::<i32>(row, "pid")?);
        cluster = get(row, "cluster")?;
    }
    let unlisted = children.into_iter().filter(|child| !listed.contains(&child.pid));
    Ok(unlisted.filter(|it| may_be_authenticating(&it.title, &cluster)).map(|it| it.pid).collect())
}

/// Returns true if a process that is missing from `pg_stat_activity` may be an authenticating
/// client. Some auxiliary processes and extension workers without a database, such as
/// `pg_prewarm`'s leader, are missing too. A client is recognized by the origin in its process
/// title: `[local]`, or an address and a port.
fn may_be_authenticating(title: &str, cluster: &str) -> bool {
    // A new backend keeps the postmaster's title until it has read which role is logging in.
    let Some(title) = title.strip_prefix("postgres: ") else { return true };
    let own = format!("{cluster}: ");
    let title = title.strip_prefix(own.as_str()).unwrap_or(title);
    let is_port = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    title.split_whitespace().any(|word| {
        let port = word.strip_suffix(')').and_then(|word| word.rsplit_once('('));
        word == "[local]" || port.is_some_and(|(host, port)| !host.is_empty() && is_port(port))
    })
}

#[cfg(test)]
mod tests {
    use super::may_be_authenticating;

    #[test]
    fn a_client_that_is_logging_in_is_distinguished_from_a_process_without_a_session() {
        for (title, may) in [
            ("postgres: logger ", false),
            ("postgres: main: stats collector", false),
            ("postgres: archiver last was 000000010000000000000003", false),
            ("postgres: main: autoprewarm leader ", false),
            ("postgres: pg_cron launcher (idle)", false),
            ("postgres: logger app 10.0.0.1(5123) authentication", true),
            ("postgres: app app [local] authentication", true),
            ("postgres: main: a b c d ::1(40112) startup", true),
            ("postgres: app app db-2.example.org(40112) initializing", true),
            ("/usr/lib/postgresql/15/bin/postgres -D /data", true),
        ] {
            assert_eq!(may_be_authenticating(title, "main"), may, "{title}");
        }
    }
}
