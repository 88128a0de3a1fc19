//! Tests timeline handling, including duplicate timeline numbers. These arise when two standbys of
//! the same primary are promoted without knowing of each other.

use regent_engine::{
    Engine, RebuildError, ServerChangeError, ServerStartRole, SqlError, SyncStandbyNames,
};

use crate::rig::{LONG, Node, Rig, epoch};

/// Takes a standby off its upstream, as far as it is, and makes it a primary.
pub async fn promote(node: &Node, number: u64, timeline: u32) -> u32 {
    let handle = node.handle();
    node.pg.detach(&handle, LONG).await.unwrap();
    node.pg.finish_replay(&handle, LONG).await.unwrap();
    node.pg.set_sync_names(&SyncStandbyNames::Unprotected, &handle, LONG).await.unwrap();
    let switch = node.pg.promote(timeline, &node.handle(), LONG).await.unwrap();
    node.pg.write_epoch(epoch(number), &node.handle(), LONG).await.unwrap();
    switch.timeline
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_timelines_with_the_same_number_are_distinguished_and_need_a_clone() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (mut first, second) = tokio::join!(rig.standby("b", &old), rig.standby("c", &old));
    assert_eq!(promote(&first, 2, 2).await, 2);
    // The second one leaves the common timeline later.
    let app = old.app(&rig).await;
    app.batch_execute("INSERT INTO t SELECT generate_series(1, 1000)").await.unwrap();
    let end = old.pg.observe(LONG).await.unwrap().position.end;
    second.until("as far", |o| o.position.end >= end).await;
    assert_eq!(promote(&second, 3, 2).await, 2, "nobody told it that 2 is taken");

    first.crash();
    let history = second.history(2).await;
    assert!(first.pg.needs_rewind(2, &history).await.unwrap());
    // pg_rewind would say that there is nothing to do: it compares the numbers.
    let refused = first.pg.rewind(&second.source(), 2, &history).await;
    assert!(matches!(refused, Err(RebuildError::CannotRewind(_))), "{refused:?}");
    first.pg.clone_from(&second.source(), false, &|_| ()).await.unwrap();
    first.start(&ServerStartRole::Standby { upstream: Some(second.upstream_of("b")) }).await;
    second.streams_to("b").await;
    first.until("at epoch 3", |o| o.position.epoch == epoch(3)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_passes_over_numbers_that_others_may_have_taken() {
    let rig = Rig::new();
    let mut old = rig.primary("a").await;
    let (new, mut third) = tokio::join!(rig.standby("b", &old), rig.standby("c", &old));
    // It detaches first, so that it holds nothing that the new primary lacks.
    third.pg.detach(&third.handle(), LONG).await.unwrap();
    assert_eq!(promote(&new, 2, 5).await, 5);
    third.pg.follow(&new.upstream_of("c"), &third.handle()).await.unwrap();
    third.until("on timeline 5", |o| o.position.timeline == 5).await;
    // Files that keep numbers came with the stream; a standby that starts must not follow them.
    let kept = third.pg.read_history().await.unwrap();
    assert_eq!(kept.iter().map(|file| file.timeline).collect::<Vec<_>>(), [2, 3, 4, 5]);
    third.crash();
    third.start(&ServerStartRole::Standby { upstream: Some(new.upstream_of("c")) }).await;
    new.streams_to("c").await;
    let app = old.app(&rig).await;
    app.batch_execute("INSERT INTO t VALUES (-1)").await.unwrap();
    old.crash();
    let history = new.history(5).await;
    assert!(old.pg.needs_rewind(5, &history).await.unwrap());
    let (_, lost) = old.pg.rewind(&new.source(), 5, &history).await.unwrap();
    assert_eq!(lost.count, 1, "{lost:?}");
    old.start(&ServerStartRole::Standby { upstream: Some(new.upstream_of("a")) }).await;
    new.streams_to("a").await;
    old.until("at epoch 2", |o| o.position.epoch == epoch(2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_restarts_without_an_upstream_keeps_the_commits_of_a_young_timeline() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (new, mut third) = tokio::join!(rig.standby("b", &old), rig.standby("c", &old));
    third.pg.detach(&third.handle(), LONG).await.unwrap();
    assert_eq!(promote(&new, 2, 5).await, 5);
    third.pg.follow(&new.upstream_of("c"), &third.handle()).await.unwrap();
    third.until("at epoch 2", |o| o.position.epoch == epoch(2)).await;
    third.pg.detach(&third.handle(), LONG).await.unwrap();
    let pledged = third.pg.finish_replay(&third.handle(), LONG).await.unwrap();

    // No restartpoint has put timeline 5 into its control file.
    third.crash();
    third.start(&ServerStartRole::Standby { upstream: None }).await;
    let replayed = third.pg.finish_replay(&third.handle(), LONG).await.unwrap();
    assert_eq!((replayed.epoch, replayed.end), (epoch(2), pledged.end));
    assert_eq!(promote(&third, 3, 7).await, 7);
    assert!(third.history(7).await.contains("\n5\t"), "timeline 7 descends from 5");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_does_not_find_its_wal_gives_no_position_and_is_not_promoted() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (new, mut third) = tokio::join!(rig.standby("b", &old), rig.standby("c", &old));
    third.pg.detach(&third.handle(), LONG).await.unwrap();
    assert_eq!(promote(&new, 2, 3).await, 3);
    third.pg.follow(&new.upstream_of("c"), &third.handle()).await.unwrap();
    third.until("at epoch 2", |o| o.position.epoch == epoch(2)).await;
    third.crash();

    let alone = ServerStartRole::Standby { upstream: None };
    let command = third.pg.prepare_start(&alone).await.unwrap();
    std::fs::remove_file(third.options.data_dir.join("pg_wal/00000002.history")).unwrap();
    third.launch(&alone, command).await;
    let position = third.pg.finish_replay(&third.handle(), LONG).await;
    assert!(
        matches!(position, Err(ServerChangeError::NotReplayed { timeline: 3, .. })),
        "{position:?}"
    );
    let switch = third.pg.promote(5, &third.handle(), LONG).await;
    assert!(
        matches!(switch, Err(ServerChangeError::NotReplayed { timeline: 3, .. })),
        "{switch:?}"
    );

    third.crash();
    third.start(&alone).await;
    assert_eq!(third.pg.finish_replay(&third.handle(), LONG).await.unwrap().epoch, epoch(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_was_away_follows_a_primary_that_has_restarted() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (mut new, mut away) = tokio::join!(rig.standby("b", &old), rig.standby("c", &old));
    let end = old.pg.observe(LONG).await.unwrap().position.end;
    // The WAL that it will ask for is then in the newest segment, which no checkpoint removes.
    away.until("as far", |o| o.position.end >= end).await;
    away.crash();
    let end = old.pg.observe(LONG).await.unwrap().position.end;
    new.until("as far", |o| o.position.end >= end).await;
    assert_eq!(promote(&new, 2, 3).await, 3);
    new.stop();
    new.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;

    away.start(&ServerStartRole::Standby { upstream: Some(new.upstream_of("c")) }).await;
    away.until("at epoch 2", |o| o.position.epoch == epoch(2)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_follows_two_promotions_within_one_segment_of_a_service_that_archives() {
    let mut rig = Rig::new();
    rig.settings = vec![("archive_mode", "on"), ("archive_command", "true")];
    let old = rig.primary("a").await;
    let (mut new, mut away) = tokio::join!(rig.standby("b", &old), rig.standby("c", &old));
    let end = old.pg.observe(LONG).await.unwrap().position.end;
    away.until("as far", |o| o.position.end >= end).await;
    away.crash();
    let end = old.pg.observe(LONG).await.unwrap().position.end;
    new.until("as far", |o| o.position.end >= end).await;
    assert_eq!(promote(&new, 2, 2).await, 2);
    new.crash();
    new.start(&ServerStartRole::Standby { upstream: None }).await;
    assert_eq!(promote(&new, 3, 3).await, 3);

    away.start(&ServerStartRole::Standby { upstream: Some(new.upstream_of("c")) }).await;
    away.until("at epoch 3", |o| o.position.epoch == epoch(3)).await;
}

/// The second of two standbys has more WAL of `old` than the first one, which is then promoted.
async fn fork_behind(rig: &Rig, old: &Node) -> (Node, Node) {
    let (new, ahead) = tokio::join!(rig.standby("b", old), rig.standby("c", old));
    let app = old.app(rig).await;
    for standby in [&new, &ahead] {
        app.batch_execute("INSERT INTO t SELECT generate_series(1, 5000)").await.unwrap();
        let end = old.pg.observe(LONG).await.unwrap().position.end;
        standby.until("as far", |o| o.replayed >= end).await;
        new.pg.detach(&new.handle(), LONG).await.unwrap();
    }
    (new, ahead)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_is_ahead_of_the_new_primary_may_not_follow_it() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (new, ahead) = fork_behind(&rig, &old).await;
    let (upstream, handle) = (new.upstream_of("c"), ahead.handle());
    assert!(ahead.pg.may_follow(&old.upstream_of("c"), &handle, LONG).await.unwrap());
    assert!(ahead.pg.observe(LONG).await.unwrap().receiver.is_some(), "its stream goes on");

    let early = ahead.pg.may_follow(&upstream, &handle, LONG).await;
    assert!(matches!(early, Err(ServerChangeError::Sql(SqlError::NoPrimaryYet))), "{early:?}");
    assert!(ahead.pg.observe(LONG).await.unwrap().receiver.is_none());
    assert!(new.pg.may_follow(&ahead.upstream_of("b"), &new.handle(), LONG).await.unwrap());
    promote(&new, 2, 2).await;
    assert!(!ahead.pg.may_follow(&upstream, &handle, LONG).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_has_got_the_history_of_a_fork_starts_with_all_its_wal() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (new, mut ahead) = fork_behind(&rig, &old).await;
    promote(&new, 2, 2).await;
    ahead.pg.follow(&new.upstream_of("c"), &ahead.handle()).await.unwrap();
    ahead.until("with the history", |_| ahead.log().contains("forked off")).await;
    let end = ahead.pg.observe(LONG).await.unwrap().replayed;

    ahead.crash();
    ahead.start(&ServerStartRole::Standby { upstream: None }).await;
    assert_eq!(ahead.pg.finish_replay(&ahead.handle(), LONG).await.unwrap().end, end);
}

/// The first primary is rewound, and leads again. Its former standby has missed both role changes.
async fn lead_again(first_sql: &str) {
    let rig = Rig::new();
    let mut old = rig.primary("a").await;
    old.admin(&rig).await.batch_execute(first_sql).await.unwrap();
    let (mut new, ahead) = fork_behind(&rig, &old).await;
    old.crash();
    promote(&new, 2, 2).await;
    old.pg.rewind(&new.source(), 2, &new.history(2).await).await.unwrap();
    old.start(&ServerStartRole::Standby { upstream: Some(new.upstream_of("a")) }).await;
    let end = new.pg.observe(LONG).await.unwrap().position.end;
    old.until("as far", |o| o.replayed >= end).await;
    new.crash();
    promote(&old, 3, 3).await;

    let false_end = ahead.pg.observe(LONG).await.unwrap().position.end;
    let first_commit = old.pg.observe(LONG).await.unwrap().position.end;
    assert!(false_end < first_commit, "{false_end} would acknowledge {first_commit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_missed_two_role_changes_acknowledges_nothing_for_its_old_upstream() {
    lead_again("").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rewind_begins_a_new_segment_in_a_cluster_that_lacks_the_grant() {
    lead_again("REVOKE EXECUTE ON FUNCTION pg_switch_wal() FROM regent_rewind").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_leaves_the_segment_of_its_fork_once_for_clones_from_a_standby() {
    let rig = Rig::new();
    let old = rig.primary("a").await;
    let (new, ahead) = fork_behind(&rig, &old).await;
    let empty = rig.node("d");
    let early = empty.pg.leave_fork(&new.source()).await;
    assert!(matches!(early, Err(RebuildError::NoNewSegment(_))), "{early:?}");
    promote(&new, 2, 2).await;
    let end = async |node: &Node| node.pg.observe(LONG).await.unwrap().position.end;
    assert!(end(&new).await < end(&ahead).await);

    empty.pg.leave_fork(&new.source()).await.unwrap();
    assert!(end(&new).await > end(&ahead).await);

    // A clone that fails is tried again and again.
    new.pg.open_clients(&[], &new.handle(), LONG).await.unwrap();
    let write = "SET synchronous_commit = local; INSERT INTO t VALUES (0)";
    new.app(&rig).await.batch_execute(write).await.unwrap();
    let before = end(&new).await;
    empty.pg.leave_fork(&new.source()).await.unwrap();
    assert!(end(&new).await.0 - before.0 < 1 << 16);
}
