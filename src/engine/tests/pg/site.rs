//! Tests that Regent is unaffected by the defaults that an installation sets for the server, a role
//! or a database.

use std::time::Duration;

use regent_engine::{Engine, ServerStartRole, SyncCommitError, SyncStandbyNames};

use crate::rig::{LONG, Rig, any, epoch};

/// Unusual values of settings that a question or its answer could rest on.
const UNUSUAL: [(&str, &str); 31] = [
    ("search_path", "odd, pg_catalog"),
    ("role", "odd"),
    ("client_min_messages", "error"),
    ("exit_on_error", "on"),
    ("row_security", "off"),
    ("default_transaction_isolation", "serializable"),
    ("default_transaction_read_only", "on"),
    ("default_transaction_deferrable", "on"),
    ("standard_conforming_strings", "off"),
    ("escape_string_warning", "on"),
    ("backslash_quote", "off"),
    ("transform_null_equals", "on"),
    ("quote_all_identifiers", "on"),
    ("bytea_output", "escape"),
    ("DateStyle", "German, DMY"),
    ("IntervalStyle", "sql_standard"),
    ("TimeZone", "Asia/Kathmandu"),
    ("extra_float_digits", "-15"),
    ("statement_timeout", "1"),
    ("lock_timeout", "1"),
    ("idle_in_transaction_session_timeout", "1"),
    ("jit", "on"),
    ("jit_above_cost", "0"),
    ("max_parallel_workers_per_gather", "4"),
    ("parallel_setup_cost", "0"),
    ("synchronous_commit", "off"),
    ("log_statement", "all"),
    ("commit_delay", "1000"),
    ("plan_cache_mode", "force_generic_plan"),
    ("enable_seqscan", "off"),
    ("application_name", "odd"),
];
/// Those that only a superuser may set: Regent's roles have their own in its database, from the beginning.
const FIXED: [(&str, &str); 3] = [
    ("session_replication_role", "replica"),
    ("track_activities", "off"),
    ("session_preload_libraries", "there_is_none"),
];
/// Of later versions, with the first that has them.
const LATER: [(u32, &str, &str); 3] = [
    (14, "idle_session_timeout", "1"),
    (16, "debug_parallel_query", "on"),
    (17, "transaction_timeout", "1"),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_default_that_a_site_sets_changes_what_regent_sees_or_does() {
    let rig = Rig::new();
    let mut a = rig.primary("a").await;
    let admin = a.admin(&rig).await;
    let version = a.pg.programs().version;
    let mut sql = String::from("CREATE ROLE odd; GRANT odd TO regent_agent, regent_rewind;");
    // A function of the same name must not be taken for the server's.
    sql += "CREATE SCHEMA odd; CREATE FUNCTION odd.pg_is_in_recovery() RETURNS bool LANGUAGE sql
        AS 'SELECT NOT pg_catalog.pg_is_in_recovery()';
        GRANT USAGE ON SCHEMA odd TO PUBLIC;";
    let later = LATER.into_iter().filter(|(since, ..)| version >= *since);
    let later = later.map(|(_, key, value)| (key, value));
    for (key, value) in UNUSUAL.into_iter().chain(FIXED).chain(later) {
        // PostgreSQL 19 has only standard strings.
        if version >= 19 && matches!(key, "standard_conforming_strings" | "escape_string_warning") {
            continue;
        }
        let value = if value.contains(',') { value.to_owned() } else { format!("'{value}'") };
        let whose = ["ROLE regent_agent", "ROLE regent_replication", "ROLE regent_rewind"];
        for whose in whose {
            sql += &format!("ALTER {whose} SET {key} = {value};");
            if !FIXED.iter().any(|(fixed, _)| *fixed == key) {
                sql += &format!("ALTER {whose} IN DATABASE postgres SET {key} = {value};");
            }
        }
        if key != "role" {
            sql += &format!("ALTER DATABASE postgres SET {key} = {value};");
        }
    }
    if version >= 17 {
        sql += "CREATE FUNCTION odd.refuse() RETURNS event_trigger LANGUAGE plpgsql AS
            $$ BEGIN IF session_user LIKE 'regent%' THEN RAISE 'not you'; END IF; END $$;
            CREATE EVENT TRIGGER refuse ON login EXECUTE FUNCTION odd.refuse();
            ALTER EVENT TRIGGER refuse ENABLE ALWAYS;";
    }
    admin.batch_execute(&sql).await.unwrap();
    drop(admin);
    // Sessions of before have other settings: all are opened anew.
    a.stop();
    a.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    let mut b = rig.standby("b", &a).await;
    let (here, there) = (a.handle(), b.handle());

    let seen = a.pg.observe(LONG).await.unwrap();
    assert!(!seen.in_recovery && seen.position.epoch == epoch(1), "{seen:?}");
    assert!(b.pg.observe(LONG).await.unwrap().in_recovery);
    a.pg.open_clients(&[], &here, LONG).await.unwrap();
    a.pg.ensure_slots(&["b".to_owned()], LONG).await.unwrap();
    a.pg.set_sync_names(&any(1, &["b"]), &here, LONG).await.unwrap();
    a.pg.commit_canary(LONG).await.unwrap();
    let app = a.app(&rig).await;
    app.batch_execute("SET synchronous_commit = off").await.unwrap();
    let lowered = a.pg.lowered(Some(a.pid()), LONG).await.unwrap();
    assert_eq!(lowered.sessions.len(), 1, "{lowered:?}");
    a.pg.shut_out(&[], &lowered.sessions, &here, LONG).await.unwrap();

    // If the wait of a commit is cancelled, the commit does not count as acknowledged.
    a.pg.set_sync_names(&SyncStandbyNames::Blocked, &here, LONG).await.unwrap();
    let admin = a.session(&rig, "dba", "app").await.unwrap();
    let cancel = async {
        let sql = "SELECT coalesce(bool_or(pg_cancel_backend(pid)), false) FROM pg_stat_activity
            WHERE wait_event = 'SyncRep' AND usename = 'regent_agent'
              AND application_name <> 'regent_probe'";
        while !admin.query_one(sql, &[]).await.unwrap().get::<_, bool>(0) {}
    };
    let (canary, ()) = tokio::join!(a.pg.commit_canary(LONG), cancel);
    assert!(matches!(canary, Err(SyncCommitError::Warned { .. })), "{canary:?}");
    a.pg.set_sync_names(&any(1, &["b"]), &here, LONG).await.unwrap();
    a.pg.checkpoint(LONG).await.unwrap();
    b.pg.source_line(&a.source(), LONG).await.unwrap();

    b.pg.detach(&there, LONG).await.unwrap();
    b.pg.finish_replay(&there, LONG).await.unwrap();
    b.pg.close_clients(&there, LONG).await.unwrap();
    b.pg.set_sync_names(&SyncStandbyNames::Unprotected, &there, LONG).await.unwrap();
    b.pg.promote(2, &b.handle(), LONG).await.unwrap();
    b.pg.write_epoch(epoch(2), &b.handle(), LONG).await.unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    b.pg.commit_canary(LONG).await.unwrap();
    a.stop();
    let history = b.history(2).await;
    if a.pg.needs_rewind(2, &history).await.unwrap() {
        a.pg.rewind(&b.source(), 2, &history).await.unwrap();
    }
    a.start(&ServerStartRole::Standby { upstream: Some(b.upstream_of("a")) }).await;
    b.streams_to("a").await;
    b.stop();
}
