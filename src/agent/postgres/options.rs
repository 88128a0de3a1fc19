//! Converts the agent's configuration to the options of the PostgreSQL engine.

use std::time::Duration;

use regent_engine::postgres::{BackupArchiveOptions, PostgresOptions};

use crate::config::AgentConfig;

/// Builds the PostgreSQL engine's options from the agent's configuration.
pub(crate) fn engine_options(config: &AgentConfig) -> PostgresOptions {
    let postgres = &config.postgres;
    let mut options = PostgresOptions::new(&postgres.data_dir, postgres.port);
    options.state_dir = config.state_dir.join("engine");
    options.passfile.clone_from(&postgres.passfile);
    options.bin_dir.clone_from(&postgres.bin_dir);
    options.allow_untested_version = postgres.allow_untested_version;
    options.run_as.clone_from(&postgres.run_as);
    options.starter_changes_user = true;
    options.environment = postgres.environment.clone();
    options.listen = vec![postgres.listen_host.clone()];
    options.peers.clone_from(&postgres.peers);
    options.client_hba.clone_from(&postgres.client_hba);
    options.tls = postgres.tls.as_ref().map(|it| regent_engine::postgres::PostgresTlsFiles {
        cert: it.cert.clone(),
        key: it.key.clone(),
        ca: it.ca.clone(),
    });
    options.socket_dir.clone_from(&postgres.socket_dir);
    options.restore_command.clone_from(&postgres.restore_command);
    options.wal_keep_mib = postgres.wal_keep_mib;
    options.slot_keep_mib = postgres.slot_keep_mib;
    options.logical_wal = postgres.wal_level == crate::config::WalLevel::Logical;
    options.max_senders = postgres.max_senders;
    options.wal_dir.clone_from(&postgres.wal_dir);
    options.tablespaces = postgres.tablespaces.clone().into_iter().collect();
    options.copy_max_mib_s = postgres.copy_max_mib_s;
    options.copy_compression = postgres.copy_compression;
    options.copy_stall_timeout = Duration::from_secs(postgres.copy_stall_s);
    options.other_bin_dirs.clone_from(&postgres.other_bin_dirs);
    options.staging_port = postgres.staging_port;
    let archive = |it: &crate::config::BackupConfig| BackupArchiveOptions {
        program: it.program.clone(),
        service: config.service.to_string(),
    };
    options.archive = config.backup.as_ref().map(archive);
    options.backup_schedule = config.backup.as_ref().map(|it| it.schedule()).unwrap_or_default();
    options
}
