//! Tests that `regent doctor` finds problems that were deliberately introduced into a real test
//! cluster.

use std::fs;
use std::process::{Command, Output};
use std::time::Duration;

use regent_core::authz::AccessRole;
use regent_core::spec::{ReplicationMode, TimeoutSet};
use regent_lab::databases::signal_host;
use regent_lab::process::ProcessSignal;
use serde_json::Value;

use super::cutover::site::{Site, refused, said, well};
use super::rig::Rig;
use crate::approvals::person;
use crate::cluster::{Cluster, REGENT, until, within};
use crate::declarations::file;

/// A baseline takes 15 samples, and an agent looks at its archiver each 10 s.
const LONG: Duration = Duration::from_secs(60);

fn admin(cluster: &Cluster, line: &str) -> Output {
    cluster.verb(&Vec::from_iter(line.split(' ')))
}

fn observer(cluster: &Cluster, line: &str) -> Output {
    person(cluster, AccessRole::Observer, "eve", line).output().unwrap()
}

/// Waits for an observer's screen with all of `expected` and none of `gone`, and returns its exit code.
async fn shows(cluster: &Cluster, expected: &[&str], gone: &[&str]) -> Option<i32> {
    let (mut last, mut code) = (String::new(), None);
    within(LONG, &format!("{expected:?} without {gone:?}"), async || {
        tokio::time::sleep(Duration::from_millis(300)).await;
        // The disk, the kernel and the load of this machine are not the test's to choose.
        let out = observer(
            cluster,
            "doctor --timeout 4s --ignore disk_low,fencer_weak,fencer_no_deadline,timeout_too_short",
        );
        if said(&out) != last {
            (last, code) = (said(&out), out.status.code());
            println!("{last}");
        }
        let is_one_word = |line: &str| !line.trim().contains(' ');
        assert!(last.lines().all(|line| line.len() <= 100 || is_one_word(line)));
        let text = Vec::from_iter(last.split_whitespace()).join(" ");
        expected.iter().all(|it| text.contains(it)) && !gone.iter().any(|it| text.contains(it))
    })
    .await;
    code
}

fn expire_soon(cluster: &Cluster, role: &str, name: &str) {
    let mut issue = Command::new(REGENT);
    issue.args(["pki", "issue", role, name, "--days", "10", "--overwrite", "--dir"]);
    well(&issue.arg(cluster.lab.pki_dir()).output().unwrap());
}

/// `commit_delay` ends at 100 ms, which is less than five times a commit on a busy machine.
async fn slow_down_test_commits(site: &Site, primary: usize) {
    let (one, mut config) = (&site.rig.instances()[primary], tokio_postgres::Config::new());
    config.host_path(&one.dir).port(one.port).user("postgres").dbname("postgres");
    let (client, connection) = config.connect(tokio_postgres::NoTls).await.unwrap();
    tokio::spawn(connection);
    let sql = "CREATE FUNCTION public.slow() RETURNS trigger LANGUAGE plpgsql AS
          $$ BEGIN PERFORM pg_sleep(0.4); RETURN NEW; END $$;
        CREATE TRIGGER slow BEFORE UPDATE ON regent.canary
          FOR EACH ROW WHEN (NEW.id = 1) EXECUTE FUNCTION public.slow()";
    client.batch_execute(sql).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_risks_of_a_service_are_found_and_nothing_is_changed() {
    let site = Site::up("doctor", ReplicationMode::Quorum, |text, _| text).await;
    let (cluster, primary) = (&site.rig.cluster, site.rig.redundant().await);
    let (standby, epoch) = ((primary + 1) % 3, site.rig.role().await.epoch);
    assert_eq!(shows(cluster, &["CRITICAL [backup_missing]"], &[]).await, Some(1));
    well(&site.backup(primary, &[]));
    assert_eq!(shows(cluster, &["no problem found"], &["NOT CHECKED"]).await, Some(0));
    refused(&observer(cluster, "doctor orders --all --fail-on note"), "NOTE [restore_untested]");

    slow_down_test_commits(&site, primary).await;
    site.sql(standby, "SELECT pg_wal_replay_pause()").await;
    fs::rename(site.store().join("repo"), site.store().join("away")).unwrap();
    site.sql(primary, "SELECT pg_switch_wal()").await;
    expire_soon(cluster, "agent", "orders/pg3");
    well(&admin(cluster, "slo set-targets 1 --rto 10ms --max-drill-age 30d"));
    let expected = [
        "[commit_latency_unusual]",
        "[lag_unusual]",
        "[archive_fails]",
        "pg3 reports certificate_expires: its certificate expires",
        "[policy_cannot_hold]",
        "WARNING [drill_old]",
    ];
    shows(cluster, &expected, &[]).await;

    site.rig.kill_host(standby);
    shows(cluster, &["[single_point_instance]", "[instance_unchecked]"], &[]).await;
    well(&admin(cluster, "freeze add --all --until +1h --reason sale"));
    well(&admin(cluster, "pause orders --reason repair"));
    shows(cluster, &["[paused]", "[frozen]", "[failover_unchecked]"], &[]).await;
    assert_eq!(site.rig.role().await.epoch, epoch);

    let leader = cluster.leader().await;
    cluster.kill(leader % 3 + 1).await;
    shows(cluster, &["[node_down]", "[no_spare_node]"], &[]).await;
    cluster.kill(leader).await;
    let expected = ["INCOMPLETE", "[no_leader]", "[paused]", "[services_unchecked]"];
    assert_eq!(shows(cluster, &expected, &[]).await, Some(3));
}

/// Waits until `regent doctor` has a finding with this code, or no longer has one.
async fn finding(cluster: &Cluster, code: &str, is_expected: bool) -> Option<Value> {
    let mut found = None;
    within(LONG, &format!("{code} to be present: {is_expected}"), async || {
        let out = admin(cluster, "doctor -o json");
        let json: Value = serde_json::from_slice(&out.stdout).unwrap_or_default();
        let mut findings = json["findings"].as_array().into_iter().flatten();
        found = findings.find(|it| it["code"] == code).cloned();
        json["complete"] == true && found.is_some() == is_expected
    })
    .await;
    found
}

/// Restarts the agents one at a time, so that their sessions get the policy's lease.
async fn restart_agents(rig: &mut Rig) {
    for at in 0..rig.instances().len() {
        let agent = rig.instances()[at].process.clone().unwrap();
        agent.signal(ProcessSignal::Terminate).unwrap();
        until("the agent to stop", async || rig.processes(at).iter().all(|it| it.pid != agent.pid))
            .await;
        rig.heal().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_that_the_cloud_timeouts_tolerate_is_reported_until_they_are_raised() {
    let (mut rig, set) =
        (Rig::up("doctor-pause", ReplicationMode::Quorum).await, TimeoutSet::CLOUD);
    rig.declare(|policy| (policy.ttl_ms, policy.detection) = (set.ttl_ms, set.detection)).await;
    restart_agents(&mut rig).await;
    let cluster = &rig.cluster;
    finding(cluster, "pause_history_short", true).await;
    finding(cluster, "lease_outdated", false).await;
    finding(cluster, "timeout_too_short", false).await;
    let (primary, epoch) = (rig.redundant().await, rig.role().await.epoch);
    let export = |format| well(&admin(cluster, &format!("routes export orders --format {format}")));
    assert!(export("haproxy").contains("fall 24 ") && export("haproxy").contains("agent-check"));
    assert!(export("pgbouncer").contains("tcp_user_timeout = 13000"));

    let signal = |signal| signal_host(&cluster.lab, &rig.instances()[primary], signal).unwrap();
    signal(ProcessSignal::Freeze);
    // This sleep is the fault itself.
    tokio::time::sleep(Duration::from_secs(4)).await;
    signal(ProcessSignal::Thaw);

    let warning = finding(cluster, "timeout_too_short", true).await.unwrap();
    println!("{}", said(&admin(cluster, "doctor")));
    let (what, fix) = (warning["what"].as_str().unwrap(), warning["fix"].as_str().unwrap());
    assert!(what.starts_with(&format!("{} on host ", rig.name(primary))), "{what}");
    assert!(what.contains("did not respond") && what.contains("after 6000 ms"), "{what}");
    assert_eq!((rig.redundant().await, rig.role().await.epoch), (primary, epoch));

    let suggested = |key: &str| -> u64 {
        let (_, rest) = fix.split_once(&format!("`{key} = ")).expect(fix);
        rest.split('`').next().unwrap().parse().unwrap()
    };
    rig.declare(|policy| {
        policy.detection.silent_host_ms = suggested("detection.silent_host_ms");
        policy.ttl_ms = suggested("ttl_ms");
    })
    .await;
    finding(cluster, "timeout_too_short", false).await;
    finding(cluster, "lease_outdated", true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_caller_gets_all_pages_of_its_own_services_and_hears_of_certificates() {
    let cluster = &Cluster::up("doctor-bound", 1).await;
    file(cluster, "theirs", "");
    for at in 0..51 {
        file(cluster, &format!("own{at}"), "tags = ['blue']");
    }
    let repository = cluster.lab.dir.join("repository");
    well(&cluster.verb(&["services", "apply", "-f", repository.to_str().unwrap()]));
    well(&admin(cluster, "bindings set observer/eve --tag blue"));
    let out = observer(cluster, "doctor --fail-on critical -o json");
    assert!(!well(&out).contains("theirs"));
    let json: Value = serde_json::from_slice(&out.stdout).unwrap();
    assert_eq!(json["services"].as_array().unwrap().len(), 51);
    assert_eq!(json["findings"][0]["code"], "no_spare_node");
    refused(&observer(cluster, "doctor theirs"), "no access");
    refused(&admin(cluster, "doctor absent"), "absent");

    expire_soon(cluster, "node", "1");
    shows(cluster, &["the certificate of coordinator 1 expires in"], &[]).await;
    expire_soon(cluster, "admin", "lab");
    refused(&admin(cluster, "doctor"), "your certificate expires in");
}
