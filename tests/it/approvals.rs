//! Tests the loss of a region from the operators' point of view: the page, two approvals with a
//! Raft leader change between them, and a fence hook that powers off the host. The hooks come from
//! docs/examples, and the instances are simulated.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Output};
use std::sync::Arc;

use regent_core::authz::AccessRole;
use regent_core::id::ServiceName;
use regent_lab::simulated::{SimulatedInstance, SimulatedServiceState, simulate_agent};
use regent_rpc::convert::common::Freshness;
use regent_rpc::pki;
use tokio::task::{AbortHandle, JoinSet};

use crate::cluster::{Cluster, REGENT, until};
use crate::routing::stage::agent;

const DECLARATION: &str = r#"
name = "orders"
instances = [
  { name = "a", address = "a:5432", locality = { region = "eu", zone = "a", host = "db1" }, priority = 200 },
  { name = "b", address = "b:5432", locality = { region = "eu", zone = "b", host = "db2" } },
  { name = "c", address = "c:5432", locality = { region = "us", zone = "a", host = "db3" } },
]
[policy]
mode = "quorum"
sync_scope = "region"
read_weights = { c = 10 }
approvals = { needed = 2, approvers = ["ann", "bob", "cy"], two_person = true }
"#;

/// The command line with the certificate of a person.
pub fn person(cluster: &Cluster, role: AccessRole, name: &str, line: &str) -> Command {
    let request =
        pki::CertificateRequest { force: true, ..pki::CertificateRequest::new(role, name) };
    let files = pki::issue(&cluster.lab.pki_dir(), &request).unwrap();
    let mut command = Command::new(REGENT);
    command.args(line.split(' ')).args(["--endpoints", &cluster.lab.endpoints().join(",")]);
    command
        .arg("--cert")
        .arg(files.cert)
        .arg("--key")
        .arg(files.key)
        .arg("--ca")
        .arg(cluster.lab.certificates().ca);
    command
}

#[track_caller]
pub fn says(cluster: &Cluster, (role, name): (AccessRole, &str), line: &str, expected: &str) {
    let Output { stdout, stderr, .. } = person(cluster, role, name, line).output().unwrap();
    let said = String::from_utf8([stdout, stderr].concat()).unwrap();
    println!("{name}$ regent {line}\n{said}");
    assert!(crate::cluster::has_words(&said, expected), "{expected:?} is missing");
}

/// A mail program and a power switch that write into files beside them.
const MAIL: &str = r#"cat >>"$0.out""#;
const POWER: &str = r#"case "$*" in *off) echo "$*" >"$0.out";;
    *) [ -e "$0.out" ] && echo Chassis Power is off;; esac"#;
/// A program that fails, and one that hangs until the test's directory is removed.
const FAILS: &str = r#"echo called >"$0.out"; exit 1"#;
const HANGS: &str = r#"echo called >"$0.out"; while [ -e "$0" ]; do sleep 0.1; done"#;

/// The `[hooks]` of a site with this mail program and this power switch, both in `dir`.
fn hooks(dir: &Path, mail: &str, power: &str) -> String {
    for (program, script) in [("mail", mail), ("ipmitool", power)] {
        std::fs::write(dir.join(program), format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(dir.join(program), std::fs::Permissions::from_mode(0o755))
            .unwrap();
    }
    let start = format!(
        r#""/usr/bin/env", "PATH={}:/usr/bin:/bin", "{}/docs/examples"#,
        dir.display(),
        env!("CARGO_MANIFEST_DIR")
    );
    format!(
        "hooks.question = [{start}/question-hook\", \"dba\"]\nhooks.fence = [{start}/fence-hook\"]"
    )
}

/// Plays the three instances, and waits for a primary.
async fn start(
    cluster: &Cluster,
    shared: &Arc<SimulatedServiceState>,
    tasks: &mut JoinSet<()>,
) -> [(AbortHandle, SimulatedInstance); 3] {
    let service = ServiceName::parse("orders").unwrap();
    let instances = [(1, "a"), (2, "b"), (3, "c")].map(|(disk_id, name)| {
        let one = SimulatedInstance {
            name: name.parse().unwrap(),
            disk_id,
            check_address: String::new(),
            accepts_writes: Arc::default(),
        };
        let client = agent(cluster, &service, &one.name);
        (tasks.spawn(simulate_agent(client, service.clone(), one.clone(), shared.clone())), one)
    });
    until("a primary", async || {
        cluster.json(&["explain", "orders"])["role"]["routes_open"] == true
    })
    .await;
    instances
}

fn lose_eu(shared: &SimulatedServiceState, instances: &[(AbortHandle, SimulatedInstance); 3]) {
    // The standby goes first. It could otherwise be promoted between the two losses.
    for (task, one) in instances[..2].iter().rev() {
        task.abort();
        shared.mark_killed(&one.name);
    }
}

async fn operation_ids(cluster: &Cluster) -> Vec<u64> {
    let client = cluster.client("operator");
    let all = client.list_operations(None, Freshness::Linearizable).await.unwrap();
    all.operations.iter().map(|one| one.id).collect()
}

async fn bad_requests_change_nothing(cluster: &Cluster) {
    let before = operation_ids(cluster).await;
    let nowhere = "no instance of orders is in region \"ap\"";
    let cases: [(&[&str], &str); 5] = [
        (&["switchover", "orders", "--to-region", "ap", "--reason", "storm"], nowhere),
        (&["failover", "orders", "--to-region", "ap", "--reason", "fire", "--yes"], nowhere),
        (&["failover", "orders", "--to-region", "us", "--yes"], "--reason"),
        (&["failover", "orders", "--to-region", "us", "--reason", "", "--yes"], "it is empty"),
        (&["failover", "orders", "--to-region", "us", "--reason", "  ", "--yes"], "it is empty"),
    ];
    for (words, reason) in cases {
        let refused = cluster.verb(words);
        let why = String::from_utf8_lossy(&refused.stderr);
        assert!(!refused.status.success() && why.contains(reason), "{words:?}: {why}");
    }
    assert_eq!(operation_ids(cluster).await, before);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_approvers_and_a_fence_hook_move_a_service_out_of_a_lost_region() {
    let mut cluster = Cluster::up("approvals", 3).await;
    let dir = cluster.scratch.path().to_owned();
    cluster.configure(&hooks(&dir, MAIL, POWER)).await;
    let (ann, [bob, cy]) =
        ((AccessRole::Admin, "ann"), ["bob", "cy"].map(|name| (AccessRole::Approver, name)));
    let file = dir.join("orders.toml").display().to_string();
    std::fs::write(&file, DECLARATION).unwrap();
    says(&cluster, ann, &format!("services apply -f {file}"), "is declared at");
    let (shared, mut tasks) = (SimulatedServiceState::new(), JoinSet::new());
    let instances = start(&cluster, &shared, &mut tasks).await;
    bad_requests_change_nothing(&cluster).await;

    lose_eu(&shared, &instances);
    let read = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
    until("the mail", async || read("mail.out").contains("regent approvals show orders")).await;
    says(&cluster, ann, "evacuate --region eu --forced", "--reason");
    says(&cluster, ann, "evacuate --region eu --to ap --reason fire", "is in region ap");
    says(&cluster, ann, "evacuate --region eu --forced --dry-run", "unknown");
    let mut caller = person(&cluster, ann.0, ann.1, "evacuate --region eu --forced --reason fire")
        .spawn()
        .unwrap();
    let asked = || cluster.json(&["approvals", "list"])["operations"][0].clone();
    until("ann's question", async || asked()["by"] == "admin/ann").await;
    caller.kill().unwrap();
    caller.wait().unwrap();
    let (id, of_move) = (
        asked()["approval"]["id"].clone(),
        cluster.json(&["moves", "list"])["moves"][0]["id"].clone(),
    );
    let approve = format!("approve orders {id} --reason fire");
    says(&cluster, ann, &approve, "cannot also approve it");
    says(&cluster, cy, &approve, "approved so far: approver/cy");
    says(
        &cluster,
        cy,
        &format!("approvals withdraw orders {id} --reason doubt"),
        "approved so far: none",
    );
    says(&cluster, bob, &approve, "approved so far: approver/bob");
    says(&cluster, cy, "approvals show orders", "nothing is fenced yet");
    cluster.kill(cluster.leader().await).await;
    let all = format!("moves approve {of_move} --reason fire --max-loss");
    says(&cluster, cy, &format!("{all} 1=5s"), "may lose an unknown amount of data");
    assert_eq!(read("ipmitool.out"), "");
    says(
        &cluster,
        cy,
        &format!("{all} 1=any"),
        "you approved the failover of 1 services: [orders]",
    );
    until("the end of the move", async || {
        cluster.json(&["moves", "list"])["moves"][0]["end"] == "1 service has moved"
    })
    .await;
    assert!(instances[2].1.is_writable() && read("ipmitool.out").contains("db1"));
    says(&cluster, cy, "operations show orders", "the old primary's host is powered off");
    says(&cluster, cy, &format!("moves show {of_move}"), "region eu (closed)");

    std::fs::write(&file, DECLARATION.replace("two_person = true", "two_person = false")).unwrap();
    for approver in [bob, cy] {
        says(
            &cluster,
            ann,
            &format!("services apply -f {file}"),
            "needs approval from approvers other than ann",
        );
        says(
            &cluster,
            approver,
            &format!("approvals allow -f {file} --reason so"),
            "approvals.two_person",
        );
    }
    says(&cluster, ann, &format!("services apply -f {file}"), "is declared at");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hook_that_fails_and_one_that_hangs_hold_no_approved_failover_up() {
    let mut cluster = Cluster::up("bad-hooks", 1).await;
    let dir = cluster.scratch.path().to_owned();
    // The timeout is longer than any wait of this test, so the fence hook still runs at the grant.
    let lines = hooks(&dir, FAILS, HANGS) + "\nhooks.timeout_ms = 120000";
    cluster.configure(&lines).await;
    let file = dir.join("orders.toml").display().to_string();
    let (without_approvers, _) = DECLARATION.split_once("approvals = ").unwrap();
    std::fs::write(&file, without_approvers).unwrap();
    cluster.json(&["services", "apply", "-f", &file]);
    let (shared, mut tasks) = (SimulatedServiceState::new(), JoinSet::new());
    let instances = start(&cluster, &shared, &mut tasks).await;

    lose_eu(&shared, &instances);
    until("the mail that fails", async || dir.join("mail.out").exists()).await;
    let id = cluster.json(&["approvals", "list"])["operations"][0]["approval"]["id"].to_string();
    cluster.json(&["approve", "orders", &id, "--reason", "fire"]);
    until("the power switch that hangs", async || dir.join("ipmitool.out").exists()).await;
    assert!(!instances[2].1.is_writable(), "a hook that has not ended proves nothing");
    cluster.json(&["approve", "orders", &id, "--unproven-fence", "--reason", "seen burning"]);
    until("a primary in us", async || instances[2].1.is_writable()).await;
}

/// The command line at the end of the first step that a screen suggests, without `regent`.
fn suggested(cluster: &Cluster, words: &[&str]) -> Option<String> {
    let screen = String::from_utf8(cluster.verb(words).stdout).unwrap();
    let step = screen.lines().find(|line| line.trim_start().starts_with("Next: "))?;
    Some(step.rsplit_once(": regent ")?.1.to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_denial_the_suggested_commands_lead_to_a_new_primary() {
    let cluster = Cluster::up("denial", 1).await;
    let file = cluster.scratch.path().join("orders.toml").display().to_string();
    let (without_approvers, _) = DECLARATION.split_once("approvals = ").unwrap();
    let rules = "approvals = { explicit_fence_waiver = true }";
    std::fs::write(&file, [without_approvers, rules].concat()).unwrap();
    cluster.json(&["services", "apply", "-f", &file]);
    let (shared, mut tasks) = (SimulatedServiceState::new(), JoinSet::new());
    let instances = start(&cluster, &shared, &mut tasks).await;
    lose_eu(&shared, &instances);
    let step = async |expected: &str| {
        let mut line = None;
        until(expected, async || {
            line = suggested(&cluster, &["status"]).filter(|it| it.contains(expected));
            line.is_some()
        })
        .await;
        line.unwrap()
    };
    let (ann, bob) = ((AccessRole::Admin, "ann"), (AccessRole::Approver, "bob"));

    let deny = step("approve orders").await.replace("approve", "deny");
    says(&cluster, bob, &deny, "regent failover orders --to c");
    let again = step("failover orders").await;
    for screen in [&["approvals", "show", "orders"][..], &["explain", "orders"]] {
        assert_eq!(suggested(&cluster, screen).as_ref(), Some(&again), "{screen:?}");
    }
    says(&cluster, ann, &again, "has started");
    says(&cluster, bob, &step("approve orders").await, "is granted");
    let switchover = "switchover orders --reason so";
    says(&cluster, ann, switchover, "`regent status SERVICE` shows");
    says(&cluster, bob, &step("--unproven-fence").await, "does not wait for proof");
    until("a primary in us", async || instances[2].1.is_writable()).await;
}
