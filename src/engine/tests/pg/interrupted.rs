//! Tests the interrupted promotion rule (D17) by simulating a crash after each step of a promotion.
//! Each test promotes a server, restores its earlier data directory, and adds the files that the
//! promotion had written up to that step.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use regent_engine::{
    DataDirInspection, DiskError, Engine, RebuildError, ServerChangeError, ServerStartRole,
    SyncStandbyNames, TimelineRelation,
};

use crate::rig::{LONG, Node, Rig, epoch, give};
use crate::timelines::promote;

const ALONE: ServerStartRole = ServerStartRole::Standby { upstream: None };
const PAGE: usize = 8192;
const PAGE_HEADER: usize = 24;
const SEGMENT_HEADER: usize = 40;

/// The last thing that the promotion has done.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Done {
    Segment,
    Signal,
    /// No step of a promotion: a start has removed the history, and crashed before it removed the segments.
    Removal,
    History,
    Record,
    /// No step of a promotion: a standby has received the first transactions, and written no page yet.
    Commits,
}

fn copy(from: &Path, to: &Path) {
    drop(fs::remove_dir_all(to));
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

/// A standby's directory before its promotion, and the files of the new timeline.
struct Promotion {
    timeline: u32,
    end: u64,
    segment: (String, Vec<u8>),
    history: String,
}

impl Promotion {
    async fn of(node: &mut Node, timeline: u32) -> Self {
        node.pg.detach(&node.handle(), LONG).await.unwrap();
        let end = node.pg.finish_replay(&node.handle(), LONG).await.unwrap().end.0;
        node.crash();
        let dir = node.options.data_dir.clone();
        copy(&dir, &dir.with_extension("before"));
        node.start(&ALONE).await;
        assert_eq!(promote(node, 2, timeline).await, timeline);
        node.crash();
        let DataDirInspection::Cluster(cluster) = node.pg.check().await.unwrap() else {
            panic!("no cluster")
        };
        let name = format!("{timeline:08X}{:016X}", end / cluster.segment_bytes);
        let bytes = fs::read(dir.join("pg_wal").join(&name)).unwrap();
        Self { timeline, end, segment: (name, bytes), history: node.history(timeline).await }
    }

    fn interrupt(&self, node: &mut Node, done: Done) {
        node.crash();
        let dir = &node.options.data_dir;
        copy(&dir.with_extension("before"), dir);
        let put = |name: &str, bytes: &[u8]| {
            fs::write(dir.join("pg_wal").join(name), bytes).unwrap();
            give(&dir.join("pg_wal").join(name));
        };
        let (name, mut bytes) = self.segment.clone();
        let mut kept = usize::try_from(self.end).unwrap() % bytes.len();
        if done == Done::Record {
            // A record begins with its length. A page's header may lie before it, or inside.
            kept += match kept {
                0 => SEGMENT_HEADER,
                _ if kept.is_multiple_of(PAGE) => PAGE_HEADER,
                _ => 0,
            };
            let length = usize::from(bytes[kept]);
            kept += length + if kept % PAGE + length > PAGE { PAGE_HEADER } else { 0 };
        }
        if done < Done::Commits {
            bytes[kept..].fill(0);
            // PostgreSQL fills the rest of its copy with the last page.
            let last = kept - kept % PAGE;
            for page in (last + PAGE..bytes.len()).step_by(PAGE) {
                bytes.copy_within(last..last + PAGE, page);
            }
        }
        put(&name, &bytes);
        if done >= Done::Signal {
            fs::remove_file(dir.join("standby.signal")).unwrap();
        }
        if done >= Done::History {
            put(&format!("{:08X}.history", self.timeline), self.history.as_bytes());
        }
        if done >= Done::Removal {
            // Near the end of a segment it prepares the next one.
            let next = u64::from_str_radix(&name[8..], 16).unwrap() + 1;
            put(&format!("{}{next:016X}", &name[..8]), &vec![0; bytes.len()]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_that_was_interrupted_never_writes_on_the_old_timeline() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let mut new = rig.standby("b", &old).await;
    // After a clone the WAL can end with a segment. This promotion begins inside one.
    old.app(&rig).await.batch_execute("INSERT INTO t VALUES (1)").await.unwrap();
    let end = old.pg.observe(LONG).await.unwrap().position.end;
    new.until("as far", |o| o.position.end >= end).await;
    let promotion = Promotion::of(&mut new, 4).await;
    for done in [Done::Segment, Done::Signal, Done::Removal, Done::History, Done::Record] {
        promotion.interrupt(&mut new, done);
        let found = new.pg.check().await.unwrap();
        assert!(
            matches!(&found, DataDirInspection::Cluster(it) if it.is_standby()),
            "{done:?}: {found:?}"
        );
        let start = new
            .pg
            .prepare_start(&ServerStartRole::Primary { names: SyncStandbyNames::Blocked })
            .await;
        assert!(matches!(start, Err(DiskError::NotPromoted)), "{done:?}: {start:?}");

        new.start(&ALONE).await;
        assert_eq!(promote(&new, 3, 4).await, 4, "{done:?}");
        assert!(new.pg.wal_end().await.unwrap().end.0 > promotion.end, "{done:?}");
    }

    promotion.interrupt(&mut new, Done::Commits);
    new.start(&ALONE).await;
    assert_eq!(new.pg.finish_replay(&new.handle(), LONG).await.unwrap().epoch, epoch(2));
    let again = new.pg.promote(4, &new.handle(), LONG).await;
    assert!(matches!(again, Err(ServerChangeError::Disk(DiskError::TimelineMade(4)))), "{again:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_interrupted_promotion_an_instance_follows_the_next_primary() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (mut first, next) = tokio::join!(rig.standby("b", &old), rig.standby("c", &old));
    let promotion = Promotion::of(&mut first, 2).await;
    // The next primary has more of the old timeline.
    let more = "INSERT INTO t SELECT generate_series(1, 1000)";
    old.app(&rig).await.batch_execute(more).await.unwrap();
    let end = old.pg.observe(LONG).await.unwrap().position.end;
    next.until("as far", |o| o.position.end >= end).await;
    promote(&next, 3, 3).await;
    let line = first.pg.source_line(&next.source(), LONG).await.unwrap();

    for done in
        [Done::Segment, Done::Signal, Done::Removal, Done::History, Done::Record, Done::Commits]
    {
        promotion.interrupt(&mut first, done);
        let relation = first.pg.compare(&line).await.unwrap();
        if done == Done::Commits {
            assert_eq!(relation, TimelineRelation::Diverged);
            let rewound = first.pg.rewind(&next.source(), 3, &line.history.text).await;
            assert!(matches!(rewound, Err(RebuildError::CannotRewind(_))), "{rewound:?}");
            first.pg.clone_from(&next.source(), false, &|_| ()).await.unwrap();
        } else {
            assert_eq!(relation, TimelineRelation::Follows, "{done:?}");
        }
        first.start(&ServerStartRole::Standby { upstream: Some(next.upstream_of("b")) }).await;
        first.until("at epoch 3", |o| o.position.epoch == epoch(3)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_that_has_reached_the_control_file_goes_on_as_a_primary() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let mut new = rig.standby("b", &old).await;
    new.pg.detach(&new.handle(), LONG).await.unwrap();
    new.crash();
    // PostgreSQL runs this command in a promotion: from version 15 on, after the first record.
    let settings = new.options.data_dir.join("postgresql.auto.conf");
    fs::write(&settings, "recovery_end_command = 'kill -KILL $PPID'\n").unwrap();
    new.start(&ALONE).await;
    new.pg.promote(3, &new.handle(), Duration::from_secs(2)).await.unwrap_err();
    new.crash();
    fs::write(&settings, "").unwrap();

    let DataDirInspection::Cluster(found) = new.pg.check().await.unwrap() else {
        panic!("no cluster")
    };
    assert_eq!(found.is_standby(), found.known_timeline() < 3, "{found:?}");
    assert!(found.version < 15 || !found.is_standby(), "{found:?}");
    if found.is_standby() {
        new.start(&ALONE).await;
        promote(&new, 2, 3).await;
    } else {
        new.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    }
    let seen = new.pg.observe(LONG).await.unwrap();
    assert_eq!((seen.in_recovery, seen.position.timeline), (false, 3));
}
