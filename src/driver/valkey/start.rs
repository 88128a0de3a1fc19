//! `prepare`: the command of a start that is closed, read-only and without an upstream.
//!
//! The user's file must never undo that. So the driver's options come after it, and it is loaded by
//! `--include`: a server without a main file refuses `CONFIG REWRITE`.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::{env, fs};

use super::error::{Error, Result};
use super::info::{NAME_SUFFIX, NO_UPSTREAM};
use super::server::ValkeyServer;
use crate::wire::ServerStartCommand;

/// A standby demands more replicas than it can have, so it refuses writes even after `REPLICAOF NO ONE`.
pub const WRITE_GUARD: (&str, &str) = ("min-replicas-to-write", "99");

/// The user's file may change these.
const DEFAULTS: [(&str, &str); 2] = [
    // An idle stream must not look silent.
    ("repl-ping-replica-period", "1"),
    // SIGTERM would wait 10 s for a frozen replica.
    ("shutdown-timeout", "1"),
];

/// The contract rests on these, in each role.
pub const REQUIRED_SETTINGS: [(&str, &str); 6] = [
    ("replica-read-only", "yes"),
    // With 0, the write guard would be off.
    ("min-replicas-max-lag", "10"),
    // Without a backlog, writes do not move the offset.
    ("repl-backlog-ttl", "0"),
    // A full copy that breaks off must leave the old data.
    ("repl-diskless-load", "swapdb"),
    // A standby that evicts would lack data below its position.
    ("replica-ignore-maxmemory", "yes"),
    // A detached standby would refuse `BGSAVE`.
    ("replica-serve-stale-data", "yes"),
];

const STARTUP_SETTINGS: [(&str, &str); 8] = [
    WRITE_GUARD,
    ("port", "0"),
    ("daemonize", "no"),
    ("supervised", "no"),
    ("unixsocketperm", "700"),
    // With these three, a promotion can create a backlog without a fork.
    ("repl-diskless-sync", "yes"),
    ("repl-diskless-sync-delay", "0"),
    ("repl-diskless-sync-max-replicas", "0"),
];

const NEEDED_COMMANDS: &str =
    "acl auth bgsave client config info ping psync publish replconf replicaof setrange wait";
/// Ends a circle of `include` lines.
const MAX_INCLUDE_DEPTH: usize = 8;

pub fn prepare(server: &ValkeyServer) -> Result<ServerStartCommand> {
    let hello = &server.hello;
    let mut command = vec![find_server_binary(server.settings.server.as_deref())?];
    let mut add = |(name, value): (&str, &str)| command.extend([format!("--{name}"), value.into()]);
    DEFAULTS.into_iter().for_each(&mut add);
    if let Some(file) = &server.settings.config_file {
        refuse_unsupported(file, 0)?;
        add(("include", &file.to_string_lossy()));
    }
    REQUIRED_SETTINGS.into_iter().chain(STARTUP_SETTINGS).for_each(&mut add);
    add(("dir", &hello.data_dir.to_string_lossy()));
    add(("unixsocket", &server.socket.to_string_lossy()));
    add(("bind", &hello.listen_host));
    add(("replica-announce-ip", &format!("{}{NAME_SUFFIX}", hello.instance)));
    add(("replica-announce-port", &hello.port.to_string()));
    command.extend(["--replicaof", NO_UPSTREAM.0, NO_UPSTREAM.1].map(String::from));
    for dir in [&hello.data_dir, &hello.run_dir] {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.map_err(|error| Error::file("create", dir, &error))?;
    }
    Ok(ServerStartCommand { command, env: BTreeMap::new() })
}

/// The path of the chosen server, or else of Valkey's or Redis's.
pub fn find_server_binary(chosen: Option<&str>) -> Result<String> {
    let names = chosen.map_or(vec!["valkey-server", "redis-server"], |it| vec![it]);
    let path = env::var_os("PATH").unwrap_or_default();
    // Joining keeps an absolute name as it is.
    let mut all =
        names.iter().flat_map(|name| env::split_paths(&path).map(move |dir| dir.join(name)));
    let found = all.find(|it| it.is_file()).map(|it| it.to_string_lossy().into_owned());
    found.ok_or_else(|| {
        Error::other(format!(
            "cannot find {}; install it, or give its path in the setting `server`",
            names.join(" or ")
        ))
    })
}

/// Refuses lines that the driver cannot override: a build without TLS rejects even `--tls-port 0`.
fn refuse_unsupported(file: &Path, depth: usize) -> Result {
    let bytes = fs::read(file).map_err(|error| Error::file("read", file, &error))?;
    let unquoted = |word: &str| word.trim().trim_matches(['"', '\'']).to_owned();
    for (number, line) in (1..).zip(String::from_utf8_lossy(&bytes).lines()) {
        let Some((name, rest)) = line.trim().split_once(char::is_whitespace) else { continue };
        let first = unquoted(rest.split_whitespace().next().unwrap_or_default()).to_lowercase();
        let what = match unquoted(name).to_lowercase().as_str() {
            "tls-port" if first != "0" => "TLS",
            "tls-replication" if first != "no" => "TLS",
            "rdma-port" if first != "0" => "RDMA",
            "cluster-enabled" if first != "no" => "cluster mode",
            "rename-command" if NEEDED_COMMANDS.split(' ').any(|it| it == first) => {
                "renaming this command"
            }
            "include" if depth == MAX_INCLUDE_DEPTH => "includes that are nested this deeply",
            "include" if !first.starts_with('/') || rest.contains(['*', '?', '[']) => {
                "an include with a relative path or a wildcard"
            }
            "include" => {
                refuse_unsupported(Path::new(&unquoted(rest)), depth + 1)?;
                continue;
            }
            _ => continue,
        };
        return Err(Error::other(format!(
            "{}:{number}: this driver does not support {what}",
            file.display()
        )));
    }
    Ok(())
}
