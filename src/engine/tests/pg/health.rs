//! Tests the health checks for problems that would affect the application although the agent's own
//! session works.

use std::fs;

use regent_core::spec::HealthCheckQuery;
use regent_engine::{DatabaseHealth, ServerStartRole, SyncStandbyNames};

use crate::rig::{LONG, Rig};
use crate::secure::files;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_database_is_checked_as_a_client_meets_it() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let (pg, admin) = (&primary.pg, primary.session(&rig, "dba", "app").await.unwrap());
    assert_eq!(pg.health().await.unwrap(), DatabaseHealth::default());
    // The catalogue says what a host with other packages would find.
    let locale =
        |name: &str| format!("UPDATE pg_database SET datcollate = '{name}' WHERE datname = 'app'");
    let library = |what: &str| format!("ALTER ROLE app SET {what}_preload_libraries = absent");
    let collation = "CREATE COLLATION c (provider = icu, locale = 'de', version = '1');
        CREATE TABLE sorted (t text COLLATE c)";
    let extension =
        |from, to| format!("UPDATE pg_extension SET extname = '{to}' WHERE extname = '{from}'");
    let revoked = format!("REVOKE CONNECT ON DATABASE app FROM PUBLIC; {}", locale("xx_XX"));
    for (change, back, refuses, word) in [
        (locale("xx_XX"), locale("C"), true, "xx_XX"),
        (library("session"), "ALTER ROLE app RESET ALL".to_owned(), true, "role app: session"),
        (library("local"), "ALTER ROLE app RESET ALL".to_owned(), true, "plugins/absent"),
        (collation.to_owned(), "DROP TABLE sorted".to_owned(), false, "collation c has version 1"),
        (extension("plpgsql", "gone"), extension("gone", "plpgsql"), false, "extension gone"),
        (revoked, locale("C"), true, "missing the locale \"xx_XX\""),
    ] {
        admin.batch_execute(&change).await.unwrap();
        let health = pg.health().await.unwrap();
        let (found, other) = (&health.login_failures, &health.mismatches);
        let (found, other) = if refuses { (found, other) } else { (other, found) };
        assert!(found.concat().contains(word) && other.is_empty(), "{change}: {health:?}");
        admin.batch_execute(&back).await.unwrap();
        assert_eq!(pg.health().await.unwrap(), DatabaseHealth::default(), "{back}");
    }
    for (value, count) in [("TRUE", 1), ("off", 0)] {
        let set = format!("ALTER DATABASE app SET default_transaction_read_only = {value}");
        admin.batch_execute(&set).await.unwrap();
        assert_eq!(pg.health().await.unwrap().read_only.len(), count);
    }
    let retired = "CREATE ROLE old NOLOGIN; ALTER ROLE old SET session_preload_libraries = absent";
    admin.batch_execute(retired).await.unwrap();
    assert_eq!(pg.health().await.unwrap().login_failures, [""; 0]);
    let inputs = pg.health_inputs().await.unwrap();
    assert_eq!(pg.health_inputs().await.unwrap(), inputs);
    admin.batch_execute(&library("session")).await.unwrap();
    assert_ne!(pg.health_inputs().await.unwrap(), inputs);
    admin.batch_execute("ALTER ROLE app RESET ALL").await.unwrap();

    let fails = async |query: &str, timeout_ms| {
        let [user, database, query] = ["app", "app", query].map(str::to_owned);
        pg.fails(&HealthCheckQuery { user, database, query, timeout_ms }, &primary.source()).await
    };
    assert!(fails("SELECT true", 20_000).await.unwrap().contains("password"));
    let passwords = fs::read_to_string(&primary.options.passfile).unwrap();
    let passwords = format!("{passwords}*:*:*:app:{}\n", rig.password.reveal());
    fs::write(&primary.options.passfile, passwords).unwrap();
    assert_eq!(fails("SELECT count(*) FROM t", 20_000).await, None);
    assert!(fails("SELECT false", 20_000).await.unwrap().contains("returned false"));
    assert!(fails("INSERT INTO t VALUES (1)", 20_000).await.unwrap().contains("read-only"));
    assert!(fails("SELECT pg_sleep(600)", 300).await.unwrap().contains("time"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renewed_certificate_is_served_and_a_missing_library_or_a_failing_archive_is_named() {
    let mut rig = Rig::new();
    let (old, new) = (files(&rig.base, "old", "127.0.0.1"), files(&rig.base, "new", "127.0.0.1"));
    rig.tls = Some(old.clone());
    rig.settings = vec![("archive_mode", "on"), ("archive_command", "false")];
    let mut primary = rig.primary("a").await;
    let (pg, handle) = (&primary.pg, primary.handle());
    let first = pg.served(None, &handle).await.unwrap().unwrap();
    fs::rename(&new.cert, &old.cert).unwrap();
    let half = pg.served(Some(&first), &handle).await.unwrap().unwrap();
    assert!(!first.is_stale && half.is_stale && half.certificate == first.certificate);
    fs::rename(&new.key, &old.key).unwrap();
    let whole = pg.served(Some(&half), &handle).await.unwrap().unwrap();
    assert!(!whole.is_stale && whole.certificate != first.certificate);

    let admin = primary.admin(&rig).await;
    admin.batch_execute("SELECT pg_switch_wal()").await.unwrap();
    let trouble = async {
        while !pg
            .archive_trouble()
            .await
            .unwrap()
            .is_some_and(|it| it.contains("cannot be archived"))
        {
            tokio::time::sleep(LONG / 1_000).await;
        }
    };
    tokio::time::timeout(LONG, trouble).await.unwrap();

    assert_eq!(pg.review(true).await.unwrap().faults, Vec::<String>::new());
    admin.batch_execute("ALTER SYSTEM SET shared_preload_libraries = absent").await.unwrap();
    assert!(pg.review(false).await.unwrap().faults.concat().contains("absent"));
    primary.crash();
    primary.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    assert!(!primary.value(&rig, "SHOW shared_preload_libraries").await.contains("absent"));
    assert_eq!(primary.pg.pending(LONG).await.unwrap(), []);
}
