//! Tests declared roles, databases and extensions on a server whose access rules admit no superuser
//! over the Unix socket.

use regent_engine::postgres::DeclaredCatalog;
use regent_engine::{Engine, ServerStartRole, SyncStandbyNames};
use serde_json::{Value, json};

use crate::rig::{LONG, Node, Rig, epoch};

async fn closed_primary(rig: &Rig) -> Node {
    let mut one = rig.node_with("a", |it| it.socket_dir = Some(rig.base.clone()));
    one.pg.init(&rig.secrets).await.unwrap();
    one.pg.create_admin_superuser("dba", &rig.password).await.unwrap();
    one.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    one
}

async fn open(one: &Node) {
    one.pg.write_epoch(epoch(1), &one.handle(), LONG).await.unwrap();
    one.pg.open_clients(&[], &one.handle(), LONG).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_primary_gets_the_catalog_once_and_its_log_gets_no_verifier() {
    let rig = Rig::new();
    let one = closed_primary(&rig).await;
    let extensions = json!([
        { "name": "absent" }, { "name": "citext", "schema": "more" },
        { "name": "earthdistance" }, { "name": "cube" },
    ]);
    let file = json!({
        "roles": [{ "name": "shop", "flags": ["login"], "password": rig.password.reveal() }],
        "databases": [{ "name": "shop", "owner": "shop", "locale": "C", "extensions": extensions }],
    });
    let (catalog, handle): (DeclaredCatalog, _) =
        (serde_json::from_value(file).unwrap(), one.handle());
    assert_eq!(
        one.pg.reconcile_catalog(&catalog, &handle, &mut Vec::new()).await.unwrap(),
        None,
        "it is closed"
    );

    open(&one).await;
    let admin = one.admin(&rig).await;
    admin.batch_execute("ALTER SYSTEM SET log_statement = 'all'").await.unwrap();
    let mut versions = Vec::new();
    for _ in 0..2 {
        let refusals =
            one.pg.reconcile_catalog(&catalog, &handle, &mut Vec::new()).await.unwrap().unwrap();
        assert!(
            matches!(&refusals[..], [one] if one.starts_with("extension absent in shop: ")),
            "{refusals:?}"
        );
        let sql = "SELECT xmin::text FROM pg_authid WHERE rolname = 'shop'";
        versions.push(admin.query_one(sql, &[]).await.unwrap().get::<_, String>(0));
    }
    assert_eq!(versions[0], versions[1], "a password that is in force was set again");
    let shop = one.session(&rig, "shop", "shop").await.unwrap();
    shop.batch_execute("CREATE TABLE names (name more.citext)").await.unwrap();
    assert!(one.log().contains("CREATE TABLE names") && !one.log().contains("SCRAM-SHA-256$"));
}

/// Applies a catalog, and returns what is reported as not in force.
async fn apply(one: &Node, file: Value) -> Vec<String> {
    let catalog: DeclaredCatalog = serde_json::from_value(file).unwrap();
    one.pg.reconcile_catalog(&catalog, &one.handle(), &mut Vec::new()).await.unwrap().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_extension_can_be_installed_into_pg_catalog() {
    let rig = Rig::new();
    let one = closed_primary(&rig).await;
    open(&one).await;
    let extensions = json!([{ "name": "citext", "schema": "pg_catalog" }]);
    let file = json!({ "databases": [{ "name": "postgres", "extensions": extensions }] });
    assert_eq!(apply(&one, file).await, [""; 0]);
    let sql = "SELECT extnamespace::regnamespace::text FROM pg_extension WHERE extname = 'citext'";
    assert_eq!(one.value(&rig, sql).await, "pg_catalog");
}

/// From version 16 on, each grant has a row of its own, and a plain `REVOKE` removes only the bootstrap
/// superuser's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_undeclared_membership_is_revoked_whoever_has_granted_it() {
    let rig = Rig::new();
    let one = closed_primary(&rig).await;
    open(&one).await;
    let admin = one.admin(&rig).await;
    let grants = "CREATE ROLE staff; CREATE ROLE app; CREATE ROLE migrations CREATEROLE;
      GRANT staff TO migrations WITH ADMIN OPTION;
      SET ROLE migrations; GRANT staff TO app; RESET ROLE; GRANT staff TO app";
    admin.batch_execute(grants).await.unwrap();
    let reported = apply(&one, json!({ "roles": [{ "name": "app", "in_roles": [] }] })).await;
    let sql = "SELECT pg_has_role('app', 'staff', 'MEMBER')";
    let is_member: bool = admin.query_one(sql, &[]).await.unwrap().get(0);
    assert_eq!((is_member, reported), (false, Vec::new()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_catalog_that_still_differs_after_successful_statements_is_not_in_force() {
    let rig = Rig::new();
    let one = closed_primary(&rig).await;
    open(&one).await;
    // PostgreSQL truncates a name to 63 bytes with a notice, and `earthdistance` installs `cube`.
    let long = "x".repeat(64);
    let extensions = json!([{ "name": "cube", "absent": true }, { "name": "earthdistance" }]);
    let file = json!({
        "roles": [{ "name": long, "flags": [] }],
        "databases": [{ "name": "shop", "extensions": extensions }],
    });
    let reported = apply(&one, file).await;
    let objects: Vec<_> = reported.iter().map(|it| it.split(": ").next().unwrap()).collect();
    assert_eq!(objects, [format!("role {long}").as_str(), "extension cube in shop"]);
}
