//! Builds the `postgresql.conf` of a server that Regent stops managing.
//!
//! Regent's managed file has been overriding the host's own files, which can therefore contain
//! values from long ago. For example, an old `synchronous_standby_names` would make every commit
//! hang. Such values must not take effect again when the managed file is removed.

use std::path::Path;

use regent_core::spec::Parameters;

use super::archiving::{self, DeclaredArchiving};
use super::conf_files;
use super::managed::{self, ManagedSettings};
use super::required::ManagedValueRequirement;
use crate::postgres::names::{INCLUDE_LINE, SYNC_NAMES_SETTING};
use crate::postgres::options::PostgresOptions;

pub(crate) const SECTION_HEADER: &str =
    "# --- left by Regent, which does not manage this cluster any more ---";
const REPLACED_PREFIX: &str = "# replaced by Regent: ";

/// Settings that are copied from Regent's managed file, because the cluster still needs them.
const PRESERVED_SETTINGS: [&str; 14] = [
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
    managed::PRIMARY_SLOT_NAME,
    "recovery_target_timeline",
];
/// Settings that keep Regent's value if the host's files have another one, because that value would
/// let a crash lose commits.
const DURABILITY_SETTINGS: [&str; 3] = ["fsync", "full_page_writes", "synchronous_commit"];
/// Settings that refer to other servers. Their values in the host's files describe the cluster as
/// it was before the adoption, so they are cleared unless Regent has a current value.
const TOPOLOGY_SETTINGS: [&str; 5] = [
    managed::PRIMARY_CONNINFO,
    managed::PRIMARY_SLOT_NAME,
    managed::RESTORE_COMMAND,
    SYNC_NAMES_SETTING,
    "synchronized_standby_slots",
];

/// Returns the settings that replace Regent's managed file. `own` has the settings of the host's
/// own files.
pub(crate) fn final_settings(
    options: &PostgresOptions,
    managed: &ManagedSettings,
    own: &Parameters,
) -> Parameters {
    let mut settings = options.declared.current().parameters;
    settings.extend(options.settings.clone());
    // The managed file lacks a setting that the agent overrides.
    settings.retain(|key, value| value.is_empty() || !managed.get(key).is_empty());
    let is_asked_for = |key: &str| own.contains_key(key) || settings.contains_key(key);
    let is_overridden = |key: &&str| is_asked_for(key) && managed.all().any(|it| it.0 == *key);

    let cleared = TOPOLOGY_SETTINGS.into_iter().filter(is_overridden).map(|key| (key, ""));
    let durable = DURABILITY_SETTINGS.into_iter().filter(is_overridden);
    // A declared archiver continues to work, even if only `[backup]` has turned archiving on.
    let archiving = DeclaredArchiving::of(options).archiver().map(|_| archiving::MODE);
    let copied = PRESERVED_SETTINGS.into_iter().chain(durable).chain(archiving);
    let copied = copied.map(|key| (key, managed.get(key)));
    // No agent keeps the cached addresses at the end of the connection string up to date any more.
    let conninfo = managed.get(managed::PRIMARY_CONNINFO).split(" host=").next();
    let restores = !managed.get(managed::RESTORE_COMMAND).is_empty();
    let restore_command = options.restore_command.as_deref().filter(|_| restores);
    let current = copied.chain([
        (managed::PRIMARY_CONNINFO, conninfo.unwrap_or_default()),
        (managed::RESTORE_COMMAND, restore_command.unwrap_or_default()),
    ]);
    let fixed: Vec<_> = cleared
        .chain(current.filter(|(_, value)| !value.is_empty()))
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    settings.extend(fixed);

    let mut listen = options.listen.clone();
    if !listen.iter().any(|it| matches!(it.as_str(), "*" | "0.0.0.0" | "127.0.0.1")) {
        listen.push("127.0.0.1".to_owned());
    }
    let socket = options.socket_dir.as_deref().unwrap_or(Path::new("/var/run/postgresql"));
    settings.insert("listen_addresses".to_owned(), listen.join(","));
    settings.insert("unix_socket_directories".to_owned(), socket.display().to_string());
    settings
}

/// Returns the names of the host's own settings that Regent was overriding, and that take effect
/// again because `settings` does not replace them.
pub(crate) fn settings_in_effect_again(
    managed: &ManagedSettings,
    own: &Parameters,
    settings: &Parameters,
) -> Vec<String> {
    let returns = |(key, value): &(&str, &str)| {
        own.get(*key).is_some_and(|it| it != value)
            && !settings.contains_key(*key)
            && managed.requirement(key) != ManagedValueRequirement::ForNow(None)
    };
    managed.all().filter(returns).map(|(key, _)| key.to_owned()).collect()
}

/// Returns the text of `postgresql.conf` with `settings` at its end instead of the include of the
/// managed file. Earlier lines for these settings become comments, so that nobody edits them in
/// vain.
pub(crate) fn with_final_settings(text: &str, settings: &Parameters) -> String {
    let mut whole = String::with_capacity(text.len());
    for line in text.lines().filter(|line| ![INCLUDE_LINE, SECTION_HEADER].contains(line)) {
        let key = conf_files::parse_setting(line).map(|it| it.0).unwrap_or_default();
        if settings.contains_key(&key) && !key.starts_with("include") {
            whole += REPLACED_PREFIX;
        }
        whole += line;
        whole.push('\n');
    }
    // Declared `include` directives come first, so that their files cannot override the others.
    let (includes, others): (Vec<_>, Vec<_>) =
        settings.iter().partition(|(key, _)| key.starts_with("include"));
    let lines = includes.into_iter().chain(others);
    let section: String = lines.map(|(key, value)| managed::format_setting(key, value)).collect();
    format!("{}\n\n{SECTION_HEADER}\n{section}", whole.trim_end())
}
