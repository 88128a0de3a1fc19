//! Tests the exact recovery target rule (R7) by running ten random steps with real pgBackRest and
//! comparing the result with a ledger of expected rows. The engine's `archive/model_tests.rs` runs
//! the same test against a model. Set `REGENT_SEED` to get different steps.

use std::process::Output;

use regent_core::spec::ReplicationMode;

use super::restores::{archived, drill};
use super::site::{Site, said, well};

const ROWS: &str = "SELECT coalesce(string_agg(n::text, ',' ORDER BY n), '') FROM t";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Switchover,
    Failover,
    Backup,
    Restore,
    Back,
}

struct Life {
    site: Site,
    seed: u64,
    /// The rows that the service must have, and those of its kept data.
    rows: Vec<usize>,
    kept: Option<Vec<usize>>,
    /// Each moment with its timeline and its rows.
    ledger: Vec<(String, String, Vec<usize>)>,
}

fn text(rows: &[usize]) -> String {
    rows.iter().map(usize::to_string).collect::<Vec<_>>().join(",")
}

impl Life {
    fn draw(&mut self, below: usize) -> usize {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.seed >> 33) as usize % below
    }

    /// Notes a moment between two commits. The segments that follow it make an abandoned history long.
    async fn write(&mut self) {
        let (site, row) = (&self.site, self.ledger.len() * 2);
        let at = site.rig.redundant().await;
        // The end of a backup is rounded up to a second.
        site.sql(at, "SELECT pg_sleep(1)").await;
        site.sql(at, &format!("INSERT INTO t VALUES ({row})")).await;
        self.rows.push(row);
        let timeline =
            "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int";
        let timeline = site.sql(at, timeline).await;
        self.ledger.push((site.moment(at).await, timeline, self.rows.clone()));
        site.sql(at, &format!("INSERT INTO t VALUES ({})", row + 1)).await;
        self.rows.push(row + 1);
        for _ in 0..2 {
            archived(site, at).await;
        }
    }

    async fn has_cut_over(&mut self, out: &Output, rows: Vec<usize>) {
        let report = well(out);
        self.kept = Some(std::mem::replace(&mut self.rows, rows));
        let at = self.site.rig.redundant().await;
        assert_eq!(self.site.sql(at, ROWS).await, text(&self.rows), "{report}");
    }

    async fn restore(&mut self, index: usize) {
        let (moment, timeline, rows) = self.ledger[index].clone();
        let words = format!("--to {moment} --yes --reason test");
        let mut out = self.site.database("restore", &words);
        // A server that ran for a segment or two cannot be told from the staged copy of a restore.
        if said(&out).contains("the target time may fall within an earlier restore") {
            eprintln!("the moment {index} needs --timeline");
            out = self.site.database("restore", &format!("{words} --timeline {timeline}"));
        }
        self.has_cut_over(&out, rows).await;
        assert!(self.site.has_rising_history(self.site.rig.redundant().await).await);
    }

    async fn take(&mut self, step: Step) {
        let at = self.site.rig.redundant().await;
        match (step, self.kept.clone()) {
            (Step::Switchover, _) => _ = self.site.switch_over(at).await,
            (Step::Failover, _) => self.site.fail_over(at).await,
            (Step::Backup, _) => drop(well(&self.site.backup(at, &[]))),
            (Step::Back, Some(kept)) => {
                let out = self.site.database("back", "--yes --reason test");
                self.has_cut_over(&out, kept).await;
            }
            (Step::Restore | Step::Back, _) => {
                let index = self.draw(self.ledger.len());
                self.restore(index).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn after_ten_drawn_steps_the_end_and_each_moment_have_the_rows_of_the_ledger() {
    use Step::*;
    let mut steps = vec![
        Switchover, Switchover, Failover, Failover, Backup, Restore, Restore, Restore, Back, Back,
    ];
    let site = Site::up("ledger", ReplicationMode::Quorum, |text, _| text).await;
    let seed = std::env::var("REGENT_SEED").map_or(1, |it| it.parse().unwrap());
    let first = site.rig.redundant().await;
    site.sql(first, "CREATE TABLE t (n int)").await;
    well(&site.backup(first, &[]));
    let mut life = Life { site, seed, rows: Vec::new(), kept: None, ledger: Vec::new() };
    life.write().await;
    while !steps.is_empty() {
        let index = life.draw(steps.len());
        let step = steps.swap_remove(index);
        eprintln!("seed {seed}: {step:?}");
        life.take(step).await;
        life.write().await;
        // A drill has only the archive, as after the loss of all hosts.
        let check = format!("SELECT ({ROWS}) = '{}'", text(&life.rows));
        let report = drill(&life.site, &check, 600_000);
        assert_eq!(report["outcome"], "passed", "after {step:?}: {report}");
    }
    for index in 0..life.ledger.len() {
        life.restore(index).await;
        well(&life.site.database("discard", "--yes --reason room"));
    }
}
