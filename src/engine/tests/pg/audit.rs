//! Tests what the agent's periodic queries add to the PostgreSQL log in an installation that logs
//! all statements.

use regent_engine::Engine;

use crate::rig::{LONG, Rig};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_poll_is_logged_briefly_and_settings_are_scanned_only_after_a_reload() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let admin = primary.admin(&rig).await;
    assert!(primary.pg.pending(LONG).await.unwrap().is_empty());
    for change in ["log_statement = 'all'", "max_files_per_process = 777"] {
        admin.batch_execute(&format!("ALTER SYSTEM SET {change}")).await.unwrap();
    }
    admin.batch_execute("SELECT pg_reload_conf()").await.unwrap();
    let poll = async || {
        primary.pg.observe(LONG).await.unwrap();
        primary.pg.pending(LONG).await.unwrap().len()
    };
    tokio::time::timeout(LONG, async { while poll().await == 0 {} }).await.unwrap();

    let before = primary.log().len();
    for _ in 0..5 {
        assert_eq!(poll().await, 1);
    }
    let log = primary.log().split_off(before);
    assert_eq!(log.matches("EXECUTE read_the_state").count(), 5, "{log}");
    assert!(!log.contains("SELECT"), "{log}");
    // The reload may have come in the middle of the last poll before these.
    let scan = "EXECUTE read_the_settings_that_are_pending_a_restart";
    assert!(log.matches(scan).count() <= 1, "{log}");
    assert!(primary.log().contains(scan), "the scan after the reload has another name");
}
