//! Measures the overhead of the partition write guard on inserts. Throughput on a busy machine
//! varies by more than this overhead. One session therefore alternates between two identical
//! tables, and the difference in time is compared with the cost of an insert at full load.

use std::process::Command;
use std::time::Instant;

use super::pair::{EU, Pair, programs, said};
use crate::database::rig::Sites;

const TURNS: usize = 10_000;
/// Without the wait for a standby, an insert takes the primary's own work and one round trip.
const TABLES: &str = "CREATE TABLE plain (LIKE orders INCLUDING ALL);
  CREATE TABLE guarded (LIKE orders INCLUDING ALL);
  ALTER TABLE plain ADD FOREIGN KEY (currency) REFERENCES currencies;
  ALTER TABLE guarded ADD FOREIGN KEY (currency) REFERENCES currencies;
  CREATE TRIGGER guard BEFORE INSERT ON guarded FOR EACH ROW EXECUTE FUNCTION regent.guard();
  SET synchronous_commit = off";

fn insert(table: &str) -> String {
    format!("INSERT INTO {table} (part, token) VALUES (1, 'bench')")
}

/// The medians of an insert without the guard and with it, in microseconds.
async fn turns(pair: &Pair) -> [f64; 2] {
    let client = pair.app(EU).await;
    client.batch_execute(TABLES).await.unwrap();
    let plain = client.prepare(&insert("plain")).await.unwrap();
    let guarded = client.prepare(&insert("guarded")).await.unwrap();
    let mut times = [Vec::new(), Vec::new()];
    for _ in 0..TURNS {
        for (statement, times) in [&plain, &guarded].into_iter().zip(&mut times) {
            let began = Instant::now();
            client.execute(statement, &[]).await.unwrap();
            times.push(began.elapsed());
        }
    }
    times.map(|mut times| times.select_nth_unstable(TURNS / 2).1.as_secs_f64() * 1e6)
}

/// Inserts a second of 16 sessions into a guarded table, which both sites and their standbys get.
async fn full_load(pair: &Pair) -> f64 {
    let access = &pair.rig.access;
    let (host, port) = &access.hosts[pair.primary(EU).await];
    let script = pair.rig.cluster.scratch.path().join("insert.sql");
    std::fs::write(&script, insert("orders")).unwrap();
    let mut bench = Command::new(format!("{}/pgbench", programs().unwrap()));
    bench.args(["-n", "-M", "prepared", "-c", "16", "-T", "8", "-f"]).arg(script);
    bench.arg(format!("host={host} port={port} user={} dbname={}", access.user, access.dbname));
    let said = said(&bench.env("PGPASSWORD", &access.password).output().unwrap());
    let tps = said.split("tps = ").nth(1).and_then(|rest| rest.split(' ').next());
    tps.and_then(|it| it.parse().ok()).unwrap_or_else(|| panic!("{said}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_guard_costs_little_of_the_inserts() {
    let Some(pair) = Pair::up("guard", Sites::OnLoopback).await else { return };
    let ([plain_us, guarded_us], rate) = (turns(&pair).await, full_load(&pair).await);
    let cores = u32::try_from(std::thread::available_parallelism().unwrap().get()).unwrap();
    let (guard_us, whole_us) = (guarded_us - plain_us, f64::from(cores) * 1e6 / rate);
    eprintln!(
        "the median of an insert is {plain_us:.0} us, and {guarded_us:.0} us with the guard. At {rate:.0} \
         inserts a second each has {whole_us:.0} us of processor: the guard is {:.1} % of that",
        100.0 * guard_us / whole_us
    );
    assert!(guard_us < plain_us / 2.0);
}
