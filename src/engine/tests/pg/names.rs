//! Tests which synchronous standbys a commit waits for, including while that set changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use regent_engine::postgres::DeclaredSettings;
use regent_engine::{
    Engine, ServerChangeError, ServerStartRole, SyncCommitError, SyncStandbyNames,
};
use regent_test_support::wait;

use crate::rig::{LONG, Node, Rig, any, epoch};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sets_change_under_load_and_each_is_confirmed() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let (_b, _c) = tokio::join!(rig.standby("b", &primary), rig.standby("c", &primary));
    let stop = Arc::new(AtomicBool::new(false));
    let client = primary.app(&rig).await;
    let writer = tokio::spawn({
        let stop = Arc::clone(&stop);
        async move {
            let (mut worst, mut count) = (Duration::ZERO, 0);
            while !stop.load(Ordering::Relaxed) {
                let began = Instant::now();
                client.batch_execute("INSERT INTO t VALUES (1)").await.unwrap();
                worst = worst.max(began.elapsed());
                count += 1;
            }
            (worst, count)
        }
    });
    let sets = [
        any(1, &["b", "c"]),
        any(2, &["b", "c"]),
        any(1, &["c"]),
        any(1, &["b"]),
        SyncStandbyNames::Unprotected,
        any(1, &["b", "c"]),
    ];
    let mut took = Vec::new();
    for set in &sets {
        let done = primary.pg.set_sync_names(set, &primary.handle(), LONG).await;
        let Ok(done) = done else {
            let seen = primary.pg.observe(LONG).await;
            panic!("{set:?}: {done:?} {seen:#?}\n{}", primary.log());
        };
        took.push(done);
    }
    stop.store(true, Ordering::Relaxed);
    let (worst, count) = writer.await.unwrap();
    println!("changes of the set took {took:?}; longest of {count} commits meanwhile {worst:?}");
    let seen = primary.pg.observe(LONG).await.unwrap();
    assert_eq!(seen.sync_names, "ANY 1 (\"b\",\"c\")");
    assert!(seen.senders.iter().all(|s| s.sync_state == "quorum"), "{:?}", seen.senders);
    assert!(primary.pg.set_sync_names(&any(2, &["b"]), &primary.handle(), LONG).await.is_err());

    // A set whose member is not there is never confirmed, and nothing is acknowledged under it.
    let within = Duration::from_millis(700);
    let absent = primary.pg.set_sync_names(&any(1, &["z"]), &primary.handle(), within).await;
    assert!(absent.is_err());
    let canary = primary.pg.commit_canary(Duration::from_millis(200)).await;
    assert!(canary.is_err(), "{canary:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_wait_is_no_acknowledgement_and_a_lowered_promise_is_seen() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    primary.pg.set_sync_names(&SyncStandbyNames::Blocked, &primary.handle(), LONG).await.unwrap();
    let agent = primary.agent(&rig).await;
    let cancel = async {
        let sql = "SELECT coalesce(bool_or(pg_cancel_backend(pid)), false) FROM pg_stat_activity
            WHERE wait_event = 'SyncRep' AND query LIKE '%id = 1%' AND pid <> pg_backend_pid()";
        while !agent.query_one(sql, &[]).await.unwrap().get::<_, bool>(0) {}
    };
    let (canary, ()) = tokio::join!(primary.pg.commit_canary(LONG), cancel);
    assert!(
        matches!(&canary, Err(SyncCommitError::Warned { code, .. }) if code == "01000"),
        "{canary:?}"
    );

    agent.batch_execute("SET synchronous_commit = local").await.unwrap();
    agent.batch_execute("ALTER ROLE regent_agent SET synchronous_commit = off").await.unwrap();
    let seen = primary.pg.observe(LONG).await.unwrap();
    let found = seen.overrides.iter().map(|o| (o.role.as_str(), o.value.as_str()));
    assert_eq!(found.collect::<Vec<_>>(), [("regent_agent", "off")]);
    // The canary sets `synchronous_commit` itself, whatever role and session have.
    let canary = primary.pg.commit_canary(Duration::from_millis(200)).await;
    assert!(matches!(canary, Err(SyncCommitError::TimedOut)), "{canary:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_epoch_waits_for_the_names_on_disk_though_the_server_had_not_read_them() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    // No standby satisfies these names. They are only on disk: the server does not wait yet.
    primary.pg.erase_upstream().await.unwrap();
    let early =
        primary.pg.write_epoch(epoch(2), &primary.handle(), Duration::from_millis(300)).await;
    assert!(
        matches!(early, Err(ServerChangeError::Commit(SyncCommitError::TimedOut))),
        "{early:?}"
    );
    assert_eq!(primary.pg.observe(LONG).await.unwrap().position.epoch, epoch(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_session_lowers_for_itself_is_seen_from_outside_for_as_long_as_it_lasts() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let app = primary.app(&rig).await;
    let values = async |pid| {
        let seen = primary.pg.lowered(pid, LONG).await.unwrap();
        assert_eq!(seen.inspection_error.is_some(), pid.is_none(), "{:?}", seen.inspection_error);
        let roles =
            seen.sessions.iter().all(|one| (one.role.as_str(), one.needs_signal) == ("app", false));
        assert!(roles, "{seen:?}");
        seen.sessions.into_iter().map(|one| one.value).collect::<Vec<_>>()
    };
    let pid = Some(primary.pid());
    assert!(values(pid).await.is_empty());
    for (lower, value) in [
        ("SET synchronous_commit = off", "off"),
        ("SELECT set_config('synchronous_commit', 'local', false)", "local"),
        ("SET synchronous_commit TO remote_write", "remote_write"),
        ("SET synchronous_commit = on; BEGIN; SET LOCAL synchronous_commit = off", "off"),
    ] {
        app.batch_execute(lower).await.unwrap();
        // Its last text says nothing of it.
        app.batch_execute("SELECT 1").await.unwrap();
        assert_eq!(values(pid).await, [value], "{lower}");
    }
    app.batch_execute("COMMIT; SET synchronous_commit = remote_apply").await.unwrap();
    assert!(values(pid).await.is_empty(), "more than on is no less");
    // The transaction is over before the agent looks. For a while its text is all that is left.
    app.batch_execute(
        "BEGIN; SET LOCAL synchronous_commit TO off; INSERT INTO t VALUES (1); COMMIT",
    )
    .await
    .unwrap();
    assert_eq!(values(pid).await, ["lower, as its statement says"]);
    assert_eq!(values(None).await, ["lower, as its statement says"]);
    let declare = "ALTER ROLE app SET synchronous_commit = off";
    app.batch_execute(declare).await.unwrap();
    assert!(values(pid).await.is_empty(), "that is another fact, and not of this session");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_is_shut_out_is_ended_and_refused_until_let_in_again() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let handle = primary.handle();
    let (lowered, other) = (primary.app(&rig).await, primary.app(&rig).await);
    lowered.batch_execute("SET synchronous_commit = off").await.unwrap();
    let seen = primary.pg.lowered(Some(primary.pid()), LONG).await.unwrap();
    primary.pg.shut_out(&[], &seen.sessions, &handle, LONG).await.unwrap();
    until_closed(&lowered).await;
    other.batch_execute("SELECT 1").await.unwrap();

    let role = |role: &str| regent_engine::SyncCommitOverride {
        role: role.to_owned(),
        database: String::new(),
        value: "off".to_owned(),
    };
    primary.pg.shut_out(&[role("app")], &[], &handle, LONG).await.unwrap();
    until_closed(&other).await;
    let mut config = tokio_postgres::Config::new();
    config.host("127.0.0.1").port(primary.options.port).user("app").dbname("app");
    config.password(rig.password.reveal());
    let refused = async || config.connect(tokio_postgres::NoTls).await.is_err();
    wait::within(LONG, "a refused login", async || refused().await).await;
    primary.pg.shut_out(&[], &[], &handle, LONG).await.unwrap();
    wait::within(LONG, "an accepted login", async || !refused().await).await;
}

async fn until_closed(client: &tokio_postgres::Client) {
    wait::within(LONG, "the end of the session", async || {
        client.batch_execute("SELECT 1").await.is_err()
    })
    .await;
}

/// PostgreSQL holds subscribers back from version 17 on. Before that, Regent must not write the setting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logical_subscribers_wait_for_a_set_whenever_commits_do() {
    let mut rig = Rig::new();
    rig.logical = true;
    let mut primary = rig.primary("a").await;
    let _b = rig.standby("b", &primary).await;
    let slots =
        "SELECT pg_create_physical_replication_slot('regent_' || n) FROM unnest('{b,c}'::text[]) n";
    primary.admin(&rig).await.batch_execute(slots).await.unwrap();
    let waits_for = async |primary: &Node, slot: &str| {
        let sql = "SELECT current_setting('synchronized_standby_slots', true)";
        let found: Option<String> =
            primary.agent(&rig).await.query_one(sql, &[]).await.unwrap().get(0);
        assert_eq!(found.as_deref(), (primary.pg.programs().version >= 17).then_some(slot));
    };
    let (handle, short) = (primary.handle(), Duration::from_millis(500));
    primary.pg.set_sync_names(&any(1, &["b"]), &handle, LONG).await.unwrap();

    // Neither a stored declaration nor a superuser empties the list.
    let altered = primary.options.data_dir.join("postgresql.auto.conf");
    if primary.pg.programs().version >= 17 {
        std::fs::write(altered, "synchronized_standby_slots = ''\n").unwrap();
        for value in [Some(""), None] {
            let pair = value.map(|it| ("synchronized_standby_slots".to_owned(), it.to_owned()));
            let declared =
                DeclaredSettings { parameters: pair.into_iter().collect(), ..Default::default() };
            assert_eq!(primary.pg.declare(declared, Some(&handle)).await.unwrap(), []);
            waits_for(&primary, "regent_b").await;
        }
    }
    primary.pg.set_sync_names(&SyncStandbyNames::Blocked, &handle, LONG).await.unwrap();
    waits_for(&primary, "regent_b").await;
    primary.crash();
    primary.start(&ServerStartRole::Primary { names: SyncStandbyNames::Blocked }).await;
    waits_for(&primary, "regent_b").await;

    // The change to a set that never answers does not end.
    assert!(primary.pg.set_sync_names(&any(1, &["c"]), &primary.handle(), short).await.is_err());
    waits_for(&primary, "regent_c").await;
}
