//! One PostgreSQL instance: its options, its programs, and the sessions that stay open.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use regent_core::role::Lsn;
use regent_core::role::observe::{Discarded, Fork};
use regent_core::time::WallMs;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::auth::refusals::Refusals;
use super::clients::synchronous_commit::Eyes;
use super::config::declared_file;
use super::config::reload_proof::ReloadedFiles;
use super::connection::link::{For, Link};
use super::connection::persistent::PersistentSession;
use super::names::{AGENT, REPLICATION};
use super::options::Options;
use super::pgdata::{durable, pg_control};
use super::programs::Programs;
use super::replication::canary::Lane;
use super::task;
use crate::checks::Review;
use crate::error::{CommitError, DiskError, SqlError};

/// One PostgreSQL instance.
pub struct Postgres {
    pub(crate) options: Arc<Options>,
    pub(crate) programs: Programs,
    /// Those of the version that the first copy has, if they are others.
    pub(crate) of_source: OnceLock<Programs>,
    /// Each operation that changes the directory holds this until it has ended, even if no caller
    /// waits for it any more.
    pub(crate) turn: Arc<Mutex<()>>,
    pub(crate) monitor: PersistentSession,
    /// The agent's own role may not make slots; the one that streams may.
    pub(crate) slots: PersistentSession,
    pub(crate) drafts: Drafts,
    pub(crate) checkpoints: PersistentSession,
    pub(crate) canary: Lane,
    pub(crate) epoch: Lane,
    pub(crate) probe: Lane,
    pub(crate) early_logins: super::replication::early_logins::EarlyLogins,
    /// How its processes are looked into.
    pub(crate) eyes: Mutex<Option<Eyes>>,
    pub(crate) reviewed: Mutex<LastReview>,
    pub(crate) refusals: Refusals,
    /// The room on the disk of the data, and when it was looked at.
    pub(crate) room: parking_lot::Mutex<Option<(u64, Instant)>>,
    /// Inode and time of change of the server's program, and its version.
    pub(crate) installed: parking_lot::Mutex<Option<((u64, i64), String)>>,
    /// A standby was told to read the names of its coming role, and nothing has proven yet that it did.
    pub(crate) told_names: Mutex<Option<ReloadedFiles>>,
    /// What the last rewind has counted, and when.
    pub(crate) discarded: parking_lot::Mutex<Option<(Discarded, Instant)>>,
    /// See [`crate::Rebuilds::ended_at_fork`].
    pub(crate) ended_at_fork: parking_lot::Mutex<Option<Fork>>,
    pub(crate) setbacks: parking_lot::Mutex<Setbacks>,
    /// The newest commit in the archived segments before gaps, by system and file name.
    pub(super) last_commits: Mutex<BTreeMap<(u64, String), Option<WallMs>>>,
}

impl Postgres {
    /// Finds the programs that fit the data.
    ///
    /// # Errors
    /// Names what is missing and where it was looked for.
    pub fn new(options: Options) -> Result<Self, DiskError> {
        let options = Options { data_dir: behind_link(&options.data_dir), ..options };
        declared_file::load(&options)?;
        options.load_borrowed()?;
        let wanted = pg_control::data_version(&options.data_dir)?;
        let programs = wanted.map_or_else(|| options.any_programs(), |it| options.programs(it))?;
        Ok(Self {
            options: Arc::new(options),
            programs,
            of_source: OnceLock::new(),
            turn: Arc::default(),
            early_logins: Default::default(),
            monitor: PersistentSession::new(AGENT, For::Facts),
            slots: PersistentSession::new(REPLICATION, For::Facts),
            drafts: Drafts::default(),
            checkpoints: PersistentSession::new(AGENT, For::Commits),
            canary: Lane::default(),
            epoch: Lane::default(),
            probe: Lane::default(),
            eyes: Mutex::default(),
            reviewed: Mutex::default(),
            refusals: Refusals::default(),
            room: parking_lot::Mutex::default(),
            installed: parking_lot::Mutex::default(),
            told_names: Mutex::default(),
            discarded: parking_lot::Mutex::default(),
            ended_at_fork: parking_lot::Mutex::default(),
            setbacks: parking_lot::Mutex::default(),
            last_commits: Mutex::default(),
        })
    }

    /// The programs in use.
    pub fn programs(&self) -> &Programs {
        self.of_source.get().unwrap_or(&self.programs)
    }

    /// A host with several versions and no data yet has chosen one. The source of its first copy decides.
    pub(crate) fn use_version(&self, of_source: u32) -> Result<(), DiskError> {
        if self.programs().version != of_source {
            let found = self.options.programs(of_source)?;
            tracing::info!(
                version = of_source,
                "switching to the PostgreSQL binaries that match the major version of the server \
                 being cloned"
            );
            found.untested().inspect(|warning| tracing::warn!("{warning}"));
            let _ = self.of_source.set(found);
        }
        Ok(())
    }

    /// The right to change what is on disk. An operation whose caller gave it up may still run, in
    /// a thread or a program that does not stop at once. It keeps this right until it has ended.
    /// The next operation waits for that, so that its own work is what is on disk afterwards.
    pub(crate) async fn turn(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.turn).lock_owned().await
    }

    /// File work that changes something.
    pub(crate) async fn change<T: Send + 'static>(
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
    pub(crate) async fn disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Options, &Programs) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let (options, programs) = (Arc::clone(&self.options), self.programs().clone());
        task::beside(move || work(&options, &programs)).await
    }

    /// See [`crate::Probes::is_stopping`].
    pub async fn is_stopping(&self) -> bool {
        /// The line of `postmaster.pid` with the server's status.
        const STATUS: usize = 7;
        let read = self.disk(|options, _| durable::read(&options.data_dir.join("postmaster.pid")));
        let text = read.await.ok().flatten().unwrap_or_default();
        text.lines().nth(STATUS).is_some_and(|status| status.trim() == "stopping")
    }

    /// The session that stays open, opened again if it ended.
    pub(crate) async fn monitor(&self, by: Instant) -> Result<Arc<Link>, SqlError> {
        self.monitor.link(&self.options, by).await
    }
}

/// The directory that a link leads to: a copy replaces that one, on its own disk, and not the link.
pub(crate) fn behind_link(dir: &Path) -> PathBuf {
    let Ok(target) = std::fs::read_link(dir) else { return dir.to_owned() };
    let target = durable::parent(dir).join(target);
    target.canonicalize().unwrap_or(target)
}

/// Opens what is not open. All are tried: one may be refused by a limit that the others do not meet.
pub(crate) async fn open_all(pg: &Postgres, by: Instant) -> Result<(), SqlError> {
    let mut outcome = pg.monitor(by).await.map(drop);
    for kept in [&pg.slots, &pg.checkpoints] {
        outcome = outcome.and(kept.link(&pg.options, by).await.map(drop));
    }
    for lane in [&pg.epoch, &pg.canary, &pg.probe] {
        let opened = lane.open(&pg.options, by).await;
        outcome = outcome.and(opened.map_err(|error| match error {
            CommitError::Sql(error) => error,
            _ => SqlError::TimedOut("open a session for the agent's commits"),
        }));
    }
    outcome
}

/// Closes the idle sessions if the server shuts down. A smart shutdown would wait for them for ever.
pub(crate) async fn close_all_if_stopping(pg: &Postgres) {
    if pg.is_stopping().await {
        close_all(pg);
    }
}

/// Closes the idle sessions.
pub(crate) fn close_all(pg: &Postgres) {
    [&pg.monitor, &pg.slots, &pg.checkpoints].into_iter().for_each(PersistentSession::close);
    [&pg.epoch, &pg.canary, &pg.probe].into_iter().for_each(Lane::close);
}

/// The failures of clones since the last complete one.
#[derive(Debug, Default)]
pub(crate) struct Setbacks {
    pub(crate) stall_count: u32,
    /// Attempts from the archive in a row that did not get beyond `furthest` bytes.
    pub(crate) futile_count: u32,
    pub(crate) furthest: u64,
}

/// What the files looked like at the last review, and what it found.
#[derive(Debug, Default)]
pub(crate) struct LastReview {
    pub(crate) files: Vec<Option<(i64, i64, u64)>>,
    pub(crate) found: Option<(Instant, Review)>,
    /// The server answered then: some things only it can tell.
    pub(crate) ran: bool,
}

/// Temporary slots, each with the session that has it: it ends with that.
#[derive(Default)]
pub(crate) struct Drafts(pub(crate) Mutex<BTreeMap<String, Draft>>);

pub(crate) struct Draft {
    pub(crate) link: Link,
    pub(crate) name: String,
    pub(crate) from: Lsn,
}
