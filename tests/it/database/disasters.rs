//! Tests failovers for which the policy requires approval, drills that simulate the loss of a zone
//! or region, and scheduled drills.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use regent_core::spec::{FailoverApproval, ReplicationMode};
use regent_lab::databases::{SERVICE_NAME, signal_host};
use regent_lab::process::ProcessSignal;
use serde_json::{Value, json};

use super::drills::{Job, says, verb};
use super::load::Load;
use super::regions::{FAR, question};
use super::rig::{Layout, Rig};
use crate::cluster::{PATIENCE, until, within};

#[tokio::test(flavor = "multi_thread")]
async fn each_failover_waits_for_approval_and_a_primary_that_returns_withdraws_the_request() {
    let mut rig = Rig::up("ask-always", ReplicationMode::Quorum).await;
    let (old, load) = (rig.redundant().await, Load::start(&rig).await);
    rig.declare(|policy| policy.ask_before_failover = Some(FailoverApproval::Always)).await;
    says(&rig, &format!("simulate orders --host-down {}", rig.name(old)), "needs approval");

    let signal = |fault| signal_host(&rig.cluster.lab, &rig.instances()[old], fault).unwrap();
    signal(ProcessSignal::Freeze);
    question(&rig).await;
    signal(ProcessSignal::Thaw);
    until("the end of the request", async || rig.questions().await.is_empty()).await;
    assert_eq!(rig.redundant().await, old);
    // A server that its agent can start again needs no approver.
    rig.kill_postmaster(old).await;
    load.resumed(Instant::now(), None).await;
    assert_eq!(rig.redundant().await, old);

    rig.kill_host(old);
    let asked = question(&rig).await;
    assert_eq!(rig.role().await.fence, None);
    for expected in
        [&asked.candidate, "lost at most no acknowledged commit", "that no commit is lost"]
    {
        says(&rig, "approvals show orders", expected);
    }
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    verb(&rig, &format!("approve {SERVICE_NAME} {} --reason gone", asked.id));
    let first = load.resumed(Instant::now(), Some(old)).await;
    assert_eq!(rig.name(first.host).as_str(), asked.candidate);
    until("the approvers' time in the report", async || {
        let outages = verb(&rig, "slo report")["services"][0]["outages"].clone();
        outages.as_array().unwrap().iter().any(|it| it["approval_ms"].as_u64() >= Some(2_000))
    })
    .await;

    rig.heal().await;
    let plan = r#"steps = [{ do = "switchover" }, { do = "cut_replication", seconds = 2 }]
guards.lag_ms = 30000"#;
    Job::start(&rig, plan).exits(0).await;
    assert!((0..3).any(|at| rig.log(at).contains("disconnecting from the primary")));
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_drill_loses_a_region_when_approvers_agree_and_goes_home_when_they_are_silent() {
    if !super::cut::can_cut() {
        return;
    }
    let rig = Rig::up_over_regions("lose-region", Layout::SMALL).await;
    let (home, load) = (rig.redundant().await, Load::start(&rig).await);
    let plan = |seconds: u32| {
        format!(
            r#"guards.lag_ms = 10000
steps = [{{ do = "lose_region", unprotected = true, answer_seconds = {seconds} }},
    {{ do = "stay", seconds = 4 }}]"#
        )
    };
    Job::start(&rig, &plan(2)).fails("aborted", "no approver has answered").await;
    assert_eq!(rig.redundant().await, home);

    let job = Job::start(&rig, &plan(60));
    let asked = question(&rig).await;
    says(&rig, "approvals show orders", "loses no commit");
    let is_down = async || (0..FAR).all(|at| rig.postgres(at).is_empty());
    until("the end of the servers in eu", is_down).await;
    verb(&rig, &format!("approve {SERVICE_NAME} {} --reason drill", asked.id));
    assert_eq!(load.resumed(Instant::now(), None).await.host, FAR);
    assert!(is_down().await);
    says(&rig, "status", "keeps pg1, pg2, pg3 down");
    let report = job.exits(0).await;
    assert_eq!(report["measured"]["lost_rows"], 0);
    assert!(report["measured"]["approval_ms"].as_u64() > Some(0), "{report:#}");
    assert_eq!(rig.redundant().await, home);
    says(&rig, &format!("drill show {}", report["id"]), "Earlier runs");

    // The way home needs neither the probe nor the leader of the start.
    let job = Job::start(&rig, &plan(60).replace("seconds = 4", "seconds = 600"));
    verb(&rig, &format!("approve {SERVICE_NAME} {} --reason drill", question(&rig).await.id));
    assert_eq!(load.resumed(Instant::now(), None).await.host, FAR);
    drop(job);
    rig.cluster.kill(rig.cluster.leader().await).await;
    let is_home = async || rig.role().await.holder == rig.name(home).as_str();
    within(3 * PATIENCE, "the way home", is_home).await;
    assert_eq!(rig.redundant().await, home);
    load.all_kept(&rig).await;
}

/// A daily window around this minute.
fn open_window() -> String {
    let hour = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / 3_600;
    let days = json!(["mon", "tue", "wed", "thu", "fri", "sat", "sun"]);
    let [from, to] = [hour - 1, hour + 2].map(|it| it % 24);
    format!(
        r#"window = {{ days = {days}, from = "{from:02}:00", to = "{to:02}:00", zone = "UTC" }}"#
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_declared_drill_survives_its_leader_and_runs_once_beside_two_probes() {
    let rig = Rig::up("schedule", ReplicationMode::Quorum).await;
    let (home, load) = (rig.redundant().await, Load::start(&rig).await);
    let file = rig.dir().join("zone.toml");
    let steps = r#"steps = [{ do = "lose_zone" }, { do = "stay", seconds = 2 }]"#;
    let plan = format!(
        "name = 'zone'\nservice = 'orders'\n{}\n{steps}\nguards.lag_ms = 30000",
        open_window()
    );
    std::fs::write(&file, plan).unwrap();
    verb(&rig, &format!("drill add {} --reason daily", file.display()));
    let leader = rig.cluster.leader().await;
    rig.cluster.kill(leader).await;
    let mut rig = rig;
    rig.cluster.restart(leader);
    rig.cluster.ready().await;
    says(&rig, "drill list", "drill zone");

    let _probes = [(); 2].map(|()| Job::of(&rig, &["probe", SERVICE_NAME]));
    let listed = || verb(&rig, "drill list");
    until("the end of the zone", async || rig.postgres(home).is_empty()).await;
    within(3 * PATIENCE, "the drill", async || listed()["drills"][0]["outcome"] == "passed").await;
    assert_eq!(rig.redundant().await, home);
    // The probes look each five seconds.
    tokio::time::sleep(std::time::Duration::from_secs(6)).await;
    let listed = listed();
    assert_eq!(listed["drills"].as_array().unwrap().len(), 1, "{listed:#}");
    let schedule = &listed["schedules"][0];
    assert!(schedule["drill"]["ran_at_ms"].is_u64() && schedule["open"] == false, "{schedule:#}");
    verb(&rig, &format!("drill remove {} --reason over", schedule["id"]));
    assert_eq!(verb(&rig, "drill list")["schedules"], Value::Array(Vec::new()));
    load.all_kept(&rig).await;
}
