//! A new copy of the whole cluster, complete before it takes the place of the old one.
//!
//! | file | what it has |
//! |---|---|
//! | `origin` | the source's sizes and tablespaces |
//! | `layout` | where the parts of the copy go, and which of them can be removed again |
//! | `owned` | which directories and files Regent may remove |
//! | `swap` | the copy takes the place of the data directory |
//! | `mark` | the position of the primary that a clone from another source must reach |
//! | `watch` | progress, stalls and the rate of the program that copies |
//! | `writeback` | the copy reaches its disk steadily |
//! | `removal` | old files leave it steadily |
//!
//! The old directory is untouched until the swap, so an interrupted copy costs nothing but time. It is kept
//! if it may have data that the source lacks. [`regent_core::agent::room`] says when it has to go first,
//! because the disk has no room for both.

pub(super) mod layout;
pub(super) mod mark;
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

use regent_core::agent::room::{Disk, Room, judge};
use regent_core::role::Lsn;
use tokio::time::Instant;

use super::config::primary_files::PrimaryFiles;
use super::config::{host_files, managed, quoting};
use super::connection::link::Link;
use super::instance::Postgres;
use super::options::{Compression, Options};
use super::pgdata::{durable, marker, pg_control, pg_rewind};
use crate::capability::CloneOrder;
use crate::error::{DiskError, RebuildError, SqlError};
use crate::facts::{Copied, GenerationId, HistoryFile, SourceLine};
use crate::orders::Source;
use layout::Layout;
use mark::Mark;
use origin::{Origin, spaces};
use paths::{bytes_below, failed, is_nothing};

/// Terabytes take hours; beyond this it hangs.
const COPY_LIMIT: Duration = Duration::from_secs(7 * 24 * 3600);
/// Room that a copy needs beside its files: WAL that is written meanwhile, and the file system's own.
const SPARE_BYTES: u64 = 64 << 20;
const QUESTION: Duration = Duration::from_secs(5);

/// The room on the disk of `path`, or of its nearest directory that exists.
pub(super) fn free(path: &Path) -> Result<(u64, u64), DiskError> {
    let there = path.ancestors().find(|it| it.is_dir()).unwrap_or(Path::new("/"));
    let meta = fs::metadata(there).map_err(failed("inspect", there))?;
    let stat = rustix::fs::statvfs(there)
        .map_err(|error| failed("inspect the file system of", there)(error.into()))?;
    Ok((meta.dev(), stat.f_bavail.saturating_mul(stat.f_frsize)))
}

/// Makes sure that each disk has room for its parts of the copy. Removes outdated data where that is needed
/// and allowed.
fn make_room(
    options: &Options,
    layout: &Layout,
    origin: &Origin,
    (discard, reuses): (bool, bool),
    owner: durable::Owner,
) -> Result<(), RebuildError> {
    let spaces = layout.spaces.iter().zip(&origin.spaces);
    let mut parts = vec![(&layout.new, 0)];
    parts.push((layout.wal.as_ref().unwrap_or(&layout.new), 0));
    parts.extend(spaces.map(|((_, here), space)| (here, space.bytes)));
    for removed in [false, true] {
        // The source's WAL grows while this standby is away. Once the old data is gone, that estimate must
        // not refuse a clone whose files fit.
        let is_bare = marker::interrupted(options)?.is_some_and(|it| it == "clone");
        let (spare, wal) = if is_bare { (0, 0) } else { (SPARE_BYTES, origin.wal) };
        parts[0].1 = origin.base.saturating_sub(bytes_below(&layout.new)) + spare;
        parts[1].1 = wal;
        let mut disks: Vec<(u64, Disk, &PathBuf)> = Vec::new();
        for (path, needs) in &parts {
            let (device, free) = free(path)?;
            match disks.iter_mut().find(|(of, ..)| *of == device) {
                Some((_, disk, _)) => disk.needs += needs,
                None => disks.push((device, Disk { needs: *needs, free, old: 0 }, path)),
            }
        }
        let (home, _) = free(&options.data_dir)?;
        if !removed && disks.iter().any(|(_, disk, _)| disk.needs > disk.free) {
            let kept =
                owned::recorded(options, owned::OLD)?.into_iter().map(|dir| bytes_below(&dir));
            let stays = [paths::CUTOVERS, paths::INSIDE]
                .map(|it| bytes_below(&options.data_dir.join(it)))
                .iter()
                .sum();
            let old = bytes_below(&options.data_dir).saturating_sub(stays) + kept.sum::<u64>();
            disks.iter_mut().filter(|(of, ..)| *of == home).for_each(|(_, disk, _)| disk.old = old);
        }
        let mut must_go = false;
        for (_, disk, path) in disks {
            let lack = |bytes: u64| RebuildError::NoRoom {
                dir: path.clone(),
                needs_mib: disk.needs >> 20,
                free_mib: disk.free >> 20,
                lacks_mib: (bytes >> 20) + 1,
            };
            match judge(disk, origin.copies, discard) {
                Room::ForBoth => {}
                Room::ForOne => must_go = true,
                Room::Short(bytes) => return Err(lack(bytes)),
                Room::Ask => {
                    return Err(RebuildError::LastCopy {
                        dir: options.data_dir.clone(),
                        needs_mib: disk.needs >> 20,
                        free_mib: disk.free >> 20,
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
        for dir in owned::recorded(options, owned::OLD)? {
            owned::remove_cluster(options, &dir, owner)?;
        }
        if reuses {
            swap::give_up_databases(options, &layout.new, owner)?;
        }
        swap::discard(options, owner)?;
    }
    Ok(())
}

/// Whether the directory here may have data that the source lacks. Its WAL from there on is kept aside.
async fn has_more(pg: &Postgres, line: Option<&SourceLine>) -> Result<bool, RebuildError> {
    let (options, programs) = (&pg.options, pg.programs());
    if !matches!(pg_control::data_version(&options.data_dir), Ok(Some(_))) {
        // Nobody can tell what a damaged cluster holds.
        return Ok(options.data_dir.join("base").exists());
    }
    let Some(line) = line.filter(|_| matches!(marker::interrupted(options), Ok(None))) else {
        return Ok(true);
    };
    let HistoryFile { timeline, text } = &line.history;
    let Ok(parting) = pg_rewind::parting(options, programs, *timeline, text).await else {
        return Ok(true);
    };
    let from = parting.from.unwrap_or(Lsn(0));
    if parting.from.is_some_and(|from| from >= parting.end) {
        return Ok(false);
    }
    pg.change(move |options, programs| pg_rewind::keep(options, programs, &parting, from)).await?;
    Ok(true)
}

/// The arguments of `pg_basebackup`.
fn arguments(options: &Options, version: u32, source: &Source, layout: &Layout) -> Vec<OsString> {
    let (user, tls) = managed::login(options, &source.host, source.port);
    let outside = options.outside(&source.host, source.port);
    let name = outside.map(|it| format!(" application_name={}", quoting::conn_value(&it.stream)));
    // No password in it: that comes from the passfile. A connection that was cut ends within a minute.
    let server = format!(
        "host={} port={} user={user} connect_timeout=15 keepalives_idle=10 \
         keepalives_interval=5 keepalives_count=6 tcp_user_timeout=60000{tls}{}{}",
        quoting::conn_value(&source.host),
        source.port,
        name.unwrap_or_default(),
        managed::addresses(&source.host),
    );
    let mut args: Vec<OsString> =
        ["-X", "stream", "-c", "fast", "--no-sync", "--no-password", "-d"].map(Into::into).into();
    args.extend([server.into(), "-D".into(), layout.new.clone().into()]);
    if let Some(wal) = &layout.wal {
        let mut word = OsString::from("--waldir=");
        word.push(wal);
        args.push(word);
    }
    let escaped = |path: &Path| path.display().to_string().replace('=', "\\=");
    for (there, here) in &layout.spaces {
        args.extend(["-T".into(), format!("{}={}", escaped(there), escaped(here)).into()]);
    }
    if let Some(mib) = options.copy_max_mib_s {
        args.push(format!("--max-rate={}M", mib.clamp(1, 1024)).into());
    }
    let method = options.copy_compression.map(|it| match it {
        Compression::Gzip => "gzip",
        Compression::Lz4 => "lz4",
        Compression::Zstd => "zstd",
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
    source: &Source,
    Begun { layout, total, .. }: &Begun,
    progress: &(dyn Fn(Copied) + Sync),
) -> Result<(), RebuildError> {
    let (options, programs) = (&pg.options, pg.programs());
    let args = arguments(options, programs.version, source, layout);
    let args: Vec<&OsStr> = args.iter().map(OsString::as_os_str).collect();
    let env =
        [("PGPASSFILE", options.passfile.as_os_str()), (watch::WRITES_TO, layout.new.as_os_str())];
    let run = programs.run_alone(pg.turn().await, "pg_basebackup", &args, &env, COPY_LIMIT);
    let (dirs, new) = (layout.dirs(), layout.new.clone());
    let measure = move || {
        let entries = dirs.iter().filter_map(|dir| fs::read_dir(dir).ok()).flatten().flatten();
        let bytes =
            entries.filter(|it| it.file_name() != "pg_wal").map(|it| bytes_below(&it.path())).sum();
        // The WAL's stream goes on while that of the files hangs. The control file comes last.
        let is_last = new.join("global/pg_control").exists();
        (bytes, bytes + if is_last { bytes_below(&new.join("pg_wal")) } else { 0 })
    };
    let tell = |bytes| progress(Copied { bytes, total: *total });
    let ended =
        writeback::during(layout.dirs(), watch::watched(pg, run, measure, &tell)).await???;
    if ended.ok { Ok(()) } else { Err(ended.failure("pg_basebackup").into()) }
}

/// A clone that has its directories.
pub(super) struct Begun {
    pub layout: Layout,
    /// The bytes of the source, without its WAL.
    total: u64,
    /// The old directory may have data that the source lacks.
    keep: bool,
    has_files: bool,
    /// The files that replace those of the source; `None`: the source is the primary.
    primary_files: Option<PrimaryFiles>,
}

/// A standby as the source of a base backup.
pub(super) struct Standby<'s> {
    source: &'s Source,
    /// The checkpoint that the clone must reach; `None`: a declared source need not prove that (D21).
    mark: Option<Mark>,
    primary_files: PrimaryFiles,
}

/// Checks the data directory, and makes room beside it. `reuses`: the method can use files that are there.
pub(super) async fn begin(
    pg: &Postgres,
    order: &CloneOrder,
    origin: Origin,
    primary_files: Option<PrimaryFiles>,
    reuses: bool,
) -> Result<Begun, RebuildError> {
    let options = &pg.options;
    if let Some(version) = origin.version {
        pg.use_version(version)?;
    }
    let has_files = durable::names(&options.data_dir)?.iter().any(|name| !is_nothing(name));
    let line = if has_files { pg.source_line(&order.primary, QUESTION).await.ok() } else { None };
    let system = line.as_ref().map(|line| line.system_identifier);
    owned::is_replaceable(options, pg.programs(), system, false).await?;
    host_files::keep_valid(pg).await?;
    let keep = has_more(pg, line.as_ref()).await?;
    let (total, may) = (origin.bytes(), (order.discard, reuses));
    let lay_out = move |options: &Options, owner| {
        let layout = Layout::make(options, &origin, reuses, owner)?;
        make_room(options, &layout, &origin, may, owner).map(|()| layout)
    };
    let layout = pg.change(move |options, programs| Ok(lay_out(options, programs.owner))).await??;
    Ok(Begun { layout, total, keep, has_files, primary_files })
}

/// A base backup of a standby; `None`: that standby does not keep up with the primary.
pub(super) async fn of_standby(
    pg: &Postgres,
    order: &CloneOrder,
    standby: &Source,
    progress: &(dyn Fn(Copied) + Sync),
) -> Result<Option<GenerationId>, RebuildError> {
    match mark::replayed_by(&pg.options, &order.primary, standby).await {
        Ok(mark) => with_primary_files(pg, order, (standby, Some(mark)), progress).await,
        Err(error) => Ok(skip(standby, &error)),
    }
}

/// A base backup of a standby with `clone_source = true`; `None`: the primary's files cannot be read.
pub(super) async fn of_declared(
    pg: &Postgres,
    order: &CloneOrder,
    standby: &Source,
    progress: &(dyn Fn(Copied) + Sync),
) -> Result<Option<GenerationId>, RebuildError> {
    pg.leave_fork(&order.primary).await?;
    with_primary_files(pg, order, (standby, None), progress).await
}

async fn with_primary_files(
    pg: &Postgres,
    order: &CloneOrder,
    (source, mark): (&Source, Option<Mark>),
    progress: &(dyn Fn(Copied) + Sync),
) -> Result<Option<GenerationId>, RebuildError> {
    match PrimaryFiles::read(&pg.options, &order.primary).await {
        Ok(primary_files) => {
            copy(pg, order, Some(Standby { source, mark, primary_files }), progress).await.map(Some)
        }
        Err(error) => Ok(skip(source, &error.into())),
    }
}

fn skip(Source { host, port }: &Source, error: &RebuildError) -> Option<GenerationId> {
    tracing::info!(
        %error,
        host,
        port,
        "cannot use this standby as the source of the clone now; trying the next source server"
    );
    None
}

/// A base backup of the primary, or of a standby.
pub(super) async fn copy(
    pg: &Postgres,
    order: &CloneOrder,
    standby: Option<Standby<'_>>,
    progress: &(dyn Fn(Copied) + Sync),
) -> Result<GenerationId, RebuildError> {
    let (options, source) = (&pg.options, standby.as_ref().map_or(&order.primary, |it| it.source));
    let is_outside = options.outside(&source.host, source.port).is_some();
    let origin = match origin::ask(options, source).await {
        Ok(origin) if is_outside => Origin { spaces: layout::known_spaces(options), ..origin },
        Ok(origin) => Origin { copies: origin.copies + usize::from(standby.is_some()), ..origin },
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot read the size of the source server's data, so the clone starts without \
                 knowing whether it fits on this disk"
            );
            Origin::default()
        }
    };
    let (mark, primary_files) = standby.map(|it| (it.mark, it.primary_files)).unzip();
    let (begun, since) = (begin(pg, order, origin, primary_files, false).await?, Instant::now());
    tracing::info!(
        mib = begun.total >> 20,
        from = source.host,
        port = source.port,
        "starting the base backup"
    );
    run(pg, source, &begun, progress).await?;
    let dir = begun.layout.new.clone();
    if let Some(mark) = mark.flatten() {
        mark.demand(&dir, pg.programs()).await?;
    }
    mark::reserve_wal(options, order, since).await;
    pg.programs().sync(&dir).await?;
    if is_outside {
        pg.change(move |options, programs| {
            super::config::foreign::fit(options, &dir, programs.owner)
        })
        .await?;
    }
    finish(pg, begun).await
}

/// Puts a complete and durable clone in the place of the data directory.
pub(super) async fn finish(pg: &Postgres, begun: Begun) -> Result<GenerationId, RebuildError> {
    let (options, Begun { layout, keep, has_files, primary_files, .. }) = (&pg.options, begun);
    *pg.setbacks.lock() = Default::default();
    if let Some(files) = primary_files {
        let dir = layout.new.clone();
        pg.change(move |options, programs| files.install(options, &dir, programs.owner)).await?;
    }
    host_files::put_back(options, pg.programs(), &layout.new).await?;
    // A copy takes hours, and the directory may have got other content meanwhile.
    let system = pg_control::read(&layout.new, pg.programs()).await?.system_identifier;
    owned::is_replaceable(options, pg.programs(), Some(system), false).await?;
    let keep = keep || !has_files && options.data_dir.join("base").exists();
    let generation = pg
        .change(move |options, programs| {
            // The copy is closed before it gets its name. If a rewind of the old directory was
            // interrupted, the mark of that ends only after the swap.
            let copied = Options { data_dir: layout.new.clone(), ..options.clone() };
            let generation = pg_rewind::close_copy(&copied, programs)?;
            swap::swap(options, &layout, keep, programs.owner)?;
            marker::end(options)?;
            layout::tidy(options, programs.owner)?;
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

/// Makes the directories of tablespaces that the source has and this host has not, where the source has
/// them: the WAL names these. Returns those that cannot be made.
pub(super) async fn make_spaces(
    pg: &Postgres,
    source: &Source,
    by: Instant,
) -> Result<Vec<PathBuf>, SqlError> {
    let link = Link::reach(&pg.options, source, QUESTION, by).await?;
    let spaces = spaces(&link, by).await?;
    let made = pg.change(move |_, programs| {
        let absent = spaces.into_iter().map(|space| space.at).filter(|at| !at.exists());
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
        let options = Options::new(home.join("data"), 5432);
        let layout = Layout { new: home.join("copy"), ..Layout::default() };
        let fits = |base, wal| {
            let origin = Origin { base, wal, ..Origin::default() };
            make_room(&options, &layout, &origin, (false, true), None).is_ok()
        };
        fs::create_dir_all(&options.data_dir).unwrap();
        assert!(!fits(1, 1 << 60));
        marker::begin(&options, "clone", None).unwrap();
        assert!(fits(1, 1 << 60) && !fits(1 << 60, 1));
        fs::remove_dir_all(home).unwrap();
    }
}
