//! Tests routine maintenance: changing settings, restarting, recloning a standby, and adding or
//! replacing instances.

use std::fs;
use std::process::Output;
use std::time::{Duration, Instant};

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{SERVICE_NAME, start_agent};
use regent_lab::process::ProcessSignal;
use regent_lab::writer::WriteOutcome;
use serde_json::Value;

use super::load::Load;
use super::rig::Rig;
use super::timeouts::policy_lines;
use crate::cluster::until;

const SOON: Duration = Duration::from_secs(2);

/// The service as the lab declares it, as a file, with these lines for PostgreSQL.
async fn file(rig: &Rig, postgresql: &str, marks: &[(&str, &str)]) -> String {
    let shown = rig.cluster.json(&["services", "show", SERVICE_NAME])["service"].clone();
    let policy = &shown["policy"];
    let mut text = format!("name = {SERVICE_NAME:?}\n[policy]\n");
    for key in ["mode", "failover_cooldown_ms", "survive"] {
        text += &format!("{key} = {}\n", policy[key]);
    }
    text += &format!("{}{postgresql}\n", policy_lines());
    for instance in shown["instances"].as_array().unwrap() {
        let place = &instance["locality"];
        text += &format!(
            "[[instances]]\nname = {}\naddress = {}\nlocality = {{ region = {}, zone = {}, host = {} }}\n",
            instance["name"], instance["address"], place["region"], place["zone"], place["host"]
        );
        for (_, mark) in marks.iter().filter(|(name, _)| instance["name"] == *name) {
            text += &format!("{mark} = true\n");
        }
    }
    text
}

pub async fn apply(rig: &Rig, postgresql: &str, words: &[&str]) -> Output {
    apply_marked(rig, postgresql, &[], words).await
}

/// The same, with keys that are true for single instances.
async fn apply_marked(
    rig: &Rig,
    postgresql: &str,
    marks: &[(&str, &str)],
    words: &[&str],
) -> Output {
    let path = rig.dir().join("service.toml");
    fs::write(&path, file(rig, postgresql, marks).await).unwrap();
    let path = path.to_str().unwrap();
    rig.cluster.verb(&[&["services", "apply", "-f", path], words].concat())
}

pub fn said(out: &Output) -> String {
    format!("{}{}", String::from_utf8_lossy(&out.stdout), String::from_utf8_lossy(&out.stderr))
}

pub fn well(out: &Output) -> String {
    assert!(out.status.success(), "{}", said(out));
    said(out)
}

/// A setting of each instance, as its clients have it.
async fn shown(rig: &Rig, setting: &str) -> Vec<String> {
    let mut all = Vec::new();
    for at in 0..rig.instances().len() {
        let sql = format!("SELECT current_setting('{setting}')");
        let value = async {
            let session = rig.access.connect_host(at, SOON).await.ok()?;
            let row = session.client().query_one(&sql, &[]);
            Some(tokio::time::timeout(SOON, row).await.ok()?.ok()?.get(0))
        };
        all.push(value.await.unwrap_or_default());
    }
    all
}

/// Waits until each instance reports `value` as pending. The leader orders a restart by these reports.
pub async fn until_all_await_restart(rig: &Rig, value: u32) {
    let words = format!("and will be {value} after a restart");
    let is_pending =
        |it: &Value| it["kind"] == "restart_pending" && it["detail"].to_string().contains(&words);
    let awaits = |it: &Value| {
        it["fact"]["conditions"].as_array().is_some_and(|all| all.iter().any(is_pending))
    };
    until(&words, async || {
        let explained = rig.cluster.json(&["explain", SERVICE_NAME]);
        explained["instances"].as_array().unwrap().iter().filter(|it| awaits(it)).count() == 3
    })
    .await;
}

async fn until_shown(rig: &Rig, setting: &str, values: [&str; 3]) {
    until(setting, async || shown(rig, setting).await == values).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_reach_all_instances_and_a_restart_costs_clients_one_switchover() {
    let rig = Rig::up("upkeep", ReplicationMode::Quorum).await;
    let first = rig.redundant().await;
    let load = Load::start(&rig).await;

    // PostgreSQL checks them before anything is changed.
    let parameters = |text: &str| format!("[postgresql.parameters]\n{text}");
    for (wrong, why) in [
        ("work_memm = 4", "unrecognized configuration parameter"),
        ("work_mem = \"much\"", "invalid value for parameter"),
        ("port = 1", "Regent manages this parameter"),
    ] {
        let out = apply(&rig, &parameters(wrong), &[]).await;
        assert!(!out.status.success() && said(&out).contains(why), "{wrong}: {}", said(&out));
    }
    let rule = "[postgresql]\naccess = [\"host all all 10.0.0.0/33 scram-sha-256\"]";
    let out = apply(&rig, rule, &[]).await;
    assert!(!out.status.success() && said(&out).contains("invalid CIDR"), "{}", said(&out));

    // What a reload changes is there at once.
    let desired = parameters("work_mem = \"7MB\"");
    let tried = well(&apply(&rig, &desired, &["--dry-run"]).await);
    assert!(tried.contains("+ postgresql.parameters.work_mem = \"7MB\""), "{tried}");
    assert!(!shown(&rig, "work_mem").await.contains(&"7MB".to_owned()));
    well(&apply(&rig, &desired, &[]).await);
    until_shown(&rig, "work_mem", ["7MB"; 3]).await;

    // What needs a restart says so, and a restart of all is one interruption.
    let raised = parameters("work_mem = \"7MB\"\nmax_connections = 120");
    well(&apply(&rig, &raised, &[]).await);
    until_all_await_restart(&rig, 120).await;
    let begun = Instant::now();
    let reported = well(&rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "more clients"]));
    assert!(reported.contains("is done"), "{reported}");
    let ended = Instant::now();
    let second = rig.redundant().await;
    assert_ne!(second, first, "the primary handed its role over");
    until_shown(&rig, "max_connections", ["120"; 3]).await;

    // Lowered, the primary restarts first, and where it is: standbys need at least as much.
    well(&apply(&rig, &parameters("max_connections = 90"), &[]).await);
    until_all_await_restart(&rig, 90).await;
    let operations = rig.operations().await.len();
    well(&rig.cluster.verb(&["restart", SERVICE_NAME, "--reason", "fewer clients"]));
    assert_eq!(rig.operations().await.len(), operations, "a restart in place changes no role");
    assert_eq!(rig.redundant().await, second);
    until_shown(&rig, "max_connections", ["90"; 3]).await;
    assert!(
        !shown(&rig, "work_mem").await.contains(&"7MB".to_owned()),
        "it is not declared any more"
    );
    well(&rig.cluster.verb(&["reload", SERVICE_NAME, "--reason", "certificates"]));

    load.progress(100).await;
    let ledger = load.all_kept(&rig).await;
    let gap = ledger.longest_gap(begun, ended).length();
    assert!(gap < SOON, "{gap:?} without writes");
    println!("a rolling restart of three instances: {gap:?} without writes");
    assert!(!ledger.row_ids_with_outcome(WriteOutcome::Acked).is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restart_repairs_a_standby_whose_receiver_hangs() {
    let rig = Rig::up("hung-receiver", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let load = Load::start(&rig).await;
    let standby = (primary + 1) % 3;
    let postmaster = rig.postmaster(standby).await;
    let receiver = rig.postgres(standby).into_iter().find(|it| {
        let title = fs::read(format!("/proc/{}/cmdline", it.pid)).unwrap_or_default();
        String::from_utf8_lossy(&title).contains(": walreceiver")
    });
    assert!(receiver.unwrap().signal(ProcessSignal::Freeze).unwrap());
    let session = rig.access.connect_host(primary, SOON).await.unwrap();
    for _ in 0..70 {
        let mebibyte = "SELECT pg_logical_emit_message(true, 'lag', repeat('x', 1 << 20))";
        session.client().batch_execute(mebibyte).await.unwrap();
    }
    until("a verdict on the standby", async || {
        let explained = said(&rig.cluster.verb(&["explain", SERVICE_NAME]));
        explained.contains("StandbyLagging") || explained.contains("ReplicationBroken")
    })
    .await;

    well(&rig.cluster.verb(&["reload", SERVICE_NAME, "--reason", "first try"]));
    assert_eq!(rig.postmaster(standby).await, postmaster);
    well(&rig.cluster.verb(&[
        "restart",
        SERVICE_NAME,
        rig.name(standby).as_str(),
        "--reason",
        "hangs",
    ]));
    assert_eq!(rig.redundant().await, primary);
    assert_ne!(rig.postmaster(standby).await, postmaster);
    load.progress(100).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_is_copied_anew_removed_and_added_by_verbs() {
    let mut rig = Rig::up("regrow", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let load = Load::start(&rig).await;
    let standby = (primary + 1) % 3;
    let name = rig.name(standby).to_string();

    let refused = rig.cluster.verb(&[
        "reinit",
        SERVICE_NAME,
        rig.name(primary).as_str(),
        "--reason",
        "try",
        "--yes",
    ]);
    assert!(!refused.status.success() && said(&refused).contains("switch over first"));
    let words = ["reinit", SERVICE_NAME, name.as_str(), "--reason", "broken index", "--yes"];
    let copies = || rig.log(standby).matches("a clone of the whole database").count();
    let before = copies();
    let reported = well(&rig.cluster.verb(&words));
    assert!(reported.contains("is done") && copies() > before, "{reported}");
    assert_eq!(rig.redundant().await, primary);

    // New copies are made from the other standby, and the primary has no more work than before.
    let other = (primary + 2) % 3;
    let source = rig.name(other).to_string();
    well(&apply_marked(&rig, "", &[(&source, "clone_source")], &[]).await);
    let service = rig.cluster.json(&["services", "show", SERVICE_NAME])["service"].clone();
    let of_it = |each: &&Value| each["name"] == name.as_str();
    let declared = service["instances"].as_array().unwrap().iter().find(of_it).unwrap();
    let place = |part: &str| declared["locality"][part].as_str().unwrap();
    let words = ["instances", "remove", SERVICE_NAME, name.as_str(), "--yes"];
    rig.kill_host(standby);
    until("a set without it", async || rig.cluster.verb(&words).status.success()).await;
    rig.host_gone(standby).await;
    let instance = rig.instances()[standby].clone();
    for dir in [instance.data_dir(), instance.state_dir()] {
        fs::remove_dir_all(dir).unwrap();
    }
    let address = format!("{}:{}", instance.host, instance.port);
    // Work waits for an instance that is away, until people give it up.
    let restart = ["restart", SERVICE_NAME, "--reason", "patch", "--no-wait"];
    let words = ["instances", "add", SERVICE_NAME, name.as_str(), "--address", address.as_str()];
    let refused = rig.cluster.verb(&words);
    assert!(!refused.status.success() && said(&refused).contains("specify the zone"));
    let place = ["--region", place("region"), "--zone", place("zone")];
    well(&rig.cluster.verb(&[&words[..], &place].concat()));
    well(&rig.cluster.verb(&restart));
    assert_eq!(super::permits::obstacle(&rig).await, format!("{name} is not reporting"));
    let abort = ["operations", "abort", SERVICE_NAME, "--reason", "later"];
    assert!(well(&rig.cluster.verb(&abort)).contains("is aborted"));
    start_agent(&mut rig.cluster.lab, standby).unwrap();
    assert_eq!(rig.redundant().await, primary);
    let copied = format!("cloned this instance from={source}");
    assert!(rig.log(standby).contains(&copied), "{}", rig.log(standby));

    // No commit waits for it any more, and the service goes on without it.
    well(&apply_marked(&rig, "", &[(&name, "never_sync")], &[]).await);
    until("a set without it", async || {
        let set = rig.cluster.json(&["explain", SERVICE_NAME])["role"]["set"]["members"].clone();
        set == serde_json::json!([source])
    })
    .await;
    load.progress(100).await;
    load.all_kept(&rig).await;

    // What would leave nothing to run is refused.
    for (gone, why) in [(primary, "is the primary"), (other, "")] {
        let name = rig.name(gone).to_string();
        let out = rig.cluster.verb(&["instances", "remove", SERVICE_NAME, &name, "--yes"]);
        assert!(!out.status.success() && said(&out).contains(why), "{}", said(&out));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_of_two_gets_a_new_standby_when_one_is_lost_for_good() {
    let mut rig = Rig::up("of-two", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let (lost, spare) = ((primary + 1) % 3, (primary + 2) % 3);
    let name = rig.name(spare).to_string();
    // The standby streams, and is in the sync set.
    well(&rig.cluster.verb(&["instances", "remove", SERVICE_NAME, name.as_str(), "--yes"]));
    rig.kill_host(spare);
    let load = Load::start(&rig).await;

    rig.kill_host(lost);
    rig.host_gone(lost).await;
    let instance = rig.instances()[lost].clone();
    for dir in [instance.data_dir(), instance.state_dir()] {
        fs::remove_dir_all(dir).unwrap();
    }
    let name = rig.name(lost).to_string();
    let words =
        ["instances", "replace", SERVICE_NAME, name.as_str(), "--reason", "disk burnt", "--yes"];
    until("its old session to end", async || rig.cluster.verb(&words).status.success()).await;
    start_agent(&mut rig.cluster.lab, lost).unwrap();
    let begun = Instant::now();
    let back = load.resumed(begun, None).await;
    assert_eq!(back.host, primary);
    load.progress(100).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_host_that_dies_soon_after_the_first_is_replaced_too() {
    let mut rig = Rig::up("second", ReplicationMode::Quorum).await;
    let first = rig.redundant().await;
    // The usual ten minutes between two failovers that take the role from the same instance.
    let usual = file(&rig, "", &[]).await.replace("cooldown_ms = 0", "cooldown_ms = 600000");
    let path = rig.dir().join("service.toml");
    fs::write(&path, usual).unwrap();
    well(&rig.cluster.verb(&["services", "apply", "-f", path.to_str().unwrap()]));
    let load = Load::start(&rig).await;

    let fault = Instant::now();
    rig.kill_host(first);
    let second = load.resumed(fault, Some(first)).await.host;
    assert_eq!(rig.heal().await, second);
    let fault = Instant::now();
    rig.kill_host(second);
    let third = load.resumed(fault, Some(second)).await.host;
    assert_ne!(third, second);
    load.progress(100).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_secret_comes_from_each_hosts_file_and_a_host_refuses_the_settings_that_it_forbids() {
    let mut rig = Rig::up("host-rules", ReplicationMode::Quorum).await;
    let standby = (rig.redundant().await + 1) % 3;
    let desired = "[postgresql.parameters]\n'app.token' = '${secret:token}'";
    let refusal = said(&apply(&rig, desired, &[]).await);
    assert!(refusal.contains("secrets/token: No such file"), "{refusal}");
    let put = |rig: &Rig, value: &str| {
        for dir in rig.instances().iter().map(|one| one.config_file().with_file_name("secrets")) {
            fs::create_dir_all(&dir).unwrap();
            fs::write(dir.join("token"), format!("{value}\n")).unwrap();
        }
    };
    put(&rig, "it's SECRET");
    let mut reported = well(&apply(&rig, desired, &[]).await);
    until_shown(&rig, "app.token", ["it's SECRET"; 3]).await;
    put(&rig, "next SECRET");
    until_shown(&rig, "app.token", ["next SECRET"; 3]).await;
    reported += &said(&apply(&rig, &desired.replace("'app.token'", "work_mem"), &[]).await);
    assert!(reported.contains("invalid value for parameter"), "{reported}");

    let config = rig.instances()[standby].config_file();
    let text = fs::read_to_string(&config).unwrap();
    let misspelt = "[postgres]\nforbid_declared = ['work_mem', 'priviledged']\n";
    fs::write(&config, text.replace("[postgres]\n", misspelt)).unwrap();
    let check =
        said(&rig.cluster.verb(&["agent", "--check", "--config", config.to_str().unwrap()]));
    assert!(
        check.contains("\"priviledged\" is not access") && !check.contains("work_mem"),
        "{check}"
    );
    fs::write(
        &config,
        text.replace("[postgres]\n", "[postgres]\nforbid_declared = ['privileged']\n"),
    )
    .unwrap();
    rig.kill_host(standby);
    rig.host_gone(standby).await;
    rig.heal().await;
    until("the condition", async || {
        said(&rig.cluster.verb(&["explain", SERVICE_NAME]))
            .contains("forbidden by postgres.forbid_declared")
    })
    .await;
    until("the removal", async || shown(&rig, "app.token").await[standby].is_empty()).await;
    let refusal =
        said(&apply(&rig, "[postgresql.parameters]\narchive_cleanup_command = 'id'", &[]).await);
    assert!(refusal.contains("forbid_declared"), "{refusal}");
    reported.extend((0..3).map(|at| rig.log(at)));
    assert!(!reported.contains("SECRET"), "{reported}");
}

#[tokio::test(flavor = "multi_thread")]
async fn declared_maps_reach_each_instance_outlast_a_clone_and_go_with_the_declaration() {
    let rig = Rig::up("ident", ReplicationMode::Quorum).await;
    let standby = (rig.redundant().await + 1) % 3;
    let maps = |at: usize| rig.instances()[at].data_dir().join("pg_ident.conf");
    let text = |at| fs::read_to_string(maps(at)).unwrap_or_default();
    let count = |line: &str| (0..3).filter(|at| text(*at).contains(line)).count();
    fs::write(maps(standby), text(standby) + "own root postgres\n").unwrap();

    let out = apply(&rig, "[postgresql]\nident = [\"apps shop\"]", &[]).await;
    assert!(!out.status.success() && said(&out).contains("missing entry"), "{}", said(&out));
    well(&apply(&rig, "[postgresql]\nident = [\"apps shop.example.org shop\"]", &[]).await);
    until("the maps", async || count("apps shop.example.org shop") == 3).await;
    assert_eq!(count("own root postgres"), 1);

    well(&rig.cluster.verb(&[
        "reinit",
        SERVICE_NAME,
        rig.name(standby).as_str(),
        "--yes",
        "--reason",
        "test",
    ]));
    until("the maps of the clone", async || text(standby).matches("apps shop").count() == 1).await;
    well(&apply(&rig, "", &[]).await);
    until("the end of the maps", async || count("apps shop") == 0).await;
}
