//! Changes `synchronous_standby_names` and proves that the old set of standbys can no longer
//! acknowledge commits. This is the sync set transition rule (D7).
//!
//! It relies on this behaviour of `syncrep.c` and `walsender.c` in PostgreSQL 13 to 18:
//!
//! - A commit waits if the shared flag `sync_standbys_defined` is set. The checkpointer sets it
//!   some time after a reload, and backends never read the names.
//! - A WAL sender releases commits. It applies the names that it has itself read to all WAL senders
//!   whose shared priority is not 0. Each sender updates its own priority when it reads the names.
//!   A sender with priority 0 releases no commit and counts toward none.
//! - `pg_stat_replication.sync_priority` shows that priority, or 0 before the standby's first
//!   reply, when it does not count either. Every member of an `ANY` list has priority
//!   1, so a direct change between two lists is invisible. For a moment, a commit could be released
//!   by a mixture of standbys that satisfies neither list.
//!
//! So the change from S to S' passes through a set that no standby satisfies:
//!
//! ```text
//!   S in force -> names = ANY 1 (regent_nobody) -> S' in force
//!                 every WAL sender has priority 0: none still uses S or releases commits
//!                 a probe commit is seen waiting:  the flag is set
//! ```
//!
//! After S' is written, only senders that have read it have priority 1. The probe commit returns,
//! and so does a canary commit started afterwards, which only such senders can release.
//!
//! Commits wait a few milliseconds meanwhile. Terminating all WAL senders instead would block
//! commits for the 100 ms that standbys need to reconnect. If a step fails, the names on disk are
//! at least as strict as the stricter of the two sets.
//!
//! Logical subscribers wait for the slots of S' from the first step on. They receive a change only
//! when every member of S' has it, and a failover during the transition consults a member of S'.

use regent_core::mutant::{Mutant, is_rule_disabled};
use tokio::time::{Instant, timeout_at};

use super::canary::{CANARY_SQL, PROBE_NAME, PROBE_SQL};
use crate::engine::ServerProcess;
use crate::error::{DiskError, ServerChangeError, SyncCommitError};
use crate::orders::{self, SyncStandbyNames};
use crate::postgres::config::managed::ManagedSettings;
use crate::postgres::config::reload;
use crate::postgres::connection::link::{SqlSession, get, wait_for_next_poll};
use crate::postgres::instance::Postgres;
use crate::postgres::names::SYNC_NAMES_SETTING;

/// Start of the query for WAL senders that may still use the old names: those with a priority above
/// 0, and those that predate the reload and hide their priority because their standby has not
/// replied yet.
const STALE_SENDERS_SQL: &str = "SELECT pid, sync_priority FROM pg_stat_replication
  WHERE state <> 'backup' AND (sync_priority > 0 OR (flush_lsn IS NULL AND backend_start < ";

const LOCAL_COMMIT_SQL: &str = "BEGIN; SET LOCAL synchronous_commit = local;
  UPDATE regent.canary SET n = n + 1 WHERE id = 3; COMMIT";

/// Fails if the probe would wait for a lock. The two statements form a transaction, which `LOCK` requires.
const PROBE_LOCK_CHECK_SQL: &str = "SELECT; LOCK TABLE regent.canary IN ROW EXCLUSIVE MODE NOWAIT";

/// Writes `synchronous_standby_names` and waits until the postmaster has read it. Logical
/// subscribers are made to wait for the `coming` set.
async fn write_names(
    pg: &Postgres,
    (names, coming): (&SyncStandbyNames, &SyncStandbyNames),
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    let text = orders::names_text(names);
    let (names, coming) = (names.clone(), coming.clone());
    pg.modify_files(move |options, programs| {
        let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
        managed.set_sync_standbys(&names);
        managed.set_synchronized_slots(&coming);
        managed.store()
    })
    .await?;
    ensure_loaded(pg, &text, postmaster, by).await
}

/// Makes the postmaster load `names`, which are already on disk, and waits until it has. A session
/// that shows them does not prove this.
///
/// A reload that [`set`] has already requested on a standby is not repeated, because every server
/// process would reread all files in the middle of a promotion.
pub(crate) async fn ensure_loaded(
    pg: &Postgres,
    names: &str,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    let reload_request = match pg.unverified_names_reload.lock().await.take() {
        Some(reload_request) if reload::are_files_unchanged(pg, &reload_request).await? => {
            reload_request
        }
        _ => reload::request_reload(pg, postmaster).await?,
    };
    reload::wait_for_reload(pg, postmaster, reload_request, (SYNC_NAMES_SETTING, names), by).await
}

async fn server_time(link: &SqlSession, by: Instant) -> Result<String, ServerChangeError> {
    let row = link.row("read the time", "SELECT clock_timestamp()::text AS now", by).await?;
    Ok(get(&row, "now")?)
}

async fn is_probe_waiting(link: &SqlSession, by: Instant) -> Result<bool, ServerChangeError> {
    let sql = format!(
        "SELECT count(*) AS waiting FROM pg_stat_activity WHERE wait_event = 'SyncRep'
         AND usename = 'regent_agent' AND application_name = '{PROBE_NAME}'"
    );
    Ok(get::<i64>(&link.row("check the agent's test commit", &sql, by).await?, "waiting")? > 0)
}

/// Sets names that no standby satisfies. Returns when no WAL sender uses the old names and a probe
/// commit is seen waiting.
async fn block_commits(
    pg: &Postgres,
    link: &SqlSession,
    coming: &SyncStandbyNames,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    write_names(pg, (&SyncStandbyNames::Blocked, coming), postmaster, by).await?;
    // Every process forked after this point has the new names.
    let reloaded = server_time(link, by).await?;
    let unsettled = format!("{STALE_SENDERS_SQL}'{reloaded}'))");
    let patience = Instant::now() + by.saturating_duration_since(Instant::now()) / 2;
    let mut ended = false;
    loop {
        if !pg.probe.is_running().await {
            pg.probe.begin(&pg.options, PROBE_SQL, by).await?;
        }
        let old = link.rows("check the WAL senders", &unsettled, by).await?;
        if old.is_empty() && is_probe_waiting(link, by).await? {
            return Ok(());
        }
        if !old.is_empty() && !ended && Instant::now() > patience {
            // A WAL sender that is stuck sending does not reload its settings. Terminate it, since
            // its replacement starts with the new ones.
            for row in &old {
                let pid = get::<i32>(row, "pid")?;
                postmaster.terminate(pid).await.map_err(ServerChangeError::Signal)?;
            }
            ended = true;
        }
        wait_for_next_poll(by, "all WAL senders to apply the new synchronous_standby_names")
            .await?;
    }
}

/// Writes some WAL with a local commit, which makes each standby reply.
pub(crate) async fn prompt_standby_replies(
    link: &SqlSession,
    by: Instant,
) -> Result<(), ServerChangeError> {
    let done =
        timeout_at(by, link.execute("write WAL to make the standbys reply", LOCAL_COMMIT_SQL))
            .await;
    Ok(done.map_err(|_| ServerChangeError::TimedOut("a local commit to complete"))??)
}

/// Waits until the probe commit returns. A WAL sender that has read new names releases no commit
/// before its standby's next reply. An idle standby replies only once a second, so small commits
/// are used to prompt it.
async fn wait_for_probe(
    pg: &Postgres,
    link: &SqlSession,
    by: Instant,
) -> Result<(), ServerChangeError> {
    while pg.probe.is_running().await {
        prompt_standby_replies(link, by).await?;
        wait_for_next_poll(by, "a test commit to complete with the new synchronous_standby_names")
            .await?;
    }
    match pg.probe.wait(by).await {
        // Something terminated the probe's session. That is harmless, because the canary commit
        // provides the proof.
        Ok(_) | Err(SyncCommitError::Sql(_)) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Sets `synchronous_standby_names` to `names`, and on a primary proves that the new value is in
/// force.
pub(crate) async fn set(
    pg: &Postgres,
    names: &SyncStandbyNames,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ServerChangeError> {
    if let SyncStandbyNames::Any { k, members } = names
        && (*k == 0 || members.len() < *k as usize)
    {
        let why = format!("invalid number of synchronous standbys: {k} of {}", members.len());
        return Err(DiskError::Setting(why).into());
    }
    let link = pg.monitor(by).await?;
    let state = link
        .row("read PostgreSQL's state", "SELECT pg_is_in_recovery() AS in_recovery", by)
        .await?;
    if get::<bool>(&state, "in_recovery")? {
        // Nothing commits on a standby, so no proof is needed yet. The first commit after a
        // promotion checks that the server has read the names (`CommitSession::run_with_names`). A
        // WAL sender that has not read them still has a standby's names, which no instance
        // satisfies, so it releases no commit. Nothing relies on the file until the promotion syncs
        // it.
        let names = names.clone();
        pg.modify_files(move |options, programs| {
            let mut managed = ManagedSettings::load(&options.data_dir, programs.owner)?;
            managed.set_sync_standbys(&names);
            managed.store_atomically()
        })
        .await?;
        *pg.unverified_names_reload.lock().await =
            Some(reload::request_reload(pg, postmaster).await?);
        return Ok(());
    }
    // Open the required sessions first. Once client commits start to wait, the server may run out
    // of connections.
    for session in [&pg.probe, &pg.canary] {
        session.open(&pg.options, by).await?;
    }
    // If the probe's table is locked, the change cannot finish and all commits would wait for as
    // long as the lock is held. Blocking commits skips this check, because the recovery point
    // deadline (H7) does not allow any wait.
    if matches!(names, SyncStandbyNames::Any { .. }) {
        let checked =
            timeout_at(by, link.execute("lock the table for test commits", PROBE_LOCK_CHECK_SQL))
                .await;
        checked
            .map_err(|_| ServerChangeError::TimedOut("a lock on the table for test commits"))??;
    }
    let passes =
        is_rule_disabled(Mutant::NamesThroughNobody) && *names != SyncStandbyNames::Blocked;
    if *names != SyncStandbyNames::Unprotected && !passes {
        block_commits(pg, &link, names, postmaster, by).await?;
    }
    if *names == SyncStandbyNames::Blocked {
        return Ok(());
    }
    write_names(pg, (names, names), postmaster, by).await?;
    if *names != SyncStandbyNames::Unprotected {
        wait_for_probe(pg, &link, by).await?;
    }
    pg.canary.run(&pg.options, CANARY_SQL, by).await?;
    Ok(())
}
