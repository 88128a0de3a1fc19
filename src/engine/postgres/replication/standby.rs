//! Changes a standby's upstream: detaching it, replaying its remaining WAL, following a new
//! primary, and promoting it.
//!
//! Clearing `primary_conninfo` is not enough to stop receiving WAL. The WAL receiver keeps running,
//! and the startup process may just have requested a new one with the old settings, which no view
//! shows yet. So detaching has three steps:
//!
//! - The settings are cleared on disk and reloaded.
//! - The postmaster has read them and signalled all its children (see
//!   [`crate::postgres::config::reload`]).
//! - Two consecutive polls find no WAL receiver, and no startup process waiting for one
//!   (`RecoveryWalStream`).
//!
//! A startup process that reads its settings late terminates the receiver that it requested
//! earlier.
//!
//! Replay is complete when the replayed LSN reaches the received LSN. However, received WAL may end
//! inside a record, and the received LSN is unknown after a restart. So replay also counts as
//! complete when the startup process is sleeping for lack of WAL (`RecoveryRetrieveRetryInterval`)
//! and the replayed LSN stays unchanged for longer than that sleep.

use std::time::Duration;

use regent_core::mutant::{Mutant, is_rule_disabled};
use regent_core::role::{Lsn, Position};
use tokio::time::Instant;
use tokio_postgres::types::PgLsn;

use super::{replay, synchronous_standbys};
use crate::checks::{WalReplayState, format_requirements};
use crate::engine::ServerProcess;
use crate::error::{DiskError, ServerChangeError, SqlError};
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

/// How long replay must be idle to count as complete. It exceeds `wal_retrieve_retry_interval`,
/// which Regent sets to 100 ms.
const REPLAY_IDLE_TIME: Duration = Duration::from_millis(130);
/// Longest wait for the optional preparation of the first commit during a promotion. Its connection
/// queues behind all reconnecting clients. After this time the first commit needs another reload,
/// and queues again.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(2);
/// If replay makes no progress for this long although WAL remains, a conflicting query is assumed
/// to block it.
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

async fn read_standby_state(
    link: &SqlSession,
    by: Instant,
) -> Result<StandbyState, ServerChangeError> {
    let row = link.prepared_row("read the standby's state", STANDBY_STATE_SQL, by).await?;
    if !get::<bool>(&row, "in_recovery")? {
        return Err(ServerChangeError::NotInRecovery);
    }
    Ok(StandbyState {
        receiver_pid: get(&row, "receiver")?,
        startup_wait_event: get::<Option<String>>(&row, "startup")?.unwrap_or_default(),
        received: get::<Option<PgLsn>>(&row, "received")?.map(lsn),
        replayed: get::<Option<PgLsn>>(&row, "replayed")?.map_or(Lsn(0), lsn),
        paused: get(&row, "paused")?,
    })
}

/// Durably removes the upstream from the settings. Also resets any `synchronous_standby_names` left
/// by an aborted promotion, so that no WAL sender still has them when the next promotion sets its
/// own.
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

/// Removes the upstream from the settings without an fsync. The caller must call [`sync_settings`]
/// afterwards.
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

async fn sync_settings(pg: &Postgres) -> Result<(), ServerChangeError> {
    Ok(pg.modify_files(|options, _| managed::sync(&options.data_dir)).await?)
}

/// Stops streaming, and returns once no new WAL receiver can start.
pub(crate) async fn detach(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    if !is_rule_disabled(Mutant::DetachedOnDisk) {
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
) -> Result<(), ServerChangeError> {
    // The reload does not have to wait for the fsync, which completes before this function returns.
    clear_upstream_unsynced(pg).await?;
    end_receiver(pg, postmaster, by).await
}

/// Stops streaming if an upstream is configured or in use, and returns the LSN received since the
/// server started. Any replay delay is kept, because no role change is waiting.
pub(crate) async fn stop_and_read_lsn(
    pg: &Postgres,
    has_upstream: bool,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<Option<Lsn>, ServerChangeError> {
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

/// Reloads the cleared settings, terminates the WAL receiver, and waits until no new one can start.
async fn end_receiver(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    let reload_request = reload::request_reload(pg, postmaster).await?;
    let link = pg.monitor(by).await?;
    // Terminate the receiver directly, because the startup process, which normally does so, may be
    // paused.
    let end = async {
        let ended = read_standby_state(&link, by).await?.receiver_pid;
        if let Some(pid) = ended {
            postmaster.terminate(pid).await.map_err(ServerChangeError::Signal)?;
        }
        Ok::<_, ServerChangeError>(ended)
    };
    // The polls below are valid only after the receiver was terminated and the server has read the
    // settings.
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
                postmaster.terminate(pid).await.map_err(ServerChangeError::Signal)?;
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
) -> Result<Lsn, ServerChangeError> {
    let begun = Instant::now();
    let (mut still, mut since) = (Lsn(u64::MAX), begun);
    let last = loop {
        let now = read_standby_state(link, by).await?;
        if now.receiver_pid.is_some() {
            return Err(ServerChangeError::NotDetached);
        }
        if now.paused {
            match replay::state(pg, link, by).await? {
                WalReplayState::TooLow(low) => {
                    return Err(ServerChangeError::SettingsTooLow(format_requirements(&low)));
                }
                // An operator paused replay, and a role change does not wait for that.
                WalReplayState::Paused => {
                    let sql = "SELECT pg_wal_replay_resume()::text";
                    link.rows("resume replay", sql, by).await?;
                }
                // A pause was requested, but has not taken effect yet.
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
            // A query on this standby is blocking replay. Terminate client sessions, because a role
            // change must not wait for them.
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

/// Replays all WAL on a detached standby, and returns its final position.
pub(crate) async fn replay_to_end(
    pg: &Postgres,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<Position, ServerChangeError> {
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
) -> Result<(), ServerChangeError> {
    let upstream = upstream.clone();
    pg.modify_files(move |options, programs| {
        let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
        managed.set_upstream(&upstream, options);
        // Also reset any `synchronous_standby_names` left by an aborted promotion, as
        // [`clear_upstream`] does.
        managed.reset_sync_standbys();
        managed.store_unsynced()
    })
    .await?;
    postmaster.reload().await.map_err(ServerChangeError::Signal)?;
    sync_settings(pg).await
}

/// Promotes the standby to a timeline numbered at least `least`. It must be detached and reject
/// clients.
pub(crate) async fn promote(
    pg: &Postgres,
    least: u32,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<TimelineSwitch, ServerChangeError> {
    let (closed, detached, names) = pg
        .run_file_io(move |options, programs| {
            let managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
            let detached = managed.get(managed::PRIMARY_CONNINFO).is_empty();
            let names = managed.get(SYNC_NAMES_SETTING).to_owned();
            Ok((pg_hba::rejects_clients(options)?, detached, names))
        })
        .await?;
    if !closed {
        return Err(ServerChangeError::ClientsOpen);
    }
    if !detached {
        return Err(ServerChangeError::NotDetached);
    }
    let link = pg.monitor(by).await?;
    let in_recovery = "SELECT pg_is_in_recovery() AS in_recovery";
    // A server that was restarted after its fence acknowledgement may still have WAL to replay.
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
        // The built-in wait of `pg_promote` is not used, because it polls only ten times a second.
        link.row("promote", "SELECT pg_promote(false)", by).await?;
        loop {
            // Poll only the recovery state, because `pg_walfile_name` fails during recovery.
            let row = link.prepared_row("read the state", in_recovery, by).await?;
            if !get::<bool>(&row, "in_recovery")? {
                return Ok::<(), ServerChangeError>(());
            }
            wait_for_next_poll(by, "recovery to end").await?;
        }
    };
    // Meanwhile, prepare the session that will write the epoch by having it load
    // `synchronous_standby_names`. A failure is reported when the epoch is written.
    let soon =
        Instant::now() + PREPARATION_TIMEOUT.min(by.saturating_duration_since(Instant::now()) / 2);
    // The `synchronous_standby_names` set earlier are synced to disk before any commit is
    // acknowledged under them.
    let ready = async {
        synchronous_standbys::ensure_loaded(pg, &names, postmaster, soon).await?;
        Ok::<(), ServerChangeError>(pg.epoch.prepare_for_names(&pg.options, &names, soon).await?)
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

/// Updates the connection settings of a standby that follows `upstream` but is not streaming, in
/// case the upstream's address has changed.
pub(crate) async fn refresh_upstream(
    pg: &Postgres,
    upstream: &Upstream,
    postmaster: &dyn ServerProcess,
) -> Result<(), ServerChangeError> {
    let managed = pg
        .run_file_io(|options, programs| ManagedSettings::load(&options.data_dir, programs.owner));
    let (was, now) = (managed.await?, managed::conninfo(upstream, &pg.options));
    let was = was.get(managed::PRIMARY_CONNINFO);
    // The settings point to this upstream only if the standby has passed the timeline divergence
    // check (D16) against it.
    if was != now && crate::postgres::replication::standby::points_to_upstream(was, upstream, pg) {
        follow(pg, upstream, postmaster).await?;
    }
    Ok(())
}

/// True if the host and port in `conninfo` are those of `upstream`. Other parameters are ignored,
/// because an older release may have written them. An upstream for cascading replication (D20)
/// never matches, because the standby's history was not compared with it.
pub(crate) fn points_to_upstream(conninfo: &str, upstream: &Upstream, pg: &Postgres) -> bool {
    let place = |text: &str| text.split_once(" user=").map(|(place, _)| place.to_owned());
    !conninfo.contains(RELAYED_PREFIX)
        && place(conninfo) == place(&managed::conninfo(upstream, &pg.options))
}
