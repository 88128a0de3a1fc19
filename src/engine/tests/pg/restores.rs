//! Tests how a standby obtains WAL when the archive hangs, and when the primary has already removed
//! that WAL. Also tests a restore from a standby.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use regent_core::cutover::{CutoverGoal, CutoverMode, CutoverOrder, CutoverPhase, StagedCopyInfo};
use regent_core::id::Revision;
use regent_core::time::WallMs;
use regent_engine::postgres::Postgres;
use regent_engine::postgres::staging::Staging;
use regent_engine::{CopySourceServer, Engine, ServerStartRole, Upstream};

use crate::rig::{LONG, Rig, give};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_asks_the_archive_only_for_wal_that_is_gone_and_no_role_change_waits_for_it() {
    let rig = Rig::new();
    let (archive, hangs) = (rig.base.join("archive"), rig.base.join("hangs"));
    let primary = rig.primary("a").await;
    let command = format!(
        "test -e '{0}' && echo $$ >>'{0}' && sleep 600; cp {1}/%f %p",
        hangs.display(),
        archive.display()
    );
    let mut standby = rig.node_with("b", |options| options.restore_command = Some(command));
    fs::write(&hangs, "").unwrap();
    give(&hangs);
    let source = CopySourceServer { host: "localhost".to_owned(), ..primary.source() };
    let upstream = Upstream { host: source.host.clone(), ..primary.upstream_of("b") };
    standby.pg.clone_from(&source, false, &|_| ()).await.unwrap();
    standby.pg.source_line(&source, LONG).await.unwrap();
    standby.start(&ServerStartRole::Standby { upstream: Some(upstream.clone()) }).await;
    primary.streams_to("b").await;
    assert_eq!(fs::read_to_string(&hangs).unwrap(), "");
    let shown = standby.value(&rig, "SHOW primary_conninfo").await;
    assert!(shown.contains("hostaddr=") && shown.contains("127.0.0.1"), "{shown}");
    let seen = standby.until("a stream", |it| it.receiver.as_ref().is_some_and(|it| it.port > 0));
    assert_eq!(seen.await.receiver.unwrap().host, "localhost");

    // The primary loses the segments that the standby needs next. Only the archive has them.
    standby.stop();
    let admin = primary.admin(&rig).await;
    for _ in 0..3 {
        admin.batch_execute("CREATE TABLE x (); DROP TABLE x").await.unwrap();
        admin.batch_execute("SELECT pg_switch_wal()").await.unwrap();
    }
    admin.batch_execute("CHECKPOINT").await.unwrap();
    let newest = admin.query_one("SELECT pg_walfile_name(pg_current_wal_insert_lsn())", &[]).await;
    let newest: String = newest.unwrap().get(0);
    fs::create_dir(&archive).unwrap();
    for file in fs::read_dir(primary.options.data_dir.join("pg_wal")).unwrap().flatten() {
        let name = file.file_name().into_string().unwrap();
        if name.len() == 24 && name < newest {
            fs::rename(file.path(), archive.join(name)).unwrap();
        }
    }
    standby.start(&ServerStartRole::Standby { upstream: Some(upstream.clone()) }).await;
    let (line, handle) = (standby.pg.source_line(&source, LONG).await.unwrap(), standby.handle());
    standby.pg.restream(&upstream, &line, &handle).await.unwrap();
    assert!(standby.pg.reads_archive(false).await.unwrap());
    let began = Instant::now();
    while fs::read_to_string(&hangs).unwrap().is_empty() {
        assert!(began.elapsed() < LONG, "{}", standby.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    standby.pg.detach(&handle, LONG).await.unwrap();
    standby.pg.finish_replay(&handle, LONG).await.unwrap();
    // The script polls its marker. It would miss a marker that `restream` lays again at once.
    let call = Path::new("/proc").join(fs::read_to_string(&hangs).unwrap().trim());
    while call.exists() {
        assert!(began.elapsed() < LONG, "the call that hangs is not killed");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    fs::remove_file(&hangs).unwrap();
    standby.pg.follow(&upstream, &handle).await.unwrap();
    standby.pg.restream(&upstream, &line, &handle).await.unwrap();
    let written = primary.pg.observe(LONG).await.unwrap().position.end;
    standby.until("the primary's WAL", |seen| seen.replayed >= written).await;
    assert!(!standby.pg.reads_archive(true).await.unwrap());
    assert!(!standby.pg.reads_archive(false).await.unwrap());
}

pub fn restore_from_standby(to: WallMs) -> CutoverOrder {
    let (of, delayed) = ("orders".parse().unwrap(), Some("b".parse().unwrap()));
    CutoverOrder {
        id: Revision(7),
        goal: CutoverGoal::Restore { of, to: Some(to), delayed },
        depth: CutoverMode::Rehearsal,
        stage: CutoverPhase::Check,
        builder: "a".parse().unwrap(),
        is_due: true,
        is_over: false,
        halts: false,
        staged: StagedCopyInfo::default(),
        timeline: 2,
        kept: None,
        history: None,
        backup: None,
        prepares_standbys: false,
        had_primary: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_has_replayed_no_commit_is_restored_only_to_a_time_after_its_start() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let admin = primary.admin(&rig).await;
    let now = async || {
        let sql = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint";
        WallMs(admin.query_one(sql, &[]).await.unwrap().get::<_, i64>(0).unsigned_abs())
    };
    let before_mistake = now().await;
    admin.batch_execute("CREATE TABLE mistake ()").await.unwrap();
    let mut standby = rig.node_with("b", |options| {
        options.settings.insert("recovery_min_apply_delay".to_owned(), "1h".to_owned());
    });
    standby.pg.clone_from(&primary.source(), false, &|_| ()).await.unwrap();
    standby.pg.keep_delay(true);
    standby.start(&ServerStartRole::Standby { upstream: Some(primary.upstream_of("b")) }).await;
    primary.streams_to("b").await;
    // A checkpoint has its time in whole seconds.
    let after_start = WallMs(now().await.0 + 1_000);
    while now().await <= after_start {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    admin.batch_execute("SET synchronous_commit = local; CREATE TABLE later ()").await.unwrap();

    let live = Arc::new(Postgres::new(primary.options.clone()).unwrap());
    let mut staging = Staging::new(live, Arc::new(primary.handle()), "a".parse().unwrap());
    let (source, early) = (standby.source(), restore_from_standby(before_mistake));
    let plan = staging.check(&early, Some(&source)).await;
    let built = staging.build(&early, Some(&source), &|_| ()).await;
    for result in [plan, built.map(|(notes, _)| notes)] {
        let why = result.unwrap_err().to_string();
        assert!(why.contains("may already contain commits after the target time"), "{why}");
    }
    staging.clean_up().await.unwrap();

    let late = restore_from_standby(after_start);
    let plan = staging.check(&late, Some(&source)).await.unwrap();
    assert!(
        plan[0].contains("has not replayed any commit") && !plan[0].contains("1970"),
        "{plan:?}"
    );
    let (notes, _) = staging.build(&late, Some(&source), &|_| ()).await.unwrap();
    assert!(notes.iter().any(|note| note.contains("without replaying a commit")), "{notes:?}");
    staging.clean_up().await.unwrap();
}
