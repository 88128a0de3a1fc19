//! Tests that the agent never mistakes another server on the same host for its own. Also tests an
//! operator's access to a server that rejects client connections.

use regent_engine::postgres::Postgres;
use regent_engine::{DiskError, Engine, RebuildError, ServerStartRole, SqlError, SyncStandbyNames};

use crate::rig::{LONG, Rig, epoch};

const PRIMARY: ServerStartRole = ServerStartRole::Primary { names: SyncStandbyNames::Unprotected };

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_with_the_same_port_and_passwords_is_never_taken_for_the_own_one() {
    let rig = Rig::new();
    let first = rig.primary("a").await;
    let same_port = |it: &mut regent_engine::postgres::PostgresOptions| {
        (it.port, it.listen) = (first.options.port, vec!["127.0.0.2".to_owned()]);
    };
    let second = rig.node_with("b", same_port).pg.init(&rig.secrets).await;
    assert!(matches!(second, Err(RebuildError::Disk(DiskError::PortInUse(_)))), "{second:?}");

    rig.node("b").pg.init(&rig.secrets).await.unwrap();
    let second = &rig.node_with("b", same_port).pg;
    assert!(matches!(second.prepare_start(&PRIMARY).await, Err(DiskError::PortInUse(_))));
    assert!(matches!(second.probe(LONG).await, Err(SqlError::OtherServer(_))));
    assert!(matches!(second.observe(LONG).await, Err(SqlError::OtherServer(_))));
    assert!(second.commit_canary(LONG).await.is_err());
    assert!(second.review(true).await.unwrap().faults.concat().contains("postgres.port"));
    assert_eq!(first.pg.review(true).await.unwrap().errors(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_cannot_log_in_still_admits_only_a_superuser() {
    let rig = Rig::new();
    let mut one = rig.node_with("a", |it| it.socket_dir = Some(rig.base.clone()));
    one.pg.init(&rig.secrets).await.unwrap();
    one.pg.create_app_role_and_database("app", &rig.password, "app").await.unwrap();
    one.pg.create_admin_superuser("dba", &rig.password).await.unwrap();
    one.start(&PRIMARY).await;
    one.pg.write_epoch(epoch(1), &one.handle(), LONG).await.unwrap();
    one.pg.open_clients(&[], &one.handle(), LONG).await.unwrap();
    one.admin(&rig).await.batch_execute("ALTER ROLE regent_agent NOLOGIN").await.unwrap();
    one.stop();
    let command = one.pg.prepare_start(&PRIMARY).await.unwrap();
    one.launch_until(&PRIMARY, command, |probe| {
        probe.is_err_and(|it| it.login_rejection().is_some())
    })
    .await;

    let (pg, handle) = (&one.pg, one.handle());
    for role in ["app", "absent"] {
        pg.admit(Some(role), &handle).await.expect_err(role);
    }
    assert!(one.session(&rig, "app", "app").await.is_err(), "a client is let in");
    let mut options = one.options.clone();
    options.socket_dir = None;
    let unchecked = Postgres::new(options).unwrap().admit(Some("dba"), &handle).await;
    assert!(unchecked.unwrap_err().to_string().contains("postgres.socket_dir"));
    pg.admit(Some("dba"), &handle).await.unwrap();
    one.admin(&rig).await.batch_execute("SELECT 1").await.unwrap();
}
