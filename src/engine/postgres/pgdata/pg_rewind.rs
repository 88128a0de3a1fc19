//! Rewinds a diverged data directory so that it can follow another timeline, and saves the WAL that
//! the rewind discards.
//!
//! The commits after the fork point are listed and their WAL is copied before `pg_rewind` runs. An
//! interrupted rewind leaves a mix of two instances' files. So a marker outside the directory
//! declares it unusable from before the first write until it is again configured as a standby that
//! rejects clients.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use regent_core::role::Lsn;
use regent_core::role::observe::{DiscardedCommits, TimelineForkPoint};
use tokio::time::Instant;

use super::{durable, marker, pg_control, start};
use crate::error::{DiskError, RebuildError, SqlError};
use crate::facts::{
    Cluster, ControlFileState, DataGenerationId, LostTransactions, PeerPrimaryTimeline,
    TimelineHistoryFile, TimelineRelation,
};
use crate::orders::CopySourceServer;
use crate::postgres::auth::ssl::PostgresTlsFiles;
use crate::postgres::basebackup::{layout, origin, owned, paths, swap};
use crate::postgres::config::{host_files, managed, quoting, standby_minimums};
use crate::postgres::connection::link::{self, SqlSession, get};
use crate::postgres::instance::Postgres;
use crate::postgres::names::REWIND_ROLE;
use crate::postgres::options::PostgresOptions;
use crate::postgres::programs::PostgresPrograms;
use crate::postgres::wal::timeline_history::{self, TimelineHistory};
use crate::postgres::wal::{checkpoint, pg_wal, switch_wal, waldump};

/// Time after which `pg_rewind` is considered hung. At worst it has to copy the whole cluster.
const REWIND_TIMEOUT: Duration = Duration::from_secs(3600);
/// Time limit for the checkpoint on the source, which has to write all dirty buffers.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(120);

/// Describes where the local WAL diverges from a source's timeline history.
pub(crate) struct Divergence {
    pub cluster: Cluster,
    pub history: TimelineHistory,
    pub wal_end: Lsn,
    /// LSN at which the histories diverge. `None` if they share no timeline.
    pub fork_lsn: Option<Lsn>,
}

/// Compares the local WAL with a source's timeline and its history file.
pub(crate) async fn find_divergence(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    timeline: u32,
    history: &str,
) -> Result<Divergence, DiskError> {
    let dir = &options.data_dir;
    let cluster = pg_control::read(dir, programs).await?;
    let (wal_end, line) = waldump::end_of_wal(dir, programs, &cluster).await?;
    let fork_lsn = line.last_common_lsn(wal_end, &TimelineHistory::parse(timeline, history));
    Ok(Divergence { cluster, history: line, wal_end, fork_lsn })
}

/// Determines whether the local data can follow `source`, has diverged, needs WAL that is gone, or
/// belongs to another cluster.
pub(crate) async fn compare(
    pg: &Postgres,
    source: &PeerPrimaryTimeline,
) -> Result<TimelineRelation, DiskError> {
    let (options, programs) = (&pg.options, pg.programs());
    let found = pg_control::read(&options.data_dir, programs).await?.system_identifier;
    let expected = source.system_identifier;
    if found != expected {
        return Ok(TimelineRelation::OtherCluster { found, expected });
    }
    let TimelineHistoryFile { timeline, text } = &source.history;
    let divergence = find_divergence(options, programs, *timeline, text).await?;
    if divergence.fork_lsn.is_none_or(|from| from < divergence.wal_end) {
        return Ok(TimelineRelation::Diverged);
    }
    if let Some(fork) =
        fork_at_end(&options.data_dir, &divergence, &TimelineHistory::parse(*timeline, text))
    {
        *pg.ended_at_fork.lock() = Some(fork);
    }
    // Streaming starts at the segment that contains the local WAL end. An archive may still have
    // segments that the source has removed.
    let needed = pg_wal::segment_number(divergence.wal_end, divergence.cluster.segment_bytes);
    if options.restore_command.is_none() && source.oldest_segment > needed {
        return Ok(TimelineRelation::WalGone { from: divergence.wal_end });
    }
    Ok(TimelineRelation::Follows)
}

/// The fork at which a former primary's WAL ends, which proves that it wrote nothing that `source` lacks.
///
/// A primary sends only WAL that it has flushed, so a directory whose WAL ends before the fork was rolled
/// back, and proves nothing. Neither does a base backup, or a directory that has run as a standby since,
/// because its WAL may have come from another instance.
fn fork_at_end(
    dir: &Path,
    divergence: &Divergence,
    source: &TimelineHistory,
) -> Option<TimelineForkPoint> {
    let was_primary = matches!(
        divergence.cluster.state,
        ControlFileState::InProduction | ControlFileState::ShutDown
    ) && dir.join("backup_label").try_exists().is_ok_and(|exists| !exists);
    let timeline = successor_at(source, divergence.wal_end)?;
    let is_parent = source
        .ancestors
        .iter()
        .any(|it| (it.timeline, it.end) == (divergence.history.timeline, divergence.wal_end));
    (was_primary && is_parent).then_some(TimelineForkPoint { at: divergence.wal_end, timeline })
}

/// The newest timeline of `source` that began at `at`.
fn successor_at(source: &TimelineHistory, at: Lsn) -> Option<u32> {
    let successors = source.ancestors.iter().skip(1).map(|it| it.timeline).chain([source.timeline]);
    let forks = source.ancestors.iter().zip(successors).filter(|(it, _)| it.end == at);
    forks.map(|(_, successor)| successor).max()
}

/// Copies the WAL starting at `from` into a new directory under `state_dir/orphaned`. Returns that
/// directory, and whether `orphaned_max_bytes` cut the copy short.
pub(crate) fn save_orphaned_wal(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    divergence: &Divergence,
    from: Lsn,
) -> Result<(PathBuf, bool), DiskError> {
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs());
    let name = format!("{seconds}-{:08X}-{:016X}", divergence.history.timeline, from.0);
    let into = options.state_dir.join("orphaned").join(name);
    durable::make_dir(&into, programs.owner)?;
    let wal_dir = options.data_dir.join("pg_wal");
    let mut left = options.orphaned_max_bytes;
    for name in pg_wal::segment_names(
        &divergence.history,
        from,
        divergence.wal_end,
        divergence.cluster.segment_bytes,
    ) {
        if left < divergence.cluster.segment_bytes {
            return Ok((into, true));
        }
        // A standby recycles the segments before its last restartpoint.
        if !wal_dir.join(&name).exists() {
            tracing::warn!(
                segment = name,
                "cannot save one segment of the WAL that pg_rewind will discard, because \
                 PostgreSQL has already recycled it; saving the remaining segments"
            );
            continue;
        }
        left -= durable::copy(&wal_dir.join(&name), &into.join(&name), programs.owner)?;
    }
    timeline_history::copy_all(&options.data_dir, &into, programs.owner)?;
    durable::sync_dir(&into)?;
    Ok((into, false))
}

/// Fails if the source has a tablespace that is missing here. `pg_rewind` does not create
/// tablespaces, and would write through links to the source's paths.
async fn refuse_new_tablespaces(
    options: &PostgresOptions,
    link: &SqlSession,
    by: Instant,
) -> Result<(), RebuildError> {
    let here = durable::list_dir(&options.data_dir.join("pg_tblspc"))?;
    match origin::list_tablespaces(link, by)
        .await?
        .into_iter()
        .find(|space| !here.contains(&space.id))
    {
        Some(space) => {
            let why = format!(
                "tablespace {} was created on the source and does not exist here",
                space.name
            );
            Err(RebuildError::CannotRewind(why))
        }
        None => Ok(()),
    }
}

/// Runs a checkpoint on the source. Below version 16, `pg_rewind` reads the source's timeline from
/// the control file, which still has the old one right after a promotion.
async fn checkpoint_source(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
    source: &CopySourceServer,
    timeline: u32,
) -> Result<SqlSession, RebuildError> {
    let by = Instant::now() + CHECKPOINT_TIMEOUT;
    let link = SqlSession::connect_remote(options, source, Duration::from_secs(5), by).await?;
    refuse_new_tablespaces(options, &link, by).await?;
    tokio::time::timeout_at(by, checkpoint::write(&link, programs.version))
        .await
        .map_err(|_| SqlError::TimedOut("run a checkpoint on the source server"))??;
    let sql = "SELECT timeline_id FROM pg_control_checkpoint()";
    loop {
        let row = link.row("read the source's timeline", sql, by).await?;
        if get::<i32>(&row, "timeline_id")?.unsigned_abs() >= timeline {
            return Ok(link);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns the file identifier of `regent.canary` as it appears in WAL records. Returns `None` if
/// the table was rewritten, because its file may then differ between timelines.
async fn canary_file(source: SqlSession) -> Option<String> {
    let sql = "SELECT concat_ws('/', d.dattablespace, d.oid, c.oid) AS file \
               FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace, pg_database d \
               WHERE n.nspname = 'regent' AND c.relname = 'canary' AND c.relfilenode = c.oid \
               AND d.datname = current_database()";
    let by = Instant::now() + Duration::from_secs(5);
    get(&source.row("find the file of the table regent.canary", sql, by).await.ok()?, "file").ok()
}

/// Runs `pg_rewind`, which removes files that its source lacks. If the data directory also holds
/// data retained by a cutover, the cluster is moved into a subdirectory for the run.
async fn run(pg: &Postgres, source: &CopySourceServer) -> Result<(), RebuildError> {
    let (dir, stem) = (&pg.options.data_dir, paths::cutover_base_path(&pg.options.data_dir));
    if stem == *dir || durable::list_dir(durable::parent(&stem))?.is_empty() {
        return run_in(pg, source, dir).await;
    }
    let inside = |options: &PostgresOptions| options.data_dir.join(paths::CLONE_SUBDIR);
    pg.modify_files(move |o, p| {
        layout::remove_tree(&inside(o))?;
        swap::move_into_subdir(&o.data_dir, &inside(o), p.owner)
    })
    .await?;
    let rewound = run_in(pg, source, &inside(&pg.options)).await;
    pg.modify_files(move |o, _| {
        swap::move_all(&inside(o), &o.data_dir, &[])?;
        layout::remove_tree(&inside(o))
    })
    .await?;
    rewound
}

async fn run_in(pg: &Postgres, source: &CopySourceServer, dir: &Path) -> Result<(), RebuildError> {
    let (options, programs) = (&pg.options, pg.programs());
    let server = format!(
        "host={} port={} user={REWIND_ROLE} dbname=postgres application_name=regent connect_timeout=5 \
         options={}{}{}",
        quoting::conn_value(&source.host),
        source.port,
        quoting::conn_value(&link::session_options(programs.version)),
        options.tls.as_ref().map(PostgresTlsFiles::conninfo_params).unwrap_or_default(),
        managed::hostaddr_params(&source.host),
    );
    let server = format!("--source-server={server}");
    let args = ["--target-pgdata".as_ref(), dir.as_os_str(), OsStr::new(&server)];
    let env = [("PGPASSFILE", options.passfile.as_os_str())];
    let turn = pg.lock_data_dir().await;
    let ended = programs.run_exclusive(turn, "pg_rewind", &args, &env, REWIND_TIMEOUT).await?;
    if ended.ok { Ok(()) } else { Err(ended.failure("pg_rewind").into()) }
}

/// Reports the number of discarded commits before the rewind changes any file, because they cannot
/// be counted again after an interruption.
fn report_discarded_commits(pg: &Postgres, lost: &LostTransactions, source: &TimelineHistory) {
    let timeline = successor_at(source, lost.from).unwrap_or(0);
    let kept_in = lost.kept_in.as_ref().map(|dir| dir.display().to_string()).unwrap_or_default();
    if lost.count > 0 {
        tracing::warn!(
            transactions = lost.count, %kept_in,
            "this instance has transactions that the primary does not have; saving their WAL, \
             then running pg_rewind"
        );
    }
    let discarded = DiscardedCommits {
        fork: lost.from,
        timeline,
        count: lost.count,
        is_partial: lost.cut_short,
        kept_in,
    };
    *pg.discarded.lock() = Some((discarded, Instant::now()));
}

/// Saves the diverged WAL and rewinds the data directory to `source`. Returns the new generation ID
/// and the discarded transactions.
pub(crate) async fn rewind(
    pg: &Postgres,
    source: &CopySourceServer,
    timeline: u32,
    history: &str,
) -> Result<(DataGenerationId, LostTransactions), RebuildError> {
    let (options, programs) = (&pg.options, pg.programs());
    if let Some(what) = marker::interrupted(options)? {
        return Err(DiskError::Quarantined(what).into());
    }
    let divergence = find_divergence(options, programs, timeline, history).await?;
    let Some(from) = divergence.fork_lsn else {
        return Err(RebuildError::CannotRewind(
            "this instance and the source have no timeline in common".to_owned(),
        ));
    };
    if from < divergence.wal_end && divergence.history.timeline == timeline {
        // `pg_rewind` would see equal timeline numbers and do nothing, leaving a mix of two
        // instances' data.
        let why =
            format!("this instance and the source each created their own timeline {timeline}");
        return Err(RebuildError::CannotRewind(why));
    }
    if !divergence.cluster.can_rewind {
        let why = "wal_log_hints and data checksums are both off";
        return Err(RebuildError::CannotRewind(why.to_owned()));
    }
    switch_wal::leave_fork_segment(options, source, Some(divergence.wal_end)).await?;
    let link = checkpoint_source(options, programs, source, timeline).await?;
    let canary = canary_file(link).await;
    let segment_bytes = divergence.cluster.segment_bytes;
    let mut lost = waldump::count_commits(
        &options.data_dir,
        programs,
        &divergence.history,
        (from, divergence.wal_end),
        segment_bytes,
        canary.as_deref(),
    )
    .await?;
    let must_change = from < divergence.wal_end && !divergence.cluster.state.is_shut_down();
    if from < divergence.wal_end {
        let (kept_in, cut_short) =
            pg.modify_files(move |o, p| save_orphaned_wal(o, p, &divergence, from)).await?;
        lost.kept_in = Some(kept_in);
        lost.cut_short |= cut_short;
        report_discarded_commits(pg, &lost, &TimelineHistory::parse(timeline, history));
    }
    host_files::save_if_valid(pg).await?;
    // If files cannot be moved aside, report that a rewind is impossible. A clone leaves such files
    // in place.
    let aside = pg.modify_files(|o, p| owned::move_unrecognized_aside(o, p.owner)).await;
    let aside = aside.map_err(|error| RebuildError::CannotRewind(error.to_string()))?;
    pg.modify_files(|o, p| {
        super::lock_files::remove_stale_pid_file(&o.data_dir)?;
        marker::begin(o, "rewind", p.owner)?;
        // `pg_rewind` first recovers a crashed directory in single-user mode, which refuses to run
        // with `standby.signal`. Meanwhile the marker keeps the agent from starting the server, and
        // the configuration on disk rejects clients.
        durable::remove(&o.data_dir.join("standby.signal"))
    })
    .await?;
    run(pg, source).await?;
    // `pg_rewind` has recovered the crashed directory on the timeline in its control file, and has
    // written a checkpoint there. If the WAL had left that timeline before the source did,
    // `pg_rewind` finds nothing to do. The checkpoint then belongs to no history, and the server
    // could never start.
    if must_change && !options.data_dir.join("backup_label").exists() {
        let why = "this instance's WAL is on a different timeline than pg_control records";
        return Err(RebuildError::CannotRewind(why.to_owned()));
    }
    pg.modify_files(move |o, _| {
        aside.iter().try_for_each(|dir| owned::restore_moved_files(o, dir))
    })
    .await?;
    host_files::restore_saved(options, programs, &options.data_dir).await?;
    let generation = pg
        .modify_files(|o, p| {
            let generation = finalize_copy(o, p)?;
            marker::end(o)?;
            Ok(generation)
        })
        .await?;
    Ok((generation, lost))
}

/// Configures data copied from another instance as a standby that rejects clients, and assigns a
/// new generation ID.
pub(crate) fn finalize_copy(
    options: &PostgresOptions,
    programs: &PostgresPrograms,
) -> Result<DataGenerationId, DiskError> {
    durable::write(&options.data_dir.join("standby.signal"), "", programs.owner)?;
    start::write_lockout_config(options, programs)?;
    start::remove_start_options(options)?;
    standby_minimums::remove_last_good(&options.data_dir)?;
    marker::new_generation(&options.data_dir, programs.owner)
}
