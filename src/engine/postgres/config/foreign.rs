//! Rewrites the configuration of a clone of an external primary.
//!
//! The source's files refer to its own directories, certificates and archive. With them the clone
//! would fail to start, or would write to the source's archive. So they are replaced by one file
//! with only the remaining settings.

use std::path::Path;

use crate::error::DiskError;
use crate::postgres::config::{alter_system, conf_files, managed};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};

/// Name prefixes of the settings that are specific to the source's hosts, archive or replication.
#[rustfmt::skip]
const SOURCE_SPECIFIC_PREFIXES: [&str; 21] = [
    "archive_", "cluster_name", "config_file", "data_directory", "external_pid_file", "hba_file",
    "hot_standby_feedback", "ident_file", "listen_addresses", "log_directory", "port", "primary_",
    "promote_trigger_file", "recovery_", "restore_command", "ssl", "stats_temp_directory",
    "sync_replication_slots", "synchronized_standby_slots", "synchronous_standby_names", "unix_socket_",
];

/// Replaces the configuration in the new clone `dir`. The omitted settings are saved in
/// `state_dir/source.conf`.
pub(crate) fn adapt_clone_config(
    options: &PostgresOptions,
    dir: &Path,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let (config, auto) = (dir.join("postgresql.conf"), dir.join(alter_system::AUTO_CONF_FILE));
    if !config.exists() {
        tracing::warn!(
            "the source server keeps its configuration outside its data directory; using only the \
             declared settings"
        );
    }
    let mut all = conf_files::read_settings_with_includes(&config)?;
    all.extend(conf_files::read_settings_with_includes(&auto)?);
    let is_theirs = |key: &str| {
        !key.contains('.') && SOURCE_SPECIFIC_PREFIXES.iter().any(|it| key.starts_with(it))
    };
    let (left, kept): (Vec<_>, Vec<_>) = all.iter().partition(|(key, _)| is_theirs(key));
    let text = |all: &[(&String, &String)]| {
        String::from_iter(all.iter().map(|it| managed::format_setting(it.0, it.1)))
    };
    durable::make_dir(&options.state_dir, owner)?;
    durable::write(&options.state_dir.join("source.conf"), &text(&left), owner)?;
    let settings = Vec::from_iter(left.iter().map(|(key, _)| key.as_str())).join(", ");
    tracing::info!(
        settings,
        "these settings are specific to the source server's hosts; leaving them out of the clone"
    );
    durable::write(
        &config,
        &format!("# The settings of the outside primary.\n{}", text(&kept)),
        owner,
    )?;
    durable::write(&auto, "", owner)?;
    durable::remove(&dir.join(crate::postgres::names::ADOPTED_HBA_FILE))?;
    let maps = dir.join("pg_ident.conf");
    durable::write_if_changed(&maps, &durable::read(&maps)?.unwrap_or_default(), owner)
}
