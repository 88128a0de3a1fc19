//! Turns a data directory managed by Regent into an ordinary one that an operator can start.
//!
//! Call this only when no server is running on it and no instance of the service can become primary
//! any more. The declared settings, listen addresses, access rules, upstream and password file are
//! preserved.

use std::path::Path;

use tokio::time::Instant;

use super::{durable, pg_control};
use crate::error::{DiskError, RebuildError};
use crate::postgres::auth::pg_hba;
use crate::postgres::config::managed::{self, ManagedSettings};
use crate::postgres::config::{alter_system, standby_minimums};
use crate::postgres::names::{ACTIVE_HBA_FILE, INCLUDE_LINE, REGENT_CONF_FILE};
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;

const RELEASED_SECTION_HEADER: &str =
    "# --- left by Regent, which does not manage this cluster any more ---";
/// Settings that are copied from Regent's managed file into `postgresql.conf`, because the cluster
/// still needs them.
const PRESERVED_SETTINGS: [&str; 16] = [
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
    managed::PRIMARY_CONNINFO,
    managed::PRIMARY_SLOT_NAME,
    managed::RESTORE_COMMAND,
    "recovery_target_timeline",
];
/// Regent's files, in the order of removal. The generation file is last, because it marks the
/// directory as managed.
const REGENT_FILES: [&str; 4] =
    [REGENT_CONF_FILE, ACTIVE_HBA_FILE, standby_minimums::LAST_GOOD_FILE, "regent.generation"];

/// Moves the managed settings and access rules into the ordinary files, and removes Regent's files.
/// Safe to repeat.
pub(crate) fn release(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<(), RebuildError> {
    let dir = &options.data_dir;
    if let Some(running) = pg_control::running_server(dir)? {
        return Err(RebuildError::InUse { path: dir.clone(), pid: running.pid });
    }
    let managed = ManagedSettings::load(dir, programs.owner)?;
    if managed.get("port").is_empty() {
        // An earlier attempt has already moved the settings.
        return Ok(remove_regent_files(dir)?);
    }
    let path = dir.join("postgresql.conf");
    let text = durable::read(&path)?.unwrap_or_default();
    let theirs = text.split(RELEASED_SECTION_HEADER).next().unwrap_or_default();
    let theirs: Vec<_> = theirs.lines().filter(|line| *line != INCLUDE_LINE).collect();
    let mut listen = options.listen.clone();
    if !listen.iter().any(|it| matches!(it.as_str(), "*" | "0.0.0.0" | "127.0.0.1")) {
        listen.push("127.0.0.1".to_owned());
    }
    let socket = options.socket_dir.as_deref().unwrap_or(Path::new("/var/run/postgresql"));
    let mut asked = options.declared.current().parameters;
    asked.extend(options.settings.clone());
    // The managed file lacks a setting that the agent overrides.
    asked.retain(|key, value| value.is_empty() || !managed.get(key).is_empty());
    let mut lines =
        Vec::from_iter(asked.iter().map(|(key, value)| managed::format_setting(key, value)));
    lines.extend([
        managed::format_setting("listen_addresses", &listen.join(",")),
        managed::format_setting("unix_socket_directories", &socket.display().to_string()),
    ]);
    for key in PRESERVED_SETTINGS {
        let value = match (key, managed.get(key)) {
            // No agent keeps the addresses up to date any more.
            (managed::PRIMARY_CONNINFO, value) => value.split(" host=").next().unwrap_or_default(),
            (managed::RESTORE_COMMAND, value) if !value.is_empty() => {
                options.restore_command.as_deref().unwrap_or_default()
            }
            (_, value) => value,
        };
        if !value.is_empty() {
            lines.push(managed::format_setting(key, value));
        }
    }
    if let Some(text) = durable::read(&dir.join(alter_system::AUTO_CONF_FILE))? {
        let resumed = alter_system::rewritten(&text, |_, _| alter_system::AutoConfAction::Stays);
        durable::write_if_changed(
            &dir.join(alter_system::AUTO_CONF_FILE),
            &resumed,
            programs.owner,
        )?;
    }
    let rules = pg_hba::render_unmanaged(options);
    durable::write(&dir.join("pg_hba.conf"), &rules, programs.owner)?;
    let whole =
        format!("{}\n{RELEASED_SECTION_HEADER}\n{}", theirs.join("\n").trim_end(), lines.concat());
    durable::write(&path, &whole, programs.owner)?;
    Ok(remove_regent_files(dir)?)
}

/// Appends to `postgresql.conf` the minimum settings that a standby's WAL requires, because no
/// agent will raise them at startup any more.
pub(crate) async fn raise_minimums(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<(), DiskError> {
    let low = standby_minimums::check_configured_values(options, programs, None, Instant::now())
        .await?
        .unwrap_or_default();
    let path = options.data_dir.join("postgresql.conf");
    let mut text = durable::read(&path)?.unwrap_or_default();
    text.extend(low.iter().map(|it| managed::format_setting(it.setting, &it.required.to_string())));
    durable::write_if_changed(&path, &text, programs.owner).map(drop)
}

fn remove_regent_files(dir: &Path) -> Result<(), DiskError> {
    crate::postgres::wal::restore_script::FILES
        .into_iter()
        .chain(REGENT_FILES)
        .try_for_each(|name| durable::remove(&dir.join(name)))
}
