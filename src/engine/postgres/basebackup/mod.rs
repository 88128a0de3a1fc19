//! Clones a whole PostgreSQL cluster, and replaces the data directory only when the clone is
//! complete.
//!
//! | module | purpose |
//! |---|---|
//! | `origin` | measures the source's size and lists its tablespaces |
//! | `layout` | chooses the clone's directories, and removes unused ones |
//! | `owned` | tracks which directories and files Regent may remove |
//! | `swap` | replaces the data directory with the clone |
//! | `freshness` | the primary's checkpoint that a clone from another source must contain |
//! | `watch` | reports progress, detects stalls and limits the copy rate |
//! | `writeback` | flushes the clone to disk gradually |
//! | `removal` | deletes old files gradually |
//!
//! The old directory is untouched until the swap, so an interrupted clone costs only time. It is
//! kept afterwards if it may have data that the source lacks, unless the clone had to be built
//! inside it. [`regent_core::agent::clone_space`] decides when it must be deleted first because the
//! disk cannot hold both.

pub(super) mod freshness;
pub(super) mod layout;
pub(super) mod origin;
pub(super) mod owned;
pub(super) mod paths;
mod removal;
pub(super) mod swap;
pub(super) mod watch;
pub(super) mod writeback;

use std::ffi::{OsStr, OsString};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use regent_core::agent::clone_space::{CloneDiskUsage, CloneFit, check_clone_fit};
use regent_core::role::Lsn;
use tokio::time::Instant;

use super::config::primary_files::PrimaryFiles;
use super::config::{host_files, managed, quoting};
use super::connection::link::SqlSession;
use super::instance::Postgres;
use super::options::{BaseBackupCompression, PostgresOptions};
use super::pgdata::{durable, marker, pg_control, pg_rewind};
use crate::capability::CloneRequest;
use crate::error::{DiskError, RebuildError, SqlError};
use crate::facts::{CloneByteProgress, DataGenerationId, PeerPrimaryTimeline, TimelineHistoryFile};
use crate::orders::CopySourceServer;
use freshness::CloneCheckpoint;
use layout::CloneLayout;
use origin::{CloneSourceInfo, list_tablespaces};
use paths::{bytes_below, io_error_at, is_non_data_entry};

/// Time after which a clone is considered hung. It is long because copying terabytes takes hours.
const CLONE_TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Free space that a clone needs beyond its files, for WAL written meanwhile and for file system
/// overhead.
const SPARE_BYTES: u64 = 64 << 20;
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the device id and the free bytes of the file system that holds `path`, or its nearest
/// existing ancestor.
pub(super) fn device_and_free_bytes(path: &Path) -> Result<(u64, u64), DiskError> {
    let there = path.ancestors().find(|it| it.is_dir()).unwrap_or(Path::new("/"));
    let meta = fs::metadata(there).map_err(io_error_at("inspect", there))?;
    let stat = rustix::fs::statvfs(there)
        .map_err(|error| io_error_at("inspect the file system of", there)(error.into()))?;
    Ok((meta.dev(), stat.f_bavail.saturating_mul(stat.f_frsize)))
}

/// Checks that each disk has enough free space for its part of the clone. Deletes the outdated data
/// if that is necessary and allowed.
fn ensure_free_space(
    options: &PostgresOptions,
    layout: &CloneLayout,
    origin: &CloneSourceInfo,
    (discard, reuses): (bool, bool),
    owner: durable::FileOwner,
) -> Result<(), RebuildError> {
    let spaces = layout.tablespaces.iter().zip(&origin.tablespaces);
    let mut parts = vec![(&layout.staging_dir, 0)];
    parts.push((layout.wal.as_ref().unwrap_or(&layout.staging_dir), 0));
    parts.extend(spaces.map(|((_, here), space)| (here, space.bytes)));
    for removed in [false, true] {
        // The source's WAL grows while this standby is down. Once the old data is deleted, leave
        // the WAL out of the estimate, so that a clone whose files fit is not refused.
        let is_bare = marker::interrupted(options)?.is_some_and(|it| it == "clone");
        let (spare, wal) = if is_bare { (0, 0) } else { (SPARE_BYTES, origin.wal_bytes) };
        parts[0].1 = origin.base_bytes.saturating_sub(bytes_below(&layout.staging_dir)) + spare;
        parts[1].1 = wal;
        let mut disks: Vec<(u64, CloneDiskUsage, &PathBuf)> = Vec::new();
        for (path, needs) in &parts {
            let (device, free_bytes) = device_and_free_bytes(path)?;
            match disks.iter_mut().find(|(of, ..)| *of == device) {
                Some((_, disk, _)) => disk.needed_bytes += needs,
                None => disks.push((
                    device,
                    CloneDiskUsage { needed_bytes: *needs, free_bytes, old_copy_bytes: 0 },
                    path,
                )),
            }
        }
        let (home, _) = device_and_free_bytes(&options.data_dir)?;
        if !removed && disks.iter().any(|(_, disk, _)| disk.needed_bytes > disk.free_bytes) {
            let kept = owned::recorded_dirs(options, owned::OLD_DATA_INFIX)?
                .into_iter()
                .map(|dir| bytes_below(&dir));
            let stays = [paths::CUTOVERS_SUBDIR, paths::CLONE_SUBDIR]
                .map(|it| bytes_below(&options.data_dir.join(it)))
                .iter()
                .sum();
            let old = bytes_below(&options.data_dir).saturating_sub(stays) + kept.sum::<u64>();
            disks
                .iter_mut()
                .filter(|(of, ..)| *of == home)
                .for_each(|(_, disk, _)| disk.old_copy_bytes = old);
        }
        let mut must_go = false;
        for (_, disk, path) in disks {
            let lack = |bytes: u64| RebuildError::InsufficientSpace {
                dir: path.clone(),
                needs_mib: disk.needed_bytes >> 20,
                free_mib: disk.free_bytes >> 20,
                lacks_mib: (bytes >> 20) + 1,
            };
            match check_clone_fit(disk, origin.copies, discard) {
                CloneFit::ForBoth => {}
                CloneFit::ForOne => must_go = true,
                CloneFit::Short(bytes) => return Err(lack(bytes)),
                CloneFit::Ask => {
                    return Err(RebuildError::LastCopy {
                        dir: options.data_dir.clone(),
                        needs_mib: disk.needed_bytes >> 20,
                        free_mib: disk.free_bytes >> 20,
                    });
                }
            }
        }
        if !must_go {
            break;
        }
        tracing::warn!(
            copies = origin.copies,
            "the disk has no room for both this instance's existing data and the new clone; \
             deleting the existing data before cloning"
        );
        for dir in owned::recorded_dirs(options, owned::OLD_DATA_INFIX)? {
            owned::remove_cluster(options, &dir, owner)?;
        }
        if reuses {
            swap::move_databases_to_clone(options, &layout.staging_dir, owner)?;
        }
        swap::discard_old_data(options, owner)?;
    }
    Ok(())
}

/// Returns true if the local data directory may contain data that the source lacks. If the point of
/// divergence can be checked, also saves the local WAL from that point on.
async fn may_have_unique_data(
    pg: &Postgres,
    line: Option<&PeerPrimaryTimeline>,
) -> Result<bool, RebuildError> {
    let (options, programs) = (&pg.options, pg.programs());
    if !matches!(pg_control::data_version(&options.data_dir), Ok(Some(_))) {
        // The content of a damaged cluster is unknown, so assume that it has such data.
        return Ok(options.data_dir.join("base").exists());
    }
    let Some(line) = line.filter(|_| matches!(marker::interrupted(options), Ok(None))) else {
        return Ok(true);
    };
    let TimelineHistoryFile { timeline, text } = &line.history;
    let Ok(parting) = pg_rewind::find_divergence(options, programs, *timeline, text).await else {
        return Ok(true);
    };
    let from = parting.fork_lsn.unwrap_or(Lsn(0));
    if parting.fork_lsn.is_some_and(|from| from >= parting.wal_end) {
        return Ok(false);
    }
    pg.modify_files(move |options, programs| {
        pg_rewind::save_orphaned_wal(options, programs, &parting, from)
    })
    .await?;
    Ok(true)
}

/// Builds the command-line arguments for `pg_basebackup`.
fn arguments(
    options: &PostgresOptions,
    version: u32,
    source: &CopySourceServer,
    layout: &CloneLayout,
) -> Vec<OsString> {
    let (user, tls) = managed::replication_login(options, &source.host, source.port);
    let outside = options.external_source_at(&source.host, source.port);
    let name = outside.map(|it| format!(" application_name={}", quoting::conn_value(&it.stream)));
    // The password comes from the passfile. The keepalive settings end a broken connection within a
    // minute.
    let server = format!(
        "host={} port={} user={user} connect_timeout=15 keepalives_idle=10 \
         keepalives_interval=5 keepalives_count=6 tcp_user_timeout=60000{tls}{}{}",
        quoting::conn_value(&source.host),
        source.port,
        name.unwrap_or_default(),
        managed::hostaddr_params(&source.host),
    );
    let mut args: Vec<OsString> =
        ["-X", "stream", "-c", "fast", "--no-sync", "--no-password", "-d"].map(Into::into).into();
    args.extend([server.into(), "-D".into(), layout.staging_dir.clone().into()]);
    if let Some(wal) = &layout.wal {
        let mut word = OsString::from("--waldir=");
        word.push(wal);
        args.push(word);
    }
    let escaped = |path: &Path| path.display().to_string().replace('=', "\\=");
    for (there, here) in &layout.tablespaces {
        args.extend(["-T".into(), format!("{}={}", escaped(there), escaped(here)).into()]);
    }
    if let Some(mib) = options.copy_max_mib_s {
        args.push(format!("--max-rate={}M", mib.clamp(1, 1024)).into());
    }
    let method = options.copy_compression.map(|it| match it {
        BaseBackupCompression::Gzip => "gzip",
        BaseBackupCompression::Lz4 => "lz4",
        BaseBackupCompression::Zstd => "zstd",
    });
    match method {
        Some(method) if version >= 15 => args.push(format!("--compress=server-{method}").into()),
        Some(_) => {
            tracing::warn!(
                version,
                "copy_compression needs PostgreSQL 15 or newer; cloning without compression"
            )
        }
        None => {}
    }
    args
}

/// Runs `pg_basebackup`.
async fn run(
    pg: &Postgres,
    source: &CopySourceServer,
    PreparedClone { layout, total_bytes, .. }: &PreparedClone,
    progress: &(dyn Fn(CloneByteProgress) + Sync),
) -> Result<(), RebuildError> {
    let (options, programs) = (&pg.options, pg.programs());
    let args = arguments(options, programs.version, source, layout);
    let args: Vec<&OsStr> = args.iter().map(OsString::as_os_str).collect();
    let env = [
        ("PGPASSFILE", options.passfile.as_os_str()),
        (watch::CLONE_DIR_ENV, layout.staging_dir.as_os_str()),
    ];
    let run = programs.run_exclusive(
        pg.lock_data_dir().await,
        "pg_basebackup",
        &args,
        &env,
        CLONE_TIMEOUT,
    );
    let (dirs, new) = (layout.dirs(), layout.staging_dir.clone());
    let measure = move || {
        let entries = dirs.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        let bytes =
            entries.filter(|it| it.file_name() != "pg_wal").map(|it| bytes_below(&it.path())).sum();
        // Count WAL as progress only after the control file, which is copied last. The WAL stream
        // continues even if the file copy hangs.
        let is_last = new.join("global/pg_control").exists();
        (bytes, bytes + if is_last { bytes_below(&new.join("pg_wal")) } else { 0 })
    };
    let tell = |bytes| progress(CloneByteProgress { bytes, total: *total_bytes });
    let ended = writeback::with_periodic_sync(
        layout.dirs(),
        watch::run_with_stall_detection(pg, run, measure, &tell),
    )
    .await???;
    if ended.ok { Ok(()) } else { Err(ended.failure("pg_basebackup").into()) }
}

/// A clone whose target directories have been created.
pub(super) struct PreparedClone {
    pub layout: CloneLayout,
    /// Size of the source in bytes, excluding WAL.
    total_bytes: u64,
    /// True if the old directory may contain data that the source lacks, and must be kept.
    keep_old_data: bool,
    has_files: bool,
    /// The primary's files, which replace those copied from the source. `None` if the source is the
    /// primary.
    primary_files: Option<PrimaryFiles>,
}

/// A standby that serves as the source of a base backup.
pub(super) struct StandbySource<'s> {
    source: &'s CopySourceServer,
    /// The checkpoint that the clone must contain under the clone freshness rule (D21). `None` for
    /// a declared clone source, which is exempt.
    mark: Option<CloneCheckpoint>,
    primary_files: PrimaryFiles,
}

/// Checks that the data directory may be replaced, creates the clone's directories, and ensures
/// enough free space. `reuses` is true if the clone method can reuse existing files.
pub(super) async fn prepare_clone(
    pg: &Postgres,
    order: &CloneRequest,
    origin: CloneSourceInfo,
    primary_files: Option<PrimaryFiles>,
    reuses: bool,
) -> Result<PreparedClone, RebuildError> {
    let options = &pg.options;
    if let Some(version) = origin.version {
        pg.use_version(version)?;
    }
    let has_files =
        durable::list_dir(&options.data_dir)?.iter().any(|name| !is_non_data_entry(name));
    let line =
        if has_files { pg.source_line(&order.primary, QUERY_TIMEOUT).await.ok() } else { None };
    let system = line.as_ref().map(|line| line.system_identifier);
    owned::ensure_replaceable(options, pg.programs(), system, false).await?;
    host_files::save_if_valid(pg).await?;
    let keep_old_data = may_have_unique_data(pg, line.as_ref()).await?;
    let (total_bytes, may) = (origin.bytes(), (order.discard, reuses));
    let lay_out = move |options: &PostgresOptions, owner| {
        let layout = CloneLayout::create(options, &origin, reuses, owner)?;
        ensure_free_space(options, &layout, &origin, may, owner).map(|()| layout)
    };
    let layout =
        pg.modify_files(move |options, programs| Ok(lay_out(options, programs.owner))).await??;
    Ok(PreparedClone { layout, total_bytes, keep_old_data, has_files, primary_files })
}

/// Clones from a standby. Returns `None` if that standby is unusable, for example because it lags
/// behind the primary.
pub(super) async fn clone_from_standby(
    pg: &Postgres,
    order: &CloneRequest,
    standby: &CopySourceServer,
    progress: &(dyn Fn(CloneByteProgress) + Sync),
) -> Result<Option<DataGenerationId>, RebuildError> {
    match freshness::checkpoint_and_await_replay(&pg.options, &order.primary, standby).await {
        Ok(mark) => clone_with_primary_files(pg, order, (standby, Some(mark)), progress).await,
        Err(error) => Ok(skip_source(standby, &error)),
    }
}

/// Clones from a standby that is declared with `clone_source = true`. Returns `None` if the
/// primary's files cannot be read.
pub(super) async fn clone_from_declared_source(
    pg: &Postgres,
    order: &CloneRequest,
    standby: &CopySourceServer,
    progress: &(dyn Fn(CloneByteProgress) + Sync),
) -> Result<Option<DataGenerationId>, RebuildError> {
    pg.leave_fork(&order.primary).await?;
    clone_with_primary_files(pg, order, (standby, None), progress).await
}

async fn clone_with_primary_files(
    pg: &Postgres,
    order: &CloneRequest,
    (source, mark): (&CopySourceServer, Option<CloneCheckpoint>),
    progress: &(dyn Fn(CloneByteProgress) + Sync),
) -> Result<Option<DataGenerationId>, RebuildError> {
    match PrimaryFiles::read(&pg.options, &order.primary).await {
        Ok(primary_files) => {
            copy(pg, order, Some(StandbySource { source, mark, primary_files }), progress)
                .await
                .map(Some)
        }
        Err(error) => Ok(skip_source(source, &error.into())),
    }
}

fn skip_source(
    CopySourceServer { host, port }: &CopySourceServer,
    error: &RebuildError,
) -> Option<DataGenerationId> {
    tracing::info!(
        %error,
        host,
        port,
        "cannot use this standby as the source of the clone now; trying the next source server"
    );
    None
}

/// Clones with `pg_basebackup` from `standby`, or from the primary if `standby` is `None`.
pub(super) async fn copy(
    pg: &Postgres,
    order: &CloneRequest,
    standby: Option<StandbySource<'_>>,
    progress: &(dyn Fn(CloneByteProgress) + Sync),
) -> Result<DataGenerationId, RebuildError> {
    let (options, source) = (&pg.options, standby.as_ref().map_or(&order.primary, |it| it.source));
    let is_outside = options.external_source_at(&source.host, source.port).is_some();
    let origin = match origin::inspect_source(options, source).await {
        Ok(origin) if is_outside => {
            CloneSourceInfo { tablespaces: layout::known_tablespaces(options), ..origin }
        }
        Ok(origin) => {
            CloneSourceInfo { copies: origin.copies + usize::from(standby.is_some()), ..origin }
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot read the size of the source server's data, so the clone starts without \
                 knowing whether it fits on this disk"
            );
            CloneSourceInfo::default()
        }
    };
    let (mark, primary_files) = standby.map(|it| (it.mark, it.primary_files)).unzip();
    let (begun, since) =
        (prepare_clone(pg, order, origin, primary_files, false).await?, Instant::now());
    tracing::info!(
        mib = begun.total_bytes >> 20,
        from = source.host,
        port = source.port,
        "starting the base backup"
    );
    run(pg, source, &begun, progress).await?;
    let dir = begun.layout.staging_dir.clone();
    if let Some(mark) = mark.flatten() {
        mark.ensure_reached(&dir, pg.programs()).await?;
    }
    freshness::reserve_wal(options, order, since).await;
    pg.programs().sync(&dir).await?;
    if is_outside {
        pg.modify_files(move |options, programs| {
            super::config::foreign::adapt_clone_config(options, &dir, programs.owner)
        })
        .await?;
    }
    install_clone(pg, begun).await
}

/// Replaces the data directory with a clone that is complete and synced to disk.
pub(super) async fn install_clone(
    pg: &Postgres,
    begun: PreparedClone,
) -> Result<DataGenerationId, RebuildError> {
    let (options, PreparedClone { layout, keep_old_data, has_files, primary_files, .. }) =
        (&pg.options, begun);
    *pg.clone_failures.lock() = Default::default();
    if let Some(files) = primary_files {
        let dir = layout.staging_dir.clone();
        pg.modify_files(move |options, programs| files.install(options, &dir, programs.owner))
            .await?;
    }
    host_files::restore_saved(options, pg.programs(), &layout.staging_dir).await?;
    // Check again, because a clone can take hours and the data directory may have changed
    // meanwhile.
    let system = pg_control::read(&layout.staging_dir, pg.programs()).await?.system_identifier;
    owned::ensure_replaceable(options, pg.programs(), Some(system), false).await?;
    let keep_old_data = keep_old_data || !has_files && options.data_dir.join("base").exists();
    let generation = pg
        .modify_files(move |options, programs| {
            // Lock clients out of the clone before it becomes the data directory. The marker of an
            // interrupted rewind of the old directory is removed only after the swap.
            let copied =
                PostgresOptions { data_dir: layout.staging_dir.clone(), ..options.clone() };
            let generation = pg_rewind::finalize_copy(&copied, programs)?;
            swap::swap(options, &layout, keep_old_data, programs.owner)?;
            marker::end(options)?;
            layout::remove_unlinked_dirs(options, programs.owner)?;
            Ok(generation)
        })
        .await?;
    let cluster = pg_control::read(&options.data_dir, pg.programs()).await?;
    tracing::info!(
        %generation,
        system_identifier = cluster.system_identifier,
        "the clone is complete"
    );
    Ok(generation)
}

/// Creates the source's tablespace directories that are missing on this host. They get the same
/// paths as on the source, because the WAL refers to those paths. Returns the directories that
/// could not be created.
pub(super) async fn create_tablespace_dirs(
    pg: &Postgres,
    source: &CopySourceServer,
    by: Instant,
) -> Result<Vec<PathBuf>, SqlError> {
    let link = SqlSession::connect_remote(&pg.options, source, QUERY_TIMEOUT, by).await?;
    let spaces = list_tablespaces(&link, by).await?;
    let made = pg.modify_files(move |_, programs| {
        let absent = spaces.into_iter().map(|space| space.location).filter(|at| !at.exists());
        let can_be = |at: &PathBuf| {
            durable::parent(at).is_dir() && durable::make_dir(at, programs.owner).is_ok()
        };
        Ok(absent.filter(|at| !can_be(at)).collect())
    });
    Ok(made.await?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_wal_of_the_source_refuses_a_clone_only_while_the_old_data_is_there() {
        let home = std::env::temp_dir().join(format!("regent-room-{}", rand::random::<u64>()));
        let options = PostgresOptions::new(home.join("data"), 5432);
        let layout = CloneLayout { staging_dir: home.join("copy"), ..CloneLayout::default() };
        let fits = |base_bytes, wal_bytes| {
            let origin = CloneSourceInfo { base_bytes, wal_bytes, ..CloneSourceInfo::default() };
            ensure_free_space(&options, &layout, &origin, (false, true), None).is_ok()
        };
        fs::create_dir_all(&options.data_dir).unwrap();
        assert!(!fits(1, 1 << 60));
        marker::begin(&options, "clone", None).unwrap();
        assert!(fits(1, 1 << 60) && !fits(1 << 60, 1));
        fs::remove_dir_all(home).unwrap();
    }
}
