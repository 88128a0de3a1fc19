//! Tests schema migrations that reach one site of an active-active pair before the other, and
//! `regent verify` on such a pair.

use super::pair::{EU, Pair, SITES, US, column, said};
use super::writers::Writers;
use crate::cluster::until;
use crate::database::rig::Sites;
use crate::database::verify::{ODD_KEYS, ODD_ROWS};

const TABLES: &str = "CREATE TABLE prices (id int, part int NOT NULL DEFAULT 1, sum numeric(10, 2), fax text,
    code bpchar DEFAULT 'a', PRIMARY KEY (id, part));
  CREATE TABLE events (id int, part int NOT NULL DEFAULT 1, PRIMARY KEY (id, part)) PARTITION BY RANGE (id);
  CREATE TABLE events_old PARTITION OF events FOR VALUES FROM (0) TO (10)";

#[track_caller]
fn has(text: String, words: &str) {
    assert!(text.contains(words), "not {words:?}: {text}");
}

#[track_caller]
fn added(pair: &Pair) -> String {
    let out = pair.add(&[]);
    assert!(out.status.success(), "{}", said(&out));
    said(&out)
}

#[tokio::test(flavor = "multi_thread")]
async fn after_each_migration_the_sites_are_equal_or_no_partition_moves() {
    let Some(pair) = Pair::up("migrations", Sites::OnLoopback).await else { return };
    let (eu, us) = (pair.app(EU).await, pair.app(US).await);
    let both = async |sql: &str| {
        for client in [&eu, &us] {
            client.batch_execute(sql).await.unwrap();
        }
    };
    both(TABLES).await;
    added(&pair);
    let writers = Writers::start(&pair).await;
    let sums = "SELECT sum FROM prices ORDER BY id";

    // The site that is not migrated yet rounds the value.
    let widen = "ALTER TABLE prices ALTER sum TYPE numeric(12, 4)";
    eu.batch_execute(&format!("{widen}; INSERT INTO prices (id, sum) VALUES (1, 1.2345)"))
        .await
        .unwrap();
    until("the row", async || column(&us, sums).await == ["1.23"]).await;
    has(
        said(&pair.try_move("amer", EU)),
        "only orders-eu has column public.prices.sum numeric(12,4)",
    );
    us.batch_execute(widen).await.unwrap();
    has(said(&pair.try_move("emea", US)), "public.prices: a migration has changed it");
    has(added(&pair), "have the same data again");
    assert_eq!(column(&us, sums).await, ["1.2345"]);

    // A change with the dropped column stops the stream for good.
    eu.batch_execute("ALTER TABLE prices DROP fax").await.unwrap();
    us.batch_execute("INSERT INTO prices (id, sum) VALUES (2, 2)").await.unwrap();
    us.batch_execute("ALTER TABLE prices DROP fax").await.unwrap();
    has(added(&pair), "a refill of orders-eu");
    assert_eq!(column(&eu, sums).await, ["1.2345", "2.0000"]);

    us.batch_execute("DROP TABLE events_old").await.unwrap();
    has(said(&pair.try_move("emea", US)), "only orders-eu has leaf public.events_old");
    eu.batch_execute("DROP TABLE events_old").await.unwrap();
    both("CREATE SEQUENCE cards INCREMENT 16; ALTER TABLE prices ADD card bigint").await;
    both("ALTER TABLE prices ALTER card SET DEFAULT nextval('cards')").await;
    let refills = pair.refills();
    has(added(&pair), "public.prices in orders-us");
    assert_eq!(column(&us, "SELECT nextval('cards') % 16").await, ["2"]);
    assert_eq!(pair.refills(), refills);
    pair.hand_over("emea", US);
    pair.hand_over("emea", EU);

    has(pair.verb(&["verify", "shop"]), "no difference");
    let admin = pair.admin(US).await;
    // A change with an origin is not sent to the other site.
    let hidden = "SET session_replication_role = replica; SELECT \
      pg_replication_origin_session_setup('regent_refill')";
    admin.batch_execute(hidden).await.unwrap();
    admin.batch_execute("DELETE FROM prices WHERE id = 1").await.unwrap();
    admin.batch_execute("UPDATE prices SET code = 'a ' WHERE id = 2").await.unwrap();
    admin.batch_execute("SELECT pg_replication_origin_session_reset()").await.unwrap();
    let report = said(&pair.rig.cluster.verb(&["verify", "shop"]));
    has(report.clone(), "missing: id=1, part=1");
    has(report, "changed: id=2, part=2");
    has(said(&pair.try_move("emea", US)), "the sites differ in app: public.prices");
    for site in SITES {
        pair.verb(&["partitions", "refill", "shop", site, "--reason", "it differs"]);
        pair.until_settled().await;
    }
    has(pair.verb(&["verify", "shop"]), "no difference");
    pair.hand_over("emea", US);
    pair.hand_over("emea", EU);
    writers.verify(&pair).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_not_compared_never_counts_as_equal() {
    let Some(pair) = Pair::up("uncompared", Sites::WithLongLease).await else { return };
    let (eu, us) = (pair.app(EU).await, pair.app(US).await);
    let both = async |sql: &str| {
        for client in [&eu, &us] {
            client.batch_execute(sql).await.unwrap();
        }
    };
    let unequal = || {
        let out = pair.rig.cluster.verb(&["verify", "shop"]);
        assert!(!out.status.success(), "{}", said(&out));
        said(&out)
    };
    let pages = "CREATE TABLE pages (id int, part int NOT NULL DEFAULT 1, hits int, body text,
      PRIMARY KEY (id, part)); ALTER TABLE pages ALTER body SET STORAGE EXTERNAL";
    both(&format!("{ODD_KEYS}; {pages}")).await;
    has(unequal(), "app: public.pages: the table is not replicated");
    added(&pair);
    eu.batch_execute(&format!(
        "{ODD_ROWS}; INSERT INTO pages VALUES (1, 1, 0, repeat('ab', 5000))"
    ))
    .await
    .unwrap();
    let writer = pair.app(EU).await;
    let hot = "UPDATE pages SET hits = hits + 1; UPDATE odd SET n = n + 1 WHERE id = 7";
    let writes = tokio::spawn(async move { while writer.batch_execute(hot).await.is_ok() {} });
    has(pair.verb(&["verify", "shop"]), "no difference");
    both("ALTER TABLE odd ALTER n TYPE bigint").await;
    added(&pair);

    // An update does not send a large value again, so the wrong one stays.
    let admin = pair.admin(US).await;
    let hidden = "SET session_replication_role = replica;
      SELECT pg_replication_origin_session_setup('regent_refill')";
    admin.batch_execute(hidden).await.unwrap();
    admin.batch_execute("UPDATE pages SET body = reverse(body)").await.unwrap();
    admin.batch_execute("SELECT pg_replication_origin_session_reset()").await.unwrap();
    assert!(!writes.is_finished());
    has(unequal(), "app: public.pages");
    both("ALTER TABLE pages ALTER hits TYPE bigint").await;
    let out = pair.add(&["--no-wait"]);
    assert!(!out.status.success(), "{}", said(&out));
    has(said(&out), "public.pages");
    has(said(&pair.try_move("emea", US)), "public.pages");

    writes.abort();
    has(added(&pair), "have the same data again");
    has(pair.verb(&["verify", "shop"]), "no difference");
}
