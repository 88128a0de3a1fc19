//! Implements the `prepare` call. It builds a command that starts Valkey read-only, without an
//! upstream, and rejecting client connections.
//!
//! The user's configuration file must not override these settings, so the driver's options come
//! after it. That file is loaded with `--include`, because a server without a main configuration
//! file refuses `CONFIG REWRITE`.

use std::collections::BTreeMap;
use std::os::unix::fs::DirBuilderExt;
use std::{env, fs};

use super::config_file::UserConfig;
use super::error::{Error, Result};
use super::info::{NO_UPSTREAM, STANDBY_NAME_SUFFIX};
use super::server::ValkeyServer;
use crate::wire::ServerStartCommand;

/// Setting that makes a standby require more replicas than it can have, so that it refuses writes
/// even after `REPLICAOF NO ONE`.
pub const WRITE_GUARD_SETTING: (&str, &str) = ("min-replicas-to-write", "99");

/// Default server settings that the user's configuration file may override.
const DEFAULTS: [(&str, &str); 2] = [
    // Ping every second, so that an idle replication stream is not mistaken for a broken one.
    ("repl-ping-replica-period", "1"),
    // By default, a shutdown on SIGTERM would wait 10 s for a frozen replica.
    ("shutdown-timeout", "1"),
];

/// Server settings that the driver contract depends on, for both primaries and standbys. The user
/// cannot override them.
pub const REQUIRED_SETTINGS: [(&str, &str); 6] = [
    ("replica-read-only", "yes"),
    // With 0, the write guard would be off.
    ("min-replicas-max-lag", "10"),
    // Never free the backlog, because without one writes do not advance the replication offset.
    ("repl-backlog-ttl", "0"),
    // An interrupted full resynchronization must leave the old data intact.
    ("repl-diskless-load", "swapdb"),
    // A standby that evicted keys would lack data that its replication position claims it has.
    ("replica-ignore-maxmemory", "yes"),
    // Otherwise a detached standby would refuse `BGSAVE`.
    ("replica-serve-stale-data", "yes"),
];

const STARTUP_SETTINGS: [(&str, &str); 8] = [
    WRITE_GUARD_SETTING,
    ("port", "0"),
    ("daemonize", "no"),
    ("supervised", "no"),
    ("unixsocketperm", "700"),
    // These three settings let a promotion create the replication backlog without forking the
    // server.
    ("repl-diskless-sync", "yes"),
    ("repl-diskless-sync-delay", "0"),
    ("repl-diskless-sync-max-replicas", "0"),
];

/// Valkey's dual-channel replication, which the driver turns off. With it, a standby asks for its
/// full copy with `SYNC`, which the replication user may not run, so the copy would never finish.
pub const DUAL_CHANNEL_SETTING: &str = "dual-channel-replication-enabled";

pub fn prepare_server_start(server: &ValkeyServer) -> Result<ServerStartCommand> {
    let hello = &server.hello;
    let mut command = vec![find_server_binary(server.settings.server.as_deref())?];
    let config = server.settings.config_file.as_deref().map(UserConfig::read).transpose()?;
    for dir in [&hello.data_dir, &hello.run_dir] {
        let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        made.map_err(|error| Error::file("create", dir, &error))?;
    }
    let mut add = |(name, value): (&str, &str)| command.extend([format!("--{name}"), value.into()]);
    DEFAULTS.into_iter().for_each(&mut add);
    if let Some(config) = config {
        add(("include", &config.file_for_server(hello)?.to_string_lossy()));
        // Redis would refuse to start with this option, so pass it only to undo the file's line.
        if config.sets(DUAL_CHANNEL_SETTING) {
            add((DUAL_CHANNEL_SETTING, "no"));
        }
    }
    REQUIRED_SETTINGS.into_iter().chain(STARTUP_SETTINGS).for_each(&mut add);
    add(("dir", &hello.data_dir.to_string_lossy()));
    add(("unixsocket", &server.socket.to_string_lossy()));
    add(("bind", &hello.listen_host));
    add(("replica-announce-ip", &format!("{}{STANDBY_NAME_SUFFIX}", hello.instance)));
    add(("replica-announce-port", &hello.port.to_string()));
    command.extend(["--replicaof", NO_UPSTREAM.0, NO_UPSTREAM.1].map(String::from));
    Ok(ServerStartCommand { command, env: BTreeMap::new() })
}

/// Searches `PATH` for the server executable: `chosen` if set, otherwise `valkey-server` and then
/// `redis-server`.
pub fn find_server_binary(chosen: Option<&str>) -> Result<String> {
    let names = chosen.map_or(vec!["valkey-server", "redis-server"], |it| vec![it]);
    let path = env::var_os("PATH").unwrap_or_default();
    // An absolute `name` also works, because `join` returns it unchanged.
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
