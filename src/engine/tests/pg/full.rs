//! Tests that role changes still work on servers that have no free connection slots.

use regent_engine::{Engine, ServerStartRole, SyncStandbyNames};
use tokio_postgres::Client;

use crate::rig::{LONG, Node, Rig, any, epoch};

/// Takes every connection that clients and superusers can get.
async fn fill(node: &Node, rig: &Rig) -> Vec<Client> {
    let mut held = Vec::new();
    for user in ["app", "dba"] {
        while let Ok(session) = node.session(rig, user, "app").await {
            held.push(session);
        }
    }
    assert!(held.len() > 10 && node.session(rig, "dba", "app").await.is_err());
    held
}

fn small() -> Rig {
    let mut rig = Rig::new();
    rig.settings = vec![("max_connections", "40")];
    rig
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_without_a_free_connection_is_detached_replays_and_is_promoted() {
    let rig = small();
    let primary = rig.primary("a").await;
    let standby = rig.standby("b", &primary).await;
    let handle = standby.handle();
    standby.pg.open_clients(&[], &handle, LONG).await.unwrap();
    standby.pg.ensure_sessions(LONG).await.unwrap();
    let held = fill(&standby, &rig).await;
    standby.pg.open_clients(&[], &handle, LONG).await.unwrap();
    standby.pg.ensure_slots(&["a".to_owned()], LONG).await.unwrap();

    standby.pg.detach(&handle, LONG).await.unwrap();
    standby.pg.finish_replay(&handle, LONG).await.unwrap();
    assert!(held.iter().all(|session| !session.is_closed()), "readers stay until it is promoted");
    standby.pg.close_clients(&handle, LONG).await.unwrap();
    standby.pg.set_sync_names(&SyncStandbyNames::Unprotected, &handle, LONG).await.unwrap();
    standby.pg.promote(2, &standby.handle(), LONG).await.unwrap();
    standby.pg.write_epoch(epoch(2), &standby.handle(), LONG).await.unwrap();
    standby.pg.commit_canary(LONG).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_without_a_free_connection_changes_its_set_and_takes_a_standby_back() {
    let rig = small();
    let primary = rig.primary("a").await;
    let (mut b, _c) = tokio::join!(rig.standby("b", &primary), rig.standby("c", &primary));
    let handle = primary.handle();
    primary.pg.set_sync_names(&any(2, &["b", "c"]), &handle, LONG).await.unwrap();
    primary.pg.ensure_sessions(LONG).await.unwrap();
    let held = fill(&primary, &rig).await;

    b.stop();
    primary.pg.set_sync_names(&any(1, &["c"]), &handle, LONG).await.unwrap();
    held[0].batch_execute("INSERT INTO t VALUES (1)").await.unwrap();
    primary.pg.checkpoint(LONG).await.unwrap();
    // The standby asks for the primary's timeline before it starts, and gets an answer.
    let line = b.pg.source_line(&primary.source(), LONG).await.unwrap();
    assert_eq!(b.pg.compare(&line).await.unwrap(), regent_engine::TimelineRelation::Follows);
    b.start(&ServerStartRole::Standby { upstream: Some(primary.upstream_of("b")) }).await;
    primary.streams_to("b").await;
    primary.pg.set_sync_names(&any(1, &["b", "c"]), &handle, LONG).await.unwrap();
    assert!(held.iter().all(|session| !session.is_closed()), "no client is ended for it");
}

/// Each way to refuse Regent's next login, in force after its sessions were opened.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_of_roles_and_databases_stop_no_change_of_roles() {
    let rig = Rig::new();
    let primary = rig.primary("a").await;
    let standby = rig.standby("b", &primary).await;
    let (here, there) = (primary.handle(), standby.handle());
    primary.pg.ensure_sessions(LONG).await.unwrap();
    standby.pg.ensure_sessions(LONG).await.unwrap();
    let admin = primary.admin(&rig).await;
    for refuse in [
        "ALTER ROLE regent_agent CONNECTION LIMIT 0",
        "ALTER ROLE regent_agent NOLOGIN",
        "REVOKE CONNECT ON DATABASE postgres FROM PUBLIC",
        "ALTER DATABASE postgres CONNECTION LIMIT 0",
    ] {
        admin.batch_execute(refuse).await.unwrap();
        assert!(rig.agent_is_refused(&primary).await, "{refuse}");
        primary.pg.set_sync_names(&any(1, &["b"]), &here, LONG).await.unwrap();
        primary.pg.checkpoint(LONG).await.unwrap();
    }
    let end = primary.pg.observe(LONG).await.unwrap().position.end;
    standby.until("replayed", |seen| seen.replayed >= end).await;
    standby.pg.detach(&there, LONG).await.unwrap();
    standby.pg.finish_replay(&there, LONG).await.unwrap();
    standby.pg.close_clients(&there, LONG).await.unwrap();
    standby.pg.set_sync_names(&SyncStandbyNames::Unprotected, &there, LONG).await.unwrap();
    standby.pg.promote(2, &standby.handle(), LONG).await.unwrap();
    standby.pg.write_epoch(epoch(2), &standby.handle(), LONG).await.unwrap();
}
