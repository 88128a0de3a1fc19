//! Prepares the standbys' copies for a physical upgrade while clients are still writing, following
//! the standby file linking rule (R10).
//!
//! ```text
//! primary ──> builder's copy ──> standby's copy     both stop at one shutdown checkpoint
//!             pg_upgrade --link ──> bundle ──>      the standby links the files of its copy
//! ```
//!
//! The builder is the instance that runs `pg_upgrade`. No hard link points to an instance's own
//! data, which stays intact for a rollback.

use std::time::Duration;

use regent_core::cutover::{CutoverOrder, StagedCopyInfo};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};

use super::build::copy_missing_error;
use super::error::refused;
use super::sandbox::NetworkAccess;
use super::server::{CommandLineSettings, POLL_INTERVAL, STANDBY_MINIMUM_SETTINGS, StagedServer};
use super::staged_copy::StagedCopy;
use super::{Staging, bundle, dirs};
use crate::capability::{CutoverPhaseError, ProgressCallback};
use crate::orders::CopySourceServer;
use crate::postgres::basebackup::layout;
use crate::postgres::basebackup::paths::{io_error_at, sibling_path};
use crate::postgres::config::host_files;
use crate::postgres::connection::link::{SqlSession, get};
use crate::postgres::pgdata::{durable, pg_control, pg_rewind};
use crate::postgres::task;

const QUERY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time allowed for a standby to reach an LSN that its upstream has. After that it counts as
/// lagging.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 2 << 20;
const STAGED_STREAMS_SQL: &str =
    "FROM pg_stat_replication WHERE application_name = 'regent_staged'";

/// Waits until `count` standby copies have followed the promotion, because only those receive the
/// shutdown checkpoint.
pub(super) async fn wait_for_streams(mut server: StagedServer, count: u32) -> StagedServer {
    if count > 0 {
        let have_all = format!(
            "(SELECT count(*) >= {count} {STAGED_STREAMS_SQL} AND flush_lsn >= pg_current_wal_flush_lsn())"
        );
        let _ = timeout(CATCH_UP_TIMEOUT, server.wait_until(&have_all, &drop)).await;
    }
    server
}

impl Staging {
    /// On the builder, describes its copy that still has the old version, which the standbys'
    /// copies will follow.
    pub(super) async fn describe_unconverted(
        &mut self,
        port: u16,
    ) -> Result<StagedCopyInfo, CutoverPhaseError> {
        let end = self.server()?.psql.run("postgres", "SELECT pg_last_wal_replay_lsn()").await?;
        let end = end.parse().map_err(|_| refused(format!("{end:?} is not a valid LSN")))?;
        let (version, extensions) = (self.live.programs().version, self.extensions.clone());
        Ok(StagedCopyInfo { port, version, timeline: 0, end, extensions, is_archive_in_use: None })
    }

    /// On the builder, waits until no copy has unreplayed WAL that would lengthen the write pause.
    pub(super) async fn await_prepared_copies(
        &mut self,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        let (Some((_, count)), Some((_, server))) = (&mut self.downstream_copies, &mut self.staged)
        else {
            return Ok(());
        };
        progress("waiting for the standbys to prepare their copies".to_owned());
        let end = server.psql.run("postgres", "SELECT pg_last_wal_receive_lsn()").await?;
        let have_all = format!(
            "pg_last_wal_replay_lsn() >= '{end}' AND NOT EXISTS (SELECT {STAGED_STREAMS_SQL} \
             AND replay_lsn < '{end}')"
        );
        server.wait_until(&have_all, progress).await?;
        let sql = format!("CHECKPOINT; SELECT count(*) {STAGED_STREAMS_SQL}");
        *count = server.psql.run("postgres", &sql).await?.parse().unwrap_or(0);
        Ok(())
    }

    /// On a standby, clones its own server to save network traffic, and returns whether that
    /// succeeded. It is not done if the standby is down, delayed or behind, since the clone could
    /// not follow the builder's copy, or if its data is known to differ.
    pub(super) async fn clone_locally(
        &self,
        copy: &StagedCopy,
        order: &CutoverOrder,
        progress: ProgressCallback<'_>,
    ) -> bool {
        let by = Instant::now() + CATCH_UP_TIMEOUT;
        let sql = format!(
            "SELECT pg_last_wal_replay_lsn() >= '{}' AND current_setting('recovery_min_apply_delay') = '0'
             AND EXISTS (SELECT FROM pg_stat_wal_receiver WHERE status = 'streaming') AS is_near",
            order.staged.end
        );
        let clone = async {
            if self.differences.are_known {
                return Err(refused(
                    "`regent verify` has found that instances differ, so this \
                    standby's own data cannot be reused",
                ));
            }
            let link = self.live.monitor(by).await?;
            while !get(&link.row("wait for the standby's replay", &sql, by).await?, "is_near")? {
                if Instant::now() > by {
                    return Err(refused("the standby is behind"));
                }
                sleep(POLL_INTERVAL * 5).await;
            }
            copy.clone_local_server(progress).await
        };
        let Err(error) = clone.await else { return true };
        tracing::warn!(
            %error,
            "cannot prepare the upgrade from a local copy of this standby's data; the data will \
             be cloned from the instance that runs the upgrade instead"
        );
        false
    }

    /// On a standby during the write pause, upgrades the prepared copy with hard links. If that
    /// fails, discards the copy so that it is cloned instead.
    pub(super) async fn link_or_discard(
        &mut self,
        order: &CutoverOrder,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<(), CutoverPhaseError> {
        progress("linking the data files to the upgraded catalogs".to_owned());
        let note = match self.link(order, source, progress).await {
            Ok(bytes) => format!(
                "proof: the copy on {} stopped at the same shutdown checkpoint as the upgraded \
                 copy, and reuses {} MiB through hard links",
                self.me,
                bytes >> 20
            ),
            Err(error) => {
                let why = error.with_causes();
                tracing::warn!(
                    why,
                    "cannot reuse this standby's local copy of the data through hard links; \
                     cloning the upgraded data instead, which makes the write pause longer"
                );
                self.discard().await?;
                format!("{} had to be cloned in the pause of writes, prolonging it: {why}", self.me)
            }
        };
        self.notes.push(note);
        Ok(())
    }

    async fn link(
        &mut self,
        order: &CutoverOrder,
        source: &CopySourceServer,
        progress: ProgressCallback<'_>,
    ) -> Result<u64, CutoverPhaseError> {
        let (StagedCopy { programs: former, .. }, mut server) =
            self.staged.take().ok_or_else(copy_missing_error)?;
        let copy = self.new_copy(order, order.staged.version)?;
        let StagedCopy { options, programs } = &copy;
        let stop = async {
            let has_all = "pg_last_wal_replay_lsn() >= pg_last_wal_receive_lsn()";
            server
                .wait_with_timeout(
                    QUERY_TIMEOUT,
                    has_all,
                    "this standby's copy is behind in WAL replay",
                    progress,
                )
                .await?;
            server.stop().await
        };
        let ((), settings) = tokio::try_join!(stop, copy.download_bundle(source))?;
        let (dir, old) = (&options.data_dir, sibling_path(&options.data_dir, ".old"));
        let stop = bundle::FinalCheckpoint::of(&pg_control::read(dir, &former).await?);
        durable::rename(dir, &old)?;
        durable::make_dir(dir, programs.owner)?;
        copy.make_wal_dir()?;
        let (from, to, owner) = (old.clone(), dir.clone(), programs.owner);
        let unpacked = task::run_blocking(move || {
            Ok::<_, crate::DiskError>(bundle::unpack(stop, (&from, &to), owner))
        })
        .await?;
        let bytes = unpacked.map_err(|error| refused(error.to_string()))?;
        dirs::remove(&sibling_path(dir, bundle::BUNDLE_DIR_SUFFIX))?;
        dirs::remove(&old)?;
        layout::remove_unlinked_dirs(options, owner)?;
        host_files::restore_saved(options, programs, dir).await?;
        pg_rewind::finalize_copy(options, programs)?;
        programs.sync(dir).await?;
        let server = copy
            .follow((&copy, source), (NetworkAccess::Upstream(source.port), settings), progress)
            .await?;
        self.staged = Some((copy, server));
        Ok(bytes)
    }
}

impl StagedCopy {
    /// Downloads the builder's bundle of upgraded catalogs. Returns the minimum settings that a
    /// standby of the builder's copy needs, because the bundle's control file has only those of
    /// `pg_upgrade`.
    async fn download_bundle(
        &self,
        source: &CopySourceServer,
    ) -> Result<CommandLineSettings, CutoverPhaseError> {
        let (by, path) =
            (|| Instant::now() + QUERY_TIMEOUT, bundle::bundle_path(&self.options.data_dir));
        let link = SqlSession::connect_remote(&self.options, source, QUERY_TIMEOUT, by()).await?;
        durable::make_dir(durable::parent(&path), self.programs.owner)?;
        let mut file =
            tokio::fs::File::create(&path).await.map_err(io_error_at("create", &path))?;
        for at in (0_u64..).step_by(CHUNK_BYTES) {
            let name = bundle::PUBLISHED_PATH;
            let sql = format!(
                "SELECT pg_read_binary_file('{name}', {at}, {CHUNK_BYTES}, false) AS bytes"
            );
            let row = link.row("read the new catalogs", &sql, by()).await?;
            let bytes = get::<&[u8]>(&row, "bytes")?;
            file.write_all(bytes).await.map_err(io_error_at("write", &path))?;
            if bytes.len() < CHUNK_BYTES {
                break;
            }
        }
        file.flush().await.map_err(io_error_at("write", &path))?;
        let columns = STANDBY_MINIMUM_SETTINGS
            .map(|(key, _)| format!("current_setting('{key}') AS {key}"))
            .join(", ");
        let row = link
            .row("read the upgraded copy's settings", &format!("SELECT {columns}"), by())
            .await?;
        STANDBY_MINIMUM_SETTINGS.into_iter().map(|(key, _)| Ok((key, get(&row, key)?))).collect()
    }
}
