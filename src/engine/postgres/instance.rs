//! Defines `Postgres`, which holds an instance's options, programs, persistent sessions and cached
//! state.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use regent_core::role::Lsn;
use regent_core::role::observe::{DiscardedCommits, TimelineForkPoint};
use regent_core::time::WallMs;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use super::auth::adopted_rules;
use super::auth::refusals::LoginRefusals;
use super::clients::synchronous_commit::CommitLevelProbe;
use super::config::declared_file;
use super::config::reload_proof::ReloadedFiles;
use super::connection::link::{SessionPurpose, SqlSession};
use super::connection::persistent::PersistentSession;
use super::names::{AGENT_ROLE, REPLICATION_ROLE};
use super::options::PostgresOptions;
use super::pgdata::{durable, pg_control};
use super::programs::PostgresPrograms;
use super::replication::canary::CommitSession;
use super::replication::leftover_slots::SlotSightings;
use super::task;
use crate::checks::ConfigReview;
use crate::error::{DiskError, SqlError, SyncCommitError};

/// The agent's handle on one PostgreSQL instance.
pub struct Postgres {
    pub(crate) options: Arc<PostgresOptions>,
    pub(crate) programs: PostgresPrograms,
    /// The programs for the major version of the first clone's source, if that differs from the
    /// version of `programs`.
    pub(crate) source_programs: OnceLock<PostgresPrograms>,
    /// Held by every operation that changes the data directory until it has finished, even if its
    /// caller was cancelled.
    pub(crate) data_dir_lock: Arc<Mutex<()>>,
    pub(crate) monitor: PersistentSession,
    /// Session for managing slots. It uses the replication role, because the agent's role may not
    /// create slots.
    pub(crate) slots: PersistentSession,
    pub(crate) temporary_slots: TemporarySlots,
    /// On version 16, the copies of logical slots that were not ahead of the primary's slots when
    /// they were last synchronized.
    pub(crate) verified_slot_copies: parking_lot::Mutex<BTreeSet<String>>,
    pub(crate) slot_sightings: parking_lot::Mutex<SlotSightings>,
    pub(crate) checkpoints: PersistentSession,
    pub(crate) canary: CommitSession,
    pub(crate) epoch: CommitSession,
    pub(crate) probe: CommitSession,
    pub(crate) early_logins: super::replication::early_logins::EarlyLogins,
    /// Cached state for inspecting the server's processes.
    pub(crate) process_inspector: Mutex<Option<CommitLevelProbe>>,
    pub(crate) last_review: Mutex<LastReview>,
    pub(crate) refusals: LoginRefusals,
    /// Free bytes on the data disk, and when they were measured.
    pub(crate) cached_free_bytes: parking_lot::Mutex<Option<(u64, Instant)>>,
    /// The inode and change time of the server binary, with its version.
    pub(crate) installed: parking_lot::Mutex<Option<((u64, i64), String)>>,
    /// Set when a standby was asked to reload `synchronous_standby_names` for its promotion, until
    /// that reload is verified.
    pub(crate) unverified_names_reload: Mutex<Option<ReloadedFiles>>,
    /// The discarded transactions that the last rewind counted, and when it counted them.
    pub(crate) discarded: parking_lot::Mutex<Option<(DiscardedCommits, Instant)>>,
    /// See [`crate::RebuildOperations::ended_at_fork`].
    pub(crate) ended_at_fork: parking_lot::Mutex<Option<TimelineForkPoint>>,
    pub(crate) clone_failures: parking_lot::Mutex<CloneFailures>,
    /// Caches the time of the newest commit in each archived segment that precedes a gap, by system
    /// identifier and file name.
    pub(super) last_commits: Mutex<BTreeMap<(u64, String), Option<WallMs>>>,
}

impl Postgres {
    /// Creates the instance, and finds the PostgreSQL programs that match its data directory.
    ///
    /// # Errors
    /// Identifies what is missing, and where it was searched for.
    pub fn new(options: PostgresOptions) -> Result<Self, DiskError> {
        // The adopted rules belong to one data directory, so they are not shared with the instance
        // from which these options may have been cloned.
        let (data_dir, adopted_hba) = (resolve_symlink(&options.data_dir), Default::default());
        let options = PostgresOptions { data_dir, adopted_hba, ..options };
        adopted_rules::load(&options)?;
        declared_file::load(&options)?;
        options.load_borrowed_login()?;
        let data_version = pg_control::data_version(&options.data_dir)?;
        let programs =
            data_version.map_or_else(|| options.any_programs(), |it| options.programs(it))?;
        Ok(Self {
            options: Arc::new(options),
            programs,
            source_programs: OnceLock::new(),
            data_dir_lock: Arc::default(),
            early_logins: Default::default(),
            monitor: PersistentSession::new(AGENT_ROLE, SessionPurpose::Facts),
            slots: PersistentSession::new(REPLICATION_ROLE, SessionPurpose::Facts),
            temporary_slots: TemporarySlots::default(),
            verified_slot_copies: parking_lot::Mutex::default(),
            slot_sightings: parking_lot::Mutex::default(),
            checkpoints: PersistentSession::new(AGENT_ROLE, SessionPurpose::Commits),
            canary: CommitSession::default(),
            epoch: CommitSession::default(),
            probe: CommitSession::default(),
            process_inspector: Mutex::default(),
            last_review: Mutex::default(),
            refusals: LoginRefusals::default(),
            cached_free_bytes: parking_lot::Mutex::default(),
            installed: parking_lot::Mutex::default(),
            unverified_names_reload: Mutex::default(),
            discarded: parking_lot::Mutex::default(),
            ended_at_fork: parking_lot::Mutex::default(),
            clone_failures: parking_lot::Mutex::default(),
            last_commits: Mutex::default(),
        })
    }

    /// The programs in use.
    pub fn programs(&self) -> &PostgresPrograms {
        self.source_programs.get().unwrap_or(&self.programs)
    }

    /// Switches to the programs of the clone source's major version. A host with several versions
    /// and no data may initially have chosen a different one.
    pub(crate) fn use_version(&self, source_version: u32) -> Result<(), DiskError> {
        if self.programs().version != source_version {
            let found = self.options.programs(source_version)?;
            tracing::info!(
                version = source_version,
                "switching to the PostgreSQL binaries that match the major version of the server \
                 being cloned"
            );
            found.untested_version_warning().inspect(|warning| tracing::warn!("{warning}"));
            let _ = self.source_programs.set(found);
        }
        Ok(())
    }

    /// Acquires the lock for changing the data directory. A cancelled operation may still be
    /// running in a thread or a program, and holds the lock until it ends. Otherwise it could
    /// overwrite the work of the next operation.
    pub(crate) async fn lock_data_dir(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.data_dir_lock).lock_owned().await
    }

    /// Runs blocking work that modifies files, while holding the data directory lock.
    pub(crate) async fn modify_files<T: Send + 'static>(
        &self,
        work: impl FnOnce(&PostgresOptions, &PostgresPrograms) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let turn = self.lock_data_dir().await;
        self.run_file_io(move |options, programs| {
            let _turn = turn;
            work(options, programs)
        })
        .await
    }

    /// Runs file I/O on a blocking thread, so that a hung disk cannot stall the agent.
    pub(crate) async fn run_file_io<T: Send + 'static>(
        &self,
        work: impl FnOnce(&PostgresOptions, &PostgresPrograms) -> Result<T, DiskError> + Send + 'static,
    ) -> Result<T, DiskError> {
        let (options, programs) = (Arc::clone(&self.options), self.programs().clone());
        task::run_blocking(move || work(&options, &programs)).await
    }

    /// See [`crate::HealthProbes::is_stopping`].
    pub async fn is_stopping(&self) -> bool {
        /// The line of `postmaster.pid` with the server's status.
        const STATUS_LINE: usize = 7;
        let read =
            self.run_file_io(|options, _| durable::read(&options.data_dir.join("postmaster.pid")));
        let text = read.await.ok().flatten().unwrap_or_default();
        text.lines().nth(STATUS_LINE).is_some_and(|status| status.trim() == "stopping")
    }

    /// Returns the persistent monitoring session, and reconnects it if necessary.
    pub(crate) async fn monitor(&self, by: Instant) -> Result<Arc<SqlSession>, SqlError> {
        self.monitor.link(&self.options, by).await
    }
}

/// Resolves `dir` if it is a symlink, so that a clone replaces the target directory on its own disk
/// instead of the link.
pub(crate) fn resolve_symlink(dir: &Path) -> PathBuf {
    let Ok(target) = std::fs::read_link(dir) else { return dir.to_owned() };
    let target = durable::parent(dir).join(target);
    target.canonicalize().unwrap_or(target)
}

/// Opens every persistent session that is closed. It continues after a failure, because a
/// connection limit may affect only some of them.
pub(crate) async fn open_all(pg: &Postgres, by: Instant) -> Result<(), SqlError> {
    let mut outcome = pg.monitor(by).await.map(drop);
    for kept in [&pg.slots, &pg.checkpoints] {
        outcome = outcome.and(kept.link(&pg.options, by).await.map(drop));
    }
    for session in [&pg.epoch, &pg.canary, &pg.probe] {
        let opened = session.open(&pg.options, by).await;
        outcome = outcome.and(opened.map_err(|error| match error {
            SyncCommitError::Sql(error) => error,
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
    [&pg.epoch, &pg.canary, &pg.probe].into_iter().for_each(CommitSession::close);
}

/// The failed clone attempts since the last successful clone.
#[derive(Debug, Default)]
pub(crate) struct CloneFailures {
    pub(crate) stall_count: u32,
    /// Number of consecutive attempts from the archive that did not get beyond `furthest` bytes.
    pub(crate) no_progress_count: u32,
    pub(crate) furthest: u64,
}

/// The cached result of the last configuration review, with the state of the files at that time.
#[derive(Debug, Default)]
pub(crate) struct LastReview {
    pub(crate) files: Vec<Option<(i64, i64, u64)>>,
    pub(crate) found: Option<(Instant, ConfigReview)>,
    /// True if the server responded during the review. Some problems can be found only on a running
    /// server.
    pub(crate) server_responded: bool,
}

/// Temporary replication slots, each with the session that owns it. A slot disappears when its
/// session ends.
#[derive(Default)]
pub(crate) struct TemporarySlots(pub(crate) Mutex<BTreeMap<String, TemporarySlot>>);

pub(crate) struct TemporarySlot {
    pub(crate) link: SqlSession,
    pub(crate) name: String,
    pub(crate) plugin: String,
    pub(crate) database: String,
    pub(crate) from: Lsn,
}
