//! Detach, recruit, follow, promote: the changes of the upstream that a standby receives WAL from.
//!
//! **When nothing can be received any more.** It is not enough to erase the settings. The receiver
//! process runs on. And the startup process may just have asked for a new one with the old
//! settings, which is in no view until it runs. So these steps follow each other:
//!
//! 1. The settings are erased on disk and reloaded.
//! 2. The postmaster has read them and has signalled each of its children
//!    ([`crate::postgres::config::reload`] says how that is known).
//! 3. Two looks see no receiver process, and no startup process that waits for one
//!    (`RecoveryWalStream`).
//!
//! A startup process that reads its settings late ends the receiver that it asked for before.
//!
//! **When all is replayed.** Received WAL is replayed when the replayed end has reached the
//! received one. But received WAL may end inside a record, and after a restart the received end is
//! not known. So there is a second sign. The startup process finds nothing more and sleeps until
//! its next try (`RecoveryRetrieveRetryInterval`), and the replayed end stands still for longer
//! than that sleep.

use std::time::Duration;

use regent_core::mutant::{Mutant, leaves_out};
use regent_core::role::{Lsn, Position};
use tokio::time::Instant;
use tokio_postgres::types::PgLsn;

use super::{replay, synchronous_standbys};
use crate::checks::{WalReplayState, format_requirements};
use crate::engine::ServerProcess;
use crate::error::{ChangeError, DiskError, SqlError};
use crate::facts::TimelineSwitch;
use crate::orders::{RELAYED_PREFIX, Upstream};
use crate::postgres::auth::pg_hba;
use crate::postgres::clients::admission;
use crate::postgres::config::managed::{self, ManagedSettings};
use crate::postgres::config::reload;
use crate::postgres::connection::link::{SqlSession, get, wait_for_next_poll};
use crate::postgres::connection::observe::{epoch, lsn};
use crate::postgres::instance::Postgres;
use crate::postgres::names::SYNC_NAMES_SETTING;
use crate::postgres::wal::{pg_wal, timeline_history, unreplayed};

/// Longer than `wal_retrieve_retry_interval`, which Regent sets to 100 ms.
const REPLAY_IDLE_TIME: Duration = Duration::from_millis(130);
/// The longest wait for preparations that a promotion can do without. Their connection queues behind all
/// clients that reconnect. After this time the first commit needs another reload, and queues again.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(2);
/// If replay stands still for so long while there is more WAL, it waits for a query.
const REPLAY_BLOCKED_TIME: Duration = Duration::from_millis(100);

const STANDBY_STATE_SQL: &str = "SELECT pg_is_in_recovery() AS in_recovery,
  (SELECT max(pid) FROM (SELECT pid FROM pg_stat_wal_receiver UNION ALL
     SELECT pid FROM pg_stat_activity WHERE backend_type = 'walreceiver') r) AS receiver,
  (SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup') AS startup,
  pg_last_wal_receive_lsn() AS received, pg_last_wal_replay_lsn() AS replayed,
  CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() ELSE false END AS paused";

struct StandbyState {
    receiver_pid: Option<i32>,
    startup_wait_event: String,
    received: Option<Lsn>,
    replayed: Lsn,
    paused: bool,
}

async fn read_standby_state(link: &SqlSession, by: Instant) -> Result<StandbyState, ChangeError> {
    let row = link.prepared_row("read the standby's state", STANDBY_STATE_SQL, by).await?;
    if !get::<bool>(&row, "in_recovery")? {
        return Err(ChangeError::NotInRecovery);
    }
    Ok(StandbyState {
        receiver_pid: get(&row, "receiver")?,
        startup_wait_event: get::<Option<String>>(&row, "startup")?.unwrap_or_default(),
        received: get::<Option<PgLsn>>(&row, "received")?.map(lsn),
        replayed: get::<Option<PgLsn>>(&row, "replayed")?.map_or(Lsn(0), lsn),
        paused: get(&row, "paused")?,
    })
}

/// Writes the erased settings. The sync names of a grant that came to nothing are erased too: no
/// walsender of this server may still know them when the names of the next grant come.
pub(crate) async fn clear_upstream(pg: &Postgres) -> Result<(), DiskError> {
    pg.modify_files(|options, programs| {
        let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
        managed.clear_upstream(options);
        managed.keep_delay(options);
        managed.reset_sync_standbys();
        managed.store()
    })
    .await
}

/// The same without the sync: the caller calls [`synced`] afterwards.
async fn clear_upstream_unsynced(pg: &Postgres) -> Result<(), DiskError> {
    pg.modify_files(|options, programs| {
        let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
        managed.clear_upstream(options);
        managed.keep_delay(options);
        managed.reset_sync_standbys();
        managed.store_unsynced()
    })
    .await
}

async fn sync_settings(pg: &Postgres) -> Result<(), ChangeError> {
    Ok(pg.modify_files(|options, _| managed::sync(&options.data_dir)).await?)
}

/// Ends the stream, and returns when none can begin.
pub(crate) async fn detach(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ChangeError> {
    if !leaves_out(Mutant::DetachedOnDisk) {
        return end_stream(pg, postmaster, by).await;
    }
    let load = pg
        .modify_files(|options, programs| ManagedSettings::load(&options.data_dir, programs.owner));
    let before = load.await?;
    end_stream(pg, postmaster, by).await?;
    Ok(pg.modify_files(move |_, _| before.store()).await?)
}

async fn end_stream(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ChangeError> {
    // The server need not wait for the disk. This function does, before it returns.
    clear_upstream_unsynced(pg).await?;
    end_receiver(pg, postmaster, by).await
}

/// Ends a stream, if there is one or `has_upstream`, and returns how far this run of the server has received
/// WAL. Delays of the replay stay, because no role change waits for it.
pub(crate) async fn stop_and_read_lsn(
    pg: &Postgres,
    has_upstream: bool,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<Option<Lsn>, ChangeError> {
    let link = pg.monitor(by).await?;
    let sql = "SELECT current_setting('primary_conninfo') <> '' AS is_set";
    let is_set: bool =
        get(&link.prepared_row("read the standby's upstream setting", sql, by).await?, "is_set")?;
    let mut now = read_standby_state(&link, by).await?;
    if has_upstream || is_set || now.receiver_pid.is_some() {
        pg.modify_files(|options, programs| {
            let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
            managed.set(managed::PRIMARY_CONNINFO, "");
            crate::postgres::wal::restore_script::deny_archive_access(&options.data_dir)?;
            managed.store_unsynced()
        })
        .await?;
        end_receiver(pg, postmaster, by).await?;
        now = read_standby_state(&link, by).await?;
    }
    Ok(now.received.map(|received| received.max(now.replayed)))
}

/// Steps 2 and 3, after the upstream was erased.
async fn end_receiver(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ChangeError> {
    let reload_request = reload::request_reload(pg, postmaster).await?;
    let link = pg.monitor(by).await?;
    // The receiver is ended at once, not when the startup process gets to it: that may be paused.
    let end = async {
        let ended = read_standby_state(&link, by).await?.receiver_pid;
        if let Some(pid) = ended {
            postmaster.terminate(pid).await.map_err(ChangeError::Signal)?;
        }
        Ok::<_, ChangeError>(ended)
    };
    // The looks below count only after the receiver was ended and the server has read the settings.
    let erased = reload::wait_for_reload(
        pg,
        postmaster,
        reload_request,
        (managed::PRIMARY_CONNINFO, ""),
        by,
    );
    let (mut ended, (), ()) = tokio::try_join!(end, erased, sync_settings(pg))?;
    let mut quiet = 0;
    loop {
        let now = read_standby_state(&link, by).await?;
        if now.receiver_pid.is_some() && now.receiver_pid != ended {
            ended = now.receiver_pid;
            if let Some(pid) = ended {
                postmaster.terminate(pid).await.map_err(ChangeError::Signal)?;
            }
        }
        let none = now.receiver_pid.is_none() && now.startup_wait_event != "RecoveryWalStream";
        quiet = if none { quiet + 1 } else { 0 };
        if quiet == 2 {
            return Ok(());
        }
        wait_for_next_poll(by, "the WAL receiver to stop").await?;
    }
}

/// Waits until the server has replayed all WAL on its disk, and returns the end.
async fn replay_all(
    pg: &Postgres,
    link: &SqlSession,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<Lsn, ChangeError> {
    let begun = Instant::now();
    let (mut still, mut since) = (Lsn(u64::MAX), begun);
    let last = loop {
        let now = read_standby_state(link, by).await?;
        if now.receiver_pid.is_some() {
            return Err(ChangeError::NotDetached);
        }
        if now.paused {
            match replay::state(pg, link, by).await? {
                WalReplayState::TooLow(low) => {
                    return Err(ChangeError::SettingsTooLow(format_requirements(&low)));
                }
                // An operator paused replay, and a role change does not wait for that.
                WalReplayState::Paused => {
                    let sql = "SELECT pg_wal_replay_resume()::text";
                    link.rows("resume replay", sql, by).await?;
                }
                // The pause was asked for, but has not begun.
                WalReplayState::GoesOn => {}
            }
        }
        if now.replayed != still {
            (still, since) = (now.replayed, Instant::now());
        }
        let idle = now.startup_wait_event == "RecoveryRetrieveRetryInterval";
        match now.received {
            Some(received) if now.replayed >= received => break now,
            _ if idle && since.elapsed() > REPLAY_IDLE_TIME => {
                tracing::debug!(
                    received = now.received.map(tracing::field::display),
                    replayed = %now.replayed,
                    "replay is idle; the remaining WAL has no complete record"
                );
                break now;
            }
            // Replay waits for a query on this standby. A role change does not.
            _ if !idle && since.elapsed() > REPLAY_BLOCKED_TIME => {
                admission::terminate_client_sessions(pg, link, postmaster, by).await?;
                since = Instant::now();
            }
            _ => {}
        }
        wait_for_next_poll(by, "replay to reach the end of the WAL").await?;
    };
    tracing::debug!(took = ?begun.elapsed(), "replayed to the end of the WAL");
    unreplayed::check(pg, last.replayed, last.received).await?;
    Ok(last.replayed)
}

/// Replays everything and says how far it reaches.
pub(crate) async fn replay_to_end(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<Position, ChangeError> {
    let link = pg.monitor(by).await?;
    let replayed = replay_all(pg, &link, postmaster, by).await?;
    let row = "SELECT greatest(c.timeline_id, r.min_recovery_end_timeline) AS timeline
        FROM pg_control_checkpoint() c, pg_control_recovery() r";
    let (row, epoch) =
        tokio::join!(link.row("read the timeline", row, by), epoch(&pg.options, &link, by));
    let known = get::<i32>(&row?, "timeline")?.unsigned_abs();
    let timeline = pg.run_file_io(move |o, _| pg_wal::newest_timeline(&o.data_dir, known)).await?;
    Ok(Position { epoch: epoch?, end: replayed, timeline })
}

/// Follows `upstream`. The startup process starts the receiver when it reads the settings.
pub(crate) async fn follow(
    pg: &Postgres,
    upstream: &Upstream,
    postmaster: &dyn ServerProcess,
) -> Result<(), ChangeError> {
    let upstream = upstream.clone();
    pg.modify_files(move |options, programs| {
        let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
        managed.set_upstream(&upstream, options);
        // The names of a grant that came to nothing are erased here, too, as in [`erase`].
        managed.reset_sync_standbys();
        managed.store_unsynced()
    })
    .await?;
    postmaster.reload().await.map_err(ChangeError::Signal)?;
    sync_settings(pg).await
}

/// Leaves recovery.
pub(crate) async fn promote(
    pg: &Postgres,
    least: u32,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<TimelineSwitch, ChangeError> {
    let (closed, detached, names) = pg
        .run_file_io(move |options, programs| {
            let managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
            let detached = managed.get(managed::PRIMARY_CONNINFO).is_empty();
            let names = managed.get(SYNC_NAMES_SETTING).to_owned();
            Ok((pg_hba::rejects_clients(options)?, detached, names))
        })
        .await?;
    if !closed {
        return Err(ChangeError::ClientsOpen);
    }
    if !detached {
        return Err(ChangeError::NotDetached);
    }
    let link = pg.monitor(by).await?;
    let in_recovery = "SELECT pg_is_in_recovery() AS in_recovery";
    // A server that was started after its receipt may still replay.
    let now = read_standby_state(&link, by).await?;
    if unreplayed::check(pg, now.replayed, now.received).await.is_err() {
        replay_all(pg, &link, postmaster, by).await?;
    }
    pg.modify_files(move |o, p| {
        let own = pg_wal::newest_timeline(&o.data_dir, 1)?;
        timeline_history::reserve(&o.data_dir, own, least, p.owner)
    })
    .await?;
    let leave = async {
        // pg_promote's own wait is not used: it looks only ten times a second.
        link.row("promote", "SELECT pg_promote(false)", by).await?;
        loop {
            // The name of a WAL file cannot be asked for before recovery has ended.
            let row = link.prepared_row("read PostgreSQL's state", in_recovery, by).await?;
            if !get::<bool>(&row, "in_recovery")? {
                return Ok::<(), ChangeError>(());
            }
            wait_for_next_poll(by, "recovery to end").await?;
        }
    };
    // The session of the epoch sees the names meanwhile. If it cannot, writing the epoch says why.
    let soon =
        Instant::now() + PREPARATION_TIMEOUT.min(by.saturating_duration_since(Instant::now()) / 2);
    // The names that were set before are on disk before anything is acknowledged under them.
    let ready = async {
        synchronous_standbys::ensure_loaded(pg, &names, postmaster, soon).await?;
        Ok::<(), ChangeError>(pg.epoch.prepare_for_names(&pg.options, &names, soon).await?)
    };
    let (left, on_disk, _) = tokio::join!(leave, sync_settings(pg), ready);
    left?;
    on_disk?;
    let sql = "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8) AS timeline";
    let hex: String = get(&link.row("read the timeline", sql, by).await?, "timeline")?;
    let timeline = u32::from_str_radix(&hex, 16).map_err(|_| SqlError::Hidden("the timeline"))?;
    let line =
        pg.run_file_io(move |o, _| timeline_history::read_history(&o.data_dir, timeline)).await?;
    let at = line.ancestors.last().map_or(Lsn(0), |a| a.end);
    let kept = pg
        .run_file_io(move |o, p| pg_wal::keep_single_segment_timeline(&o.data_dir, &line, p.owner))
        .await;
    if let Err(error) = kept {
        tracing::warn!(
            %error,
            "cannot retain a WAL segment of the previous timeline; a standby may need `regent \
             reinit`"
        );
    }
    Ok(TimelineSwitch { timeline, at })
}

/// Helps a standby that follows `upstream` and gets no stream: the upstream may have another address by now.
pub(crate) async fn refresh_upstream(
    pg: &Postgres,
    upstream: &Upstream,
    postmaster: &dyn ServerProcess,
) -> Result<(), ChangeError> {
    let managed = pg
        .run_file_io(|options, programs| ManagedSettings::load(&options.data_dir, programs.owner));
    let (was, now) = (managed.await?, managed::conninfo(upstream, &pg.options));
    let was = was.get(managed::PRIMARY_CONNINFO);
    // D16: only a standby that was compared with this upstream has its name.
    if was != now && crate::postgres::replication::standby::points_to_upstream(was, upstream, pg) {
        follow(pg, upstream, postmaster).await?;
    }
    Ok(())
}

/// Whether these settings name `upstream`. Their other words may be those of an earlier release.
/// A relay does not count, because the standby was never compared with it (D20).
pub(crate) fn points_to_upstream(conninfo: &str, upstream: &Upstream, pg: &Postgres) -> bool {
    let place = |text: &str| text.split_once(" user=").map(|(place, _)| place.to_owned());
    !conninfo.contains(RELAYED_PREFIX)
        && place(conninfo) == place(&managed::conninfo(upstream, &pg.options))
}
