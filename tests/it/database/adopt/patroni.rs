//! Tests the adoption of servers with the files and replication slots that Patroni leaves behind.
//! tests/system/hosts/patroni runs the migration with a real Patroni.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use regent_core::spec::ReplicationMode;
use regent_lab::databases::{LabInstance, Prerequisites, start_agent};

use super::{Plain, adopt, give, lines};
use crate::cluster::until;
use crate::database::rig::Rig;

/// Unlike the default `client_hba`, these rules reject one role, and contain a secret.
const RULES: &str = "local all all trust\nlocal replication all trust\nhost all eve all reject\n\
    host all staff all ldap ldapserver=127.0.0.1 ldapbasedn=\"dc=x\" ldapbinddn=a ldapbindpasswd=s3cret\n\
    host all,replication postgres 127.0.0.1/32 trust\nhost all all all scram-sha-256\n";
const ADOPT: [&str; 3] = ["--yes", "--interrupt", "--replace-certificate"];

fn put(ground: &Prerequisites, path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
    give(ground, path);
}

/// Configures and starts a server as Patroni does, with the rules and maps outside the data directory.
fn start_like_patroni(ground: &Prerequisites, server: &Plain, instance: &LabInstance) {
    let (home, port) = (server.home.display(), instance.port);
    put(ground, &server.home.join("hba"), RULES);
    put(ground, &server.home.join("ident"), "mine a b\n");
    let base = format!("hba_file = '{home}/hba'\nident_file = '{home}/ident'\nwork_mem = 7MB\n");
    put(ground, &server.data.join("postgresql.base.conf"), &base);
    let config = format!(
        "include 'postgresql.base.conf'\nport = {port}\nlisten_addresses = '127.0.0.1'\n\
         max_replication_slots = 10\nwal_keep_size = 0\nunix_socket_directories = '{home}'\n"
    );
    put(ground, &server.data.join("postgresql.conf"), &config);
    put(ground, &server.data.join("patroni.dynamic.json"), r#"{"slots": {"barman": null}}"#);
    // Only a slot can then retain the WAL that the standby needs.
    let agent = fs::read_to_string(instance.config_file()).unwrap();
    let agent = agent.replace("[postgres]\n", "[postgres]\nwal_keep_mib = 16\n");
    fs::write(instance.config_file(), agent).unwrap();
    server.start();
}

/// Runs SQL as the superuser, which the server's own access rules admit over TCP.
fn query(server: &Plain, instance: &LabInstance, sql: &str) -> String {
    let target = format!("host=127.0.0.1 port={} user=postgres", instance.port);
    let out = server.run("psql", &["-XAtw", "-d", &target, "-c", sql]);
    String::from_utf8_lossy(&[out.stdout, out.stderr].concat()).trim().to_owned()
}

fn create_slots(server: &Plain, instance: &LabInstance, names: &str) {
    let sql =
        format!("SELECT pg_create_physical_replication_slot(unnest('{names}'::name[]), true)");
    server.sql(instance.port, "postgres", &sql);
}

fn assert_refused(instance: &LabInstance, words: &[&str], reason: &str) {
    let (seen, done) = adopt(instance, words);
    assert!(!done && lines(&seen["obstacles"]).contains(reason), "{reason}: {seen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_adoption_waits_for_replay_keeps_the_rules_drops_members_slots_and_reports_the_others() {
    let (mut rig, ground) = Rig::laid_out("adopt-patroni", ReplicationMode::Quorum).await;
    let instances = rig.instances().to_vec();
    let [first, second, third] = &instances[..] else { panic!("the lab has three instances") };
    let [primary, standby] = [first, second].map(|it| Plain::new(&ground, it));
    primary.done("initdb", &["-k", "-N", "-U", "postgres", "-D", primary.data.to_str().unwrap()]);
    start_like_patroni(&ground, &primary, first);
    let password = rig.cluster.lab.databases.clone().unwrap().password;
    primary.sql(first.port, "postgres", &format!("CREATE ROLE app LOGIN PASSWORD '{password}'"));
    primary.sql(first.port, "postgres", "CREATE DATABASE app OWNER app");
    primary.sql(first.port, "postgres", "REVOKE CONNECT ON DATABASE postgres FROM PUBLIC");
    primary.sql(first.port, "postgres", "ALTER SYSTEM SET wal_log_hints = off");
    // The standby's member name is not its instance name. The third member is down.
    create_slots(&primary, first, &format!("{{node_b,{},barman,mine}}", third.id));
    let source =
        format!("host=127.0.0.1 port={} user=postgres application_name=Node-B", first.port);
    let into = standby.data.to_str().unwrap();
    standby
        .done("pg_basebackup", &["-RN", "-S", "node_b", "-c", "fast", "-d", &source, "-D", into]);
    standby.append("postgresql.auto.conf", "recovery_min_apply_delay = '1h'");
    start_like_patroni(&ground, &standby, second);
    create_slots(&standby, second, &format!("{{{},barman}}", first.id));
    let senders = "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'";
    until("the standby's stream", async || query(&primary, first, senders) == "1").await;

    assert_refused(second, &[], "recovery_min_apply_delay is 1h");
    let (seen, done) = adopt(first, &["--yes", "--prepare"]);
    assert!(done && !lines(&seen).contains("s3cret"), "{seen}");
    let passwords = fs::read_to_string(first.passfile()).unwrap();
    put(&ground, &third.passfile(), &passwords);
    put(&ground, &second.passfile(), &passwords.replace("replication:", "replication:x"));
    assert_refused(second, &ADOPT, "has not replayed");
    standby.sql(second.port, "postgres", "ALTER SYSTEM RESET recovery_min_apply_delay");
    standby.sql(second.port, "postgres", "SELECT pg_reload_conf()");
    assert_refused(second, &ADOPT, "the password of regent_replication");
    put(&ground, &second.passfile(), &passwords);
    let [cert, key] = ["crt", "key"].map(|it| third.server_tls_file(it).display().to_string());
    let tls = format!("ssl = on\nssl_cert_file = '{cert}'\nssl_key_file = '{key}'");
    standby.append("postgresql.conf", &tls);
    assert_refused(second, &ADOPT[..2], "--replace-certificate");
    let (seen, done) = adopt(second, &ADOPT);
    assert!(done && seen["dropped_slots"] == serde_json::json!([first.id]), "{seen}");
    assert!(lines(&seen["notes"]).contains("pg_drop_replication_slot('barman')"), "{seen}");

    // The adopted standby now needs WAL that only its member's slot retains.
    let advance = "SELECT pg_replication_slot_advance(slot_name, pg_current_wal_flush_lsn()) \
        FROM pg_replication_slots WHERE slot_name <> 'node_b'";
    for table in 0..4 {
        primary.sql(first.port, "postgres", &format!("CREATE TABLE t{table} ()"));
        primary.sql(first.port, "postgres", "SELECT pg_switch_wal()");
    }
    primary.sql(first.port, "postgres", advance);
    let (seen, done) = adopt(first, &ADOPT);
    assert!(done && seen["dropped_slots"] == serde_json::json!(["node_b", third.id]), "{seen}");
    for at in 0..3 {
        start_agent(&mut rig.cluster.lab, at).unwrap();
    }
    assert_eq!(rig.redundant().await, 0);
    assert!(
        !rig.log(1).contains("cloning") && !rig.log(1).contains("step=Clone"),
        "no WAL is lost"
    );

    let status = || String::from_utf8(rig.cluster.verb(&["status"]).stdout).unwrap();
    let is_reported = |slots: &str| status().split_whitespace().collect::<String>().contains(slots);
    until("both reports", async || is_reported("('barman')") && is_reported("{barman,mine}")).await;
    let foreign = "SELECT string_agg(slot_name, ' ' ORDER BY slot_name) FROM pg_replication_slots \
        WHERE slot_name NOT LIKE 'regent%'";
    assert_eq!(query(&primary, first, foreign), "barman mine");
    // A slot that has a consumer again is no longer reported, and a dropped one is not moved back.
    query(&primary, first, "SELECT pg_drop_replication_slot('barman')");
    query(
        &primary,
        first,
        "SELECT pg_replication_slot_advance('mine', pg_current_wal_flush_lsn())",
    );
    until("the primary's report to end", async || !is_reported("mine")).await;
    assert_eq!(query(&standby, second, foreign), "barman");
    assert_eq!(query(&primary, first, foreign), "mine");
    query(&standby, second, "SELECT pg_drop_replication_slot('barman')");
    until("the standby's report to end", async || !is_reported("slot_left_behind")).await;
    assert!(!is_reported("restart_pending") && !is_reported("setting_"), "{}", status());

    // The third instance was cloned, and has the same rules, maps and settings.
    for instance in &instances {
        let rules =
            "SELECT count(*) FROM pg_hba_file_rules WHERE user_name IN ('{eve}', '{staff}')";
        until("the rules", async || query(&primary, instance, rules) == "2").await;
        let maps =
            "SELECT pg_read_file(current_setting('ident_file')) || current_setting('work_mem')";
        assert_eq!(query(&primary, instance, maps), "mine a b\n7MB");
        let mode = instance.data_dir().join("adopted_hba.conf").metadata().unwrap().permissions();
        assert_eq!(mode.mode() & 0o077, 0);
    }
}
