//! The standbys' copies of a physical upgrade, which are made while clients write (R10).
//!
//! ```text
//! primary ──> builder's copy ──> standby's copy     both stop at one shutdown checkpoint
//!             pg_upgrade --link ──> bundle ──>      the standby links the files of its copy
//! ```
//! No link leads to the instance's own data, which stays for the way back.

use std::time::Duration;

use regent_core::cutover::{CutoverOrder, Staged};
use tokio::io::AsyncWriteExt;
use tokio::time::{Instant, sleep, timeout};

use super::build::gone;
use super::error::refused;
use super::place::Copy;
use super::sandbox::Reach;
use super::server::{DEMANDED, LOOK, Server, Settings};
use super::{Staging, bundle, dirs};
use crate::capability::{Progress, StageError};
use crate::orders::Source;
use crate::postgres::basebackup::layout;
use crate::postgres::basebackup::paths::{beside, failed};
use crate::postgres::config::host_files;
use crate::postgres::connection::link::{Link, get};
use crate::postgres::pgdata::{durable, pg_control, pg_rewind};
use crate::postgres::task;

const QUESTION: Duration = Duration::from_secs(30);
/// The wait for a standby to replay a position that its upstream has. Beyond it the standby lags.
const KEEPS_UP: Duration = Duration::from_secs(10);
const CHUNK_BYTES: usize = 2 << 20;
const STREAMS: &str = "FROM pg_stat_replication WHERE application_name = 'regent_staged'";

/// Waits until `count` copies have followed the promotion. The shutdown sends its checkpoint only to those.
pub(super) async fn with_streams(mut server: Server, count: u32) -> Server {
    if count > 0 {
        let have_all = format!(
            "(SELECT count(*) >= {count} {STREAMS} AND flush_lsn >= pg_current_wal_flush_lsn())"
        );
        let _ = timeout(KEEPS_UP, server.until(&have_all, &drop)).await;
    }
    server
}

impl Staging {
    /// Of the builder: its copy of the old version, which the standbys' copies are to follow.
    pub(super) async fn describe_unconverted(&mut self, port: u16) -> Result<Staged, StageError> {
        let end = self.server()?.psql.run("postgres", "SELECT pg_last_wal_replay_lsn()").await?;
        let end = end.parse().map_err(|_| refused(format!("{end:?} is not a valid LSN")))?;
        let (version, extensions) = (self.live.programs().version, self.extensions.clone());
        Ok(Staged { port, version, timeline: 0, end, extensions, is_archive_in_use: None })
    }

    /// Of the builder: waits until no copy has WAL left whose replay would lengthen the pause.
    pub(super) async fn await_prepared_copies(
        &mut self,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
        let (Some((_, count)), Some((_, server))) = (&mut self.followed, &mut self.staged) else {
            return Ok(());
        };
        progress("waiting for the standbys to prepare their copies".to_owned());
        let end = server.psql.run("postgres", "SELECT pg_last_wal_receive_lsn()").await?;
        let have_all = format!(
            "pg_last_wal_replay_lsn() >= '{end}' AND NOT EXISTS (SELECT {STREAMS} AND replay_lsn < '{end}')"
        );
        server.until(&have_all, progress).await?;
        let sql = format!("CHECKPOINT; SELECT count(*) {STREAMS}");
        *count = server.psql.run("postgres", &sql).await?.parse().unwrap_or(0);
        Ok(())
    }

    /// Of a standby: clones its own server, which spares the network. A standby that is down, delayed or
    /// behind could not follow the builder's copy from there, and one that differs would keep its difference.
    /// Returns whether the clone is done.
    pub(super) async fn clone_locally(
        &self,
        copy: &Copy,
        order: &CutoverOrder,
        progress: Progress<'_>,
    ) -> bool {
        let by = Instant::now() + KEEPS_UP;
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
                sleep(LOOK * 5).await;
            }
            copy.clone_own(progress).await
        };
        let Err(error) = clone.await else { return true };
        tracing::warn!(
            %error,
            "cannot prepare the upgrade from a local copy of this standby's data; the data will \
             be cloned from the instance that runs the upgrade instead"
        );
        false
    }

    /// Of a standby, in the pause: upgrades the prepared copy by links, or makes room for a clone.
    pub(super) async fn link_or_discard(
        &mut self,
        order: &CutoverOrder,
        source: &Source,
        progress: Progress<'_>,
    ) -> Result<(), StageError> {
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
        source: &Source,
        progress: Progress<'_>,
    ) -> Result<u64, StageError> {
        let (Copy { programs: former, .. }, mut server) = self.staged.take().ok_or_else(gone)?;
        let copy = self.copy_of(order, order.staged.version)?;
        let Copy { options, programs } = &copy;
        let stop = async {
            let has_all = "pg_last_wal_replay_lsn() >= pg_last_wal_receive_lsn()";
            server
                .within(QUESTION, has_all, "this standby's copy is behind in WAL replay", progress)
                .await?;
            server.stop().await
        };
        let ((), settings) = tokio::try_join!(stop, copy.download(source))?;
        let (dir, old) = (&options.data_dir, beside(&options.data_dir, ".old"));
        let stop = bundle::Stop::of(&pg_control::read(dir, &former).await?);
        dirs::rename(dir, &old)?;
        durable::make_dir(dir, programs.owner)?;
        copy.make_wal_dir()?;
        let (from, to, owner) = (old.clone(), dir.clone(), programs.owner);
        let unpacked = task::beside(move || {
            Ok::<_, crate::DiskError>(bundle::unpack(stop, (&from, &to), owner))
        })
        .await?;
        let bytes = unpacked.map_err(|error| refused(error.to_string()))?;
        dirs::remove(&beside(dir, bundle::PACKED))?;
        dirs::remove(&old)?;
        layout::tidy(options, owner)?;
        host_files::put_back(options, programs, dir).await?;
        pg_rewind::close_copy(options, programs)?;
        programs.sync(dir).await?;
        let server = copy
            .follow((&copy, source), (Reach::Upstream(source.port), settings), progress)
            .await?;
        self.staged = Some((copy, server));
        Ok(bytes)
    }
}

impl Copy {
    /// Fetches the builder's bundle. Returns the settings that its standby needs: the control file of the
    /// bundle has those of `pg_upgrade`.
    async fn download(&self, source: &Source) -> Result<Settings, StageError> {
        let (by, path) = (|| Instant::now() + QUESTION, bundle::file(&self.options.data_dir));
        let link = Link::reach(&self.options, source, QUESTION, by()).await?;
        durable::make_dir(durable::parent(&path), self.programs.owner)?;
        let mut file = tokio::fs::File::create(&path).await.map_err(failed("create", &path))?;
        for at in (0_u64..).step_by(CHUNK_BYTES) {
            let name = bundle::PUBLISHED;
            let sql = format!(
                "SELECT pg_read_binary_file('{name}', {at}, {CHUNK_BYTES}, false) AS bytes"
            );
            let row = link.row("read the new catalogs", &sql, by()).await?;
            let bytes = get::<&[u8]>(&row, "bytes")?;
            file.write_all(bytes).await.map_err(failed("write", &path))?;
            if bytes.len() < CHUNK_BYTES {
                break;
            }
        }
        file.flush().await.map_err(failed("write", &path))?;
        let columns =
            DEMANDED.map(|(key, _)| format!("current_setting('{key}') AS {key}")).join(", ");
        let row = link
            .row("read the upgraded copy's settings", &format!("SELECT {columns}"), by())
            .await?;
        DEMANDED.into_iter().map(|(key, _)| Ok((key, get(&row, key)?))).collect()
    }
}
