//! Tests `regent verify` on a primary and its standbys. It must find every injected difference, and
//! report no false difference under concurrent writes.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use regent_core::spec::{ReplicationMode, VerifyPolicy};
use regent_core::verify::VerifyEffort;
use regent_lab::databases::SERVICE_NAME;
use serde_json::Value;

use super::cutover::site::{Site, ask, refused, said, well, without_archive};
use crate::cluster::{until, within};

const SCHEMA: &str = "CREATE EXTENSION amcheck;
  GRANT EXECUTE ON FUNCTION bt_index_check(regclass, boolean), verify_heapam TO regent_rewind;
  CREATE TABLE hot (id int PRIMARY KEY, n bigint); INSERT INTO hot SELECT n, 0 FROM generate_series(1, 50) n;
  CREATE TABLE queue (id serial PRIMARY KEY, body jsonb); CREATE TABLE keyless (at timestamptz, n numeric)";
/// Hot rows, rows that come and go, and objects that come and go.
pub const CHURN: [&str; 2] = [
    "UPDATE hot SET n = n + 1 WHERE id = 1 + (n + txid_current()) % 3; INSERT INTO keyless VALUES \
      (now(), random())",
    "INSERT INTO queue (body) VALUES ('[1]'); COMMIT; DELETE FROM queue",
];
/// A key whose texts are no literals of its types, with more rows than one part of a comparison.
pub const ODD_KEYS: &str = "CREATE TYPE mood AS ENUM ('calm'); CREATE DOMAIN temper AS mood;
  CREATE TYPE spot AS (x int, y text);
  CREATE TABLE odd (kind regclass, temper temper, spot spot, part int NOT NULL DEFAULT 1, id int,
    n int DEFAULT 0,
    PRIMARY KEY (kind, temper, spot, part))";
pub const ODD_ROWS: &str = "INSERT INTO odd (kind, temper, spot, id)
  SELECT 'odd', 'calm', (id, 'a \"b\"')::spot, id FROM generate_series(1, 5000) id";
const MIGRATIONS: &str = "CREATE TABLE IF NOT EXISTS brief (id serial PRIMARY KEY); GRANT ALL ON brief TO app;
  COMMIT; ALTER TABLE brief ADD more text; INSERT INTO brief VALUES (DEFAULT); COMMIT; DROP TABLE brief;
  PERFORM pg_sleep(0.05)";

async fn up(what: &str) -> (Site, usize) {
    let site = Site::up(what, ReplicationMode::Quorum, |text, _| without_archive(&text)).await;
    let primary = site.rig.redundant().await;
    site.sql(primary, SCHEMA).await;
    (site, primary)
}

fn verify(site: &Site, more: &[&str]) -> Value {
    let words = [&["verify", SERVICE_NAME, "-o", "json"], more].concat();
    let out = tokio::task::block_in_place(|| site.rig.cluster.verb(&words));
    let first = serde_json::Deserializer::from_slice(&out.stdout).into_iter::<Value>().next();
    let report = first.unwrap_or_else(|| panic!("{}", said(&out))).unwrap();
    assert_eq!(
        out.status.success(),
        ["equal", "open"].contains(&report["state"].as_str().unwrap()),
        "{report:#}"
    );
    report
}

/// Clients that repeat statements until they are stopped.
pub struct Churn(Arc<AtomicBool>, Vec<tokio::task::JoinHandle<()>>);

impl Churn {
    pub fn start(site: &Site, at: usize, statements: &[&str]) -> Self {
        let (goes_on, one) = (Arc::new(AtomicBool::new(true)), &site.rig.instances()[at]);
        let client = |body: &&str| {
            let sql = format!(
                "DO $$ BEGIN FOR i IN 1..20 LOOP {body}; COMMIT; PERFORM pg_sleep(0.002); END LOOP; END $$"
            );
            let (goes_on, dir, port) = (goes_on.clone(), one.dir.clone(), one.port);
            tokio::spawn(async move {
                while goes_on.load(Ordering::Relaxed) {
                    ask(&dir, port, &sql).await;
                }
            })
        };
        let clients = statements.iter().map(client).collect();
        Self(goes_on, clients)
    }

    pub async fn stop(self) {
        self.0.store(false, Ordering::Relaxed);
        for client in self.1 {
            client.await.unwrap();
        }
    }
}

/// Puts each change on the standby's disk. Pages without hint bits would later be sent to it again.
async fn flush(site: &Site, primary: usize, standby: usize) {
    for sql in ["VACUUM (FREEZE)", "CHECKPOINT"] {
        site.sql(primary, sql).await;
    }
    let end = site.sql(primary, "SELECT pg_current_wal_flush_lsn()").await;
    let has_all = format!("SELECT pg_last_wal_replay_lsn() >= '{end}'");
    until("the replay", async || site.sql(standby, &has_all).await == "t").await;
    site.sql(standby, "CHECKPOINT").await;
}

/// The standby's disk loses the writes of `change` to these relations.
pub async fn lose_writes(
    site: &mut Site,
    (primary, standby): (usize, usize),
    relations: &[&str],
    change: &str,
) {
    flush(site, primary, standby).await;
    let mut files = Vec::<(PathBuf, _)>::new();
    for name in relations {
        let path = site.sql(primary, &format!("SELECT pg_relation_filepath('{name}')")).await;
        let path = site.rig.instances()[standby].data_dir().join(path);
        files.push((path.clone(), fs::read(path).unwrap()));
    }
    site.sql(primary, change).await;
    flush(site, primary, standby).await;
    site.rig.kill_host(standby);
    site.rig.host_gone(standby).await;
    for (path, bytes) in files {
        fs::write(path, bytes).unwrap();
    }
    assert_eq!(site.rig.heal().await, primary);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_planted_difference_is_named_and_writes_cause_none() {
    let (mut site, primary) = up("verify").await;
    let churn = Churn::start(&site, primary, &[CHURN[0], CHURN[1], MIGRATIONS]);
    for _ in 0..20 {
        let report = verify(&site, &[]);
        assert_eq!(report["state"], "equal", "{report:#}");
    }
    churn.stop().await;

    let (standby, tables) = (
        (primary + 1) % 3,
        "CREATE TABLE million (id int PRIMARY KEY, n int) WITH (fillfactor = 90);
         INSERT INTO million SELECT n, n FROM generate_series(1, 1000000) n;
         CREATE TABLE people (email text PRIMARY KEY); INSERT INTO people VALUES ('ada@example.org');
         CREATE TABLE indexed (n int PRIMARY KEY); INSERT INTO indexed VALUES (1);
         CREATE SCHEMA closed; GRANT USAGE ON SCHEMA closed TO app; CREATE SEQUENCE numbers;
         CREATE TABLE vanished AS SELECT 1 n",
    );
    site.sql(primary, tables).await;
    let change = "UPDATE million SET n = 0 WHERE id = 777777; INSERT INTO people VALUES ('grace@example.org');
      INSERT INTO indexed VALUES (2); REVOKE USAGE ON SCHEMA closed FROM app; SELECT setval('numbers', 500)";
    let lost = ["million", "people", "indexed_pkey", "pg_namespace", "numbers"];
    lose_writes(&mut site, (primary, standby), &lost, change).await;
    let file = site.sql(primary, "SELECT pg_relation_filepath('vanished')").await;
    fs::remove_file(site.rig.instances()[standby].data_dir().join(file)).unwrap();
    site.sql(standby, "ALTER SYSTEM SET timezone = 'Asia/Tokyo'").await;
    site.sql(standby, "SELECT pg_reload_conf()").await;

    let (report, name) = (verify(&site, &["--deep"]), site.rig.name(standby).to_string());
    let all = report["differences"].as_array().unwrap();
    for (aspect, object, keys) in [
        ("rows", "app: public.million", &["changed: id=777777"][..]),
        ("rows", "app: public.people", &["missing: email=grace@example.org"]),
        ("damage", "app: public.indexed_pkey", &[]),
        ("damage", "app: public.vanished", &[]),
        ("rights", "app: schema closed", &[]),
        ("settings", "postgres: setting TimeZone", &[]),
        ("sequences", "app: sequence public.numbers", &[]),
    ] {
        let found = all.iter().find(|it| it["aspect"] == aspect && it["object"] == object);
        assert_eq!(found.map(|it| &it["keys"]), Some(&keys.into()), "{object}: {report:#}");
    }
    assert!(all.iter().all(|it| it["at"] == *name), "{report:#}");
    let explained = || said(&site.rig.cluster.verb(&["explain", SERVICE_NAME]));
    until("the condition", async || {
        explained().contains(&format!("regent reinit {SERVICE_NAME} {name}"))
    })
    .await;
    let log = Command::new("grep")
        .args(["-rl", "grace@example"])
        .arg(&site.rig.cluster.lab.nodes[0].data_dir)
        .output();
    assert_eq!(said(&log.unwrap()), "", "a key has reached a node's disk");
    let audit = well(&site.rig.cluster.verb(&["audit", "list"]));
    assert!(audit.contains("verify.done"), "{audit}");

    site.sql(standby, "ALTER SYSTEM RESET timezone").await;
    well(&site.rig.cluster.verb(&[
        "reinit",
        SERVICE_NAME,
        &name,
        "--yes",
        "--reason",
        "it differs",
    ]));
    site.rig.redundant().await;
    assert_eq!(verify(&site, &["--deep"])["state"], "equal");
    until("the end of the condition", async || !explained().contains("data_differs")).await;

    site.sql(primary, "REVOKE pg_read_all_data FROM regent_rewind").await;
    refused(
        &site.rig.cluster.verb(&["verify", SERVICE_NAME]),
        "regent_rewind needs CONNECT, pg_read_all_data",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn the_exact_sequence_of_a_former_primary_is_no_difference() {
    let (site, primary) = up("verify-sequence").await;
    site.sql(primary, "INSERT INTO queue (body) VALUES ('1')").await;
    let next = site.switch_over(primary).await;
    let last = "SELECT last_value FROM queue_id_seq";
    assert_eq!([site.sql(primary, last).await, site.sql(next, last).await], ["1", "33"]);
    let report = verify(&site, &[]);
    assert_eq!(report["state"], "equal", "{report:#}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_keeps_its_rate_yields_to_a_role_change_and_follows_a_failover() {
    let (mut site, primary) = up("verify-policy").await;
    site.sql(
        primary,
        "CREATE TABLE wide AS SELECT n, repeat('x', 1000) FROM generate_series(1, 100000) n",
    )
    .await;
    verify(&site, &["--max-mib-s", "1", "--no-wait"]);
    let shown = || verify(&site, &["--show", "--no-wait"]);
    until("its progress", async || shown()["summary"].as_str().unwrap().contains("public.wide"))
        .await;
    // Between two parts it holds no lock.
    site.sql(primary, "SET lock_timeout = '1s'; ALTER TABLE wide SET (fillfactor = 90)").await;
    assert_eq!(shown()["state"], "open");
    well(&site.rig.cluster.verb(&["switchover", SERVICE_NAME, "--reason", "planned"]));
    assert_eq!(verify(&site, &["--show"])["summary"], "the primary has changed");

    let verify_policy =
        VerifyPolicy { every_ms: 0, after_failover: true, effort: VerifyEffort::default() };
    site.rig.declare(|policy| policy.verify = Some(verify_policy)).await;
    // Just after a switchover, an agent may restart a killed server before a failover begins.
    let (second, old) = (site.rig.redundant().await, site.rig.role().await.epoch);
    site.rig.kill_host(second);
    until("a new primary", async || site.rig.role().await.epoch != old).await;
    site.rig.heal().await;
    within(Duration::from_secs(90), "a verification after the failover", async || {
        let report = verify(&site, &["--show", "--no-wait"]);
        report["reason"].as_str().unwrap().starts_with("failover") && report["state"] == "equal"
    })
    .await;
}

async fn seconds(work: impl Future) -> f64 {
    let begun = Instant::now();
    work.await;
    begun.elapsed().as_secs_f64()
}

/// The three servers of a lab share its cores, so the comparison is held against a `COPY` on each of them at
/// once. The test also prints the ratio to a single one.
#[tokio::test(flavor = "multi_thread")]
async fn a_comparison_takes_at_most_twice_as_long_as_a_copy_in_constant_memory() {
    let (site, primary) = up("verify-speed").await;
    let table = "CREATE TABLE large (id bigint PRIMARY KEY, owner int, sum numeric, at timestamptz, \
      note text)";
    site.sql(primary, table).await;
    let agent = site.rig.instances()[primary].process.as_ref().unwrap().pid;
    let (mut count, mut peaks) = (0, Vec::new());
    for rows in [900_000, 9_000_000] {
        for first in (count..rows).step_by(300_000) {
            let some = format!("generate_series({first}, {first} + 299999) n");
            let values = "n, n % 1000, n / 100.0, now() - n * interval '1 s', \
              md5(n::text) || ' paid by card'";
            site.sql(primary, &format!("INSERT INTO large SELECT {values} FROM {some}")).await;
        }
        count = rows;
        flush(&site, primary, (primary + 1) % 3).await;
        let mut ratios = Vec::new();
        for _ in 0..3 {
            let copy = |at| site.sql(at, "COPY large TO '/dev/null'");
            let one = seconds(copy(primary)).await;
            let each = seconds(futures::future::join_all((0..3).map(copy))).await;
            let took = seconds(async { assert_eq!(verify(&site, &[])["state"], "equal") }).await;
            ratios.push((took / each, took / one, took));
        }
        ratios.sort_by(|one, other| one.0.total_cmp(&other.0));
        let status = fs::read_to_string(format!("/proc/{agent}/status")).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        peaks.push(peak.split_whitespace().next().unwrap().parse::<u64>().unwrap());
        let size = site.sql(primary, "SELECT pg_size_pretty(pg_table_size('large'))").await;
        eprintln!(
            "{size}: ratios to three COPYs and to one, and seconds: {ratios:.2?}; memory {peak}"
        );
        assert!(ratios[1].0 <= 2.0, "{ratios:?}");
    }
    assert!(peaks[1] < peaks[0] + 8_192, "{peaks:?} KiB");
}
