//! Declared roles, databases and extensions, on a server whose rules admit no superuser over the socket.

use regent_engine::postgres::Catalog;
use regent_engine::{Engine, StartAs, SyncNames};
use serde_json::json;

use crate::rig::{LONG, Rig, epoch};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_primary_gets_the_catalog_once_and_its_log_gets_no_verifier() {
    let rig = Rig::new();
    let mut one = rig.node_with("a", |it| it.socket_dir = Some(rig.base.clone()));
    one.pg.init(&rig.secrets).await.unwrap();
    one.pg.create_admin("dba", &rig.password).await.unwrap();
    one.start(&StartAs::Primary { names: SyncNames::Unprotected }).await;
    let extensions = json!([
        { "name": "absent" }, { "name": "citext", "schema": "more" },
        { "name": "earthdistance" }, { "name": "cube" },
    ]);
    let file = json!({
        "roles": [{ "name": "shop", "flags": ["login"], "password": rig.password.reveal() }],
        "databases": [{ "name": "shop", "owner": "shop", "locale": "C", "extensions": extensions }],
    });
    let (catalog, handle): (Catalog, _) = (serde_json::from_value(file).unwrap(), one.handle());
    assert_eq!(one.pg.keep_catalog(&catalog, &handle).await.unwrap(), None, "it is closed");

    one.pg.write_epoch(epoch(1), &handle, LONG).await.unwrap();
    one.pg.open_clients(&[], &handle, LONG).await.unwrap();
    let admin = one.admin(&rig).await;
    admin.batch_execute("ALTER SYSTEM SET log_statement = 'all'").await.unwrap();
    let mut versions = Vec::new();
    for _ in 0..2 {
        let refusals = one.pg.keep_catalog(&catalog, &handle).await.unwrap().unwrap();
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
