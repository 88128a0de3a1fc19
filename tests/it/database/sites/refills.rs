//! Tests reloading one site of an active-active pair from the other. The reload must copy whatever
//! the other site contains, without causing any local writer's statement to fail.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use regent_lab::databases::REDUNDANCY_TIMEOUT;
use tokio_postgres::Client;

use super::pair::{DECLARATION, EU, Pair, SITES, US, column, connect, programs, said};
use crate::cluster::within;
use crate::database::rig::{Rig, Sites};
use crate::database::slots::{WAL, lead_from_a_disk};

const TABLES: &str = "CREATE DOMAIN amount AS int; CREATE DOMAIN price AS amount;
  CREATE FUNCTION twice(int) RETURNS int LANGUAGE sql IMMUTABLE AS 'SELECT 2 * $1';
  CREATE FUNCTION hidden(n int) RETURNS int LANGUAGE plpgsql IMMUTABLE AS
    $$ BEGIN EXECUTE 'SELECT twice($1)' INTO n USING n; RETURN n; END $$;
  CREATE FUNCTION is_young(int) RETURNS bool LANGUAGE sql AS 'SELECT true';
  CREATE TABLE currencies (code text PRIMARY KEY, name text UNIQUE, rate int, notes json,
    number int GENERATED ALWAYS AS IDENTITY (INCREMENT BY 16));
  CREATE TABLE payments (id serial PRIMARY KEY, part int NOT NULL DEFAULT 1,
    currency text REFERENCES currencies);
  ALTER SEQUENCE payments_id_seq INCREMENT BY 16;
  CREATE TABLE old (id int, part int NOT NULL DEFAULT 1, n int, sum price, bytes text,
    age int CONSTRAINT young CHECK (is_young(age)), more int GENERATED ALWAYS AS (hidden(id)) STORED,
    PRIMARY KEY (id, part)) PARTITION BY HASH (id);
  CREATE TABLE old_0 PARTITION OF old FOR VALUES WITH (MODULUS 1, REMAINDER 0)";
const ROWS: &str = r"INSERT INTO currencies SELECT n, n, 1, '{}' FROM generate_series(1, 20000) n;
  INSERT INTO old VALUES (1, 1, -1, -1, convert_from('\xe9ff', 'SQL_ASCII'), 99), (2, 1, 1, 1, NULL, 1)";
/// No row of `old` could be written again after this.
const STRICTER: &str = "ALTER TABLE old ADD CONSTRAINT positive CHECK (n > 0) NOT VALID;
  COMMENT ON CONSTRAINT positive ON old IS 'since May';
  ALTER DOMAIN amount ADD CHECK (VALUE > 0) NOT VALID;
  CREATE OR REPLACE FUNCTION is_young(int) RETURNS bool LANGUAGE sql AS 'SELECT $1 < 9';
  DO $$ BEGIN IF current_setting('server_version_num')::int >= 180000 THEN
    EXECUTE 'ALTER TABLE old ADD NOT NULL bytes NOT VALID'; END IF; END $$";
const HASH: &str = "SELECT md5(string_agg(it, '' ORDER BY it)) FROM (SELECT t::text FROM old t
  UNION ALL SELECT t::text FROM currencies t UNION ALL SELECT t::text FROM payments t) rows (it)";
const CONSTRAINTS: &str = "SELECT concat_ws(' ', conrelid::regclass, conname, obj_description(oid),
  replace(pg_get_constraintdef(oid), ' NOT VALID', '')) FROM pg_constraint
  WHERE connamespace = 'public'::regnamespace ORDER BY 1";

async fn refill(pair: &Pair) {
    let before = pair.refills();
    let words = ["partitions", "refill", "shop", SITES[US], "--reason", "a repair"];
    tokio::task::block_in_place(|| pair.verb(&words));
    within(REDUNDANCY_TIMEOUT, "the refill", async || pair.refills() > before).await;
    pair.until_settled().await;
}

async fn equal(eu: &Client, us: &Client) {
    within(REDUNDANCY_TIMEOUT, "equal rows", async || {
        column(eu, HASH).await == column(us, HASH).await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refill_loads_rows_that_could_not_be_written_again_and_fails_no_writer() {
    let Some(programs) = programs() else { return };
    let pair = Pair { rig: Rig::up_with_sites("refills", &programs, Sites::WithLongLease).await };
    let mut sessions = Vec::new();
    for site in [EU, US] {
        let create =
            "CREATE DATABASE raw OWNER app TEMPLATE template0 ENCODING SQL_ASCII LOCALE 'C'";
        pair.admin(site).await.batch_execute(create).await.unwrap();
        let app = connect(pair.config(site).dbname("raw")).await.unwrap();
        let rows = if site == EU { ROWS } else { "" };
        app.batch_execute(&format!("{TABLES}; {rows}")).await.unwrap();
        app.batch_execute(STRICTER).await.unwrap();
        sessions.push(app);
    }
    let (eu, us) = (&sessions[EU], &sessions[US]);
    pair.declare(&DECLARATION.replace("\"app\"", "\"raw\""));
    let added = pair.add(&[]);
    assert!(added.status.success(), "{}", said(&added));
    equal(eu, us).await;
    assert_eq!(column(us, CONSTRAINTS).await, column(eu, CONSTRAINTS).await);
    let refused = us.batch_execute("SELECT (-1)::price").await.unwrap_err();
    assert_eq!(refused.code(), Some(&tokio_postgres::error::SqlState::CHECK_VIOLATION));
    pair.verb(&["partitions", "move", "shop", "--home", "--reason", "test"]);

    // Rows differ in each way. The application's own rows refer to the first three.
    let damage = "SET session_replication_role = replica; SELECT pg_replication_origin_create('test');
      SELECT pg_replication_origin_session_setup('test'); UPDATE currencies SET rate = 2 WHERE code = '2';
      UPDATE currencies SET name = 'wrong' WHERE code = '3'; DELETE FROM currencies WHERE code = '4';
      UPDATE currencies SET number = DEFAULT WHERE code = '5'; INSERT INTO currencies VALUES ('extra');
      INSERT INTO old VALUES (3, 1, 1, 1, '', 1)";
    let mut admin = pair.config(US);
    let admin = connect(admin.user(regent_lab::databases::ADMIN_ROLE).dbname("raw")).await.unwrap();
    admin.batch_execute(damage).await.unwrap();
    let (is_over, mut writers) = (Arc::new(AtomicBool::new(false)), Vec::new());
    for code in 1..=3 {
        let client = connect(pair.config(US).dbname("raw")).await.unwrap();
        let (is_over, sql) =
            (is_over.clone(), format!("INSERT INTO payments (currency) VALUES ('{code}')"));
        writers.push(tokio::spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                client.batch_execute(&format!("{sql}; SELECT pg_sleep(0.01)")).await.unwrap();
            }
        }));
    }
    // Rows that are equal need no lock of their table, which this reader would refuse.
    us.batch_execute("BEGIN; SELECT FROM old").await.unwrap();
    refill(&pair).await;
    us.batch_execute("COMMIT").await.unwrap();
    is_over.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    equal(eu, us).await;

    let exchange = "UPDATE currencies SET name = NULL WHERE code = '7';
      UPDATE currencies SET name = '7' WHERE code = '8'; UPDATE currencies SET name = '8' WHERE code = '7'";
    // An earlier release has installed the site without this right.
    let earlier = "REVOKE UPDATE ON currencies FROM regent_refill; UPDATE currencies SET rate = 9";
    for damage in [exchange, earlier] {
        admin.batch_execute(damage).await.unwrap();
        refill(&pair).await;
        equal(eu, us).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slots_of_an_absent_site_go_before_the_disk_is_full_and_it_is_refilled() {
    let _disk;
    let Some(mut pair) = Pair::up("site-room", Sites::WithLongLease).await else { return };
    pair.until_settled().await;
    let was = pair.primary(EU).await;
    let at = pair.instances(EU).into_iter().find(|at| *at != was).unwrap();
    let Some(disk) = lead_from_a_disk(&mut pair.rig, SITES[EU], at, "700M").await else { return };
    _disk = disk;
    pair.until_settled().await;
    pair.instances(US).into_iter().for_each(|at| pair.rig.kill_host(at));
    let (admin, refills) = (pair.admin(EU).await, pair.refills());
    for round in 0..200 {
        admin.batch_execute(if round % 10 == 9 { "CHECKPOINT" } else { WAL }).await.unwrap();
    }
    pair.app(EU).await.batch_execute("INSERT INTO orders (token) VALUES ('late')").await.unwrap();
    assert!(pair.rig.log(at).contains("the other site will have to load this site's data again"));
    pair.heal().await;
    within(REDUNDANCY_TIMEOUT, "the refill", async || pair.refills() > refills).await;
    pair.until_settled().await;
    pair.equal().await;
}
