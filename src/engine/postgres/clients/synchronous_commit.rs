//! Finds and terminates client sessions that have lowered `synchronous_commit`, so that their
//! commits do not wait for the synchronous standbys (`SyncSetTampered`).
//!
//! PostgreSQL shows a session's `SET` values only to that session; no view, log line or event
//! trigger reveals them. So this module checks two things:
//!
//! - the variable in each backend's memory ([`crate::postgres::clients::backend_memory`]), which
//!   reveals any value that is in effect during a check, however it was set;
//! - the text of the last statement in `pg_stat_activity`, which can reveal a `SET LOCAL`.
//!
//! A transaction that lowers the setting inside a function and ends between two checks is not
//! detected.

use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::admission;
use super::backend_memory::{VariableAddress, children, process, processes, read_commit_level};
use crate::engine::ServerProcess;
use crate::error::{ServerChangeError, SqlError};
use crate::facts::{SyncCommitBypassScan, SyncCommitBypassSession, SyncCommitOverride};
use crate::postgres::connection::link::{SessionPurpose, SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::AGENT_ROLE;

/// Query for the client sessions, and whether each one's last statement lowers its own
/// `synchronous_commit`. Statements that lower it for a role or a database are excluded, because
/// they do not affect their own session and are reported as a [`SyncCommitOverride`].
///
/// Role and database names need joins, so they are read separately by [`SESSION_OWNERS_SQL`].
const SESSIONS_SQL: &str = r#"SELECT a.pid, CASE WHEN a.state = 'idle' THEN a.state_change END AS idle_since,
  (a.state <> 'idle' OR a.state_change > clock_timestamp() - interval '3 s')
    AND strpos(lower(a.query COLLATE "C"), 'synchronous_commit') > 0
    AND a.query ~* 'synchronous_commit["'']?\s*(=|to\s|,)\s*[''"]?(off|local|remote_write|false|no|0)\M'
    AND a.query !~* '\malter\s+(role|user|database|system)\M'
    AND a.query !~* '\mcreate\s+(or|function|procedure)\M' AS says
  FROM pg_stat_get_activity(NULL) a
  WHERE a.backend_type = 'client backend' AND NOT starts_with(pg_get_userbyid(a.usesysid), 'regent_')"#;
/// Query for the role and database of each client session. An upgrade's sessions are excluded: they
/// lower `synchronous_commit`, but acknowledge nothing to a client.
const SESSION_OWNERS_SQL: &str = r"SELECT a.pid, a.usename::text AS role, coalesce(a.datname::text, '') AS db,
  coalesce(r.rolsuper, true) AS by_signal
  FROM pg_stat_activity a LEFT JOIN pg_roles r ON r.oid = a.usesysid
  WHERE a.backend_type = 'client backend' AND a.usename NOT LIKE 'regent\_%'
    AND (a.application_name = 'regent cutover' AND r.rolsuper AND a.client_addr IS NULL) IS NOT TRUE";

/// The pid of each client session and the time since which it has been idle, or `None` if any
/// session is active.
type IdleSessions = Option<Vec<(i32, SystemTime)>>;

/// Cached state for reading `synchronous_commit` from the memory of a server's backends.
pub(crate) struct CommitLevelProbe {
    address: VariableAddress,
    /// The idle sessions at the last check, if that found no lowered setting. While they stay idle,
    /// the check can be skipped, because an idle session does not even process a reload.
    last_clean_sessions: IdleSessions,
}

/// Timeout for finding and verifying the variable's address, which is done once per server start.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(2);

/// Finds the variable's address, and verifies on the agent's own session that its value follows the
/// setting.
async fn locate_variable(pg: &Postgres, postmaster: i32) -> Result<VariableAddress, String> {
    let by = Instant::now() + LOCATE_TIMEOUT;
    let found = blocking(move || VariableAddress::find(postmaster)).await?;
    let link = SqlSession::open(&pg.options, AGENT_ROLE, SessionPurpose::Facts, by)
        .await
        .map_err(|e| e.to_string())?;
    for (value, level) in [("remote_apply", 4), ("off", 0), ("on", 3)] {
        let sql = format!(
            "SELECT set_config('synchronous_commit', '{value}', false), pg_backend_pid() AS pid"
        );
        let row = link
            .row("test reading synchronous_commit from a session's memory", &sql, by)
            .await
            .map_err(|e| e.to_string())?;
        let inside: i32 = get(&row, "pid").map_err(|e| e.to_string())?;
        let read = blocking(move || {
            let all = processes(postmaster)?;
            let process = all.into_iter().find(|one| one.namespace_pid == inside);
            read_commit_level(
                &found,
                process
                    .ok_or("the agent's own session is not among PostgreSQL's processes")?
                    .host_pid,
            )
        });
        let read = read.await?;
        if read != Some(level) {
            return Err(format!(
                "synchronous_commit was read from memory as {read:?}, but the session has {value}"
            ));
        }
    }
    Ok(found)
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, String> {
    regent_tasks::spawn_blocking(work).await.map_err(|e| e.to_string())?
}

/// Returns the namespace pid and the level of each backend whose `synchronous_commit` is below
/// `on`.
async fn lowered_levels(
    pg: &Postgres,
    postmaster: i32,
    idle: IdleSessions,
) -> Result<Vec<(i32, i32)>, String> {
    let mut held = pg.process_inspector.lock().await;
    if held.as_ref().is_some_and(|eyes| idle.is_some() && eyes.last_clean_sessions == idle) {
        return Ok(Vec::new());
    }
    let known = match held.take() {
        Some(eyes) if eyes.address.belongs_to(postmaster) => eyes.address,
        _ => locate_variable(pg, postmaster).await?,
    };
    let eyes = held.insert(CommitLevelProbe { address: known, last_clean_sessions: None });
    let (levels, is_whole) = blocking(move || {
        let all = children(postmaster)?;
        let mut levels = Vec::new();
        for &pid in &all {
            // Read the namespace pid only if needed, because that costs more than reading the
            // level.
            if let Some(level) =
                read_commit_level(&known, pid)?.filter(|it| lowered_level_name(*it).is_some())
                && let Some(process) = process(pid)
            {
                levels.push((process.namespace_pid, level));
            }
        }
        // List the children again, because a process that exits while the kernel builds the list
        // may hide another one.
        Ok((levels, children(postmaster)? == all))
    })
    .await?;
    eyes.last_clean_sessions = idle.filter(|_| is_whole && levels.is_empty());
    Ok(levels)
}

/// Returns the setting's value for a level below `on`, and `None` for other levels.
fn lowered_level_name(level: i32) -> Option<&'static str> {
    match level {
        0 => Some("off"),
        1 => Some("local"),
        2 => Some("remote_write"),
        _ => None,
    }
}

/// Checks once for client sessions that have lowered `synchronous_commit`.
pub(crate) async fn find_lowered_sessions(
    pg: &Postgres,
    postmaster: Option<i32>,
    by: Instant,
) -> Result<SyncCommitBypassScan, SqlError> {
    let link = pg.monitor(by).await?;
    let (mut idle, mut saying) = (Vec::new(), Vec::new());
    for row in &link.prepared_rows("read the sessions", SESSIONS_SQL, by).await? {
        let pid: i32 = get(row, "pid")?;
        idle.push(get::<Option<SystemTime>>(row, "idle_since")?.map(|since| (pid, since)));
        if get::<Option<bool>>(row, "says")? == Some(true) {
            saying.push(pid);
        }
    }
    let levels = match postmaster {
        Some(pid) => lowered_levels(pg, pid, idle.into_iter().collect()).await,
        None => Err("the postmaster's pid is unknown".to_owned()),
    };
    let (levels, inspection_error) = match levels {
        Ok(levels) => (levels, None),
        Err(why) => (Vec::new(), Some(why)),
    };
    let mut sessions = Vec::new();
    if levels.is_empty() && saying.is_empty() {
        return Ok(SyncCommitBypassScan { sessions, inspection_error });
    }
    // The owners are read after the levels, so a process that has exited meanwhile is not reported.
    for row in &link.prepared_rows("read the owners of sessions", SESSION_OWNERS_SQL, by).await? {
        let pid: i32 = get(row, "pid")?;
        let level = levels.iter().find(|(inside, _)| *inside == pid).map(|(_, level)| *level);
        let says = saying.contains(&pid);
        let lowered = level.and_then(lowered_level_name);
        let Some(value) = lowered.or(says.then_some("lower, as its statement says")) else {
            continue;
        };
        sessions.push(SyncCommitBypassSession {
            pid,
            role: get(row, "role")?,
            database: get(row, "db")?,
            value: value.to_owned(),
            needs_signal: get(row, "by_signal")?,
        });
    }
    Ok(SyncCommitBypassScan { sessions, inspection_error })
}

/// Rejects new connections for the given roles and databases. Terminates their sessions, and the
/// sessions that lowered `synchronous_commit`. Terminating a backend that is waiting to commit is
/// safe, because its client receives no acknowledgement.
pub(crate) async fn lock_out_lowered_sessions(
    pg: &Postgres,
    refused: &[SyncCommitOverride],
    sessions: &[SyncCommitBypassSession],
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    admission::write_admission_files(pg, admission::ClientAdmission::Open(refused)).await?;
    postmaster.reload().await.map_err(ServerChangeError::Signal)?;
    let link = pg.monitor(by).await?;
    let all = link.prepared_rows("read the owners of sessions", SESSION_OWNERS_SQL, by).await?;
    for row in &all {
        let (role, database) = (get::<String>(row, "role")?, get::<String>(row, "db")?);
        let pid: i32 = get(row, "pid")?;
        let is_refused = refused.iter().any(|one| {
            (one.role.is_empty() || one.role == role)
                && (one.database.is_empty() || one.database == database)
        });
        let is_lowered = sessions.iter().any(|one| one.pid == pid && one.role == role);
        if !is_refused && !is_lowered {
            continue;
        }
        if get::<bool>(row, "by_signal")? {
            // The agent's role may not terminate a superuser's session, so the process is signalled
            // instead.
            postmaster.terminate(pid).await.map_err(ServerChangeError::Signal)?;
        } else {
            let sql = format!("SELECT pg_terminate_backend({pid}) AS told");
            link.row("terminate a session that lowered synchronous_commit", &sql, by).await?;
        }
    }
    Ok(())
}
