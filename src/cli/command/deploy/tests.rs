//! Tests that coordinators, agents and clients can read the files that `deploy` generates.

use std::path::PathBuf;

use clap::Parser as _;
use regent_agent::AgentConfig;
use regent_core::spec::{DetectionTimeouts, TimeoutSet};
use regent_node::config::NodeConfig;

use super::environment::{DeployedTimeouts, Environment};
use super::*;
use crate::args::{Cli, Command};
use crate::config::ClientConfigFile;

/// A directory that does not exist yet, and is removed at the end.
pub(super) struct Scratch(pub PathBuf);

impl Scratch {
    fn new(name: &str) -> Self {
        Self(std::env::temp_dir().join(format!("regent-deploy-{}-{name}", std::process::id())))
    }

    fn deploy(&self, words: &str) -> CliResult<Option<PatroniImport>> {
        let line = format!("regent deploy --dir {} {words}", self.0.display());
        let cli = Cli::try_parse_from(line.split(' '))
            .map_err(|error| CliError::usage(error.to_string()))?;
        let Command::Deploy(args) = cli.command else { panic!("another verb") };
        create_deployment_dir(
            &DeploymentLayout::from_args(args, Some("example.org".to_owned()))?,
            &self.0,
        )
    }

    fn names(&self, host: &str) -> String {
        let entries = fs::read_dir(self.0.join("hosts").join(host)).expect("its folder");
        let mut names: Vec<_> = entries.flatten().map(|it| it.file_name()).collect();
        names.sort();
        names.join(" ".as_ref()).to_string_lossy().into_owned()
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn each_host_gets_the_files_of_its_parts_and_no_other_key() {
    let dir = Scratch::new("parts");
    let hosts = "a=10.0.0.1@eu/1 b=fd00::2@eu/2 --node c=10.0.0.3@us/1 --database d=10.0.0.4@eu/3";
    dir.deploy(&format!("--service shop/orders --admin a/b {hosts}")).expect("it is written");
    assert_eq!(dir.names("c"), "bundle.crt install node.crt node.key node.toml regent.service");
    assert_eq!(
        dir.names("d"),
        "agent.crt agent.key agent.toml bundle.crt install regent-agent.service"
    );
    let node = NodeConfig::load(&dir.0.join("hosts/c/node.toml")).expect("a node reads it");
    assert_eq!((node.node_id.0, node.initial_members.len()), (3, 3));
    let agent = AgentConfig::read(&dir.0.join("hosts/b/agent.toml")).expect("an agent reads it");
    assert_eq!(agent.nodes, ["10.0.0.1:7400", "[fd00::2]:7400", "10.0.0.3:7400"]);
    assert_eq!(agent.postgres.data_dir, Path::new("/var/lib/postgresql/shop+orders"));
    assert_eq!(agent.postgres.peers, ["samenet", "10.0.0.1/32", "fd00::2/128", "10.0.0.4/32"]);
    let text = fs::read_to_string(dir.0.join("service.toml")).expect("it is there");
    let declared = crate::declare::parse("service.toml", &text).expect("it is a service");
    assert_eq!(declared.spec.validate(&node.timing()), [], "the nodes allow its lease");
    let client = ClientConfigFile::read(&dir.0.join("client.toml")).expect("a client reads it");
    for key in [client.key.expect("it is named"), dir.0.join("hosts/a/agent.key")] {
        assert_eq!(key.metadata().expect("it is there").permissions().mode() & 0o777, 0o600);
    }
}

#[test]
fn every_environment_gives_files_that_agree_and_states_its_failover_time() {
    const MANUAL: &str = include_str!("../../../../docs/health.md");
    let patroni = Scratch::new("asynchronous");
    fs::create_dir(&patroni.0).expect("a directory");
    fs::write(patroni.0.join("a.yml"), "scope: x\nname: a").expect("a file");
    let imported = format!("--patroni {}", patroni.0.join("a.yml").display());
    for (kind, set, quorum_ms, lease_ms) in [
        ("lan", TimeoutSet::LAN, 1_100, 3_500),
        ("cloud", TimeoutSet::CLOUD, 6_500, 10_500),
        ("noisy", TimeoutSet::NOISY, 3_500, 6_500),
    ] {
        for (options, region, set, expected_ms) in [
            ("--service x", "eu", set, quorum_ms),
            ("--service x", "us", set.across_regions(), quorum_ms),
            ("--service x --engine valkey", "eu", set, lease_ms),
            (&imported, "eu", set, lease_ms),
        ] {
            let dir = Scratch::new("environment");
            let hosts = format!("a=10.0.0.1@eu/1 b=10.0.0.2@eu/2 c=10.0.0.3@{region}/3");
            let words = format!("--environment {kind} {options} {hosts}");
            dir.deploy(&words).expect(&words);
            let node = NodeConfig::load(&dir.0.join("hosts/c/node.toml")).expect("a node reads it");
            let spec = declared(&dir).spec;
            let Policy { ttl_ms, detection, .. } = spec.policy;
            assert_eq!(TimeoutSet { timing: node.timing(), ttl_ms, detection }, set, "{words}");
            assert_eq!(spec.validate(&node.timing()), [], "{words}");
            let warnings = spec.warnings();
            assert!(warnings.iter().all(|it| !it.field.contains("_ms")), "{words}: {warnings:?}");
            assert_eq!(spec.policy.expected_host_failover_ms(), expected_ms, "{words}");
        }
        let DetectionTimeouts { silent_host_ms, stalled_disk_ms, no_login_ms } = set.detection;
        let values =
            format!("| {silent_host_ms} | {stalled_disk_ms} | {no_login_ms} | {} |", set.ttl_ms);
        let row = MANUAL.lines().find(|line| line.starts_with(&format!("| `{kind}` |")));
        assert!(row.is_some_and(|row| row.contains(&values)), "the manual lacks {values}");
    }
}

#[test]
fn the_output_suggests_an_environment_only_if_none_was_chosen() {
    let policy = Policy::default_for(regent_core::spec::ReplicationMode::Quorum);
    let text = |chosen| DeployedTimeouts::new(chosen, false).as_text(Some(&policy));
    let chosen = text(Some(Environment::Lan));
    assert!(chosen.contains("for a LAN") && chosen.ends_with("about 1.1 s."), "{chosen}");
    assert!(text(None).starts_with(&chosen) && text(None).contains("--environment cloud"));
}

#[test]
fn a_mistake_is_named_and_nothing_is_left() {
    let dir = Scratch::new("mistakes");
    let three = "a=10.0.0.1 b=10.0.0.2 c=10.0.0.3";
    for (words, said) in [
        ("--service x a=10.0.0.1 b=10.0.0.2", "the number of coordinators is 2"),
        ("--service x a=10.0.0.1 a=10.0.0.2 c=10.0.0.3", "host a is listed twice"),
        ("--service x a=10.0.0.1 b=10.0.0.1 c=10.0.0.3", "two hosts have the address"),
        ("--service x a=10.0.0.1 --node b=::2 --node c=::3", "at least two instances"),
        ("--service x ../a=10.0.0.1", "is not a valid host name"),
        ("--service x a=db1.example.org", "specify the IP address"),
        ("--service x a=0.0.0.0", "specify the IP address"),
        (three, "add --service"),
        (&format!("--service x --data-dir data {three}"), "must be an absolute path"),
        (&format!("--service x --admin ? {three}"), "cannot issue a certificate"),
    ] {
        let error = dir.deploy(words).expect_err(words).to_string();
        assert!(error.contains(said), "{words}: {error}");
        assert!(!dir.0.exists(), "{words}");
    }
}

#[test]
fn a_second_run_leaves_the_authority_alone() {
    let dir = Scratch::new("twice");
    let nodes = "--node a=10.0.0.1 --node b=10.0.0.2 --node c=10.0.0.3";
    dir.deploy(nodes).expect("nodes alone are a cluster");
    let key = || fs::read(dir.0.join("pki/ca.key")).expect("it is there");
    let before = key();
    assert!(dir.deploy(nodes).expect_err("it exists").to_string().contains("members add"));
    assert_eq!(key(), before);
}

const OF_A_HOST: &str = "\u{feff}scope: shop\r
name: node-1\r
restapi: { listen: '0.0.0.0:8009', authentication: { password: hunter2 } }\r
etcd3: { hosts: [a, b] }\r
bootstrap: { dcs: { synchronous_mode: true, postgresql: { parameters: { work_mem: 1MB } } } }\r
usual: &usual\r
  data_dir: /srv/pg\r
  bin_dir: /old\r
postgresql:\r
  <<: *usual\r
  bin_dir: /usr/pgsql-16/bin\r
  listen: 10.0.0.1:5433\r
  connect_address: 10.0.0.1:5433\r
  callbacks: { on_start: /bin/true }\r
  parameters: { max_connections: 10, unix_socket_permissions: 0777 }\r
tags: { nofailover: yes, failover_priority: 2, noloadbalance: True, nosync: ~, rack: 7 }\r
";
const DYNAMIC: &str = "---
maximum_lag_on_failover: 1048576
failsafe_mode: on
postgresql:
  pg_hba:
  - hostssl all app 10.1.0.0/16 scram-sha-256 # the shop
  parameters:
    work_mem: 2MB
    work_mem: 4MB
    Max_Connections: 300
    auto_explain.log_analyze: off
    hot_standby: 'on'
    wal_level: logical
    recovery_target_time: noon
";

/// Deploys three hosts from these files.
pub(super) fn import(name: &str, files: &[&str]) -> (Scratch, CliResult<PatroniImport>) {
    let (given, dir) = (Scratch::new(&format!("{name}-files")), Scratch::new(name));
    fs::create_dir(&given.0).expect("a directory");
    let mut words = "a=10.0.0.1 b=10.0.0.2 c=10.0.0.3".to_owned();
    for (at, text) in files.iter().enumerate() {
        let file = given.0.join(format!("{at}.yml"));
        fs::write(&file, text).expect("a file");
        words += &format!(" --patroni {}", file.display());
    }
    let import = dir.deploy(&words).map(|it| it.expect("Patroni's files were given"));
    (dir, import)
}

pub(super) fn declared(dir: &Scratch) -> crate::declare::Declaration {
    let text = fs::read_to_string(dir.0.join("service.toml")).expect("it is there");
    crate::declare::parse("service.toml", &text).expect("it is a service")
}

#[test]
fn the_settings_that_patroni_has_in_force_come_along_and_each_key_has_a_fate() {
    use patroni::ImportStatus::*;
    let other = "scope: shop\nname: b\npostgresql: { parameters: { work_mem: 9MB } }";
    let (dir, notes) = import("patroni", &[OF_A_HOST, DYNAMIC, other]);
    let (notes, crate::declare::Declaration { spec, settings, .. }) =
        (notes.expect("it is written").notes, declared(&dir));
    assert!(spec.policy.uses_witness_failsafe() && spec.policy.loss_bound.max_bytes == 1 << 20);
    let [a, b] = [0, 1].map(|at| &spec.instances[at]);
    assert_eq!(
        (spec.name.as_str(), &*b.address, a.priority, b.priority),
        ("shop", "10.0.0.2:5433", 0, 100)
    );
    assert_eq!(Vec::from_iter(&spec.policy.read_weights.0), [(&a.name, &0)]);
    let [of_a, of_b] = [a, b].map(|it| settings.parameters_of(&it.name));
    let names =
        ["work_mem", "max_connections", "auto_explain.log_analyze", "unix_socket_permissions"];
    assert_eq!(names.map(|name| &*of_a[name]), ["4MB", "300", "off", "0777"]);
    assert_eq!((&*of_b["work_mem"], of_b.len()), ("9MB", 3));
    for (host, tags) in [("a", 1), ("c", 0)] {
        let AgentConfig { http, postgres, .. } =
            AgentConfig::read(&dir.0.join(format!("hosts/{host}/agent.toml")))
                .expect("an agent reads it");
        assert_eq!((&*http.address, http.tags.len()), ("0.0.0.0:8009", tags));
        assert_eq!(
            (postgres.data_dir, postgres.bin_dir),
            ("/srv/pg".into(), Some("/usr/pgsql-16/bin".into()))
        );
        assert_eq!(postgres.client_hba, ["hostssl all app 10.1.0.0/16 scram-sha-256"]);
    }
    for (fate, key) in [
        (Carried, "postgresql.parameters.wal_level"),
        (Needless, "postgresql.parameters.hot_standby"),
        (Needless, "bootstrap.dcs.synchronous_mode"),
        (Unsupported, "postgresql.callbacks.on_start"),
        (Unsupported, "postgresql.parameters.recovery_target_time"),
        (Warning, "maximum_lag_on_failover"),
        (Warning, "tags"),
    ] {
        assert!(notes.iter().any(|it| it.fate == fate && it.key == key), "{key}: {notes:#?}");
    }
    assert!(!format!("{notes:?}").contains("hunter2"));
}

#[test]
fn without_the_dynamic_configuration_the_first_one_counts_with_a_warning() {
    let (dir, notes) = import("bootstrap", &[OF_A_HOST]);
    assert!(notes.expect("it is written").notes.iter().any(|it| it.text.contains("show-config")));
    let policy = declared(&dir).spec.policy;
    assert_eq!((policy.mode.word(), policy.on_too_few_sync.word()), ("quorum", "degrade"));
}

#[test]
fn a_file_that_cannot_be_imported_is_named_and_nothing_is_left() {
    for (files, said) in [
        (&["scope: a\nname: [b\nttl: 3"][..], "0.yml: line 3"),
        (&["scope: {{ cluster }}"], "render a template"),
        (&["# nothing"], "it is empty"),
        (&["scope: x\nname: z"], "matches no listed host"),
        (&[OF_A_HOST, "scope: other\nname: b"], "scope differs"),
        (&[OF_A_HOST, DYNAMIC, DYNAMIC], "a second file"),
        (&[OF_A_HOST, "synchronous_mode: maybe"], "synchronous_mode: use true or false"),
    ] {
        let (dir, notes) = import("wrong", files);
        let error = notes.expect_err(said).to_string();
        assert!(error.contains(said) && !dir.0.exists(), "{said}: {error}");
    }
}

#[test]
fn the_hosts_of_valkey_share_their_users_and_each_node_answers_as_sentinel() {
    let dir = Scratch::new("valkey");
    let hosts = "a=10.0.0.1@eu/1 b=10.0.0.2@eu/2 --node c=10.0.0.3@us/1";
    dir.deploy(&format!("--engine valkey --service cache {hosts}")).expect("it is written");
    let read = |name: &str| fs::read_to_string(dir.0.join(name)).expect("it is there");
    for secret in ["app.password", "hosts/b/valkey.password", "hosts/b/valkey.replication"] {
        assert_eq!(read("hosts/a/valkey.conf").matches(&format!(">{} ", read(secret))).count(), 1);
        assert_eq!(dir.0.join(secret).metadata().expect("a file").permissions().mode() & 0o077, 0);
    }
    // Sentinel clients check the server with ROLE, which is in the category @admin.
    assert!(read("hosts/a/valkey.conf").contains("+@all -@admin +role\n"));
    assert!(!dir.names("c").contains("valkey"));
    let node = NodeConfig::load(&dir.0.join("hosts/c/node.toml")).expect("a node reads it");
    let declared = crate::declare::parse("service.toml", &read("service.toml")).expect("a service");
    assert_eq!(declared.spec.validate(&node.timing()), []);
    assert!(node.sentinel.is_some());
}
