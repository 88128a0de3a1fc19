//! What the guard costs a writer.

use std::process::Command;

use super::pair::{EU, Pair, programs, said};

const ROUNDS: usize = 9;

/// Both turns write the same replicated table. They differ only in the trigger.
#[tokio::test(flavor = "multi_thread")]
async fn the_guard_costs_little_of_the_inserts() {
    let Some(pair) = Pair::up("guard", &[]).await else { return };
    let (client, access) = (pair.app(EU).await, &pair.rig.access);
    let (host, port) = &access.hosts[pair.primary(EU).await];
    let script = pair.rig.cluster.scratch.path().join("insert.sql");
    std::fs::write(&script, "INSERT INTO orders (part, token) VALUES (1, 'bench')").unwrap();
    let mut bench = Command::new(format!("{}/pgbench", programs().unwrap()));
    bench.args(["-n", "-M", "prepared", "-c", "16", "-T", "2", "-f"]).arg(script);
    bench.arg(format!("host={host} port={port} user={} dbname={}", access.user, access.dbname));
    bench.env("PGPASSWORD", &access.password);
    let mut rate = async |guard: &str| {
        let sql = format!("ALTER TABLE orders {guard} TRIGGER zz_regent_guard");
        client.batch_execute(&sql).await.unwrap();
        pair.equal().await;
        let said = said(&bench.output().unwrap());
        let tps = said.split("tps = ").nth(1).and_then(|rest| rest.split(' ').next());
        tps.and_then(|it| it.parse::<f64>().ok()).unwrap_or_else(|| panic!("{said}"))
    };
    let mut ratios = Vec::new();
    for round in 0..ROUNDS {
        let mut rates = [0.0; 2];
        for at in [round % 2, 1 - round % 2] {
            rates[at] = rate(["ENABLE", "DISABLE"][at]).await;
        }
        let [with, without] = rates;
        eprintln!("{with:.0} inserts a second with the guard, {without:.0} without");
        ratios.push(with / without);
    }
    ratios.sort_by(f64::total_cmp);
    eprintln!("the median of the ratios is {:.3}", ratios[ROUNDS / 2]);
    // The figure of docs/performance.md is for a quiet machine.
    assert!(ratios[ROUNDS / 2] > 0.75, "{ratios:?}");
}
