//! PostgreSQL 13 to 18 behind the trait `Engine`. All SQL of Regent is in this folder.
//!
//! | file or folder | what it has |
//! |---|---|
//! | `engine` | the trait's methods, each with the file that does its work |
//! | `instance`, `options`, `names` | one instance, where it lives, and the names that Regent gives in it |
//! | `programs`, `environment`, `task` | the server's programs, their variables, and work in other threads |
//! | `connection` | sessions, logins and the facts of a running server |
//! | `config` | settings: Regent's, the service's and the site's, and reloads |
//! | `auth` | `pg_hba.conf`, passwords and TLS |
//! | `catalog` | the declared roles, databases and extensions |
//! | `clients` | letting clients in and keeping them out; the health that they meet |
//! | `replication` | standbys, promotion, `synchronous_standby_names` and slots |
//! | `wal` | records, timelines, checkpoints and the `restore_command` |
//! | `pgdata`, `basebackup` | a directory without a server: `initdb`, start, `pg_rewind`, adoption; clones |
//! | `archive`, `staging` | the site's backup program; the copy of a restore or an upgrade |
//! | `compare` | the comparison of a server with its copies |
//! | `site`, `partitions` | one site of a pair, and the check of its schema |
//!
//! Three roles, none a superuser: one observes, promotes and writes Regent's own two tables, one
//! streams, one reads files for a rewind and rows for a comparison.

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
pub use archive::{ArchivedBackup, BackupListing, ContractViolation, RetentionMode};
pub use auth::ssl::PostgresTlsFiles;
pub use catalog::DeclaredCatalog;
pub use connection::{dsn, probe_table};
pub use environment::Environment;
pub use instance::Postgres;
pub use names::{REPLICATION_ROLE, slot_name};
pub use options::{
    Archive, Compression, EffectiveAccessRules, PostgresOptions, SharedDeclaredSettings,
};
/// The name of [`AdoptChoices`] in earlier releases.
pub use pgdata::adopt::AdoptChoices as Ask;
pub use pgdata::adopt::{AdoptChoices, AdoptionReport};
pub use pgdata::initdb::InitialUsers;
pub use pgdata::pg_control::RunningServer;
pub use programs::Programs;
