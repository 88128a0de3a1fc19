//! Tests which statements the write guards refuse, and schema changes while both sites of an
//! active-active pair write.

use tokio_postgres::error::SqlState;

use super::pair::{EU, Pair, US, column, said};
use super::writers::Writers;
use crate::cluster::until;
use crate::database::rig::Sites;

pub(super) async fn guards_refuse_what_would_differ(pair: &Pair) {
    let (eu, us) = (pair.app(EU).await, pair.app(US).await);
    let (elsewhere, never) = (SqlState::READ_ONLY_SQL_TRANSACTION, SqlState::FEATURE_NOT_SUPPORTED);
    for (client, sql, code) in [
        (&eu, "DELETE FROM orders WHERE part = 2", &elsewhere),
        (&eu, "UPDATE orders SET part = 2 WHERE token = 'old 2'", &elsewhere),
        (&eu, "INSERT INTO orders (part, token) VALUES (9, 'undeclared')", &elsewhere),
        (&us, "INSERT INTO currencies VALUES ('USD')", &elsewhere),
        (&eu, "TRUNCATE orders", &never),
        (
            &eu,
            "INSERT INTO currencies VALUES ('GBP'); DELETE FROM currencies WHERE code = 'GBP'",
            &never,
        ),
        (&eu, "SELECT regent.open_gates(9, 9)", &SqlState::INSUFFICIENT_PRIVILEGE),
        (&eu, "SELECT setval('regent.gate_2', 1)", &SqlState::INSUFFICIENT_PRIVILEGE),
        (&eu, "SELECT * FROM regent.secret", &SqlState::INSUFFICIENT_PRIVILEGE),
    ] {
        assert_eq!(client.batch_execute(sql).await.expect_err(sql).code(), Some(code), "{sql}");
    }
    // An application that knows no partitions writes the one that is at home in its site.
    assert_eq!(
        column(
            &us,
            "INSERT INTO orders (token) VALUES ('default') RETURNING part || ' ' || id % 16"
        )
        .await,
        ["2 2"]
    );

    let forced = "ALTER TABLE currencies ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    us.batch_execute(forced).await.unwrap();
    for refused in [pair.add(&[]), pair.try_move("amer", EU)] {
        assert!(said(&refused).contains("FORCE ROW LEVEL SECURITY"), "{}", said(&refused));
    }
    us.batch_execute("ALTER TABLE currencies DISABLE ROW LEVEL SECURITY").await.unwrap();

    us.batch_execute("ALTER TABLE accounts DISABLE TRIGGER zz_regent_guard").await.unwrap();
    let refused = said(&pair.try_move("amer", EU));
    assert!(refused.contains("public.accounts: its guard is missing"), "{refused}");
    assert!(
        said(&pair.add(&[])).contains("restored the write guards: public.accounts in orders-us")
    );
}

pub(super) async fn a_migration_adds_a_table_and_a_column(pair: &Pair) {
    let (eu, us) = (pair.app(EU).await, pair.app(US).await);
    let table = "CREATE TABLE notes (id bigint GENERATED ALWAYS AS IDENTITY (INCREMENT BY 16),
        part int NOT NULL DEFAULT 1, PRIMARY KEY (id, part)) PARTITION BY HASH (id);
      CREATE TABLE notes_0 PARTITION OF notes FOR VALUES WITH (MODULUS 1, REMAINDER 0)";
    eu.batch_execute(&format!("{table}; ALTER TABLE currencies ADD COLUMN name text"))
        .await
        .unwrap();
    assert!(said(&pair.add(&[])).contains("migrate both sites first"));
    // The other site lacks the column, and waits.
    eu.batch_execute("INSERT INTO currencies VALUES ('CHF', 'franc')").await.unwrap();
    let stopped = "SELECT count(*)::text FROM pg_subscription WHERE NOT subenabled";
    until("the stop of the stream", async || column(&us, stopped).await != ["0"]).await;
    us.batch_execute(&format!("{table}; ALTER TABLE currencies ADD COLUMN name text"))
        .await
        .unwrap();
    let (refills, added) = (pair.refills(), pair.add(&[]));
    assert!(added.status.success(), "{}", said(&added));
    for client in [&eu, &us] {
        client.batch_execute("INSERT INTO notes DEFAULT VALUES").await.unwrap();
        assert!(client.batch_execute("TRUNCATE notes_0").await.is_err());
    }
    let all = "SELECT id % 16 || ' ' || part FROM notes UNION ALL SELECT name FROM currencies
      WHERE code = 'CHF' ORDER BY 1";
    for client in [&eu, &us] {
        until("the new rows", async || column(client, all).await == ["1 1", "2 2", "franc"]).await;
    }
    assert_eq!(pair.refills(), refills);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stuck_stream_is_explained_and_a_table_with_rows_needs_one_owner() {
    let Some(pair) = Pair::up("tables", Sites::OnLoopback).await else { return };
    let writers = Writers::start(&pair).await;
    let (eu, us) = (pair.app(EU).await, pair.app(US).await);
    us.batch_execute("ALTER TABLE orders ADD CONSTRAINT picky CHECK (token <> 'odd')")
        .await
        .unwrap();
    eu.batch_execute("INSERT INTO orders (token) VALUES ('odd')").await.unwrap();
    let shown = pair.until("the alarm", |shown| shown["sites"][US]["state"] == "stalled").await;
    assert!(shown["sites"][US]["why"].as_str().unwrap().contains("picky"), "{shown:#}");
    assert!(said(&pair.try_move("emea", US)).contains("picky"));
    us.batch_execute("ALTER TABLE orders DROP CONSTRAINT picky").await.unwrap();
    pair.until_settled().await;

    for (client, text) in [(&eu, "kept"), (&us, "replaced")] {
        let table =
            "CREATE TABLE seeds (text text, part int NOT NULL DEFAULT 1, PRIMARY KEY (text, part))";
        client
            .batch_execute(&format!("{table}; INSERT INTO seeds VALUES ('{text}')"))
            .await
            .unwrap();
    }
    assert!(said(&pair.add(&["--discard"])).contains("move all partitions to one site first"));
    assert!(said(&pair.try_move("amer", EU)).contains("public.seeds: it is not replicated"));
    us.batch_execute("ALTER TABLE seeds SET UNLOGGED").await.unwrap();
    pair.hand_over("amer", EU);
    us.batch_execute("ALTER TABLE seeds SET LOGGED").await.unwrap();
    assert!(said(&pair.add(&[])).contains("--discard"));
    let added = pair.add(&["--discard"]);
    assert!(added.status.success(), "{}", said(&added));
    assert_eq!(column(&us, "SELECT text FROM seeds").await, ["kept"]);
    pair.hand_over("amer", US);
    writers.verify(&pair).await;
}
