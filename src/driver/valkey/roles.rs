//! The calls that change the server. Each can be repeated.
//!
//! A call checks and acts on one connection, so it never acts on a server that has restarted since the check.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::discard::{self, CopyKind};
use super::error::{Error, Result};
use super::info::{Info, NO_UPSTREAM};
use super::resp::{Connection, pause, split_address};
use super::server::Server;
use super::start::WRITE_GUARD;
use crate::wire::Place;

/// The client name of the connection that changes the server.
const SESSION: &str = "regent-driver";
/// The channel of marks, and the key of the test write. A message moves the offset, and stores nothing.
const MARK: &str = "__regent__:mark";
/// The note that holds the last [`Promotion`].
const PROMOTED: &str = "valkey.promoted";
/// The server notices the timeout of `WAIT` only at its next tick, by default within 100 ms.
const WAIT_GRACE: Duration = Duration::from_millis(500);

#[derive(Serialize, Deserialize)]
struct Promotion {
    from: Option<Place>,
    fork: Place,
}

/// Connects, and kills earlier changing sessions: a command that one has abandoned could still run.
pub fn take_over(server: &Server, deadline: Instant) -> Result<Connection> {
    let mut connection = server.connect(deadline)?;
    let name = format!(" name={SESSION} ");
    let clients = connection.text(&["CLIENT", "LIST", "TYPE", "normal"])?;
    for line in clients.lines().filter(|it| it.contains(&name)) {
        if let Some(id) = line.split(' ').find_map(|it| it.strip_prefix("id=")) {
            connection.run(&["CLIENT", "KILL", "ID", id])?;
        }
    }
    connection.run(&["CLIENT", "SETNAME", SESSION])?;
    Ok(connection)
}

pub fn admit(server: &Server, connection: &mut Connection, open: bool) -> Result {
    if open {
        return connection.set("port", &server.hello.port.to_string());
    }
    connection.set("port", "0")?;
    // Sessions outlive their listener. `CLIENT PAUSE` would only delay their writes.
    for kind in ["normal", "pubsub"] {
        connection.run(&["CLIENT", "KILL", "TYPE", kind])?;
    }
    Ok(())
}

/// Waits for the end of a load, because the server refuses `REPLICAOF` until then.
fn replicate(connection: &mut Connection, (host, port): (&str, &str)) -> Result {
    loop {
        let guarded = connection.set(WRITE_GUARD.0, WRITE_GUARD.1);
        match guarded.and_then(|()| connection.run(&["REPLICAOF", host, port])) {
            Err(error) if error.code() == Some("LOADING") && pause(connection.deadline()) => {}
            result => return result.map(drop),
        }
    }
}

pub fn detach(connection: &mut Connection) -> Result<Info> {
    replicate(connection, NO_UPSTREAM)?;
    let info = Info::read(connection)?;
    if info.is_loading() || info.is_primary() || info.upstream().is_some() {
        return Err(Error::other("the server has not stopped replicating yet"));
    }
    Ok(info)
}

pub fn follow(
    server: &Server,
    connection: &mut Connection,
    upstream: &str,
    discard: Option<CopyKind>,
) -> Result {
    let address = split_address(upstream)?;
    server.set_replication_login(connection)?;
    let info = Info::read(connection)?;
    if info.upstream().as_deref() == Some(upstream) && (info.is_streaming() || info.is_loading()) {
        return Ok(());
    }
    if let Some(kind) = discard.filter(|kind| !discard::has_copy(server, &info, *kind)) {
        let detached = detach(connection)?;
        discard::keep_copy(server, connection, &detached, kind)?;
    }
    // The server ignores a `REPLICAOF` that names its present upstream.
    replicate(connection, address)
}

fn require(position: Option<&Place>, at_least: Option<&Place>) -> Result {
    let Some(wanted) = at_least else { return Ok(()) };
    let has = match position {
        Some(it) if it.history == wanted.history && it.end >= wanted.end => return Ok(()),
        Some(it) => format!("is at {} of history {}", it.end, it.history),
        None => "has no position".into(),
    };
    let Place { history, end } = wanted;
    Err(Error::other(format!(
        "the server {has}, but the promotion requires {end} of history {history}"
    )))
}

pub fn promote(
    server: &Server,
    connection: &mut Connection,
    at_least: Option<&Place>,
) -> Result<Place> {
    let info = Info::read(connection)?;
    let noted = serde_json::from_str::<Promotion>(&server.note(PROMOTED)).ok();
    let fork = match noted
        .filter(|it| info.is_primary() && it.fork.history == info.text("master_replid"))
    {
        Some(done) => {
            require(done.from.as_ref(), at_least)
                .or_else(|_| require(info.position().as_ref(), at_least))?;
            done.fork
        }
        None => {
            require(info.position().as_ref(), at_least)?;
            begin_history(server, connection, at_least)?
        }
    };
    connection.set(WRITE_GUARD.0, "0")?;
    Ok(fork)
}

/// Makes the server a closed primary whose write guard is still on.
fn begin_history(
    server: &Server,
    connection: &mut Connection,
    at_least: Option<&Place>,
) -> Result<Place> {
    admit(server, connection, false)?;
    // A full copy may have replaced the data since the caller's check.
    let before = detach(connection)?;
    let from = before.position();
    require(from.as_ref(), at_least)?;
    connection.run(&["REPLICAOF", "NO", "ONE"])?;
    if !Info::read(connection)?.has_backlog() {
        create_backlog(server, connection)?;
    }
    connection.set("repl-diskless-sync-delay", "0")?;
    // The mark lifts a new offset above 1, which on a replica means "no position".
    let after = mark(connection)?;
    let end = from.as_ref().map_or(before.number("master_repl_offset"), |it| it.end);
    if after.end <= end || after.history == before.text("master_replid") {
        return Err(Error::other(
            "after the promotion, the server has no new replication ID, or its offset did not \
             advance",
        ));
    }
    let promotion = Promotion { from, fork: Place { history: after.history, end } };
    // A full disk must not stop a failover. Without the note, a repeated call fails its `at_least`.
    if let Err(error) = server.write_note(PROMOTED, &serde_json::json!(promotion).to_string()) {
        eprintln!("{error}");
    }
    Ok(promotion.fork)
}

/// Only a replica's request creates the backlog, and that changes the history.
/// So the driver asks as a replica, and leaves before the delayed snapshot forks.
fn create_backlog(server: &Server, connection: &mut Connection) -> Result {
    connection.set("repl-diskless-sync-delay", "60")?;
    let mut replica = server.connect(connection.deadline())?;
    replica.run(&["REPLCONF", "capa", "eof"])?;
    replica.send(&["PSYNC", "?", "-1"])?;
    while !Info::read(connection)?.has_backlog() {
        if !pause(connection.deadline()) {
            return Err(Error::other(
                "the server did not create a replication backlog; the driver's user needs the ACL \
                 rule +psync",
            ));
        }
    }
    connection.run(&["CLIENT", "KILL", "TYPE", "replica"]).map(drop)
}

/// Sends a mark, and returns a position at or after it.
fn mark(connection: &mut Connection) -> Result<Place> {
    connection.run(&["PUBLISH", MARK, ""])?;
    let info = Info::read(connection)?;
    let position = info.position().filter(|_| info.is_primary());
    position.ok_or_else(|| Error::other("the server is not a primary"))
}

pub fn sync(connection: &mut Connection, standbys: u32) -> Result<u32> {
    let marked = mark(connection)?;
    if standbys == 0 {
        // The server judges this as a write, and it changes no key. A switchover skips it, because that
        // must be able to leave a primary with a full disk.
        connection.run(&["SETRANGE", MARK, "0", ""])?;
        return Ok(0);
    }
    let deadline = connection.deadline();
    connection.set_deadline(deadline + WAIT_GRACE);
    loop {
        let left_ms = deadline.saturating_duration_since(Instant::now()).as_millis().max(1);
        connection.run(&["WAIT", &standbys.to_string(), &left_ms.to_string()])?;
        // The result of `WAIT` includes replicas outside Regent.
        let streams = Info::read(connection)?.streams();
        let count = streams.iter().filter(|it| it.end >= marked.end).count() as u32;
        if count >= standbys || !pause(deadline) {
            return Ok(count);
        }
    }
}
