//! Tests commits whose wait for the standbys is interrupted or never ends
//! (docs/postgres-replication.md, "Commits that bypass synchronous replication"). A client that
//! checks warnings does not treat such a commit as acknowledged. Once such a row has been seen
//! later, it must never be lost.

use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::SERVICE_NAME;
use regent_lab::process::{Process, ProcessSignal};
use regent_lab::writer::access::{AccessError, Session};
use tokio::task::JoinHandle;

use super::load::Load;
use super::rig::Rig;
use crate::cluster::{PATIENCE, until};

/// Standbys that live, whose agents report, and that receive nothing.
struct Deaf(Vec<Process>);

impl Deaf {
    async fn make(rig: &Rig, primary: usize) -> Self {
        let receives = |process: &Process| {
            let title = std::fs::read(format!("/proc/{}/cmdline", process.pid)).unwrap_or_default();
            String::from_utf8_lossy(&title).contains(": walreceiver")
        };
        let standbys = (0..rig.instances().len()).filter(|at| *at != primary);
        let all = standbys.flat_map(|at| rig.postgres(at).into_iter().filter(receives));
        let deaf = Self(all.collect());
        assert_eq!(deaf.0.len(), 2, "both stream");
        deaf.0.iter().for_each(|one| assert!(one.signal(ProcessSignal::Freeze).unwrap()));
        // WAL that was sent before may still lie in a socket. WAL that is written after the streams
        // have ended exists on the primary alone.
        until("the end of the streams", async || {
            rig.access
                .replication_status(primary, PATIENCE)
                .await
                .is_ok_and(|(count, _)| count == 0)
        })
        .await;
        deaf
    }
}

impl Drop for Deaf {
    fn drop(&mut self) {
        for one in &self.0 {
            let _ = one.signal(ProcessSignal::Thaw);
        }
    }
}

fn say(rig: &Rig, verb: &str) {
    let out = rig.cluster.verb(&[verb, SERVICE_NAME, "--reason", "a test"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}

/// An insert that waits for standbys, in a session that ran nothing but `before`.
struct Waits {
    ended: JoinHandle<(Result<(), AccessError>, u64)>,
    insert: String,
}

impl Waits {
    async fn begin(rig: &Rig, load: &Load, at: usize, before: &str, id: i64) -> Self {
        let session = rig.access.connect_host_if_writable(at, PATIENCE).await.unwrap();
        session.batch_execute(before, PATIENCE).await.unwrap();
        let insert = format!("INSERT INTO {} (id) VALUES ({id})", load.table.name());
        let sql = insert.clone();
        let ended = tokio::spawn(async move {
            let said = session.batch_execute(&sql, 2 * PATIENCE).await;
            (said, session.warning_count())
        });
        let waits = Self { ended, insert };
        let watcher = rig.access.connect_host(at, PATIENCE).await.unwrap();
        until("the commit to wait", async || waits.pid(&watcher).await.is_some()).await;
        waits
    }

    /// The server process that waits for this insert.
    async fn pid(&self, watcher: &Session) -> Option<i32> {
        let sql = "SELECT pid FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query = $1";
        let row = watcher.client().query_opt(sql, &[&self.insert]).await.unwrap();
        row.map(|row| row.get(0))
    }
}

/// Which of these rows a host shows.
async fn shown(rig: &Rig, load: &Load, at: usize, ids: &[i64]) -> Vec<i64> {
    let session = rig.access.connect_host(at, PATIENCE).await.unwrap();
    let sql = format!("SELECT id FROM {} WHERE id = ANY($1) ORDER BY id", load.table.name());
    let rows = session.client().query(&sql, &[&ids]).await.unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

/// Begins one insert with a short `statement_timeout` (`waits`), and one that is cancelled (`cancelled`).
async fn cut_short(rig: &Rig, load: &Load, at: usize, waits: i64, cancelled: i64) -> Waits {
    let patient = Waits::begin(rig, load, at, "SET statement_timeout = '300ms'", waits).await;

    // Hole 1: the commit stands on this host alone, and its client is told so.
    let cut = Waits::begin(rig, load, at, "SELECT 1", cancelled).await;
    let watcher = rig.access.connect_host(at, PATIENCE).await.unwrap();
    let pid = cut.pid(&watcher).await.expect("it waits");
    let cancel = format!("SELECT pg_cancel_backend({pid})");
    watcher.batch_execute(&cancel, PATIENCE).await.unwrap();
    let (said, warnings) = cut.ended.await.unwrap();
    assert!(said.is_ok() && warnings == 1, "{said:?}, {warnings} warnings");

    // Hole 4: the time that is tried is several times the timeout.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert!(!patient.ended.is_finished(), "a timeout ended the wait");
    assert_eq!(shown(rig, load, at, &[waits, cancelled]).await, [cancelled]);
    patient
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_that_was_cancelled_or_never_returned_is_kept_once_it_was_seen_and_else_promised_to_nobody()
 {
    let mut rig = Rig::up("holes", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;

    // The primary crashes with these rows, and can only be started again in place (hole 3).
    say(&rig, "pause");
    let deaf = Deaf::make(&rig, old).await;
    let patient = cut_short(&rig, &load, old, -2, -1).await;
    let starts = |rig: &Rig| rig.log(old).matches("step=StartPrimary").count();
    let before = starts(&rig);
    rig.kill_postmaster(old).await;
    assert!(patient.ended.await.unwrap().0.is_err(), "nobody was told anything");
    until("it to run again", async || starts(&rig) > before && !rig.postgres(old).is_empty()).await;
    assert!(rig.log(old).contains("PostgreSQL did not shut down cleanly"));
    // The rows are in its WAL, and a client that got in would see them. So the instance lets no
    // client in while no standby has these rows.
    let closed = Instant::now() + Duration::from_secs(2);
    while Instant::now() < closed {
        let said = rig.access.connect_host(old, Duration::from_secs(1)).await;
        assert!(said.is_err(), "somebody got in before a standby has what is there");
    }
    drop(deaf);
    load.resumed(closed, None).await;
    assert_eq!(shown(&rig, &load, old, &[-2, -1]).await, [-2, -1]);
    say(&rig, "resume");
    assert_eq!(rig.redundant().await, old);
    load.progress(100).await;

    // The same again, but this time the host of the primary is gone, and another instance takes over.
    let deaf = Deaf::make(&rig, old).await;
    let patient = cut_short(&rig, &load, old, -12, -11).await;
    let fault = Instant::now();
    rig.kill_host(old);
    drop(deaf);
    assert!(patient.ended.await.unwrap().0.is_err(), "nobody was told anything");
    let first = load.resumed(fault, Some(old)).await;
    let rows = shown(&rig, &load, first.host, &[-12, -11, -2, -1]).await;
    assert_eq!(rows, [-2, -1], "what was seen is kept, what only the old one had is nobody's");
    assert_eq!(rig.heal().await, first.host);
    assert!(rig.seen(old).await.is_standby() && rig.log(old).contains("rewound"));
    load.all_kept(&rig).await;
}
