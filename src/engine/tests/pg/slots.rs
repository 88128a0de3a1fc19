//! Tests how replication slots are maintained across role changes and changes to the service
//! declaration.

use regent_core::role::logical_slots::LogicalSlot;
use regent_engine::{Engine, LeftoverSlotQuery, ServerStartRole, SyncStandbyNames, Upstream};

use crate::rig::{LONG, Node, Rig, epoch};

fn names(all: &[&str]) -> Vec<String> {
    all.iter().map(|name| (*name).to_owned()).collect()
}

fn with_slot(of: &Node, me: &str) -> ServerStartRole {
    let upstream = Upstream { slot: Some(me.to_owned()), ..of.upstream_of(me) };
    ServerStartRole::Standby { upstream: Some(upstream) }
}

/// Name, whether it keeps WAL, whether it is used.
async fn slots(node: &Node, rig: &Rig) -> Vec<(String, bool, bool)> {
    let sql = "SELECT slot_name::text, restart_lsn IS NOT NULL, active FROM pg_replication_slots
        ORDER BY 1";
    let rows = node.admin(rig).await.query(sql, &[]).await.unwrap();
    rows.iter().map(|row| (row.get(0), row.get(1), row.get(2))).collect()
}

/// A planned change of roles; `new` leads `timeline` then, and `old` is down.
async fn switch(old: &mut Node, new: &Node, timeline: u32) {
    old.stop();
    let stop = old.pg.clean_stop().await.unwrap().unwrap();
    new.until("holding the end", |seen| seen.position.end >= stop.end).await;
    let handle = new.handle();
    new.pg.detach(&handle, LONG).await.unwrap();
    new.pg.finish_replay(&handle, LONG).await.unwrap();
    new.pg.close_clients(&handle, LONG).await.unwrap();
    new.pg.set_sync_names(&SyncStandbyNames::Unprotected, &handle, LONG).await.unwrap();
    new.pg.promote(timeline, &new.handle(), LONG).await.unwrap();
    new.pg.write_epoch(epoch(u64::from(timeline)), &new.handle(), LONG).await.unwrap();
    new.pg.open_clients(&[], &handle, LONG).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_primary_retains_no_wal_and_users_find_their_slot_on_the_new_primary() {
    let rig = Rig::new();
    let mut a = rig.primary("a").await;
    a.pg.ensure_slots(&names(&["b", "c"]), LONG).await.unwrap();
    let mut b = rig.standby("b", &a).await;
    b.stop();
    b.start(&with_slot(&a, "b")).await;
    b.pg.open_clients(&[], &b.handle(), LONG).await.unwrap();
    b.pg.ensure_slots(&names(&["a", "c"]), LONG).await.unwrap();
    a.streams_to("b").await;
    let admin = a.admin(&rig).await;
    // A name like Regent's own does not make it Regent's.
    for name in ["barman", "regent_backup"] {
        let sql = format!("SELECT pg_create_physical_replication_slot('{name}', true)");
        admin.batch_execute(&sql).await.unwrap();
    }
    let at = "SELECT restart_lsn::text FROM pg_replication_slots WHERE slot_name = 'barman'";
    let before: String = admin.query_one(at, &[]).await.unwrap().get(0);
    a.app(&rig).await.batch_execute("INSERT INTO t SELECT generate_series(1, 9)").await.unwrap();

    switch(&mut a, &b, 2).await;
    a.start(&with_slot(&b, "a")).await;
    b.streams_to("a").await;
    a.pg.open_clients(&[], &a.handle(), LONG).await.unwrap();
    a.pg.ensure_slots(&names(&["b", "c"]), LONG).await.unwrap();
    let left = a.pg.hand_over_slots(&b.source(), LONG).await.unwrap();
    assert_eq!(left, ["regent_backup"], "people are told of it");
    let own = |name: &str, holds: bool| (name.to_owned(), holds, false);
    assert_eq!(
        slots(&a, &rig).await,
        [own("regent_b", false), own("regent_backup", true), own("regent_c", false)]
    );
    let after: String = b.admin(&rig).await.query_one(at, &[]).await.unwrap().get(0);
    assert_eq!(after, before, "its user goes on where it was");

    // Once more and back: what is there stays as it is, and nothing of it is Regent's to drop.
    assert_eq!(a.pg.hand_over_slots(&b.source(), LONG).await.unwrap(), ["regent_backup"]);
    b.pg.ensure_slots(&names(&["a", "c"]), LONG).await.unwrap();
    assert!(slots(&b, &rig).await.contains(&own("barman", true)));
    switch(&mut b, &a, 3).await;
    b.start(&with_slot(&a, "b")).await;
    a.streams_to("b").await;
    b.pg.ensure_slots(&names(&["a", "c"]), LONG).await.unwrap();
    assert!(b.pg.hand_over_slots(&a.source(), LONG).await.unwrap().is_empty());
    let after: String = a.admin(&rig).await.query_one(at, &[]).await.unwrap().get(0);
    assert_eq!(after, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_slot_of_a_patroni_member_is_kept_until_every_standby_streams_from_its_own() {
    let rig = Rig::new();
    let a = rig.primary("a").await;
    let sql = "SELECT pg_create_physical_replication_slot(unnest('{barman,db2}'::name[]), true)";
    a.admin(&rig).await.batch_execute(sql).await.unwrap();
    let query = LeftoverSlotQuery { others: names(&["b"]), ..LeftoverSlotQuery::default() };
    a.pg.ensure_slots(&query.others, LONG).await.unwrap();
    // The adoption of a stopped server leaves this record.
    std::fs::write(a.options.state_dir.join("inherited-slots"), "barman\ndb2 member\n").unwrap();
    let reported = async || {
        let left = a.pg.review_leftover_slots(&query, LONG).await.unwrap();
        Vec::from_iter(left.into_iter().map(|slot| slot.name))
    };
    assert_eq!(reported().await, ["barman", "db2"]);

    let mut b = rig.standby("b", &a).await;
    b.stop();
    b.start(&with_slot(&a, "b")).await;
    a.streams_to("b").await;
    assert_eq!(reported().await, ["barman"]);
    let remaining = Vec::from_iter(slots(&a, &rig).await.into_iter().map(|slot| slot.0));
    assert_eq!(remaining, ["barman", "regent_b"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_slot_is_made_anew_and_one_of_an_instance_that_was_taken_out_goes() {
    let mut rig = Rig::new();
    rig.settings = vec![("max_wal_size", "32MB"), ("min_wal_size", "8MB")];
    let mut a = rig.node_with("a", |options| {
        (options.slot_keep_mib, options.wal_keep_mib) = (8, 4);
    });
    a.pg.init(&rig.secrets).await.unwrap();
    a.pg.create_admin_superuser("dba", &rig.password).await.unwrap();
    a.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    a.pg.open_clients(&[], &a.handle(), LONG).await.unwrap();
    a.pg.ensure_slots(&names(&["b", "c"]), LONG).await.unwrap();
    let mut b = rig.node("b");
    b.pg.clone_from(&a.source(), false, &|_| ()).await.unwrap();
    b.start(&with_slot(&a, "b")).await;
    a.streams_to("b").await;
    assert_eq!(b.pg.slot_defect(&a.source(), "b", LONG).await.unwrap(), None);
    b.stop();

    let admin = a.admin(&rig).await;
    let lost = "SELECT count(*) FROM pg_replication_slots WHERE wal_status = 'lost'";
    while admin.query_one(lost, &[]).await.unwrap().get::<_, i64>(0) == 0 {
        let fill = "CREATE TABLE x AS SELECT repeat('x', 500) FROM generate_series(1, 40000);
            DROP TABLE x";
        admin.batch_execute(fill).await.unwrap();
        admin.batch_execute("CHECKPOINT").await.unwrap();
    }
    let defect = b.pg.slot_defect(&a.source(), "b", LONG).await.unwrap();
    assert!(defect.is_some_and(|why| why.contains("invalidated")));
    a.pg.ensure_slots(&names(&["b", "c"]), LONG).await.unwrap();
    assert_eq!(b.pg.slot_defect(&a.source(), "b", LONG).await.unwrap(), None);
    b.pg.clone_from(&a.source(), false, &|_| ()).await.unwrap();
    b.start(&with_slot(&a, "b")).await;
    a.streams_to("b").await;

    // Taken out while it streams: its slot goes when it has gone.
    a.pg.ensure_slots(&names(&["c"]), LONG).await.unwrap();
    let used = ("regent_b".to_owned(), true, true);
    assert!(slots(&a, &rig).await.contains(&used));
    b.stop();
    a.until("free of it", |seen| seen.senders.is_empty()).await;
    a.pg.ensure_slots(&names(&["c"]), LONG).await.unwrap();
    assert_eq!(slots(&a, &rig).await, [("regent_c".to_owned(), false, false)]);
}

/// Inserts rows that a subscriber has not read.
async fn insert(node: &Node, rig: &Rig, rows: i64) {
    let sql = format!("INSERT INTO l SELECT generate_series(1, {rows})");
    node.admin(rig).await.batch_execute(&sql).await.unwrap();
}

/// The rows that a subscriber gets now, and confirms.
async fn subscriber_reads(node: &Node, rig: &Rig) -> i64 {
    let sql = "SELECT count(*) FROM pg_logical_slot_get_binary_changes('cdc', NULL, NULL,
        'proto_version', '1', 'publication_names', 'p') WHERE get_byte(data, 0) = ascii('I')";
    node.admin(rig).await.query_one(sql, &[]).await.unwrap().get(0)
}

/// Waits until a standby has a copy of the subscriber's slot, which goes on reading meanwhile.
async fn until_copied(primary: &Node, standby: &Node, rig: &Rig) {
    let of_postgres = standby.pg.programs().version >= 17;
    let sql = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc' AND NOT temporary {}",
        if of_postgres { "AND synced" } else { "" }
    );
    let begun = std::time::Instant::now();
    loop {
        insert(primary, rig, 1).await;
        subscriber_reads(primary, rig).await;
        assert!(standby.pg.hand_over_slots(&primary.source(), LONG).await.unwrap().is_empty());
        let missing = standby.pg.copy_logical_slots(&primary.source(), 3 * LONG).await.unwrap();
        let copies: i64 = standby.admin(rig).await.query_one(&sql, &[]).await.unwrap().get(0);
        if copies == 1 && missing.is_empty() {
            return;
        }
        assert!(begun.elapsed() < 4 * LONG, "{}", standby.log());
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_logical_subscriber_goes_on_at_each_new_primary() {
    let mut rig = Rig::new();
    rig.logical = true;
    let mut old = rig.primary("a").await;
    let version = old.pg.programs().version;
    if version < 16 {
        // Standbys of these versions have no logical slots.
        assert_eq!(old.pg.copy_logical_slots(&old.source(), LONG).await.unwrap(), names(&[]));
        return;
    }
    old.pg.ensure_slots(&names(&["b"]), LONG).await.unwrap();
    let mut new = rig.standby("b", &old).await;
    new.stop();
    new.start(&with_slot(&old, "b")).await;
    new.pg.open_clients(&[], &new.handle(), LONG).await.unwrap();
    new.pg.ensure_slots(&names(&["a"]), LONG).await.unwrap();
    let sql = "CREATE TABLE l (n int); CREATE PUBLICATION p FOR TABLE l";
    let admin = old.admin(&rig).await;
    admin.batch_execute(sql).await.unwrap();
    let failover = if version >= 17 { ", false, false, true" } else { "" };
    let sql = format!("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput'{failover})");
    admin.execute(&sql, &[]).await.unwrap();

    // The second change leads back to an instance that has a slot of before.
    for timeline in [2, 3] {
        old.streams_to(new.name).await;
        let set = crate::rig::any(1, &[new.name]);
        old.pg.set_sync_names(&set, &old.handle(), LONG).await.unwrap();
        until_copied(&old, &new, &rig).await;
        for node in [&old, &new] {
            let sample = node.pg.sample_logical_slots(LONG).await.unwrap();
            let waits_for_standbys = version >= 17;
            let usable = LogicalSlot { is_synchronized: true, waits_for_standbys, ..local_slot() };
            assert_eq!((sample.in_recovery, sample.slots), (node.name == new.name, vec![usable]));
        }
        insert(&old, &rig, 5).await;
        switch(&mut old, &new, timeline).await;
        insert(&new, &rig, 5).await;
        let got = subscriber_reads(&new, &rig).await;
        assert!(got >= 10, "what was not read yet is there: {got}");
        old.start(&with_slot(&new, old.name)).await;
        old.pg.open_clients(&[], &old.handle(), LONG).await.unwrap();
        std::mem::swap(&mut old, &mut new);
    }

    // A subscriber that is gone keeps no WAL, on either of them.
    old.streams_to(new.name).await;
    until_copied(&old, &new, &rig).await;
    let sql = "SELECT pg_drop_replication_slot('cdc')";
    old.admin(&rig).await.execute(sql, &[]).await.unwrap();
    let begun = std::time::Instant::now();
    while slots(&new, &rig).await.iter().any(|(name, ..)| name == "cdc") {
        new.pg.copy_logical_slots(&old.source(), LONG).await.unwrap();
        assert!(begun.elapsed() < 6 * LONG, "{}", new.log());
        tokio::time::sleep(std::time::Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_that_is_ahead_on_the_standby_or_invalidated_is_reported_as_such() {
    let mut rig = Rig::new();
    rig.logical = true;
    rig.settings = vec![("max_wal_size", "32MB"), ("min_wal_size", "8MB")];
    let mut a = rig.node_with("a", |options| {
        (options.slot_keep_mib, options.wal_keep_mib) = (8, 4);
    });
    a.pg.init(&rig.secrets).await.unwrap();
    a.pg.create_admin_superuser("dba", &rig.password).await.unwrap();
    a.start(&ServerStartRole::Primary { names: SyncStandbyNames::Unprotected }).await;
    a.pg.open_clients(&[], &a.handle(), LONG).await.unwrap();
    let slots = async |node: &Node| node.pg.sample_logical_slots(LONG).await.unwrap().slots;
    let create =
        |name: &str| format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')");
    let admin = a.admin(&rig).await;
    admin.execute(&create("regent_upgrade_1"), &[]).await.unwrap();
    assert_eq!(slots(&a).await, [], "Regent's own slots are not listed");
    admin.execute(&create("cdc"), &[]).await.unwrap();

    // Standbys of older versions have no logical slots.
    if a.pg.programs().version >= 16 {
        let b = rig.standby("b", &a).await;
        b.pg.open_clients(&[], &b.handle(), LONG).await.unwrap();
        let (standby, sql) = (b.admin(&rig).await, create("cdc"));
        let log_snapshots = async {
            loop {
                admin.execute("SELECT pg_log_standby_snapshot()", &[]).await.unwrap();
                tokio::time::sleep(std::time::Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            created = standby.execute(&sql, &[]) => assert_eq!(created.unwrap(), 1),
            () = log_snapshots => {}
        }
        b.pg.copy_logical_slots(&a.source(), LONG).await.unwrap();
        assert_eq!(slots(&b).await, [local_slot()]);
    }

    assert!(!slots(&a).await[0].is_invalidated);
    let lost = "SELECT FROM pg_replication_slots WHERE slot_name = 'cdc' AND wal_status = 'lost'";
    while admin.query(lost, &[]).await.unwrap().is_empty() {
        let fill = "SELECT pg_logical_emit_message(false, 'fill', repeat('x', 16 << 20))";
        admin.batch_execute(fill).await.unwrap();
        admin.batch_execute("CHECKPOINT").await.unwrap();
    }
    assert!(slots(&a).await[0].is_invalidated);
}

/// The slot `cdc`, as it is reported if it is neither copied nor a copy.
fn local_slot() -> LogicalSlot {
    let (name, plugin, database) = ("cdc".into(), "pgoutput".into(), "postgres".into());
    LogicalSlot { name, plugin, database, ..Default::default() }
}
