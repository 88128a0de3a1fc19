//! Tests health checks. A working primary must not be failed over, and a standby that would refuse
//! the application must not be promoted.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use regent_core::spec::{HealthCheckQuery, ReplicationMode};
use regent_lab::databases::SERVICE_NAME;
use regent_lab::process::{Process, ProcessSignal};

use super::dba::{self, explained, sql, verb};
use super::load::Load;
use super::rig::Rig;
use crate::cluster::{PATIENCE, REGENT, until};

const RELOAD: &str = "SELECT pg_reload_conf()";

#[tokio::test(flavor = "multi_thread")]
async fn slow_logins_are_a_condition_and_only_no_login_at_all_is_a_failover() {
    let rig = dba::up("slow-logins").await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    rig.resting().await;
    rig.declare(|policy| policy.detection.no_login_ms = 4_000).await;
    let operations = rig.operations().await.len();

    let slow = Instant::now();
    sql(&rig, old, &["ALTER SYSTEM SET post_auth_delay = 2", RELOAD]);
    explained(&rig, &["logins_slow"]).await;
    assert_eq!(load.resumed(slow + Duration::from_secs(7), None).await.host, old);
    assert_eq!(rig.operations().await.len(), operations);

    sql(&rig, old, &["ALTER SYSTEM SET pre_auth_delay = 60", RELOAD]);
    let fault = Instant::now();
    let took = load.resumed(fault, Some(old)).await.done - fault;
    assert!(took > Duration::from_secs(2) && took < Duration::from_secs(12), "{took:?}");
    assert_eq!(rig.operations().await.pop().unwrap().verdict, "PrimaryStalled");
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_fails_the_services_check_takes_no_reads_and_is_passed_over() {
    let rig = Rig::up("own-check", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let (bad, good) = ((old + 1) % 3, (old + 2) % 3);
    let (user, database) = (rig.access.user.clone(), rig.access.dbname.clone());
    for instance in rig.instances() {
        let mut file = std::fs::OpenOptions::new().append(true).open(instance.passfile()).unwrap();
        writeln!(file, "*:*:*:{user}:{}", rig.access.password).unwrap();
    }
    let query = format!("SELECT inet_server_port() <> {}", rig.instances()[bad].port);
    let check = HealthCheckQuery {
        user,
        database,
        query,
        timeout_ms: HealthCheckQuery::DEFAULT_TIMEOUT_MS,
    };
    rig.declare(|policy| policy.check = Some(check.into())).await;

    explained(&rig, &["application_refused", "policy.check fails"]).await;
    let is_read = |at| {
        let reads = rig.cluster.json(&["routes", SERVICE_NAME])["routes"]["reads"].to_string();
        reads.contains(&format!("\"{}\"", rig.name(at)))
    };
    until("reads on the sound standby alone", async || is_read(good) && !is_read(bad)).await;

    let fault = Instant::now();
    rig.kill_host(old);
    assert_eq!(load.resumed(fault, Some(old)).await.host, good);
    rig.declare(|policy| policy.check = None).await;
    until("reads on the other standby again", async || is_read(bad)).await;
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_switchover_waits_neither_for_a_hanging_archiver_nor_for_a_frozen_receiver() {
    let rig = dba::up("hanging").await;
    let old = rig.redundant().await;
    let hangs = "ALTER SYSTEM SET archive_command = 'sleep 600'";
    sql(&rig, old, &["ALTER SYSTEM SET archive_mode = on", hangs]);
    verb(&rig, "restart", &["--in-place"]);
    assert_eq!(rig.redundant().await, old);
    assert_eq!(sql(&rig, old, &["SHOW archive_mode"]), "on");
    let load = Load::start(&rig).await;

    // It asks for a stream, and never confirms any WAL.
    let mut receiver = Command::new("psql")
        .args(["-X", &format!("{} replication=true", dba::dsn(&rig, old)), "-c"])
        .arg(format!(
            "START_REPLICATION {}",
            sql(&rig, old, &["SELECT pg_current_wal_flush_lsn()"])
        ))
        .args(["-f", "-"])
        .stdin(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let streams = "SELECT count(*) FROM pg_stat_replication WHERE usename = 'postgres'";
    until("the receiver's stream", async || sql(&rig, old, &[streams]) == "1").await;
    Process::identify(receiver.id()).unwrap().signal(ProcessSignal::Freeze).unwrap();

    let (new, asked) = ((old + 1) % 3, Instant::now());
    let said = verb(&rig, "switchover", &["--to", rig.name(new).as_str()]);
    assert!(said.contains("unlogged tables are empty"), "{said}");
    assert_eq!(load.resumed(asked, Some(old)).await.host, new);
    receiver.kill().unwrap();
    receiver.wait().unwrap();
    assert_eq!(rig.redundant().await, new);
    let log = rig.log(old);
    assert!(log.contains("a WAL receiver is delaying the shutdown"), "{log}");
    assert!(log.contains("archive_command is delaying the shutdown"), "{log}");
    let gap = load.all_kept(&rig).await.longest_gap(asked, Instant::now()).length();
    assert!(gap < Duration::from_secs(5), "{gap:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_could_not_follow_is_named_before_the_failover_and_is_no_heir() {
    let rig = Rig::up("trial", ReplicationMode::Quorum).await;
    let primary = rig.redundant().await;
    let [unfit, fit] = [1, 2].map(|more| (primary + more) % 3);
    let says = async |words: &str| {
        let status =
            || String::from_utf8(rig.cluster.verb(&["status", SERVICE_NAME]).stdout).unwrap();
        until(words, async || status().contains(words)).await;
    };
    says("takes over and loses nothing. The standbys").await;

    let passfile = rig.instances()[unfit].passfile();
    let passwords = std::fs::read_to_string(&passfile).unwrap();
    for role in [":regent_rewind:", ":regent_replication:"] {
        std::fs::write(&passfile, passwords.replace(role, &format!("{role}old"))).unwrap();
        says(&format!("{} reports peer_refuses", rig.name(unfit))).await;
        says(&format!("If {} dies now, {} takes over", rig.name(primary), rig.name(fit))).await;
        let simulated = rig.cluster.json(&[
            "simulate",
            SERVICE_NAME,
            "--host-down",
            rig.name(primary).as_str(),
        ]);
        assert!(
            simulated.to_string().contains("cannot log in to the other instances"),
            "{simulated}"
        );
        std::fs::write(&passfile, &passwords).unwrap();
        says("takes over and loses nothing. The standbys").await;
    }

    let list = |at: usize| rig.instances()[at].data_dir().join("admins");
    (0..3).for_each(|at| std::fs::write(list(at), "alice\n").unwrap());
    let rules = r#"[postgresql]
        access = ["host all @admins all reject", "host all all all md5"]"#;
    super::routine_maintenance::well(&super::routine_maintenance::apply(&rig, rules, &[]).await);
    std::fs::remove_file(list(unfit)).unwrap();
    says("admins, which an access rule refers to").await;
    says(&format!("If {} dies now, {} takes over", rig.name(primary), rig.name(fit))).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_that_shuts_down_hands_its_role_over_and_leaves_no_process() {
    let mut rig = Rig::up("shutdown", ReplicationMode::Quorum).await;
    let old = rig.redundant().await;
    let load = Load::start(&rig).await;
    let shut_down = async |rig: &Rig, at: usize| {
        let agent = rig.instances()[at].process.clone().unwrap().pid.to_string();
        assert!(Command::new("kill").args(["-USR1", &agent]).status().unwrap().success());
        rig.host_gone(at).await;
        let log = rig.log(at);
        assert!(log.contains("the server and the fencer have stopped"), "{log}");
    };

    let asked = Instant::now();
    shut_down(&rig, old).await;
    let new = load.resumed(asked, Some(old)).await.host;
    assert_eq!(rig.heal().await, new);
    let operation = format!("{:?}", rig.finished().await);
    assert!(operation.contains("is shutting down"), "{operation}");

    shut_down(&rig, old).await;
    load.progress(100).await;
    assert_eq!(rig.heal().await, new, "a standby's shutdown moves no role");
    load.all_kept(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_superuser_is_admitted_to_a_closed_primary_and_only_until_it_opens() {
    let mut rig = dba::up("admit").await;
    let primary = rig.redundant().await;
    let config = rig.instances()[primary].config_file();
    let admit = |role: &str| {
        let mut command = Command::new(REGENT);
        let out = command.args(["agent", "admit", role, "--config"]).arg(&config).output().unwrap();
        (out.status.success(), String::from_utf8([out.stdout, out.stderr].concat()).unwrap())
    };
    let (is_admitted, said) = admit("postgres");
    assert!(!is_admitted && said.contains("this primary already accepts clients"), "{said}");

    // Without a standby, the first commit of a primary that starts again never returns.
    verb(&rig, "pause", &[]);
    (1..3).for_each(|more| rig.kill_host((primary + more) % 3));
    rig.kill_postmaster(primary).await;
    until("a refusal of the application's role", async || {
        admit(&rig.access.user).1.contains("is not a superuser")
    })
    .await;
    let (is_admitted, said) = admit("postgres");
    assert!(is_admitted, "{said}");
    let line = said.lines().find(|line| line.contains("psql ")).expect(&said);
    let login = format!("{} -XAtc 'SELECT current_user'", &line[line.find("psql ").unwrap()..]);
    let logs_in =
        || Command::new("sh").args(["-c", &login]).output().unwrap().stdout == b"postgres\n";
    assert!(logs_in(), "{login}");
    assert!(rig.access.connect_host(primary, PATIENCE).await.is_err(), "the application is let in");
    explained(&rig, &["repair_admitted"]).await;
    let records = || {
        let listed = rig.cluster.verb(&["audit", "list"]).stdout;
        String::from_utf8(listed).unwrap().matches("regent agent admit").count()
    };
    until("the audit record", async || records() > 0).await;

    verb(&rig, "resume", &[]);
    assert_eq!(rig.heal().await, primary);
    until("the end of the admission", async || !logs_in()).await;
    let listed = String::from_utf8(rig.cluster.verb(&["audit", "list"]).stdout).unwrap();
    assert_eq!(listed.matches("regent agent admit").count(), 1, "{listed}");
}
