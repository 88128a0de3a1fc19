//! Changing whose acknowledgements a commit waits for, and proving that no older set does.
//!
//! What this relies on, in PostgreSQL's `syncrep.c` and `walsender.c` (13 to 18):
//!
//! 1. A commit waits if the shared flag `sync_standbys_defined` is set; the *checkpointer* sets it,
//!    some time after a reload. A backend does not look at the names at all.
//! 2. A *walsender* releases a commit. It judges by the names that it has itself read, over all
//!    walsenders whose shared priority is not 0. Each walsender writes its own priority when it has
//!    read the names. A walsender of priority 0 releases no commit and counts for none.
//! 3. `pg_stat_replication.sync_priority` is that priority (or 0 before the first answer of the
//!    standby, which does not count then either). In an `ANY` list it is 1 for every member, so
//!    going from one list to the next directly leaves nothing to see, and for a moment a walsender
//!    with one list counts members of the other: a commit could be released by a mixture that
//!    satisfies neither.
//!
//! So between two sets comes a third one, which no standby satisfies:
//!
//! ```text
//!   S in force -> names = ANY 1 (regent_nobody) -> S' in force
//!                 every walsender seen at priority 0: none holds S any more, none releases
//!                 a probe commit is seen waiting:      the flag is set
//! ```
//!
//! Then S' is written. Only walsenders that have read it have priority 1. The probe returns, and so
//! does a canary that was begun after that: only walsenders that have read S' released them.
//!
//! Commits wait for some milliseconds meanwhile. Another way was rejected: it ends all walsenders,
//! so that each is younger than the reload. Commits then wait until every standby has connected
//! again, for 100 ms. Whatever fails on the way, the names on disk are at least as strict as the
//! stricter of the two sets.
//!
//! Logical subscribers wait for the slots of S' from the first step on. They get a change only when
//! each member of S' has it, and a failover during the change asks a member of S' (D7).

use regent_core::mutant::{Mutant, leaves_out};
use tokio::time::{Instant, timeout_at};

use super::canary::{CANARY_SQL, PROBE_NAME, PROBE_SQL};
use crate::engine::ServerProcess;
use crate::error::{ChangeError, CommitError, DiskError};
use crate::orders::{self, SyncNames};
use crate::postgres::config::managed::ManagedSettings;
use crate::postgres::config::reload;
use crate::postgres::connection::link::{SqlSession, get, wait_for_next_poll};
use crate::postgres::instance::Postgres;
use crate::postgres::names::SYNC_NAMES_SETTING;

/// Walsenders that may still act under old names: those of priority above 0, and those older than
/// the reload that have no answer yet, whose priority does not show.
const STALE_SENDERS_SQL: &str = "SELECT pid, sync_priority FROM pg_stat_replication
  WHERE state <> 'backup' AND (sync_priority > 0 OR (flush_lsn IS NULL AND backend_start < ";

const LOCAL_COMMIT_SQL: &str = "BEGIN; SET LOCAL synchronous_commit = local;
  UPDATE regent.canary SET n = n + 1 WHERE id = 3; COMMIT";

/// Fails if the probe would wait for a lock. The two statements form a transaction, which `LOCK` requires.
const PROBE_LOCK_CHECK_SQL: &str = "SELECT; LOCK TABLE regent.canary IN ROW EXCLUSIVE MODE NOWAIT";

/// Writes the names, and returns when the postmaster has read them. Subscribers wait for the `coming` set.
async fn write_names(
    pg: &Postgres,
    (names, coming): (&SyncNames, &SyncNames),
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ChangeError> {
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

/// Has the postmaster read `names`, which are on disk. A session that shows them is no proof that it did.
///
/// A standby that [`set`] told before is not told again: each process of the server would read all files once
/// more, in the middle of a promotion.
pub(crate) async fn ensure_loaded(
    pg: &Postgres,
    names: &str,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ChangeError> {
    let reload_request = match pg.unverified_names_reload.lock().await.take() {
        Some(reload_request) if reload::are_files_unchanged(pg, &reload_request).await? => {
            reload_request
        }
        _ => reload::request_reload(pg, postmaster).await?,
    };
    reload::wait_for_reload(pg, postmaster, reload_request, (SYNC_NAMES_SETTING, names), by).await
}

async fn server_time(link: &SqlSession, by: Instant) -> Result<String, ChangeError> {
    let row = link.row("read the time", "SELECT clock_timestamp()::text AS now", by).await?;
    Ok(get(&row, "now")?)
}

async fn is_probe_waiting(link: &SqlSession, by: Instant) -> Result<bool, ChangeError> {
    let sql = format!(
        "SELECT count(*) AS waiting FROM pg_stat_activity WHERE wait_event = 'SyncRep'
         AND usename = 'regent_agent' AND application_name = '{PROBE_NAME}'"
    );
    Ok(get::<i64>(&link.row("check the agent's test commit", &sql, by).await?, "waiting")? > 0)
}

/// Returns when no walsender holds the old names and a commit is seen waiting.
async fn block_commits(
    pg: &Postgres,
    link: &SqlSession,
    coming: &SyncNames,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ChangeError> {
    write_names(pg, (&SyncNames::Blocked, coming), postmaster, by).await?;
    // What is forked from here on has read the new names.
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
            // A walsender that is stuck in a send does not get to its settings. A new one has them.
            for row in &old {
                let pid = get::<i32>(row, "pid")?;
                postmaster.terminate(pid).await.map_err(ChangeError::Signal)?;
            }
            ended = true;
        }
        wait_for_next_poll(by, "all WAL senders to apply the new synchronous_standby_names")
            .await?;
    }
}

/// Writes some WAL, which makes each standby answer.
pub(crate) async fn prompt_standby_replies(
    link: &SqlSession,
    by: Instant,
) -> Result<(), ChangeError> {
    let done =
        timeout_at(by, link.execute("write WAL to make the standbys reply", LOCAL_COMMIT_SQL))
            .await;
    Ok(done.map_err(|_| ChangeError::TimedOut("a local commit to complete"))??)
}

/// Waits until the probe has returned. A walsender that has read new names releases no commit
/// before the next answer of its standby. An idle standby answers once a second, so small commits
/// make it answer.
async fn wait_for_probe(pg: &Postgres, link: &SqlSession, by: Instant) -> Result<(), ChangeError> {
    while pg.probe.is_running().await {
        prompt_standby_replies(link, by).await?;
        wait_for_next_poll(by, "a test commit to complete with the new synchronous_standby_names")
            .await?;
    }
    match pg.probe.wait(by).await {
        // The probe's session was ended from outside. The canary is the proof anyway.
        Ok(_) | Err(CommitError::Sql(_)) => Ok(()),
        Err(e) => Err(e.into()),
    }
}

/// Puts `names` in force and proves it.
pub(crate) async fn set(
    pg: &Postgres,
    names: &SyncNames,
    postmaster: &dyn ServerProcess,
    by: Instant,
) -> Result<(), ChangeError> {
    if let SyncNames::Any { k, members } = names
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
        // Nothing commits on a standby. The session of the first commit after a promotion sees
        // whether the server has read the names (`Lane::run_under`). A walsender that has not read
        // them yet still has those of a standby. No instance satisfies those, so this walsender
        // releases no commit.
        // Until the promotion syncs the file (`standby::promote`), nothing relies on it.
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
    // From here on commits of clients wait, and connections may run out. So the sessions that are
    // needed are opened first.
    for session in [&pg.probe, &pg.canary] {
        session.open(&pg.options, by).await?;
    }
    // Without the probe the change cannot finish, and all commits would wait for as long as the lock is held.
    // A block must not wait for anything (H7).
    if matches!(names, SyncNames::Any { .. }) {
        let checked =
            timeout_at(by, link.execute("lock the table for test commits", PROBE_LOCK_CHECK_SQL))
                .await;
        checked.map_err(|_| ChangeError::TimedOut("a lock on the table for test commits"))??;
    }
    let passes = leaves_out(Mutant::NamesThroughNobody) && *names != SyncNames::Blocked;
    if *names != SyncNames::Unprotected && !passes {
        block_commits(pg, &link, names, postmaster, by).await?;
    }
    if *names == SyncNames::Blocked {
        return Ok(());
    }
    write_names(pg, (names, names), postmaster, by).await?;
    if *names != SyncNames::Unprotected {
        wait_for_probe(pg, &link, by).await?;
    }
    pg.canary.run(&pg.options, CANARY_SQL, by).await?;
    Ok(())
}
