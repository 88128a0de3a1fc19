//! Implements `Engine` for PostgreSQL 13 to 18. All of Regent's SQL is in this folder.
//!
//! - `engine`: the trait's methods, which delegate to the other modules.
//! - `instance`, `options`, `names`: an instance, its paths and options, and the names of Regent's
//!   objects in it.
//! - `programs`, `environment`, `task`: running PostgreSQL's programs, their environment, and
//!   blocking work.
//! - `connection`: sessions, logins and the state of a running server.
//! - `config`: settings from Regent, the service and your installation, and reloads.
//! - `auth`: `pg_hba.conf`, passwords and TLS.
//! - `catalog`: the declared roles, databases and extensions.
//! - `clients`: admitting and rejecting clients, and the health problems that affect them.
//! - `replication`: standbys, promotion, `synchronous_standby_names` and slots.
//! - `wal`: records, timelines, checkpoints and the `restore_command`.
//! - `pgdata`, `basebackup`: work on a stopped data directory: `initdb`, start, `pg_rewind`,
//!   adoption and clones.
//! - `archive`, `staging`: the backup program, and the staged copy of a restore or an upgrade.
//! - `compare`: comparing a server with its copies.
//! - `site`, `partitions`: one half of an active-active pair, and the check of its schema.
//!
//! Regent uses three database roles, none of them a superuser. One monitors, promotes and writes
//! Regent's two tables. One streams WAL. One reads files for a rewind and rows for a comparison.

mod archive;
mod auth;
mod basebackup;
mod capabilities;
mod catalog;
mod clients;
mod compare;
mod config;
mod connection;
mod engine;
mod environment;
mod instance;
mod names;
mod options;
pub mod partitions;
mod pgdata;
mod programs;
mod replication;
pub mod site;
pub mod staging;
mod task;
mod times;
mod wal;

pub use crate::capability::ServedCertificate;
pub use crate::orders::DeclaredSettings;
pub use archive::{
    ArchivedBackup, BackupAttempt, BackupContractViolation, BackupListing, BackupProgress,
    BackupProgressSink,
};
pub use auth::ssl::PostgresTlsFiles;
pub use catalog::{DeclaredCatalog, RemovedPrivilege};
pub use config::archiving::is_archive_placeholder;
pub use config::declared::rejected_parameters;
pub use config::secret_parameters::{is_free_text_parameter, may_hold_secret};
pub use connection::{dsn, probe_table};
pub use environment::Environment;
pub use instance::Postgres;
pub use names::{REPLICATION_ROLE, slot_name};
pub use options::{
    AdoptedAccessRules, BackupArchiveOptions, BaseBackupCompression, EffectiveAccessRules,
    PostgresOptions, SharedDeclaredSettings,
};
/// The name of [`AdoptionOptions`] in earlier releases.
pub use pgdata::adopt::AdoptionOptions as Ask;
pub use pgdata::adopt::{AdoptionOptions, AdoptionReport, AdoptionService, RetiredSlots};
pub use pgdata::initdb::InitialUsers;
pub use pgdata::pg_control::RunningServer;
pub use pgdata::release::ReleasedConfig;
pub use programs::PostgresPrograms;
