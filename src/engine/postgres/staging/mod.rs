//! Builds the staged copy for a cutover (a restore or a major upgrade): a second cluster next to
//! the data directory, which finally replaces it. One instance, the builder, creates the copy, and
//! the others clone it.
//!
//! | file | purpose |
//! |---|---|
//! | `check`, `build` | the phases of a cutover |
//! | `restore`, `upgrade_steps` | the builder's steps for a restore and for an upgrade |
//! | `prepared`, `bundle` | a standby's copy in a physical upgrade, and its new catalogs |
//! | `preflight` | detecting in advance what would make an upgrade fail |
//! | `equal` | verifying that an upgraded copy equals the old database |
//! | `remains` | what a copy loses: logical slots, unlogged rows, prepared transactions |
//! | `recover`, `upgrade`, `logical` | the methods by which a copy gets its data |
//! | `newest_commit` | checking that a restored copy has no commit after its target |
//! | `publication` | the objects that a logical upgrade creates on the primary |
//! | `server`, `sandbox`, `feed` | the copy's server, its isolation, and its access to archived WAL |
//! | `wait` | time limits for waiting on that server |
//! | `subscriptions` | the service's own subscriptions |
//! | `dirs` | swapping the directories |
//! | `tally` | listing the commits after an LSN |
//! | `restore_drill` | test restores for drills |
//! | `archive_clone` | cloning a standby from the archive, which is not a cutover |
//!
//! Nothing here may change the instance's own data directory before [`Staging::swap`], except that
//! a logical upgrade creates the schema `regent_upgrade` and grants privileges to the role that
//! compares the data.

mod archive_clone;
mod build;
mod bundle;
mod capability;
mod check;
mod dirs;
mod equal;
mod error;
mod feed;
mod logical;
mod newest_commit;
mod preflight;
mod prepared;
mod progress_estimate;
mod publication;
mod recover;
mod remains;
mod restore;
mod restore_drill;
mod retained_passwords;
mod rollback_check;
mod sandbox;
mod server;
mod staged_copy;
mod subscriptions;
mod tally;
mod upgrade;
mod upgrade_steps;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use regent_core::cutover::{CutoverGoal, CutoverOrder};
use regent_core::id::InstanceName;
use tokio::time::Instant;

use super::auth::pg_hba;
use super::basebackup::{layout, owned};
use super::config::{host_files, managed};
use super::connection::link::get;
use super::instance::Postgres;
use super::options::{PostgresOptions, SuperuserAccessPurpose};
use super::pgdata::durable;
use super::programs::PostgresPrograms;
use super::replication::protocol::ReplicationClient;
use crate::capability::KnownDataDifferences;
pub use crate::capability::ProgressCallback;
use crate::engine::ServerProcess;
use crate::facts::CloneByteProgress;
use crate::orders::{CopySourceServer, ReplicationName, Upstream};
use error::refused;
use sandbox::NetworkAccess;
use server::{CommandLineSettings, Psql, StagedServer};
use staged_copy::StagedCopy;

pub use crate::capability::CutoverPhaseError;

pub use self::restore_drill::{RestoreDrillResult, RestoreDrillSpec};

/// Time within which a server is expected to reload its access rules.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

impl StagedCopy {
    async fn clone_from(
        &self,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        // Allow a long stall, because a cutover is not retried and the source's checkpoint may take
        // minutes.
        let copy_stall_timeout = self.options.copy_stall_timeout.max(Duration::from_secs(900));
        let options = PostgresOptions {
            bin_dir: Some(self.programs.bin.clone()),
            copy_stall_timeout,
            ..self.options.clone()
        };
        let (estimator, copy) =
            (progress_estimate::ProgressEstimator::begin(), Postgres::new(options)?);
        let tell = |CloneByteProgress { bytes, total }| {
            progress(format!("copying: {}", estimator.update(bytes, total)))
        };
        let mut work = std::pin::pin!(copy.clone_from(source, false, &tell));
        loop {
            match tokio::time::timeout(progress_estimate::STALLED_AFTER, &mut work).await {
                Ok(done) => return Ok(done.map(drop)?),
                Err(_) => progress(format!("copying: {}", estimator.describe(Instant::now()))),
            }
        }
    }

    /// Clones the instance's own server over loopback. TLS is off, because the server's certificate
    /// does not cover that address.
    async fn clone_local_server(
        &self,
        progress: ProgressCallback<'_>,
    ) -> Result<(Self, CopySourceServer), CutoverPhaseError> {
        let source = CopySourceServer { host: "127.0.0.1".to_owned(), port: self.options.port };
        let options = PostgresOptions { tls: None, copy_compression: None, ..self.options.clone() };
        let plain = Self { options, programs: self.programs.clone() };
        plain.clone_from(&source, progress).await?;
        super::pgdata::start::write_lockout_config(&self.options, &self.programs)?;
        Ok((plain, source))
    }

    /// Returns the settings for streaming from `source` with a temporary slot, under a name that is
    /// never a synchronous standby.
    fn streaming_settings(&self, source: &CopySourceServer) -> CommandLineSettings {
        let me = ReplicationName::parse("regent_staged").expect("it is a name");
        let upstream = Upstream { host: source.host.clone(), port: source.port, me, slot: None };
        // Use long timeouts, so that a source busy with a clone does not end the stream and with it
        // the temporary slot.
        let patient = managed::conninfo(&upstream, &self.options)
            + " tcp_user_timeout=60000 keepalives_count=60 options='-c wal_sender_timeout=60000'";
        CommandLineSettings::from([
            ("primary_conninfo", patient),
            ("wal_receiver_create_temp_slot", "on".into()),
        ])
    }

    /// Starts the copy as a standby of `source` and waits until it streams, using the TLS settings
    /// of `login`.
    async fn follow(
        &self,
        (login, source): (&Self, &CopySourceServer),
        (reach, mut settings): (NetworkAccess, CommandLineSettings),
        progress: ProgressCallback<'_>,
    ) -> Result<StagedServer, CutoverPhaseError> {
        // Retain WAL with a temporary slot. After a long clone the replay takes a while, and the
        // stream's own slot is created only afterwards.
        let hold = async {
            let mut session = ReplicationClient::open(&login.options, source).await.ok()?;
            let name = format!("regent_staged_{:08x}", rand::random::<u32>());
            let command = format!("CREATE_REPLICATION_SLOT {name} TEMPORARY PHYSICAL RESERVE_WAL");
            session.command(&command).await.ok().map(|_| session)
        };
        let hold = tokio::time::timeout(RELOAD_TIMEOUT, hold).await;
        settings.extend(login.streaming_settings(source));
        let mut server =
            StagedServer::start(&self.options, &self.programs, reach, settings).await?;
        server
            .wait_until(
                "EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming')",
                progress,
            )
            .await?;
        if let Ok(Some(session)) = hold {
            session.close().await;
        }
        Ok(server)
    }
}

/// One agent's state and operations for restores and upgrades. Dropping it stops the staged copy's
/// server.
pub struct Staging {
    live: Arc<Postgres>,
    postmaster: Arc<dyn ServerProcess>,
    me: InstanceName,
    staged: Option<(StagedCopy, StagedServer)>,
    logical_follower: Option<logical::UpgradeReplication>,
    tally: Option<tally::CommitTally>,
    /// In a logical upgrade, a record of the catalogs from which the copy started. `busy_rows`
    /// holds the rows that are compared during the write pause.
    initial_catalogs: Option<equal::DataFingerprint>,
    busy_rows: Vec<super::compare::BusyRows>,
    /// Notes from earlier steps, which are reported when the service stops for the cutover.
    notes: Vec<String>,
    extensions: Vec<String>,
    /// The cutover whose directory swap has not happened yet, if any.
    pending_cutover: Option<CutoverOrder>,
    /// On the builder of a physical upgrade, the port on which the standbys' copies stream from its
    /// copy, and how many did so before the write pause.
    downstream_copies: Option<(u16, u32)>,
    /// True on a standby in a physical upgrade while `staged` follows the builder's copy and still
    /// has the old version.
    is_prepared: bool,
    differences: KnownDataDifferences,
    /// The `archive_timeout` of the server whose backup was restored.
    archive_timeout: Option<Duration>,
}

impl Staging {
    /// Creates the staging state for instance `me`. `postmaster` sends signals to the instance's
    /// own server.
    pub fn new(live: Arc<Postgres>, postmaster: Arc<dyn ServerProcess>, me: InstanceName) -> Self {
        Self {
            live,
            postmaster,
            me,
            staged: None,
            logical_follower: None,
            tally: None,
            initial_catalogs: None,
            busy_rows: Vec::new(),
            notes: Vec::new(),
            extensions: Vec::new(),
            pending_cutover: None,
            downstream_copies: None,
            is_prepared: false,
            differences: KnownDataDifferences::default(),
            archive_timeout: None,
        }
    }

    /// Fails if this cutover's swap would fail, and remembers the cutover so that
    /// [`Self::check_staged_copy`] repeats the check.
    fn expect_swap(&mut self, order: &CutoverOrder) -> Result<(), CutoverPhaseError> {
        self.pending_cutover = Some(order.clone());
        Ok(dirs::can_swap(&self.live.options, order)?)
    }

    /// Reserves the directory for an empty staged copy with this host's settings.
    fn new_copy(
        &self,
        order: &CutoverOrder,
        version: u32,
    ) -> Result<StagedCopy, CutoverPhaseError> {
        let (live, programs) = (&self.live.options, self.live.options.programs(version)?);
        let options = PostgresOptions {
            data_dir: dirs::staged_dir(live, order.id),
            state_dir: dirs::staged_state_dir(live),
            wal_dir: host_files::wal_link_target(live)?.or_else(|| live.wal_dir.clone()),
            shared: Arc::default(),
            ..PostgresOptions::clone(live)
        };
        owned::claim(live, &options.data_dir, programs.owner)?;
        host_files::copy_for_staging(live, &options, programs.owner)?;
        Ok(StagedCopy { options, programs })
    }

    /// Enables superuser access to the instance's own server, and returns a `psql` handle for it.
    /// Only PostgreSQL's local OS user is admitted, who owns the files anyway.
    async fn superuser_psql(&self) -> Result<Psql, CutoverPhaseError> {
        let (options, by) = (&self.live.options, Instant::now() + RELOAD_TIMEOUT);
        let missing = || {
            refused(
                "an upgrade by logical replication needs postgres.socket_dir: set it, or use \
                 --way physical",
            )
        };
        let socket_dir = options.socket_dir.clone().ok_or_else(missing)?;
        let sql = "SELECT rolname::text AS name FROM pg_roles WHERE oid = 10";
        let row = self.live.monitor(by).await?.row("ask for the superuser", sql, by).await?;
        let user: String = get(&row, "name")?;
        self.set_superuser_access(Some(user.clone())).await?;
        let psql =
            Psql { programs: self.live.programs().clone(), socket_dir, port: options.port, user };
        loop {
            match psql.run("postgres", "").await {
                Err(_) if Instant::now() < by => tokio::time::sleep(server::POLL_INTERVAL).await,
                other => return other.map(|_| psql),
            }
        }
    }

    async fn set_superuser_access(&self, user: Option<String>) -> Result<(), CutoverPhaseError> {
        let change = move |options: &PostgresOptions, it: &PostgresPrograms| {
            pg_hba::admit(options, SuperuserAccessPurpose::Upgrade, user.as_deref(), it.owner)
        };
        if self.live.modify_files(change).await? {
            // A failure is harmless, because a stopped server reads the rules when it starts.
            let _ = self.postmaster.reload().await;
        }
        Ok(())
    }

    /// On an instance other than the builder, clones the builder's staged copy at `source` and
    /// streams from it.
    ///
    /// # Errors
    /// Fails if this host lacks an extension or cannot reach the builder.
    pub async fn copy(
        &mut self,
        order: &CutoverOrder,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        self.expect_swap(order)?;
        let copy = self.new_copy(order, order.staged.version)?;
        let new = match order.goal {
            CutoverGoal::Upgrade { version, .. } => self.live.options.programs(version)?,
            _ => copy.programs.clone(),
        };
        CutoverPhaseError::fail_if_any(
            upgrade::missing_extensions(&new, &order.staged.extensions).await,
        )?;
        self.is_prepared = new.version != copy.programs.version;
        if source.port != 0 {
            let is_cloned = self.is_prepared && self.clone_locally(&copy, order, progress).await;
            if !is_cloned && let Err(error) = copy.clone_from(source, progress).await {
                return Err(self.explain_clone_failure(order, error).await);
            }
            // Retry less often, because the stream ends when the builder's old server stops and
            // each reconnect costs a process.
            let patience =
                self.is_prepared.then(|| ("wal_retrieve_retry_interval", "500".to_owned()));
            let plain =
                (NetworkAccess::Upstream(source.port), CommandLineSettings::from_iter(patience));
            let mut server = copy.follow((&copy, source), plain, progress).await?;
            progress(
                "replaying the WAL that the staged copy's source has written in the meantime"
                    .to_owned(),
            );
            let is_near = "pg_last_wal_receive_lsn() - pg_last_wal_replay_lsn() < 1048576";
            server.wait_until(is_near, progress).await?;
            self.staged = Some((copy, server));
        }
        Ok(())
    }

    /// On an instance other than the builder, completes the staged copy and stops its server, as
    /// the final data swap (R4) requires.
    ///
    /// # Errors
    /// Fails if this host lacks an extension, or cannot get the remaining WAL from the builder.
    pub async fn seal(
        &mut self,
        order: &CutoverOrder,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        self.expect_swap(order)?;
        if order.goal == CutoverGoal::Back {
            let kept = dirs::incoming_dir(&self.live.options, order);
            return Ok(durable::make_dir(&kept, self.live.programs().owner)?);
        }
        if std::mem::take(&mut self.is_prepared) {
            self.link_or_discard(order, source, progress).await?;
        }
        if self.staged.is_none() {
            self.copy(order, source, progress).await?;
        }
        let has_all = format!("pg_last_wal_replay_lsn() >= '{}'", order.staged.end);
        let late =
            "this instance's copy did not receive the last WAL from its source within a minute";
        self.server()?.wait_with_timeout(Duration::from_secs(60), &has_all, late, progress).await?;
        self.refresh_config_files().await?;
        self.stop_server().await
    }

    /// Copies this host's configuration files into the staged copy again if they have changed, for
    /// example by `ALTER SYSTEM`.
    async fn refresh_config_files(&self) -> Result<(), CutoverPhaseError> {
        let Some((StagedCopy { options, programs }, _)) = &self.staged else { return Ok(()) };
        if !host_files::has_changed_since_staging(&self.live.options, options)? {
            return Ok(());
        }
        host_files::copy_for_staging(&self.live.options, options, programs.owner)?;
        host_files::carry_over(options, programs, &options.data_dir).await?.map_err(|why| {
            refused(format!(
                "PostgreSQL {} rejects this host's new settings: {why}",
                programs.version
            ))
        })
    }

    async fn stop_server(&mut self) -> Result<(), CutoverPhaseError> {
        let Some((copy, server)) = self.staged.take() else { return Ok(()) };
        server.stop().await?;
        Ok(crate::postgres::pgdata::start::remove_start_options(&copy.options)?)
    }

    /// Checks that a staged copy that is waiting for its next phase is still usable.
    ///
    /// # Errors
    /// Returns the reason why the copy can no longer be used.
    pub async fn check_staged_copy(&mut self) -> Result<(), CutoverPhaseError> {
        if self.staged.is_some() {
            self.check_no_tablespaces()?;
        }
        if let Some(order) = &self.pending_cutover {
            dirs::can_swap(&self.live.options, order)?;
        }
        match (&mut self.staged, &self.logical_follower) {
            (Some((_, server)), Some(follower)) => follower.check_progress(server, &drop).await,
            // A restartpoint now shortens the shutdown during the write pause. It does nothing
            // without a new checkpoint.
            (Some((_, server)), None) if self.is_prepared => {
                let _ = server.psql.run("postgres", "CHECKPOINT").await;
                server.ensure_running()
            }
            (Some((_, server)), None) => server.ensure_running(),
            (None, _) => Ok(()),
        }
    }

    /// Swaps the staged copy with the data directory. The instance's server must be stopped.
    /// Returns false if the swap was already done.
    ///
    /// # Errors
    /// Fails if a directory cannot be renamed. Calling it again resumes the swap.
    pub async fn swap(&mut self, order: &CutoverOrder) -> Result<bool, CutoverPhaseError> {
        self.pending_cutover = None;
        if let Err(error) = self.stop_server().await {
            tracing::warn!(
                %error,
                "cannot cleanly shut down the copy of the database that a restore or upgrade \
                 prepared; the copy will run crash recovery when it starts"
            );
        }
        let order = order.clone();
        Ok(self
            .live
            .modify_files(move |options, programs| dirs::swap(options, &order, programs.owner))
            .await?)
    }

    /// Removes the staged copy.
    async fn discard(&mut self) -> Result<(), CutoverPhaseError> {
        self.staged = None;
        Ok(self.live.run_file_io(|options, it| dirs::remove_staged(options, it.owner)).await?)
    }

    /// Removes everything that a cutover left on this host, except the retained previous data.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub async fn clean_up(&mut self) -> Result<(), CutoverPhaseError> {
        (self.logical_follower, self.tally, self.extensions, self.pending_cutover) =
            (None, None, Vec::new(), None);
        (self.initial_catalogs, self.busy_rows, self.notes) = (None, Vec::new(), Vec::new());
        (self.downstream_copies, self.is_prepared) = (None, false);
        self.discard().await?;
        self.set_superuser_access(None).await
    }

    /// Removes the slots and publications of an aborted logical upgrade from the running server.
    ///
    /// # Errors
    /// Fails if the server does not respond.
    pub async fn unpublish(&mut self) -> Result<(), CutoverPhaseError> {
        (self.staged, self.logical_follower) = (None, None);
        if self.live.options.socket_dir.is_none() {
            return Ok(());
        }
        let removed = async { logical::remove(&self.superuser_psql().await?).await }.await;
        self.set_superuser_access(None).await.and(removed)
    }

    /// Deletes the previous data directories that restores and upgrades have retained.
    ///
    /// # Errors
    /// Fails if a file cannot be removed.
    pub async fn discard_kept(&self) -> Result<(), CutoverPhaseError> {
        // The operator may need the space of the kept data in order to get the server running again.
        if let Err(error) = self.live.record_kept_timelines().await {
            tracing::warn!(
                %error,
                "cannot record the timelines of the data directory that was kept from before the \
                 restore or upgrade; deleting that directory anyway"
            );
        }
        let all = |options: &PostgresOptions, programs: &PostgresPrograms| {
            let remove = |dir: &std::path::PathBuf| {
                layout::remove_sibling_cluster(options, dir, programs.owner)
            };
            dirs::retained_dirs(options)?.iter().try_for_each(remove)
        };
        Ok(self.live.run_file_io(all).await?)
    }
}
