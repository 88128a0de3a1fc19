//! The staged copy of a cutover: a second cluster beside the data directory, which takes its place at the
//! end.
//!
//! | file | what it has |
//! |---|---|
//! | `check`, `build` | the stages of a cutover |
//! | `restore`, `upgrading` | the builder's steps for each goal |
//! | `prepared`, `bundle` | a standby's copy of a physical upgrade, and the new catalogs for it |
//! | `foresight` | the late failures of an upgrade that its plan can know |
//! | `equal` | the proof that an upgraded copy equals the old database |
//! | `remains` | what no copy has: logical slots, unlogged rows, prepared transactions |
//! | `recover`, `upgrade`, `logical` | the ways in which a copy comes to its data |
//! | `newest_commit` | the check that a restored copy is not later than its target |
//! | `publication` | what the logical way keeps in the primary's databases |
//! | `server`, `sandbox`, `feed` | the copy's server, its limits, and its way to the archive |
//! | `wait` | the bounds of each wait for that server |
//! | `subscriptions` | the service's own subscriptions |
//! | `dirs` | the exchange of the directories |
//! | `tally` | what was committed after a position |
//! | `trial` | the restore of a drill |
//! | `archive_clone` | the clone of one standby from the archive, which is no cutover |
//!
//! Nothing here may change the instance's own data directory before [`Staging::swap`]. The exceptions are of
//! a logical upgrade: the schema `regent_upgrade`, and the rights of the role that compares.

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
use super::programs::Programs;
use super::replication::protocol::ReplicationClient;
use crate::capability::KnownDifferences;
pub use crate::capability::ProgressCallback;
use crate::engine::ServerProcess;
use crate::facts::CopiedBytes;
use crate::orders::{MemberName, SourceServer, Upstream};
use error::refused;
use sandbox::NetworkAccess;
use server::{CommandLineSettings, Psql, StagedServer};
use staged_copy::StagedCopy;

pub use crate::capability::StageError;

pub use self::restore_drill::{RestoreDrillResult, RestoreDrillSpec};

/// A server has read its access rules within this time.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(10);

impl StagedCopy {
    async fn clone_from(
        &self,
        source: &SourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError> {
        // A cutover has no second attempt with more patience, and the source's checkpoint may take minutes.
        let copy_stall_timeout = self.options.copy_stall_timeout.max(Duration::from_secs(900));
        let options = PostgresOptions {
            bin_dir: Some(self.programs.bin.clone()),
            copy_stall_timeout,
            ..self.options.clone()
        };
        let (estimator, copy) =
            (progress_estimate::ProgressEstimator::begin(), Postgres::new(options)?);
        let tell = |CopiedBytes { bytes, total }| {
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

    /// Clones the instance's own server. The certificate does not name the loopback address.
    async fn clone_local_server(
        &self,
        progress: ProgressCallback<'_>,
    ) -> Result<(Self, SourceServer), StageError> {
        let source = SourceServer { host: "127.0.0.1".to_owned(), port: self.options.port };
        let options = PostgresOptions { tls: None, copy_compression: None, ..self.options.clone() };
        let plain = Self { options, programs: self.programs.clone() };
        plain.clone_from(&source, progress).await?;
        super::pgdata::start::write_lockout_config(&self.options, &self.programs)?;
        Ok((plain, source))
    }

    /// The settings of a stream under a name that no sync set has. Its slot ends with the stream.
    fn streaming_settings(&self, source: &SourceServer) -> CommandLineSettings {
        let me = MemberName::parse("regent_staged").expect("it is a name");
        let upstream = Upstream { host: source.host.clone(), port: source.port, me, slot: None };
        // A source that is busy with a copy must not end the stream, and with it the slot.
        let patient = managed::conninfo(&upstream, &self.options)
            + " tcp_user_timeout=60000 keepalives_count=60 options='-c wal_sender_timeout=60000'";
        CommandLineSettings::from([
            ("primary_conninfo", patient),
            ("wal_receiver_create_temp_slot", "on".into()),
        ])
    }

    /// Starts it as a standby, and waits for its stream. The stream has the certificates of `login`.
    async fn follow(
        &self,
        (login, source): (&Self, &SourceServer),
        (reach, mut settings): (NetworkAccess, CommandLineSettings),
        progress: ProgressCallback<'_>,
    ) -> Result<StagedServer, StageError> {
        // The WAL of a long clone takes long to replay, and the stream's own slot begins only after that.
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

/// What one agent does for cutovers. Its server ends when it is dropped.
pub struct Staging {
    live: Arc<Postgres>,
    postmaster: Arc<dyn ServerProcess>,
    me: InstanceName,
    staged: Option<(StagedCopy, StagedServer)>,
    logical_follower: Option<logical::UpgradeReplication>,
    tally: Option<tally::CommitTally>,
    /// Of a logical upgrade: the catalogs from which the copy began, and the rows that are left for the
    /// pause.
    initial_catalogs: Option<equal::DataFingerprint>,
    busy_rows: Vec<super::compare::BusyRows>,
    /// Notes of earlier steps for the report of the stop.
    notes: Vec<String>,
    extensions: Vec<String>,
    /// The cutover whose swap is still to come.
    pending_cutover: Option<CutoverOrder>,
    /// Of a physical upgrade, on the builder: the port at which the standbys' copies follow its copy, and how
    /// many did before the pause.
    downstream_copies: Option<(u16, u32)>,
    /// The same on a standby: `staged` is such a copy, and still of the old version.
    is_prepared: bool,
    differences: KnownDifferences,
    /// That of the server whose backup was restored.
    archive_timeout: Option<Duration>,
}

impl Staging {
    /// Of the instance `me`, whose own server `postmaster` signals.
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
            differences: KnownDifferences::default(),
            archive_timeout: None,
        }
    }

    /// Fails if the swap of this cutover would fail. [`Self::look`] asks again from here on.
    fn expect_swap(&mut self, order: &CutoverOrder) -> Result<(), StageError> {
        self.pending_cutover = Some(order.clone());
        Ok(dirs::can_swap(&self.live.options, order)?)
    }

    /// An empty copy with this host's settings.
    fn new_copy(&self, order: &CutoverOrder, version: u32) -> Result<StagedCopy, StageError> {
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

    /// The way to the instance's own server as its superuser. Only PostgreSQL's user of this host gets in,
    /// and that user owns the files anyway.
    async fn superuser_psql(&self) -> Result<Psql, StageError> {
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

    async fn set_superuser_access(&self, user: Option<String>) -> Result<(), StageError> {
        let change = move |options: &PostgresOptions, it: &Programs| {
            pg_hba::admit(options, SuperuserAccessPurpose::Upgrade, user.as_deref(), it.owner)
        };
        if self.live.modify_files(change).await? {
            // A server that does not run reads the rules when it starts.
            let _ = self.postmaster.reload().await;
        }
        Ok(())
    }

    /// Of the other instances: copies the builder's copy at `source`, and follows it.
    ///
    /// # Errors
    /// When this host lacks an extension, or cannot reach the builder.
    pub async fn copy(
        &mut self,
        order: &CutoverOrder,
        source: &SourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError> {
        self.expect_swap(order)?;
        let copy = self.new_copy(order, order.staged.version)?;
        let new = match order.goal {
            CutoverGoal::Upgrade { version, .. } => self.live.options.programs(version)?,
            _ => copy.programs.clone(),
        };
        StageError::fail_if_any(upgrade::missing_extensions(&new, &order.staged.extensions).await)?;
        self.is_prepared = new.version != copy.programs.version;
        if source.port != 0 {
            let is_cloned = self.is_prepared && self.clone_locally(&copy, order, progress).await;
            if !is_cloned && let Err(error) = copy.clone_from(source, progress).await {
                return Err(self.explain_clone_failure(order, error).await);
            }
            // The stream ends with the builder's old server. Each try for another one costs a process.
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

    /// Of the other instances: completes the copy, and stops its server (R4).
    ///
    /// # Errors
    /// As [`Self::copy`].
    pub async fn seal(
        &mut self,
        order: &CutoverOrder,
        source: &SourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), StageError> {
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

    /// Gives the copy this host's files again, if they have changed since it was made, as by `ALTER SYSTEM`.
    async fn refresh_config_files(&self) -> Result<(), StageError> {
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

    async fn stop_server(&mut self) -> Result<(), StageError> {
        let Some((copy, server)) = self.staged.take() else { return Ok(()) };
        server.stop().await?;
        Ok(crate::postgres::pgdata::start::remove_start_options(&copy.options)?)
    }

    /// Fails if a copy that waits for its next stage can no longer be used.
    ///
    /// # Errors
    /// Why not.
    pub async fn check_staged_copy(&mut self) -> Result<(), StageError> {
        if self.staged.is_some() {
            self.check_no_tablespaces()?;
        }
        if let Some(order) = &self.pending_cutover {
            dirs::can_swap(&self.live.options, order)?;
        }
        match (&mut self.staged, &self.logical_follower) {
            (Some((_, server)), Some(follower)) => follower.check_progress(server, &drop).await,
            // A restartpoint now shortens the stop in the pause. It does nothing without a new checkpoint.
            (Some((_, server)), None) if self.is_prepared => {
                let _ = server.psql.run("postgres", "CHECKPOINT").await;
                server.ensure_running()
            }
            (Some((_, server)), None) => server.ensure_running(),
            (None, _) => Ok(()),
        }
    }

    /// Exchanges the directories, while no server of the instance runs. Returns whether that was still to do.
    ///
    /// # Errors
    /// When a directory cannot be renamed; the same call goes on.
    pub async fn swap(&mut self, order: &CutoverOrder) -> Result<bool, StageError> {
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
    async fn discard(&mut self) -> Result<(), StageError> {
        self.staged = None;
        Ok(self.live.run_file_io(|options, it| dirs::remove_staged(options, it.owner)).await?)
    }

    /// Removes all that a cutover has left on this host, except kept data.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub async fn clean_up(&mut self) -> Result<(), StageError> {
        (self.logical_follower, self.tally, self.extensions, self.pending_cutover) =
            (None, None, Vec::new(), None);
        (self.initial_catalogs, self.busy_rows, self.notes) = (None, Vec::new(), Vec::new());
        (self.downstream_copies, self.is_prepared) = (None, false);
        self.discard().await?;
        self.set_superuser_access(None).await
    }

    /// Removes the slots and publications of a logical upgrade that was given up, from the running server.
    ///
    /// # Errors
    /// When the server does not answer.
    pub async fn unpublish(&mut self) -> Result<(), StageError> {
        (self.staged, self.logical_follower) = (None, None);
        if self.live.options.socket_dir.is_none() {
            return Ok(());
        }
        let removed = async { logical::remove(&self.superuser_psql().await?).await }.await;
        self.set_superuser_access(None).await.and(removed)
    }

    /// Removes the data that cutovers have kept.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub async fn discard_kept(&self) -> Result<(), StageError> {
        // The operator may need the space of the kept data in order to get the server running again.
        if let Err(error) = self.live.record_kept_timelines().await {
            tracing::warn!(
                %error,
                "cannot record the timelines of the data directory that was kept from before the \
                 restore or upgrade; deleting that directory anyway"
            );
        }
        let all = |options: &PostgresOptions, programs: &Programs| {
            let remove = |dir: &std::path::PathBuf| {
                layout::remove_sibling_cluster(options, dir, programs.owner)
            };
            dirs::retained_dirs(options)?.iter().try_for_each(remove)
        };
        Ok(self.live.run_file_io(all).await?)
    }
}
