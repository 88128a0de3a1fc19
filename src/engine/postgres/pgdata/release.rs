//! Release: a closed directory of Regent's becomes an ordinary one. It has its own settings and
//! access rules, and any operator can start it.
//!
//! Call this only when no server runs there, and no instance of the service can be granted the
//! primary's role any more. What clients and standbys need stays: the declared settings, addresses,
//! access, the upstream and its password file.

use std::path::Path;

use tokio::time::Instant;

use super::{durable, pg_control};
use crate::error::{DiskError, RebuildError};
use crate::postgres::auth::pg_hba;
use crate::postgres::config::managed::{self, Managed};
use crate::postgres::config::{alter_system, standby_minimums};
use crate::postgres::names::{FILE, IN_USE, INCLUDE};
use crate::postgres::options::Options;
use crate::postgres::programs::Programs;

const BEGIN: &str = "# --- left by Regent, which does not manage this cluster any more ---";
/// What the cluster would lack without its managed file.
const KEPT: [&str; 16] = [
    "port",
    "wal_level",
    "max_wal_senders",
    "max_replication_slots",
    "wal_log_hints",
    "wal_keep_size",
    "max_slot_wal_keep_size",
    "hot_standby",
    "password_encryption",
    "ssl",
    "ssl_cert_file",
    "ssl_key_file",
    managed::CONNINFO,
    managed::SLOT,
    managed::RESTORE,
    "recovery_target_timeline",
];
/// Of Regent's own files: last the one by which a directory is known as its.
const OURS: [&str; 4] = [FILE, IN_USE, standby_minimums::LAST, "regent.generation"];

/// The whole of it. May be repeated.
pub(crate) fn release(options: &Options, programs: &Programs) -> Result<(), RebuildError> {
    let dir = &options.data_dir;
    if let Some(running) = pg_control::running(dir)? {
        return Err(RebuildError::InUse { path: dir.clone(), pid: running.pid });
    }
    let managed = Managed::load(dir, programs.owner)?;
    if managed.get("port").is_empty() {
        // Its settings were taken over by an earlier try.
        return Ok(forget(dir)?);
    }
    let path = dir.join("postgresql.conf");
    let text = durable::read(&path)?.unwrap_or_default();
    let theirs = text.split(BEGIN).next().unwrap_or_default();
    let theirs: Vec<_> = theirs.lines().filter(|line| *line != INCLUDE).collect();
    let mut listen = options.listen.clone();
    if !listen.iter().any(|it| matches!(it.as_str(), "*" | "0.0.0.0" | "127.0.0.1")) {
        listen.push("127.0.0.1".to_owned());
    }
    let socket = options.socket_dir.as_deref().unwrap_or(Path::new("/var/run/postgresql"));
    let mut asked = options.declared.now().parameters;
    asked.extend(options.settings.clone());
    // The managed file lacks a setting that the agent overrides.
    asked.retain(|key, value| value.is_empty() || !managed.get(key).is_empty());
    let mut lines = Vec::from_iter(asked.iter().map(|(key, value)| managed::setting(key, value)));
    lines.extend([
        managed::setting("listen_addresses", &listen.join(",")),
        managed::setting("unix_socket_directories", &socket.display().to_string()),
    ]);
    for key in KEPT {
        let value = match (key, managed.get(key)) {
            // No agent keeps the addresses up to date any more.
            (managed::CONNINFO, value) => value.split(" host=").next().unwrap_or_default(),
            (managed::RESTORE, value) if !value.is_empty() => {
                options.restore_command.as_deref().unwrap_or_default()
            }
            (_, value) => value,
        };
        if !value.is_empty() {
            lines.push(managed::setting(key, value));
        }
    }
    if let Some(text) = durable::read(&dir.join(alter_system::FILE))? {
        let resumed = alter_system::rewritten(&text, |_, _| alter_system::Fate::Stays);
        durable::write_if_other(&dir.join(alter_system::FILE), &resumed, programs.owner)?;
    }
    let rules = pg_hba::plain_text(options);
    durable::write(&dir.join("pg_hba.conf"), &rules, programs.owner)?;
    let whole = format!("{}\n{BEGIN}\n{}", theirs.join("\n").trim_end(), lines.concat());
    durable::write(&path, &whole, programs.owner)?;
    Ok(forget(dir)?)
}

/// No agent raises the settings of a released standby at its start, so its file gets what its WAL demands.
pub(crate) async fn raise_minimums(
    options: &Options,
    programs: &Programs,
) -> Result<(), DiskError> {
    let low = standby_minimums::review(options, programs, None, Instant::now())
        .await?
        .unwrap_or_default();
    let path = options.data_dir.join("postgresql.conf");
    let mut text = durable::read(&path)?.unwrap_or_default();
    text.extend(low.iter().map(|it| managed::setting(it.setting, &it.needs.to_string())));
    durable::write_if_other(&path, &text, programs.owner).map(drop)
}

fn forget(dir: &Path) -> Result<(), DiskError> {
    crate::postgres::wal::restore_script::FILES
        .into_iter()
        .chain(OURS)
        .try_for_each(|name| durable::remove(&dir.join(name)))
}
