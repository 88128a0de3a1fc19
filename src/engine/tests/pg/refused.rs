//! Tests that the agent distinguishes a running server that refuses its login from one that is
//! shutting down, and identifies what a blocked commit waits for.

use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use regent_engine::{CommitWaitCause, Engine, LoginRejection, ServerStartRole, SyncStandbyNames};
use regent_test_support::wait::some_within;
use tokio_postgres::{Client, NoTls};

use crate::rig::{LONG, Node, Rig, any, epoch};

const END: &str =
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'postgres'";

/// One server with a superuser for administrators.
async fn server(rig: &Rig) -> Node {
    let mut one = rig.node("one");
    one.pg.init(&rig.secrets).await.unwrap();
    one.pg.create_app_role_and_database("app", &rig.password, "app").await.unwrap();
    one.pg.create_admin_superuser("dba", &rig.password).await.unwrap();
    one.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    one.pg.write_epoch(epoch(1), &one.handle(), LONG).await.unwrap();
    one.pg.open_clients(&[], &one.handle(), LONG).await.unwrap();
    one
}

async fn dba(rig: &Rig, one: &Node, database: &str) -> Client {
    let mut config = tokio_postgres::Config::new();
    config.host("127.0.0.1").port(one.options.port).user("dba").dbname(database);
    let (client, connection) = config.password(rig.password.reveal()).connect(NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Asks until it is as wanted: a reload takes a moment, and so does the end of a session.
async fn until<T>(what: &str, ask: impl AsyncFnMut() -> Option<T>) -> T {
    some_within(LONG, what, ask).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_refusal_proves_that_the_server_lives_and_a_shutdown_does_not() {
    let rig = Rig::new();
    let one = server(&rig).await;
    let dba_session = dba(&rig, &one, "app").await;
    let table = [
        (
            "REVOKE CONNECT ON DATABASE postgres FROM PUBLIC",
            "GRANT CONNECT ON DATABASE postgres TO PUBLIC",
            "42501",
        ),
        ("ALTER ROLE regent_agent NOLOGIN", "ALTER ROLE regent_agent LOGIN", "28000"),
        (
            "ALTER ROLE regent_agent VALID UNTIL '2001-01-01'",
            "ALTER ROLE regent_agent VALID UNTIL 'infinity'",
            "28P01",
        ),
        (
            "ALTER DATABASE postgres ALLOW_CONNECTIONS false",
            "ALTER DATABASE postgres ALLOW_CONNECTIONS true",
            "55000",
        ),
        (
            "ALTER DATABASE postgres RENAME TO moved",
            "ALTER DATABASE moved RENAME TO postgres",
            "3D000",
        ),
        (
            "ALTER ROLE regent_agent IN DATABASE postgres SET session_preload_libraries = 'nowhere'",
            "ALTER ROLE regent_agent IN DATABASE postgres RESET session_preload_libraries",
            "58P01",
        ),
        (
            "ALTER ROLE regent_agent CONNECTION LIMIT 0",
            "ALTER ROLE regent_agent CONNECTION LIMIT -1",
            "53300",
        ),
    ];
    for (fault, cure, code) in table {
        until(fault, async || {
            // A database that is in use keeps its name.
            dba_session.batch_execute(END).await.unwrap();
            dba_session.batch_execute(fault).await.ok()
        })
        .await;
        let refused = one.pg.probe(LONG).await.expect_err(fault);
        let want = if code == "53300" { LoginRejection::Full } else { LoginRejection::Refused };
        assert_eq!(refused.login_rejection(), Some(want), "{fault}: {refused:?}");
        assert!(refused.server_message().contains(code), "{}", refused.server_message());
        dba_session.batch_execute(cure).await.unwrap();
        one.pg.probe(LONG).await.unwrap();
    }
    // The agent cannot read its passfile: that says nothing against the server.
    let aside = one.options.passfile.with_extension("aside");
    std::fs::rename(&one.options.passfile, &aside).unwrap();
    let refused = one.pg.probe(LONG).await.unwrap_err();
    assert_eq!(refused.login_rejection(), Some(LoginRejection::Refused), "{refused:?}");
    std::fs::rename(&aside, &one.options.passfile).unwrap();
    // A server that waits for its clients before it ends answers each login, but lets no client in.
    kill(Pid::from_raw(one.pid()), Signal::SIGTERM).unwrap();
    let gone = until("a refusal", async || one.pg.probe(LONG).await.err()).await;
    assert_eq!(gone.login_rejection(), None, "{gone:?}");
    assert!(gone.server_message().contains("57P03"), "{}", gone.server_message());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_server_says_what_a_commit_waits_for_and_in_which_words_it_refuses_one() {
    let rig = Rig::new();
    let one = server(&rig).await;
    let soon = Duration::from_millis(200);
    one.pg.commit_canary(LONG).await.unwrap();
    assert_eq!(one.pg.waits(LONG).await.unwrap(), None);
    let dba_session = dba(&rig, &one, "postgres").await;

    dba_session.batch_execute("BEGIN; LOCK TABLE regent.canary").await.unwrap();
    assert!(one.pg.commit_canary(soon).await.is_err());
    let Some(CommitWaitCause::Lock(holder)) = one.pg.waits(LONG).await.unwrap() else {
        panic!("no lock")
    };
    assert!(holder.contains("dba"), "{holder}");
    // A change of the sync set could not finish now, so it must not begin and block the application.
    assert!(one.pg.set_sync_names(&any(1, &["b"]), &one.handle(), 5 * soon).await.is_err());
    assert_eq!(one.pg.observe(LONG).await.unwrap().sync_names, "");
    dba_session.batch_execute("ROLLBACK").await.unwrap();
    one.pg.commit_canary(LONG).await.unwrap();

    let readonly = |on: &str| format!("ALTER SYSTEM SET default_transaction_read_only = {on}");
    dba_session.batch_execute(&readonly("on")).await.unwrap();
    dba_session.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let login = async |want| {
        until("the default", async || {
            one.pg.probe(LONG).await.ok().filter(|it| it.read_only == want)
        })
        .await
    };
    login(true).await;
    one.pg.commit_canary(LONG).await.unwrap();
    let dba_session = dba(&rig, &one, "postgres").await;
    dba_session.batch_execute("SET default_transaction_read_only = off").await.unwrap();
    dba_session.batch_execute(&readonly("off")).await.unwrap();
    dba_session.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    login(false).await;

    // The session whose statement was refused goes on, because the server may let in no other.
    dba_session.batch_execute("ALTER TABLE regent.canary RENAME TO away").await.unwrap();
    dba_session.batch_execute("ALTER ROLE regent_agent NOLOGIN").await.unwrap();
    let refused = one.pg.commit_canary(LONG).await.unwrap_err();
    let regent_engine::SyncCommitError::Sql(refused) = refused else { panic!("{refused:?}") };
    assert!(refused.server_message().contains("42P01"), "{}", refused.server_message());
    dba_session.batch_execute("ALTER TABLE regent.away RENAME TO canary").await.unwrap();
    one.pg.commit_canary(LONG).await.unwrap();
    dba_session.batch_execute("ALTER ROLE regent_agent LOGIN").await.unwrap();

    let names = one.pg.set_sync_names(&any(1, &["nobody"]), &one.handle(), soon).await;
    assert!(names.is_err(), "nobody acknowledges");
    assert!(one.pg.commit_canary(soon).await.is_err());
    assert_eq!(one.pg.waits(LONG).await.unwrap(), Some(CommitWaitCause::Standbys));
    assert!(one.pg.touch_disk().await.unwrap() > 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn held_sessions_hide_no_changed_password_and_block_no_smart_shutdown() {
    let rig = Rig::new();
    let one = server(&rig).await;
    one.pg.ensure_sessions(LONG).await.unwrap();
    let dba_session = dba(&rig, &one, "app").await;
    let address = format!("127.0.0.1:{}", one.options.port);
    for role in ["regent_replication", "regent_rewind"] {
        let start = format!("role {role} cannot log in");
        for (expiry, count) in [("2001-01-01", 1), ("infinity", 0)] {
            let change = format!("ALTER ROLE {role} VALID UNTIL '{expiry}'");
            dba_session.batch_execute(&change).await.unwrap();
            until(&change, async || {
                drop(one.pg.open_ping(&address, LONG).await);
                let faults = one.pg.review(true).await.unwrap().faults;
                (faults.iter().filter(|it| it.starts_with(&start)).count() == count).then_some(())
            })
            .await;
        }
    }
    drop(dba_session);
    kill(Pid::from_raw(one.pid()), Signal::SIGTERM).unwrap();
    until("the end of a smart shutdown", async || {
        drop(one.pg.probe(LONG).await);
        (!one.options.data_dir.join("postmaster.pid").exists()).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_message_of_an_error_has_no_row_value_but_keeps_the_value_of_a_setting() {
    let rig = Rig::new();
    let one = server(&rig).await;
    let session = dba(&rig, &one, "postgres").await;
    for (sql, expected) in [
        ("SELECT 'ann@example.org'::text::int", r#"for type integer: "..." (22P02)"#),
        ("SELECT '4111111111111111'::text::int", r#"value "..." is out of range"#),
        ("SET work_mem = 'much'", r#""much" (22023)"#),
    ] {
        let source = session.batch_execute(sql).await.unwrap_err();
        let message = regent_engine::SqlError::Statement { what: "test", source }.server_message();
        assert!(message.contains(expected), "{message}");
    }
}
