//! Tests faulty settings and files that PostgreSQL would notice only later, for example at its next
//! start. Regent must report them in advance, and the server must survive them.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use regent_engine::postgres::{EffectiveAccessRules, Postgres, PostgresOptions, PostgresTlsFiles};
use regent_engine::{
    Engine, ServerChangeError, ServerStartRole, StandbySettingMinimum, SyncStandbyNames,
    WalReplayState,
};
use tokio_postgres::NoTls;

use crate::rig::{LONG, Node, Rig, epoch, give};
use crate::secure::files;

const ALONE: ServerStartRole = ServerStartRole::Standby { upstream: None };
const UNPROTECTED: ServerStartRole =
    ServerStartRole::Primary { names: SyncStandbyNames::Unprotected };

fn append(path: &Path, line: &str) {
    let mut file = fs::OpenOptions::new().append(true).open(path).unwrap();
    writeln!(file, "{line}").unwrap();
}

fn config(node: &Node) -> std::path::PathBuf {
    node.options.data_dir.join("postgresql.conf")
}

async fn until_replay(node: &Node, expected: impl Fn(&WalReplayState) -> bool) -> WalReplayState {
    let began = Instant::now();
    loop {
        let seen = node.pg.replay(LONG).await.unwrap();
        if expected(&seen) {
            return seen;
        }
        assert!(began.elapsed() < LONG, "{} is {seen:?}: {}", node.name, node.log());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_whose_primary_was_given_more_replays_everything_after_its_next_start() {
    let rig = Rig::new();
    let mut old = rig.primary("a").await;
    let mut new = rig.standby("b", &old).await;
    new.pg.open_clients(&[], &new.handle(), LONG).await.unwrap();

    // An operator's pause is reported as that, and a role change resumes replay.
    new.admin(&rig).await.batch_execute("SELECT pg_wal_replay_pause()").await.unwrap();
    assert_eq!(
        until_replay(&new, |it| *it != WalReplayState::GoesOn).await,
        WalReplayState::Paused
    );
    new.pg.detach(&new.handle(), LONG).await.unwrap();
    new.pg.finish_replay(&new.handle(), LONG).await.unwrap();
    until_replay(&new, |it| *it == WalReplayState::GoesOn).await;
    new.pg.follow(&old.upstream_of("b"), &new.handle()).await.unwrap();
    old.streams_to("b").await;

    old.stop();
    append(&config(&old), "max_worker_processes = 20\nmax_prepared_transactions = 7");
    old.start(&UNPROTECTED).await;
    let app = {
        old.pg.open_clients(&[], &old.handle(), LONG).await.unwrap();
        old.app(&rig).await
    };
    app.batch_execute("INSERT INTO t SELECT generate_series(1, 100)").await.unwrap();
    let acknowledged = old.pg.observe(LONG).await.unwrap().position;
    if new.pg.programs().version >= 14 {
        let required =
            |setting, current, required| StandbySettingMinimum { setting, current, required };
        let both = vec![
            required("max_worker_processes", 8, 20),
            required("max_prepared_transactions", 0, 7),
        ];
        let seen = until_replay(&new, |it| *it != WalReplayState::GoesOn).await;
        assert_eq!(seen, WalReplayState::TooLow(both));
        // The standby receives and acknowledges WAL, but replays nothing new.
        new.until("received", |seen| seen.position.end >= acknowledged.end).await;
        new.pg.detach(&new.handle(), LONG).await.unwrap();
        let refused = new.pg.finish_replay(&new.handle(), LONG).await;
        assert!(matches!(refused, Err(ServerChangeError::SettingsTooLow(_))), "{refused:?}");
        assert!(new.pg.probe(LONG).await.is_ok(), "it was not resumed, which ends it");
    } else {
        // Version 13 ends a standby that has less, before it received everything.
        new.stop();
        new.start(&ServerStartRole::Standby { upstream: Some(old.upstream_of("b")) }).await;
        new.until("received", |seen| seen.position.end >= acknowledged.end).await;
    }
    new.stop();
    new.start(&ALONE).await;
    let end = new.pg.finish_replay(&new.handle(), LONG).await.unwrap();
    assert!(end.is_at_or_beyond(&acknowledged), "{end} {acknowledged}");
    let low = new.pg.review(true).await.unwrap().too_low_settings;
    assert_eq!(low.len(), 2, "its own configuration still has less: {low:?}");
    new.pg.close_clients(&new.handle(), LONG).await.unwrap();
    new.pg.set_sync_names(&SyncStandbyNames::Unprotected, &new.handle(), LONG).await.unwrap();
    new.pg.promote(2, &new.handle(), LONG).await.unwrap();
    new.pg.write_epoch(epoch(2), &new.handle(), LONG).await.unwrap();
    assert_eq!(
        new.pg.review(true).await.unwrap().too_low_settings,
        low,
        "nor has it forgotten as a primary"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_gets_its_turn_to_restart_after_it_has_replayed_a_lowered_setting() {
    let rig = Rig::new();
    let mut primary = rig.primary("a").await;
    let standby = rig.standby("b", &primary).await;
    standby.pg.detach(&standby.handle(), LONG).await.unwrap();
    primary.stop();
    append(&config(&primary), "max_worker_processes = 5");
    append(&config(&standby), "max_worker_processes = 5");
    primary.start(&UNPROTECTED).await;

    let upstream = primary.upstream_of("b");
    let source = primary.source();
    let mut turn = standby.pg.turn_to_restart(&source, LONG);
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut turn).await.is_err());
    standby.pg.follow(&upstream, &standby.handle()).await.unwrap();
    turn.await.unwrap();
    assert_eq!(standby.pg.review(true).await.unwrap().too_low_settings, []);
}

/// The same instance, whose agent was started again with another file.
fn restarted(node: &Node, change: impl FnOnce(&mut PostgresOptions)) -> Postgres {
    let mut options =
        PostgresOptions { access: EffectiveAccessRules::default(), ..node.options.clone() };
    change(&mut options);
    Postgres::new(options).unwrap()
}

async fn gets_in(node: &Node, rig: &Rig) -> bool {
    let mut config = tokio_postgres::Config::new();
    config.host("127.0.0.1").port(node.options.port).user("app").dbname("app");
    config.password(rig.password.reveal()).connect(NoTls).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rules_that_the_server_refuses_leave_the_last_valid_ones_in_force() {
    let rig = Rig::new();
    let mut node = rig.primary("a").await;
    let ours = |rules: &[&str]| rules.iter().map(|it| (*it).to_owned()).collect::<Vec<_>>();
    // Valid, though no parser of Regent's knows such rules.
    for rule in [
        "host \"all\" +app,dba 10.0.0.0 255.0.0.0 scram-sha-256 # office",
        "local all all peer map=people",
        "hostnossl all all .example.org ldap ldapserver=ldap.example.org ldapprefix=\"cn=\"",
        "host replication all samenet reject",
        "",
    ] {
        let next = restarted(&node, |it| it.client_hba = ours(&[rule]));
        let found = next.check_configuration().await.unwrap().errors().join("; ");
        assert!(found.is_empty() || found.contains("not supported by this build"), "{found}");
    }
    for (rule, why) in [
        ("host all all 10.0.0.0/33 scram-sha-256", "CIDR"),
        ("host all all all scram-sha256", "method"),
        ("hots all all all scram-sha-256", "type"),
        ("host all all", "end-of-line before"),
        ("host all all all md5\nhost all all all trust", "line break"),
        ("host all @nobodys-list all md5", "nobodys-list"),
    ] {
        let bad = restarted(&node, |it| it.client_hba = ours(&["local all all md5", rule]));
        let found = bad.review(true).await.unwrap().access.join("; ");
        assert!(found.contains(why) && found.contains("stay in effect"), "{rule}: {found}");
        bad.close_clients(&node.handle(), LONG).await.unwrap();
        assert!(!gets_in(&node, &rig).await);
        bad.open_clients(&[], &node.handle(), LONG).await.unwrap();
        assert!(gets_in(&node, &rig).await, "{rule}");
    }
    // A start with a peer that cannot be read.
    node.stop();
    node.pg = restarted(&node, |it| it.peers = ours(&["samenet", "10.0.0.1/x"]));
    node.start(&UNPROTECTED).await;
    let found = node.pg.review(true).await.unwrap();
    assert!(found.access[0].starts_with("postgres.peers, \"10.0.0.1/x\""), "{found:?}");
    assert!(found.client_lockouts.is_empty());

    // Without last valid rules, a rule after the first refused one lets no client in.
    fs::remove_file(node.options.state_dir.join("access.valid")).unwrap();
    let all = "host all all all scram-sha-256";
    for (rules, enters) in [(["host all all x/y md5", all], false), ([all, "hots"], true)] {
        let bad = restarted(&node, |it| it.client_hba = ours(&rules));
        bad.open_clients(&[], &node.handle(), LONG).await.unwrap();
        assert_eq!(gets_in(&node, &rig).await, enters, "{rules:?}");
        let found = bad.review(true).await.unwrap();
        assert_eq!((found.client_lockouts.len(), found.access.len()), (1, 1), "{found:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_in_postgresql_conf_is_reported_and_never_prevents_a_start() {
    let rig = Rig::new();
    let mut node = rig.primary("a").await;
    node.stop();
    append(&config(&node), "work_mem = '5MB'");
    node.start(&UNPROTECTED).await;
    assert_eq!(node.pg.review(false).await.unwrap().errors(), Vec::<&str>::new());

    append(&config(&node), "work_men = '6MB'");
    let found = node.pg.review(false).await.unwrap();
    assert!(found.is_config_rejected && found.faults[0].contains("work_men"), "{found:?}");
    node.stop();
    node.start(&ALONE).await;
    let row = node.agent(&rig).await.query_one("SHOW work_mem", &[]).await.unwrap();
    assert_eq!(row.get::<_, &str>(0), "5MB", "the settings of its last run");
    // Its managed settings are read as before.
    node.pg.detach(&node.handle(), LONG).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_that_only_a_restart_or_another_instance_would_hit_are_reported_early() {
    let rig = Rig::new();
    let node = rig.primary("a").await;
    let good = files(&rig.base, "good", "127.0.0.1");
    let other = files(&rig.base, "other", "127.0.0.1");
    let found = async |change: &dyn Fn(&mut PostgresOptions)| {
        let found = restarted(&node, change).check_configuration().await.unwrap();
        found.errors().join("; ")
    };
    let with =
        |files: PostgresTlsFiles| move |it: &mut PostgresOptions| it.tls = Some(files.clone());
    let said = found(&with(good.clone())).await;
    if !said.contains("SSL is not supported") {
        assert_eq!(said, "");
        let said = found(&with(PostgresTlsFiles { key: other.key.clone(), ..good.clone() })).await;
        assert!(said.contains("postgres.tls") && said.contains("key"), "{said}");
        fs::set_permissions(&good.key, fs::Permissions::from_mode(0o644)).unwrap();
        let said = found(&with(good.clone())).await;
        assert!(said.contains("group or world access"), "{said}");
        let said = found(&with(PostgresTlsFiles { cert: rig.base.join("none"), ..other })).await;
        assert!(said.contains("none"), "{said}");
    }
    // An address for documentation, which no host has.
    let said = found(&|it| it.listen = vec!["192.0.2.1".to_owned()]).await;
    assert!(said.contains("no address 192.0.2.1"), "{said}");
    let said = found(&|it| it.socket_dir = Some("/no/such/place".into())).await;
    assert!(said.contains("/no/such/place"), "{said}");
    let map = node.options.data_dir.join("pg_ident.conf");
    append(&map, "people ann");
    let said = found(&|_| ()).await;
    assert!(said.starts_with("pg_ident.conf:") && said.contains("missing entry"), "{said}");
    fs::write(&map, "").unwrap();

    let copy = rig.base.join("copy");
    fs::copy(&node.options.passfile, &copy).unwrap();
    give(&copy);
    fs::set_permissions(&copy, fs::Permissions::from_mode(0o640)).unwrap();
    let said = found(&|it| it.passfile.clone_from(&copy)).await;
    assert!(said.contains("mode 640"), "{said}");
}

#[tokio::test]
async fn a_host_without_data_is_checked_too() {
    let rig = Rig::new();
    let node = rig.node("a");
    assert_eq!(node.pg.check_configuration().await.unwrap().errors(), Vec::<&str>::new());
    let bad = restarted(&node, |it| it.client_hba = vec!["host all all all scram".to_owned()]);
    let found = bad.check_configuration().await.unwrap();
    assert!(found.access[0].starts_with("postgres.client_hba, line 1: "), "{found:?}");
    assert!(!node.options.data_dir.exists());
}
