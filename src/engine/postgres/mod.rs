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
mod kept;
mod knock;
mod libraries;
mod link;
mod logical;
mod login;
mod managed;
mod marker;
mod memory;
mod needs;
mod observe;
mod options;
mod overridden;
mod own_files;
pub mod partitions;
mod passfile;
pub mod probe_table;
mod programs;
mod release;
mod reload;
mod repair;
mod replay;
mod reserved;
mod restore;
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

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

pub use access::Access;
pub use adopt::{Ask, Survey};
pub use archive::{Archive, Backup};
pub use control::Running;
pub use declared::{Declared, DeclaredSettings};
pub use environment::Environment;
pub use options::Options;
pub use programs::Programs;
pub use secure::TlsFiles;
pub use served::Served;
pub use slots::slot_name;

use crate::error::{DiskError, SqlError};
use commit::Lane;
use kept::Kept;
use link::{For, Link};
pub(crate) use managed::names_text;

const AGENT: &str = "regent_agent";
/// The role with which instances stream from each other.
pub const REPLICATION: &str = "regent_replication";
const REWIND: &str = "regent_rewind";

const CANARY: &str = "UPDATE regent.canary SET n = n + 1 WHERE id = 1";
/// The name of the probe's session. It tells the probe of a change of names from the canary in the
/// server's list of sessions. The text of the statement cannot: a site may have it hidden
/// (`track_activities`).
const PROBE_NAME: &str = "regent_probe";
const PROBE: &str =
    "SET LOCAL application_name = regent_probe; UPDATE regent.canary SET n = n + 1 WHERE id = 2";

/// One PostgreSQL instance.
pub struct Postgres {
    options: Arc<Options>,
    programs: Programs,
    /// Those of the version that the first copy has, if they are others.
    of_source: OnceLock<Programs>,
    /// Each operation that changes the directory holds this until it has ended, even if no caller
    /// waits for it any more.
    turn: Arc<Mutex<()>>,
    monitor: Kept,
    /// The agent's own role may not make slots; the one that streams may.
    slots: Kept,
    drafts: logical::Drafts,
    checkpoints: Kept,
    canary: Lane,
    epoch: Lane,
    probe: Lane,
    /// How its processes are looked into.
    eyes: Mutex<Option<memory::Known>>,
    reviewed: Mutex<review::Last>,
    /// The room on the disk of the data, and when it was looked at.
    room: parking_lot::Mutex<Option<(u64, Instant)>>,
    /// A standby was told to read the names of its coming role, and nothing has proven yet that it did.
    told_names: Mutex<Option<reload::ReloadedFiles>>,
}

impl Postgres {
    /// Finds the programs that fit the data.
    ///
    /// # Errors
    /// Names what is missing and where it was looked for.
    pub fn new(options: Options) -> Result<Self, DiskError> {
        let options = Options { data_dir: behind_link(&options.data_dir), ..options };
        declared::load(&options)?;
        let wanted = control::data_version(&options.data_dir)?;
        let programs = wanted.map_or_else(|| options.any_programs(), |it| options.programs(it))?;
        Ok(Self {
            options: Arc::new(options),
            programs,
            of_source: OnceLock::new(),
            turn: Arc::default(),
            monitor: Kept::new(AGENT, For::Facts),
            slots: Kept::new(REPLICATION, For::Facts),
            drafts: logical::Drafts::default(),
            checkpoints: Kept::new(AGENT, For::Commits),
            canary: Lane::default(),
            epoch: Lane::default(),
            probe: Lane::default(),
            eyes: Mutex::default(),
            reviewed: Mutex::default(),
            room: parking_lot::Mutex::default(),
            told_names: Mutex::default(),
        })
    }

    /// The programs in use.
    pub fn programs(&self) -> &Programs {
        self.of_source.get().unwrap_or(&self.programs)
    }

    /// A host with several versions and no data yet has chosen one. The source of its first copy decides.
    fn use_version(&self, of_source: u32) -> Result<(), DiskError> {
        if self.programs().version != of_source {
            let found = self.options.programs(of_source)?;
            tracing::info!(version = of_source, "uses the programs of the source's version");
            found.untested().inspect(|warning| tracing::warn!("{warning}"));
            let _ = self.of_source.set(found);
        }
        Ok(())
    }

    /// The right to change what is on disk. An operation whose caller gave it up may still run, in
    /// a thread or a program that does not stop at once. It keeps this right until it has ended.
    /// The next operation waits for that, so that its own work is what is on disk afterwards.
    async fn turn(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.turn).lock_owned().await
    }

    /// File work that changes something.
    async fn change<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Options, &Programs) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let turn = self.turn().await;
        self.disk(move |options, programs| {
            let _turn = turn;
            work(options, programs)
        })
        .await
    }

    /// File work, away from the threads that answer: a disk that hangs must not stop the agent.
    async fn disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Options, &Programs) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let (options, programs) = (Arc::clone(&self.options), self.programs().clone());
        task::beside(move || work(&options, &programs)).await
    }

    /// The session that stays open, opened again if it ended.
    async fn monitor(&self, by: Instant) -> Result<Arc<Link>, SqlError> {
        self.monitor.link(&self.options, by).await
    }
}

/// The directory that a link leads to: a copy replaces that one, on its own disk, and not the link.
fn behind_link(dir: &Path) -> PathBuf {
    let Ok(target) = std::fs::read_link(dir) else { return dir.to_owned() };
    let target = durable::parent(dir).join(target);
    target.canonicalize().unwrap_or(target)
}
