//! PostgreSQL 13 to 18 behind the trait `Engine`. All SQL of Regent is in this folder.
//!
//! | file | what it has |
//! |---|---|
//! | `options`, `programs`, `control` | where an instance lives, its programs, what is on disk |
//! | `durable`, `managed`, `hba`, `passfile`, `scram`, `marker` | the files that Regent writes |
//! | `init`, `start`, `rewind`, `copy` | what happens to a directory without a server |
//! | `own_files` | the host's own settings, which a rewind and a clone keep |
//! | `access`, `demands`, `review`, `scratch` | what of a configuration the server takes, and what else |
//! | `declared` | the settings that the service declares |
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
mod foreign;
mod fork;
mod hba;
mod history;
mod init;
mod kept;
mod knock;
mod link;
mod logical;
mod login;
mod managed;
mod marker;
mod memory;
mod observe;
mod options;
mod own_files;
pub mod partitions;
mod passfile;
pub mod probe_table;
mod programs;
mod release;
mod reload;
mod replay;
mod reserved;
mod review;
mod rewind;
mod scram;
mod scratch;
mod secure;
mod segment;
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
use std::time::Duration;

use async_trait::async_trait;
use regent_core::id::Epoch;
use regent_core::role::Position;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, timeout_at};

pub use access::Access;
pub use adopt::{Ask, Survey};
pub use archive::{Archive, Backup};
pub use control::Running;
pub use declared::{Declared, DeclaredSettings};
pub use options::Options;
pub use programs::Programs;
pub use secure::TlsFiles;
pub use slots::slot_name;

use crate::checks::{Pending, Replay, Review};
use crate::engine::{Engine, Postmaster, Turn};
use crate::error::{ChangeError, CommitError, DiskError, RebuildError, SqlError};
use crate::facts::{
    Cause, CleanStop, Copied, Discovery, GenerationId, HistoryFile, Login, LostTransactions,
    Lowered, LoweredSession, Observation, Override, Relation, SourceLine, Switch,
};
use crate::orders::{Secrets, Source, StartAs, StartCommand, SyncNames, Upstream};
use clients::Doors;
use commit::Lane;
use kept::Kept;
use link::{For, Link};
use managed::Managed;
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

fn after(within: Duration) -> Instant {
    Instant::now() + within
}

#[async_trait]
impl Engine for Postgres {
    async fn settled(&self) {
        drop(self.turn().await);
    }

    async fn check(&self) -> Result<Discovery, DiskError> {
        control::discover(&self.options, self.programs()).await
    }

    async fn init(&self, secrets: &Secrets) -> Result<GenerationId, RebuildError> {
        init::init(&self.options, self.programs(), secrets).await
    }

    async fn prepare_start(&self, start: &StartAs) -> Result<StartCommand, DiskError> {
        access::settle(&self.options, self.programs()).await;
        start::prepare_all(self, start.clone()).await
    }

    async fn close_on_disk(&self) -> Result<(), DiskError> {
        access::settle(&self.options, self.programs()).await;
        let closed = StartAs::Standby { upstream: None };
        self.change(move |options, programs| start::prepare(options, programs, &closed).map(drop))
            .await
    }

    async fn fit_start(&self, start: &StartAs, mut command: StartCommand) -> StartCommand {
        if let Err(error) = demands::fit(&self.options, self.programs(), start, &mut command).await
        {
            tracing::warn!(%error, "whether the settings suffice for a start is not known");
        }
        command
    }

    async fn review(&self, anew: bool) -> Result<Review, DiskError> {
        review::review(self, anew).await
    }

    async fn judge_settings(
        &self,
        wanted: &DeclaredSettings,
    ) -> Result<Vec<(String, String)>, DiskError> {
        declared::judge(&self.options, self.programs(), wanted).await
    }

    async fn declare(
        &self,
        wanted: DeclaredSettings,
        postmaster: Option<&dyn Postmaster>,
    ) -> Result<Vec<(String, String)>, ChangeError> {
        declared::apply(self, wanted, postmaster).await
    }

    async fn pending(&self, within: Duration) -> Result<Vec<Pending>, SqlError> {
        let by = after(within);
        let link = self.monitor(by).await?;
        declared::pending(self, &link, by).await
    }

    async fn replay(&self, within: Duration) -> Result<Replay, SqlError> {
        let by = after(within);
        let link = self.monitor(by).await?;
        replay::state(self, &link, by).await
    }

    async fn turn_to_restart(&self, source: &Source, within: Duration) -> Result<Turn, SqlError> {
        Ok(Box::new(turn::take(&self.options, self.programs(), source, after(within)).await?))
    }

    async fn after_start(&self) -> Result<(), DiskError> {
        self.change(|options, _| start::after(options)).await
    }

    async fn probe(&self, within: Duration) -> Result<Login, SqlError> {
        login::probe(&self.options, Instant::now() + within).await
    }

    async fn is_open(&self, within: Duration) -> Result<bool, SqlError> {
        // A server without a free connection is full of clients: the closed list ends all of them.
        Ok(link::lets_clients_in(&self.options, after(within)).await? != Some(false))
    }

    async fn knock(&self, address: &str) -> std::io::Result<()> {
        knock::knock(address).await
    }

    async fn observe(&self, within: Duration) -> Result<Observation, SqlError> {
        observe::facts(self, after(within)).await
    }

    async fn canary(&self, within: Duration) -> Result<Duration, CommitError> {
        self.canary.run(&self.options, CANARY, after(within)).await
    }

    async fn waits(&self, within: Duration) -> Result<Option<Cause>, SqlError> {
        let by = after(within);
        let link = self.monitor(by).await?;
        waits::ask(&link, by).await
    }

    async fn touch_disk(&self) -> Result<u64, DiskError> {
        touch::touch(&self.options, self.programs().owner).await
    }

    async fn write_epoch(
        &self,
        epoch: Epoch,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Duration, ChangeError> {
        // Writes in any case: a transaction that changed nothing would return without a wait.
        let statement = format!(
            "INSERT INTO regent.epoch (incarnation, revision) VALUES ({}, {})
             ON CONFLICT (incarnation, revision) DO UPDATE SET at = now()",
            epoch.incarnation, epoch.revision
        );
        let by = after(within);
        let names = self
            .disk(|options, programs| {
                Ok(Managed::load(&options.data_dir, programs.owner)?.get(managed::NAMES).to_owned())
            })
            .await?;
        if !self.epoch.is_ready(&names, by).await? {
            sync_names::in_use(self, &names, postmaster, by).await?;
        }
        Ok(self.epoch.run_under(&self.options, &names, &statement, by).await?)
    }

    async fn promote(
        &self,
        timeline: u32,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Switch, ChangeError> {
        standby::promote(self, timeline, postmaster, after(within)).await
    }

    async fn read_history(&self) -> Result<Vec<HistoryFile>, DiskError> {
        self.disk(|o, _| history::read_all(&o.data_dir)).await
    }

    async fn erase_upstream(&self) -> Result<(), DiskError> {
        standby::erase(self).await
    }

    async fn detach(
        &self,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Duration, ChangeError> {
        let began = Instant::now();
        standby::detach(self, postmaster, began + within).await?;
        Ok(began.elapsed())
    }

    async fn recruit(
        &self,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Position, ChangeError> {
        standby::recruit(self, postmaster, after(within)).await
    }

    async fn may_follow(
        &self,
        upstream: &Upstream,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<bool, ChangeError> {
        fork::may_follow(self, upstream, postmaster, after(within)).await
    }

    async fn follow(
        &self,
        upstream: &Upstream,
        postmaster: &dyn Postmaster,
    ) -> Result<(), ChangeError> {
        standby::follow(self, upstream, postmaster).await
    }

    async fn stay_connected(&self, within: Duration) -> Result<(), SqlError> {
        kept::open_all(self, after(within)).await
    }

    async fn hand_over_slots(
        &self,
        upstream: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError> {
        slots::hand_over(self, upstream, after(within)).await
    }

    async fn copy_logical_slots(
        &self,
        source: &Source,
        within: Duration,
    ) -> Result<Vec<String>, ChangeError> {
        logical::copy(self, source, within).await
    }

    async fn slot_defect(
        &self,
        upstream: &Source,
        me: &str,
        within: Duration,
    ) -> Result<Option<String>, ChangeError> {
        slots::defect(self, upstream, me, after(within)).await
    }

    async fn ensure_slots(
        &self,
        instances: &[String],
        within: Duration,
    ) -> Result<(), ChangeError> {
        slots::ensure(self, instances, after(within)).await
    }

    async fn set_sync_names(
        &self,
        names: &SyncNames,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<Duration, ChangeError> {
        let began = Instant::now();
        sync_names::set(self, names, postmaster, began + within).await?;
        Ok(began.elapsed())
    }

    async fn open_clients(
        &self,
        refused: &[Override],
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<(), ChangeError> {
        access::settle(&self.options, self.programs()).await;
        clients::open(self, Doors::Open(refused), postmaster, after(within)).await
    }

    async fn greet_clients(
        &self,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<(), ChangeError> {
        access::settle(&self.options, self.programs()).await;
        clients::open(self, Doors::Greeting, postmaster, after(within)).await
    }

    async fn lowered(
        &self,
        postmaster: Option<i32>,
        within: Duration,
    ) -> Result<Lowered, SqlError> {
        sessions::look(self, postmaster, after(within)).await
    }

    async fn shut_out(
        &self,
        refused: &[Override],
        sessions: &[LoweredSession],
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<(), ChangeError> {
        sessions::shut_out(self, refused, sessions, postmaster, after(within)).await
    }

    async fn close_clients(
        &self,
        postmaster: &dyn Postmaster,
        within: Duration,
    ) -> Result<(), ChangeError> {
        access::settle(&self.options, self.programs()).await;
        clients::close(self, postmaster, after(within)).await
    }

    async fn checkpoint(&self, within: Duration) -> Result<(), SqlError> {
        let by = after(within);
        let link = self.checkpoints.link(&self.options, by).await?;
        timeout_at(by, checkpoint::write(&link, self.programs().version))
            .await
            .map_err(|_| SqlError::TimedOut("a checkpoint"))?
    }

    async fn clean_stop(&self) -> Result<Option<CleanStop>, DiskError> {
        if let Some(stop) = self.disk(|options, _| Ok(shutdown::read(&options.data_dir))).await? {
            return Ok(Some(stop));
        }
        let dir = &self.options.data_dir;
        let cluster = control::read(dir, self.programs()).await?;
        wal::clean_stop(dir, self.programs(), &cluster).await
    }

    async fn wal_end(&self) -> Result<CleanStop, DiskError> {
        let dir = &self.options.data_dir;
        let cluster = control::read(dir, self.programs()).await?;
        let (end, line) = wal::end(dir, self.programs(), &cluster).await?;
        Ok(CleanStop { end, timeline: line.timeline })
    }

    async fn source_line(&self, source: &Source, within: Duration) -> Result<SourceLine, SqlError> {
        source::line(&self.options, source, within).await
    }

    async fn compare(&self, source: &SourceLine) -> Result<Relation, DiskError> {
        rewind::compare(&self.options, self.programs(), source).await
    }

    async fn needs_rewind(&self, timeline: u32, history: &str) -> Result<bool, DiskError> {
        let parting = rewind::parting(&self.options, self.programs(), timeline, history).await?;
        Ok(parting.from.is_none_or(|from| from < parting.end))
    }

    async fn rewind(
        &self,
        source: &Source,
        timeline: u32,
        history: &str,
    ) -> Result<(GenerationId, LostTransactions), RebuildError> {
        rewind::rewind(self, source, timeline, history).await
    }

    async fn leave_fork(&self, primary: &Source) -> Result<(), RebuildError> {
        segment::leave(&self.options, primary, None).await
    }

    async fn clone_from(
        &self,
        source: &Source,
        discard: bool,
        progress: &(dyn Fn(Copied) + Sync),
    ) -> Result<GenerationId, RebuildError> {
        copy::copy(self, source, discard, progress).await
    }

    async fn make_tablespaces(
        &self,
        source: &Source,
        within: Duration,
    ) -> Result<Vec<PathBuf>, SqlError> {
        copy::make_spaces(self, source, after(within)).await
    }
}
