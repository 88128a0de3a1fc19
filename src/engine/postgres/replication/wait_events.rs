//! Finds out from `pg_stat_activity` what the agent's canary commit is waiting for: the disk,
//! standbys or a lock.

use tokio::time::Instant;

use crate::error::SqlError;
use crate::facts::CommitWaitCause;
use crate::postgres::connection::link::{SqlSession, get};

/// Selects the canary session's wait event and the holders of any lock that it waits for. A
/// prepared transaction has no process, so its pid is reported as 0.
const WAIT_EVENT_SQL: &str = "SELECT coalesce(a.wait_event_type, '') AS kind, \
    coalesce(a.wait_event, '') AS event,
  CASE WHEN a.wait_event_type = 'Lock' THEN concat_ws(', ',
    (SELECT string_agg(format('process %s (%s, %s)', b.pid, coalesce(b.usename::text, b.backend_type),
         coalesce(nullif(b.application_name, ''), 'without a name')), ', ')
       FROM pg_stat_activity b WHERE b.pid = ANY (h.pids)),
    CASE WHEN 0 = ANY (h.pids) THEN (SELECT string_agg(format('prepared transaction %L', p.gid), ', ')
       FROM pg_prepared_xacts p) END) END AS holder
  FROM pg_stat_activity a
  CROSS JOIN LATERAL (SELECT CASE WHEN a.wait_event_type = 'Lock' THEN pg_blocking_pids(a.pid) END) h (pids)
  WHERE a.usename = 'regent_agent' AND a.state = 'active' AND a.pid <> pg_backend_pid()
    AND strpos(a.query, 'regent.canary') > 0 AND strpos(a.query, 'WHERE id = 1') > 0
  ORDER BY a.xact_start LIMIT 1";

/// Lightweight locks that are held while WAL is written and synced. Older versions append `Lock` to
/// these names.
const WAL_LWLOCKS: [&str; 2] = ["WALWrite", "ControlFile"];

/// Returns what the canary commit is waiting for, or `None` if no such commit is running.
pub(crate) async fn canary_wait_cause(
    link: &SqlSession,
    by: Instant,
) -> Result<Option<CommitWaitCause>, SqlError> {
    let rows = link.prepared_rows("check the agent's test commit", WAIT_EVENT_SQL, by).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let holder: Option<String> = get(row, "holder")?;
    Ok(Some(classify_wait(&get::<String>(row, "kind")?, &get::<String>(row, "event")?, holder)))
}

fn classify_wait(kind: &str, event: &str, holder: Option<String>) -> CommitWaitCause {
    match kind {
        "IO" => CommitWaitCause::Disk(event.to_owned()),
        "LWLock" if WAL_LWLOCKS.contains(&event.trim_end_matches("Lock")) => {
            CommitWaitCause::Disk(event.to_owned())
        }
        "Lock" => {
            let holder = holder.filter(|holder| !holder.is_empty());
            CommitWaitCause::Lock(holder.unwrap_or_else(|| "a process that has exited".to_owned()))
        }
        _ if event == "SyncRep" => CommitWaitCause::Standbys,
        "" => CommitWaitCause::Other("nothing (it is running)".to_owned()),
        kind => CommitWaitCause::Other(format!("{kind}: {event}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wait_event_is_one_cause() {
        let disk = |event: &str| CommitWaitCause::Disk(event.to_owned());
        let other = |event: &str| CommitWaitCause::Other(event.to_owned());
        for (kind, event, want) in [
            ("IO", "WALSync", disk("WALSync")),
            ("IO", "DataFileExtend", disk("DataFileExtend")),
            ("LWLock", "WALWrite", disk("WALWrite")),
            ("LWLock", "WALWriteLock", disk("WALWriteLock")),
            ("LWLock", "BufferContent", other("LWLock: BufferContent")),
            ("IPC", "SyncRep", CommitWaitCause::Standbys),
            ("Lock", "tuple", CommitWaitCause::Lock("process 7".to_owned())),
            ("Timeout", "PgSleep", other("Timeout: PgSleep")),
            ("", "", other("nothing (it is running)")),
        ] {
            assert_eq!(
                classify_wait(kind, event, Some("process 7".to_owned())),
                want,
                "{kind} {event}"
            );
        }
    }
}
