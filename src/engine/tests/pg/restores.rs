//! How a standby gets its WAL when the archive hangs, and when the primary has removed that WAL.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use regent_engine::{Engine, Source, StartAs, Upstream};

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
    let source = Source { host: "localhost".to_owned(), ..primary.source() };
    let upstream = Upstream { host: source.host.clone(), ..primary.upstream_of("b") };
    standby.pg.clone_from(&source, false, &|_| ()).await.unwrap();
    standby.pg.source_line(&source, LONG).await.unwrap();
    standby.start(&StartAs::Standby { upstream: Some(upstream.clone()) }).await;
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
    standby.start(&StartAs::Standby { upstream: Some(upstream.clone()) }).await;
    let (line, handle) = (standby.pg.source_line(&source, LONG).await.unwrap(), standby.handle());
    standby.pg.restream(&upstream, &line, &handle).await.unwrap();
    assert!(standby.pg.reads_archive(false).await.unwrap());
    let began = Instant::now();
    while fs::read_to_string(&hangs).unwrap().is_empty() {
        assert!(began.elapsed() < LONG, "{}", standby.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    standby.pg.detach(&handle, LONG).await.unwrap();
    standby.pg.recruit(&handle, LONG).await.unwrap();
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
