//! Tests failover drills, freeze windows and forecasts, invoked as cron jobs and operators would
//! invoke them.

use std::process::{Child, Command, Stdio};

use regent_core::spec::ReplicationMode;
use serde_json::{Value, json};

use super::load::Load;
use super::regions::question;
use super::rig::{Layout, Rig};
use super::timeouts::patience;
use crate::cluster::{PATIENCE, REGENT, until};
use crate::http_port::ask;

const AWAY: &str = r#"guards.lag_ms = 30000
    steps = [{ do = "switchover" }, { do = "stay", seconds = 600 }]"#;

/// `drill run`, as a job starts it. It is killed when a test fails.
pub struct Job(Child);

impl Job {
    pub fn start(rig: &Rig, plan: &str) -> Self {
        let (file, page) = (rig.dir().join("drill.toml"), rig.dir().join("report.md"));
        std::fs::write(&file, format!("name = 'weekly'\nservice = 'orders'\n{plan}")).unwrap();
        let [file, page] = [&file, &page].map(|it| it.to_str().unwrap());
        Self::of(rig, &["run", "--wait", "-o", "json", file, "--page", page])
    }

    /// A verb of `drill`, with the probe's login.
    pub fn of(rig: &Rig, args: &[&str]) -> Self {
        let mut job = Command::new(REGENT);
        job.args(["lab", "exec", "--as", "operator", "--dir"]).arg(rig.dir());
        job.args(["--", "drill"]).args(args);
        job.envs([
            ("PGUSER", &rig.access.user),
            ("PGPASSWORD", &rig.access.password),
            ("PGDATABASE", &rig.access.dbname),
        ]);
        Self(job.stdout(Stdio::piped()).spawn().unwrap())
    }

    /// Its report, once it has ended with this code.
    pub async fn exits(mut self, code: i32) -> Value {
        let end = std::time::Instant::now() + patience(5 * PATIENCE);
        while self.0.try_wait().unwrap().is_none() {
            assert!(std::time::Instant::now() < end, "the drill does not end");
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
        let report: Value =
            serde_json::from_reader(self.0.stdout.take().unwrap()).unwrap_or_default();
        assert_eq!(self.0.wait().unwrap().code(), Some(code), "{report:#}");
        report
    }

    pub async fn fails(self, outcome: &str, reason: &str) {
        let report = self.exits(1).await;
        assert!(
            report["outcome"] == outcome && report["reason"].as_str().unwrap().contains(reason),
            "{report:#}"
        );
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub fn verb(rig: &Rig, line: &str) -> Value {
    rig.cluster.json(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
pub fn says(rig: &Rig, line: &str, expected: &str) {
    let out = rig.cluster.verb(&line.split(' ').collect::<Vec<_>>());
    let said = String::from_utf8([out.stdout, out.stderr].concat()).unwrap();
    println!("$ regent {line}\n{said}");
    assert!(crate::cluster::has_words(&said, expected), "{expected:?} is missing");
}

fn metrics(rig: &Rig) -> String {
    let (node, files) = (&rig.cluster.lab.nodes[0], rig.cluster.lab.certificates());
    ask(&node.http, &files.ca, Some(&files.client), &["/metrics"])["answers"][0][2]
        .as_str()
        .unwrap()
        .to_owned()
}

/// Waits until the primary is at `home`, or away from it, and its role change is over.
async fn settled(rig: &Rig, home: usize, is_there: bool) {
    until("the role change", async || {
        (rig.role().await.holder == rig.name(home).as_str()) == is_there
    })
    .await;
    rig.finished().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_goes_to_another_region_and_home_under_load_within_its_targets() {
    if !super::cut::can_cut() {
        return;
    }
    let rig = Rig::up_over_regions("drill-regions", Layout::SMALL).await;
    let (home, load) = (rig.redundant().await, Load::start(&rig).await);
    says(&rig, "simulate --region-down eu", "a failover needs approval: promote pg4");
    says(&rig, "simulate --region-down eu,ap", "would lose their majority");
    let plan = r#"targets = { rto_ms = 10000, rpo_ms = 0 }
        guards = { lag_ms = 5000 }
        steps = [{ do = "switchover", to_region = "us" }, { do = "stay", seconds = 1 }, { do = "home" }]"#;
    Job::start(&rig, plan).exits(2).await;
    let report =
        Job::start(&rig, &plan.replace("\"us\"", "\"us\", unprotected = true")).exits(0).await;
    assert_eq!(
        (&report["steps"][0]["primary_after"], &report["measured"]["lost_rows"]),
        (&json!("pg4"), &json!(0))
    );
    assert!(
        report["measured"]["rto_ms"].as_u64() > Some(160),
        "two round trips at least: {report}"
    );
    says(
        &rig,
        &format!("drill show {}", report["id"]),
        &std::fs::read_to_string(rig.dir().join("report.md")).unwrap(),
    );
    assert_eq!(rig.redundant().await, home);
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_are_rehearsed_and_the_primary_comes_home_after_a_red_guard_a_dead_caller_and_a_dead_leader()
 {
    let rig = Rig::up("drill-home", ReplicationMode::Quorum).await;
    let (home, load) = (rig.redundant().await, Load::start(&rig).await);
    verb(&rig, "recovery set-targets 1 --rto 10s --availability 99.9 --max-drill-age 90d");
    until("a due drill", async || {
        metrics(&rig).contains("regent_drill_services_count{kind=\"due\"} 1")
    })
    .await;
    let report = Job::start(&rig, r#"steps = [{ do = "cut", seconds = 4 }, { do = "kill" }]"#)
        .exits(0)
        .await;
    assert_eq!(report["targets"]["rto_ms"], 10_000, "{report:#}");
    // The cut may cause a failover too, and the kill may then lead home.
    let after = |step: usize| &report["steps"][step]["primary_after"];
    assert_ne!(after(0), after(1), "{report:#}");
    assert_eq!(rig.redundant().await, home);
    assert!(rig.log(home).contains("a drill has disconnected the agent"));
    let hash = report["audit"]["hash"].as_str().unwrap();
    until("the audit record", async || {
        String::from_utf8_lossy(&rig.cluster.verb(&["audit", "list", "-o", "json"]).stdout)
            .contains(hash)
    })
    .await;
    assert!(metrics(&rig).contains("regent_drill_age_seconds{service=\"orders\"}"));

    // The probe's rows are taken away, and then its table is locked.
    let job = Job::start(&rig, &format!("guards.probe_gap_ms = 6000\n{AWAY}"));
    settled(&rig, home, false).await;
    let session = rig.access.connect_host(rig.redundant().await, PATIENCE).await.unwrap();
    session
        .batch_execute(
            "BEGIN; DELETE FROM regent_drill_probe; COMMIT; BEGIN; LOCK regent_drill_probe",
            PATIENCE,
        )
        .await
        .unwrap();
    let report = job.exits(1).await;
    assert!(
        report["reason"].as_str().unwrap().contains("probe_gap_ms is exceeded")
            && report["measured"]["lost_rows"].as_u64() > Some(0),
        "{report:#}"
    );
    assert_eq!(rig.redundant().await, home);

    let job = Job::start(&rig, AWAY);
    settled(&rig, home, false).await;
    drop(job);
    rig.cluster.kill(rig.cluster.leader().await).await;
    settled(&rig, home, true).await;
    says(&rig, "drill list", "(probe) has stopped reporting");
    says(&rig, "recovery report orders", "drill");
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_freeze_asks_instead_and_no_drill_starts_beside_it_or_an_incident() {
    let mut rig = Rig::up("drill-freeze", ReplicationMode::Quorum).await;
    let (old, load) = (rig.redundant().await, Load::start(&rig).await);
    let kill = format!("simulate orders --host-down {}", rig.name(old));
    says(&rig, &kill, "becomes primary, and nothing is lost");
    says(&rig, "simulate --zone-down nowhere", "no instance matches");
    rig.declare(|policy| policy.tags = vec!["shop".into()]).await;
    let freeze =
        verb(&rig, "freeze add --tag shop --until +1h --reason sale")["windows"][0]["id"].clone();
    says(&rig, "status", "tag shop");
    says(&rig, "switchover orders --reason no", "add --override");
    says(&rig, "failover orders --yes --reason no", "add --override");
    says(&rig, "evacuate --zone a --reason no", "(sale) is in effect");
    says(&rig, &kill, "overriding freeze");
    Job::start(&rig, AWAY).fails("not-started", "(sale) is in force").await;
    assert!(metrics(&rig).contains("regent_window_open_count{kind=\"freeze\"} 1"));

    rig.kill_host(old);
    let asked = question(&rig).await;
    says(&rig, "approvals show orders", "nothing is fenced yet");
    Job::start(&rig, AWAY)
        .fails("not-started", &format!("operation {} is in progress", asked.id))
        .await;
    assert!(
        String::from_utf8_lossy(&rig.cluster.verb(&["audit", "list"]).stdout)
            .contains("would have failed over")
    );
    says(&rig, &format!("approve orders {} --reason needed", asked.id), "is granted");
    load.progress(100).await;
    verb(&rig, &format!("freeze remove {freeze} --reason over"));
    Job::start(&rig, AWAY).fails("not-started", "is not reporting").await;

    rig.heal().await;
    verb(&rig, "maintenance add --service orders --until +1h --reason back");
    says(
        &rig,
        &format!("switchover orders --to {} --at +1s --reason back", rig.name(old)),
        "to cancel this",
    );
    settled(&rig, old, true).await;
    let outages =
        || verb(&rig, "recovery report")["services"][0]["outages"].as_array().unwrap().clone();
    until("the planned outage", async || {
        outages()
            .iter()
            .any(|it| it["cause"] == "switchover" && it["planned_ms"] == it["recover_ms"])
    })
    .await;
    assert!(
        outages().iter().any(|it| it["planned_ms"] == 0 && it["recover_ms"].as_u64() > Some(3_000))
    );
    says(&rig, "recovery report orders", "PrimaryHostSilent");
    load.all_kept(&rig).await;

    for node in 1..=3 {
        rig.cluster.kill(node).await;
    }
    Job::start(&rig, r#"steps = [{ do = "burn" }]"#).exits(2).await;
    Job::start(&rig, AWAY).exits(3).await;
}
