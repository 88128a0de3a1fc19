//! Implements the driver calls that modify the Valkey server: `admit`, `detach`, `follow`,
//! `promote` and `sync`. Each is safe to repeat.
//!
//! A call checks and acts on the same connection, so it never acts on a server that has restarted
//! since the check.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::discard::{self, DiscardedCopyKind};
use super::error::{Error, Result};
use super::info::{NO_UPSTREAM, ServerInfo};
use super::resp::{RespConnection, split_address, wait_for_next_poll};
use super::server::ValkeyServer;
use super::start::WRITE_GUARD_SETTING;
use crate::wire::ReplicationPosition;

/// The client name of the connection that changes the server.
const CLIENT_NAME: &str = "regent-driver";
/// Pub/sub channel for replication markers, and also the key of the no-op test write. Publishing a
/// message advances the replication offset without storing data.
const MARKER_NAME: &str = "__regent__:mark";
/// State file that records the last [`Promotion`].
const PROMOTION_NOTE: &str = "valkey.promoted";
/// Extra time for the reply to `WAIT`. The server notices that command's timeout only at its next
/// timer tick, by default within 100 ms.
const WAIT_GRACE: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct Promotion {
    from: Option<ReplicationPosition>,
    fork: ReplicationPosition,
}

/// Opens the connection for modifying calls, and kills the driver's earlier such connections,
/// because a command abandoned on one of them could still run.
pub fn connect_exclusively(server: &ValkeyServer, deadline: Instant) -> Result<RespConnection> {
    let mut connection = server.connect(deadline)?;
    let name = format!(" name={CLIENT_NAME} ");
    let clients = connection.run_for_text(&["CLIENT", "LIST", "TYPE", "normal"])?;
    for line in clients.lines().filter(|it| it.contains(&name)) {
        if let Some(id) = line.split(' ').find_map(|it| it.strip_prefix("id=")) {
            connection.run(&["CLIENT", "KILL", "ID", id])?;
        }
    }
    connection.run(&["CLIENT", "SETNAME", CLIENT_NAME])?;
    Ok(connection)
}

pub fn set_client_access(
    server: &ValkeyServer,
    connection: &mut RespConnection,
    open: bool,
) -> Result {
    if open {
        return connection.config_set("port", &server.hello.port.to_string());
    }
    connection.config_set("port", "0")?;
    // Existing sessions survive the closing of the port, so kill them. `CLIENT PAUSE` would
    // only delay their writes.
    for kind in ["normal", "pubsub"] {
        connection.run(&["CLIENT", "KILL", "TYPE", kind])?;
    }
    Ok(())
}

/// Enables the write guard and runs `REPLICAOF`. Retries while the server is loading data, because
/// it refuses the command until then.
fn replicate(connection: &mut RespConnection, (host, port): (&str, &str)) -> Result {
    loop {
        let guarded = connection.config_set(WRITE_GUARD_SETTING.0, WRITE_GUARD_SETTING.1);
        match guarded.and_then(|()| connection.run(&["REPLICAOF", host, port])) {
            Err(error)
                if error.code() == Some("LOADING") && wait_for_next_poll(connection.deadline()) => {
            }
            result => return result.map(drop),
        }
    }
}

pub fn detach_from_upstream(connection: &mut RespConnection) -> Result<ServerInfo> {
    replicate(connection, NO_UPSTREAM)?;
    let info = ServerInfo::read(connection)?;
    if info.is_loading() || info.is_primary() || info.upstream().is_some() {
        return Err(Error::other("the server has not stopped replicating yet"));
    }
    Ok(info)
}

pub fn follow(
    server: &ValkeyServer,
    connection: &mut RespConnection,
    upstream: &str,
    discard: Option<DiscardedCopyKind>,
) -> Result {
    let address = split_address(upstream)?;
    server.set_replication_login(connection)?;
    let info = ServerInfo::read(connection)?;
    if info.upstream().as_deref() == Some(upstream) && (info.is_streaming() || info.is_loading()) {
        return Ok(());
    }
    if let Some(kind) =
        discard.filter(|kind| !discard::has_copy_of_current_data(server, &info, *kind))
    {
        let detached = detach_from_upstream(connection)?;
        discard::save_data_copy(server, connection, &detached, kind)?;
    }
    // Safe to repeat, because the server ignores a `REPLICAOF` for its current upstream.
    replicate(connection, address)
}

fn require_position(
    position: Option<&ReplicationPosition>,
    at_least: Option<&ReplicationPosition>,
) -> Result {
    let Some(required) = at_least else { return Ok(()) };
    let has = match position {
        Some(it) if it.history == required.history && it.end >= required.end => return Ok(()),
        Some(it) => format!("is at {} of history {}", it.end, it.history),
        None => "has no position".into(),
    };
    let ReplicationPosition { history, end } = required;
    Err(Error::other(format!(
        "the server {has}, but the promotion requires {end} of history {history}"
    )))
}

pub fn promote(
    server: &ValkeyServer,
    connection: &mut RespConnection,
    at_least: Option<&ReplicationPosition>,
) -> Result<ReplicationPosition> {
    let info = ServerInfo::read(connection)?;
    let noted = serde_json::from_str::<Promotion>(&server.read_state_file(PROMOTION_NOTE)).ok();
    let fork = match noted
        .filter(|it| info.is_primary() && it.fork.history == info.text_field("master_replid"))
    {
        Some(done) => {
            require_position(done.from.as_ref(), at_least)
                .or_else(|_| require_position(info.position().as_ref(), at_least))?;
            done.fork
        }
        None => {
            require_position(info.position().as_ref(), at_least)?;
            begin_history(server, connection, at_least)?
        }
    };
    connection.config_set(WRITE_GUARD_SETTING.0, "0")?;
    Ok(fork)
}

/// Promotes the server and starts a new replication history. Client connections stay blocked, and
/// the write guard stays on.
fn begin_history(
    server: &ValkeyServer,
    connection: &mut RespConnection,
    at_least: Option<&ReplicationPosition>,
) -> Result<ReplicationPosition> {
    set_client_access(server, connection, false)?;
    // Check the position again, because a full resynchronization may have replaced the data since
    // the caller's check.
    let before = detach_from_upstream(connection)?;
    let from = before.position();
    require_position(from.as_ref(), at_least)?;
    connection.run(&["REPLICAOF", "NO", "ONE"])?;
    if !ServerInfo::read(connection)?.has_backlog() {
        create_backlog(server, connection)?;
    }
    connection.config_set("repl-diskless-sync-delay", "0")?;
    // The marker raises a new server's offset above 1, because on a replica an offset of 1 means
    // "no position".
    let after = publish_marker(connection)?;
    let end = from.as_ref().map_or(before.numeric_field("master_repl_offset"), |it| it.end);
    if after.end <= end || after.history == before.text_field("master_replid") {
        return Err(Error::other(
            "after the promotion, the server has no new replication ID, or its offset did not \
             advance",
        ));
    }
    let promotion = Promotion { from, fork: ReplicationPosition { history: after.history, end } };
    // Only log the error, because a full disk must not block a failover. Without this state file, a
    // repeated `promote` fails its `at_least` check.
    if let Err(error) =
        server.write_state_file(PROMOTION_NOTE, &serde_json::json!(promotion).to_string())
    {
        eprintln!("{error}");
    }
    Ok(promotion.fork)
}

/// Makes the server create its replication backlog now. Only a replica's request creates the
/// backlog, and doing so changes the replication id. The driver therefore connects as a replica,
/// and disconnects before the server forks for the delayed snapshot.
fn create_backlog(server: &ValkeyServer, connection: &mut RespConnection) -> Result {
    connection.config_set("repl-diskless-sync-delay", "60")?;
    let mut replica = server.connect(connection.deadline())?;
    replica.run(&["REPLCONF", "capa", "eof"])?;
    replica.send(&["PSYNC", "?", "-1"])?;
    while !ServerInfo::read(connection)?.has_backlog() {
        if !wait_for_next_poll(connection.deadline()) {
            return Err(Error::other(
                "the server did not create a replication backlog; the driver's user needs the ACL \
                 rule +psync",
            ));
        }
    }
    connection.run(&["CLIENT", "KILL", "TYPE", "replica"]).map(drop)
}

/// Writes a marker to the replication stream, and returns a position at or after the marker.
fn publish_marker(connection: &mut RespConnection) -> Result<ReplicationPosition> {
    connection.run(&["PUBLISH", MARKER_NAME, ""])?;
    let info = ServerInfo::read(connection)?;
    let position = info.position().filter(|_| info.is_primary());
    position.ok_or_else(|| Error::other("the server is not a primary"))
}

pub fn wait_for_standby_acks(connection: &mut RespConnection, standbys: u32) -> Result<u32> {
    let marked = publish_marker(connection)?;
    if standbys == 0 {
        // Test that writes work: the server treats this command as a write, although it changes no
        // key. A switchover skips the test, because it must be able to move away from a primary
        // with a full disk.
        connection.run(&["SETRANGE", MARKER_NAME, "0", ""])?;
        return Ok(0);
    }
    let deadline = connection.deadline();
    connection.set_deadline(deadline + WAIT_GRACE);
    loop {
        let left_ms = deadline.saturating_duration_since(Instant::now()).as_millis().max(1);
        connection.run(&["WAIT", &standbys.to_string(), &left_ms.to_string()])?;
        // Count the standbys from `INFO`, because the result of `WAIT` includes replicas that
        // Regent does not manage.
        let streams = ServerInfo::read(connection)?.standby_streams();
        let count = streams.iter().filter(|it| it.end >= marked.end).count() as u32;
        if count >= standbys || !wait_for_next_poll(deadline) {
            return Ok(count);
        }
    }
}
