//! PostgreSQL 13 to 18 behind the trait `Engine`. All SQL of Regent is in this folder.
//!
//! | file | what it has |
//! |---|---|
//! | `engine` | the trait's methods, each with the file that does its work |
//! | `options`, `programs`, `control` | where an instance lives, its programs, what is on disk |
//! | `durable`, `managed`, `hba`, `passfile`, `scram`, `marker` | the files that Regent writes |
//! | `init`, `start`, `rewind`, `copy` | what happens to a directory without a server |
//! | `own_files` | the host's own settings, which a rewind and a clone keep |
//! | `access`, `demands`, `review`, `scratch` | what of a configuration the server takes, and what else |
//! | `declared` | the settings that the service declares |
//! | `repair` | a superuser's way into a closed primary |
//! | `restore` | the site's `restore_command`, which runs only when the upstream lacks the WAL |
//! | `needs`, `altered`, `overridden` | what Regent overrides and why; `ALTER SYSTEM`; the differences |
//! | `health`, `libraries`, `served` | what the application would meet |
//! | `environment` | the variables of the server and of its programs |
//! | `setup` | what only an operator's verb does to a directory |
//! | `adopt`, `foreign`, `release` | a cluster that was not, or will not be, Regent's |
//! | `link`, `login`, `secure`, `observe`, `commit` | sessions, facts, commits that must be acknowledged |
//! | `knock` | whether another server is there |
//! | `kept`, `reload` | sessions that stay open; the proof that a server has read its settings |
//! | `touch`, `waits` | whether the disk finishes writes, and what a commit waits for |
//! | `standby`, `sync_names`, `clients`, `checkpoint` | changes of a running server |
//! | `replay`, `turn` | standbys that stand still, and their restarts one after the other |
//! | `slots`, `logical`, `stream` | replication slots, also at another instance |
//! | `site` | one site of a pair: gates, the stream from the other site, refills |
//! | `archive`, `staging` | the site's backup program; the copy of a restore or an upgrade |
//! | `sessions`, `memory` | whose commits wait for less than they should |
//! | `dsn`, `probe_table`, `partitions` | commands as clients: a drill's probe, the check of a schema |
//! | `fork`, `segment`, `unreplayed`, `unbegun` | standbys: ahead, behind their disk, half promoted |
//! | `history`, `wal`, `shutdown` | timelines, records, and the end of an orderly stop |
//!
//! Three roles, none a superuser: one observes, promotes and writes Regent's own two tables, one
//! streams, one reads files for a rewind.

mod access;
mod adopt;
mod altered;
mod archive;
mod bypass;
mod checkpoint;
mod clients;
mod commit;
mod control;
mod copy;
mod declared;
mod declared_file;
mod demands;
pub mod dsn;
mod durable;
mod engine;
mod environment;
mod foreign;
mod fork;
mod hba;
mod health;
mod history;
mod init;
mod instance;
mod kept;
mod knock;
mod libraries;
mod link;
mod logical;
mod login;
mod managed;
mod marker;
mod memory;
mod names;
mod needs;
mod observe;
mod options;
mod overridden;
mod own_files;
pub mod partitions;
mod passfile;
pub mod probe_table;
mod programs;
mod quoting;
mod release;
mod reload;
mod reload_proof;
mod repair;
mod replay;
mod reserved;
mod restore;
mod restore_script;
mod review;
mod rewind;
mod scram;
mod scratch;
mod secure;
mod segment;
mod served;
mod sessions;
mod setup;
mod shutdown;
pub mod site;
mod slots;
mod source;
pub mod staging;
mod standby;
mod start;
mod stream;
mod sync_names;
mod task;
mod touch;
mod turn;
mod unbegun;
mod unreplayed;
mod waits;
mod wal;
mod wal_files;

pub use crate::orders::DeclaredSettings;
pub use adopt::{Ask, Survey};
pub use archive::Backup;
pub use control::Running;
pub use environment::Environment;
pub use instance::Postgres;
pub use names::{REPLICATION, slot_name};
pub use options::{Access, Archive, Declared, Options};
pub use programs::Programs;
pub use secure::TlsFiles;
pub use served::Served;
