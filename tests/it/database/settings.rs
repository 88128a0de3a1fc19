//! Tests configuration that could break the next failover: settings raised only on the primary, a
//! typo in the access rules, and a certificate that expires soon.

use std::fs;
use std::io::Write as _;
use std::process::Command;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, signal_agent, start_agent};
use regent_lab::process::ProcessSignal;

use super::load::Load;
use super::rig::Rig;
use crate::cluster::{PATIENCE, REGENT, until};

fn say(rig: &Rig, verb: &str) {
    let out = rig.cluster.verb(&[verb, SERVICE_NAME, "--reason", "more workers"]);
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}

/// Gives an agent a certificate for less than a month; it reads its files again at its next start, or soon.
fn issue_for_days(rig: &Rig, at: usize, days: u32) {
    let name = format!("{SERVICE_NAME}/{}", rig.instances()[at].id);
    let pki = rig.cluster.lab.pki_dir();
    let mut issue = Command::new(REGENT);
    issue.args(["pki", "issue", "agent", &name, "--force", "--days"]).arg(days.to_string());
    let out = issue.arg("--dir").arg(pki).output().unwrap();
    assert!(out.status.success(), "{}", String::from_utf8_lossy(&out.stderr));
}

/// Adds a rule that cannot be read to an agent's file, and starts the agent with it.
async fn mistype(rig: &mut Rig, at: usize) {
    let instance = rig.instances()[at].clone();
    let text = fs::read_to_string(instance.config_file()).unwrap();
    let rules = "[postgres]\nclient_hba = [\"host all all 10.0.0.0/33 scram-sha-256\"]\n";
    fs::write(instance.config_file(), text.replace("[postgres]\n", rules)).unwrap();
    let config = instance.config_file();
    let check = ["agent", "--check", "--config", config.to_str().unwrap()];
    let out = Command::new(REGENT).args(check).output().unwrap();
    let said = String::from_utf8_lossy(&out.stderr).into_owned();
    assert!(!out.status.success() && said.contains("client_hba, line 1: invalid CIDR"), "{said}");

    assert!(signal_agent(&instance, ProcessSignal::Kill).unwrap());
    assert!(instance.process.unwrap().wait_for_exit(PATIENCE).await);
    start_agent(&mut rig.cluster.lab, at).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_raised_on_the_primary_alone_and_a_mistyped_rule_do_no_harm_in_the_next_failover()
{
    let mut rig = Rig::up("settings", ReplicationMode::Quorum).await;
    let first = rig.redundant().await;
    let load = Load::start(&rig).await;
    let standbys = [(first + 1) % 3, (first + 2) % 3];
    for at in standbys {
        issue_for_days(&rig, at, 20);
        mistype(&mut rig, at).await;
    }
    rig.redundant().await;

    say(&rig, "pause");
    let config = rig.instances()[first].data_dir().join("postgresql.conf");
    let mut config = fs::OpenOptions::new().append(true).open(config).unwrap();
    writeln!(config, "max_worker_processes = 24").unwrap();
    rig.kill_postmaster(first).await;
    // During the pause the primary is started again in place. Its WAL stops the replay of both standbys.
    until("a new start of both standbys", async || {
        let raised = |at: &usize| rig.log(*at).contains("starts with the primary's values");
        standbys.iter().all(raised)
    })
    .await;
    say(&rig, "resume");
    assert_eq!(rig.redundant().await, first);
    load.progress(100).await;
    for condition in ["access_rules_invalid", "settings_too_low", "certificate_expires"] {
        until(condition, async || {
            rig.cluster.json(&["explain", SERVICE_NAME]).to_string().contains(condition)
        })
        .await;
    }
    let status = rig.cluster.json(&["status"])["warnings"].to_string();
    assert!(status.contains("its certificate expires in "), "{status}");

    let fault = std::time::Instant::now();
    rig.kill_host(first);
    let second = load.resumed(fault, Some(first)).await.host;
    assert!(standbys.contains(&second));
    load.progress(100).await;
    assert_eq!(rig.heal().await, second);
    load.all_kept(&rig).await;
}
