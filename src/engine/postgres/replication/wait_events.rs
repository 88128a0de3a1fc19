//! What the agent's own commit waits for, as `pg_stat_activity` has it: a disk, standbys, or a lock.

use tokio::time::Instant;

use crate::error::SqlError;
use crate::facts::Cause;
use crate::postgres::connection::link::{Link, get};

/// The canary's session, and the holders of the lock that it waits for. A prepared transaction has
/// no process: the server numbers its holder 0.
const WAITS: &str = "SELECT coalesce(a.wait_event_type, '') AS kind, coalesce(a.wait_event, '') AS event,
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

/// Locks inside the server that are held while WAL is written and synced. Older versions end the names
/// with `Lock`.
const OF_WAL: [&str; 2] = ["WALWrite", "ControlFile"];

/// Asks once; `None`: no such session waits.
pub(crate) async fn ask(link: &Link, by: Instant) -> Result<Option<Cause>, SqlError> {
    let rows = link.rows_again("check the agent's test commit", WAITS, by).await?;
    let Some(row) = rows.first() else { return Ok(None) };
    let holder: Option<String> = get(row, "holder")?;
    Ok(Some(cause(&get::<String>(row, "kind")?, &get::<String>(row, "event")?, holder)))
}

fn cause(kind: &str, event: &str, holder: Option<String>) -> Cause {
    match kind {
        "IO" => Cause::Disk(event.to_owned()),
        "LWLock" if OF_WAL.contains(&event.trim_end_matches("Lock")) => {
            Cause::Disk(event.to_owned())
        }
        "Lock" => {
            let holder = holder.filter(|holder| !holder.is_empty());
            Cause::Lock(holder.unwrap_or_else(|| "a process that has exited".to_owned()))
        }
        _ if event == "SyncRep" => Cause::Standbys,
        "" => Cause::Other("nothing (it is running)".to_owned()),
        kind => Cause::Other(format!("{kind}: {event}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_wait_event_is_one_cause() {
        let disk = |event: &str| Cause::Disk(event.to_owned());
        let other = |event: &str| Cause::Other(event.to_owned());
        for (kind, event, want) in [
            ("IO", "WALSync", disk("WALSync")),
            ("IO", "DataFileExtend", disk("DataFileExtend")),
            ("LWLock", "WALWrite", disk("WALWrite")),
            ("LWLock", "WALWriteLock", disk("WALWriteLock")),
            ("LWLock", "BufferContent", other("LWLock: BufferContent")),
            ("IPC", "SyncRep", Cause::Standbys),
            ("Lock", "tuple", Cause::Lock("process 7".to_owned())),
            ("Timeout", "PgSleep", other("Timeout: PgSleep")),
            ("", "", other("nothing (it is running)")),
        ] {
            assert_eq!(cause(kind, event, Some("process 7".to_owned())), want, "{kind} {event}");
        }
    }
}
