//! Tests the conversion of Patroni's settings. Their paths show no installed PostgreSQL version, so
//! the results do not depend on this machine. `tests/it` has the check with a real PostgreSQL.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use regent_agent::AgentConfig;

use super::super::tests::{Scratch, declared, import};
use super::ImportStatus::{Carried, Needless, Unchecked, Unsupported, Warning};
use super::*;

/// Imports a dynamic configuration, with `own` as further lines of the file of the host `a`.
fn converted(name: &str, dynamic: &str, own: &str) -> (Scratch, PatroniImport) {
    let (dir, result) = import(name, &[dynamic, &format!("scope: shop\nname: a\n{own}")]);
    (dir, result.expect("it is written"))
}

fn with_parameters(name: &str, parameters: &str) -> (Scratch, PatroniImport) {
    converted(name, &format!("postgresql: {{ parameters: {{ {parameters} }} }}"), "")
}

fn agent(dir: &Scratch) -> AgentConfig {
    AgentConfig::read(&dir.0.join("hosts/a/agent.toml")).expect("an agent reads it")
}

fn fates(import: &PatroniImport, key_end: &str) -> Vec<ImportStatus> {
    import.notes.iter().filter(|it| it.key.ends_with(key_end)).map(|it| it.fate).collect()
}

fn topics(import: &PatroniImport) -> Vec<DecisionTopic> {
    import.decisions.iter().map(|it| it.topic).collect()
}

#[test]
fn a_parameter_gets_the_value_that_patroni_gave_it_or_is_left_out() {
    let given = "wal_keep_segments: 64, checkpoint_segments: 9, max_connections: 1_000, \
        max_worker_processes: 1, max_wal_senders: 10, unix_socket_directories: '/run/pg, /tmp', \
        archive_mode: off, archive_command: old %p";
    let (dir, import) = with_parameters("values", given);
    let postgres = agent(&dir).postgres;
    assert_eq!((postgres.wal_keep_mib, postgres.socket_dir), (1024, Some("/run/pg".into())));
    let expected = [("max_connections".to_owned(), "1000".to_owned())];
    assert_eq!(declared(&dir).settings.parameters, expected.into());
    for (name, fate) in [
        ("wal_keep_segments", Carried),
        ("checkpoint_segments", Needless),
        ("max_worker_processes", Needless),
        ("max_wal_senders", Needless),
        ("unix_socket_directories", Warning),
        ("max_connections", Unchecked),
    ] {
        assert_eq!(fates(&import, name), [fate], "{name}");
    }
    let topics = topics(&import);
    assert!(topics.contains(&DecisionTopic::Socket) && topics.contains(&DecisionTopic::Unchecked));
    let (dir, _) = with_parameters("keep", "wal_keep_segments: 64, wal_keep_size: 2GB");
    assert_eq!(agent(&dir).postgres.wal_keep_mib, 2048);
}

#[test]
fn a_removed_parameter_is_left_out_from_the_version_in_patronis_paths_on() {
    let dynamic = "postgresql: { parameters: { stats_temp_directory: /run } }";
    for (bin_dir, is_kept) in [("/usr/pgsql-14/bin", true), ("/usr/lib/postgresql/15/bin", false)] {
        let (dir, _) = converted("removed", dynamic, &format!("postgresql.bin_dir: {bin_dir}"));
        assert_eq!(!declared(&dir).settings.parameters.is_empty(), is_kept, "{bin_dir}");
    }
}

#[test]
fn recovery_settings_are_imported_from_the_place_that_patroni_reads() {
    let own = "postgresql: { recovery_conf: { recovery_min_apply_delay: 1h, restore_command: a } }";
    let (dir, _) = converted("recovery", "ttl: 30", own);
    let delayed = |dir: &Scratch| {
        let crate::declare::Declaration { spec, settings, .. } = declared(dir);
        Vec::from_iter(spec.instances.iter().map(|it| settings.is_delayed_standby(&it.name)))
    };
    assert_eq!(delayed(&dir), [true, false, false]);
    assert_eq!(agent(&dir).postgres.restore_command.as_deref(), Some("a"));
    let (dir, _) = converted("both", "postgresql: { parameters: { restore_command: b } }", own);
    assert_eq!(delayed(&dir), [false; 3]);
    assert_eq!(agent(&dir).postgres.restore_command.as_deref(), Some("b"));
}

#[test]
fn a_boolean_tag_takes_precedence_over_its_priority() {
    for (tags, expected) in [
        ("nofailover: false, failover_priority: 0, nosync: false, sync_priority: 0", (1, false)),
        ("nofailover: true, failover_priority: 3, nosync: true, sync_priority: 3", (0, true)),
        ("failover_priority: 0, sync_priority: 0", (0, true)),
    ] {
        let (dir, _) = converted("tags", "ttl: 30", &format!("tags: {{ {tags} }}"));
        let crate::declare::Declaration { spec, settings, .. } = declared(&dir);
        let never_sync = !settings.never_sync_instances().is_empty();
        assert_eq!((spec.instances[0].priority, never_sync), expected, "{tags}");
    }
}

#[test]
fn a_refused_map_is_reported_and_the_others_are_imported() {
    let maps = "postgresql: { pg_ident: [included_users alice app, include more.conf] }";
    let (dir, import) = converted("maps", maps, "");
    assert_eq!(declared(&dir).settings.ident, Some(vec!["included_users alice app".to_owned()]));
    assert_eq!(fates(&import, "pg_ident"), [Unchecked, Unsupported]);
}

#[test]
fn a_secret_that_no_pattern_finds_is_only_in_private_files_and_not_in_the_declaration() {
    let dynamic = "postgresql:
      pg_hba: [host all all all ldap ldapbindpasswd=SECRET]
      recovery_conf: { restore_command: get -p SECRET %f }
      parameters:
        archive_command: put -p SECRET %p
        ssl_passphrase_command: echo SECRET
        app.signing: SECRET
        app.level: 3";
    let (dir, import) = converted("secrets", dynamic, "");
    let mut folders = vec![dir.0.clone()];
    let mut holders = Vec::new();
    while let Some(folder) = folders.pop() {
        for path in fs::read_dir(folder).expect("a folder").flatten().map(|it| it.path()) {
            if path.is_dir() {
                folders.push(path);
            } else if fs::read_to_string(&path).expect("a text").contains("SECRET") {
                assert_eq!(path.metadata().expect("a file").permissions().mode() & 0o077, 0);
                holders.push(path);
            }
        }
    }
    assert!(holders.iter().all(|it| it.starts_with(dir.0.join("hosts"))), "{holders:?}");
    assert_eq!(holders.len(), 3 * 4);
    let parameters = declared(&dir).settings.parameters;
    assert_eq!(parameters["archive_command"], "${secret:archive_command}");
    assert_eq!(parameters["app.level"], "3");
    let file = agent(&dir).postgres.secrets_dir.join("archive_command");
    assert_eq!(fs::read_to_string(file).expect("the agent finds it"), "put -p SECRET %p\n");
    assert!(!import.summary(Path::new("report")).contains("SECRET"));
}

#[test]
fn a_disabled_archive_command_is_kept_out_of_the_declaration_too() {
    let secret = "${secret:archive_command}";
    for (command, expected) in
        [("/bin/true", "/bin/true"), ("true #SECRET", secret), (": put -p SECRET %p", secret)]
    {
        let (dir, _) = with_parameters("disabled", &format!("archive_command: '{command}'"));
        assert_eq!(declared(&dir).settings.parameters["archive_command"], expected);
    }
}

#[test]
fn clients_see_the_same_certificate_after_the_migration() {
    let files = "ssl: on, ssl_cert_file: /tls/crt, ssl_key_file: /tls/key";
    let (dir, _) = with_parameters("tls", &format!("{files}, ssl_ca_file: /tls/ca"));
    let tls = agent(&dir).postgres.tls.expect("the table is there");
    assert_eq!([tls.cert, tls.key, tls.ca], ["/tls/crt", "/tls/key", "/tls/ca"].map(Path::new));
    assert_eq!(declared(&dir).settings.parameters["ssl_ca_file"], "/tls/ca");
    for unverifiable in [files, "ssl: on", &format!("{files}, ssl_ca_file: root.crt")] {
        let (dir, import) = with_parameters("own-tls", unverifiable);
        assert!(agent(&dir).postgres.tls.is_none(), "{unverifiable}");
        assert!(topics(&import).contains(&DecisionTopic::Tls));
    }
}

#[test]
fn the_summary_has_only_the_decisions_and_starts_with_the_most_important() {
    use DecisionTopic::*;
    let dynamic = "synchronous_mode: true\nstandby_cluster: { host: far }\npause: false";
    let own = "watchdog: { mode: off, device: /dev/w }\npostgresql.callbacks.on_start: /bin/vip";
    let (dir, import) = converted("summary", dynamic, own);
    let expected = [DoNotAdopt, MissingFile, MissingFile, Async, Callbacks, Dcs, Changed];
    assert_eq!(topics(&import), expected);
    assert_eq!(fates(&import, "watchdog.device"), [Needless]);
    let summary = import.summary(Path::new("report"));
    assert!(summary.lines().nth(2).is_some_and(|it| it.starts_with("DO NOT ADOPT")), "{summary}");
    let details = fs::read_to_string(dir.0.join("patroni-report.txt")).expect("it is there");
    assert!(details.contains("watchdog.device") && !summary.contains("watchdog"));
}

#[test]
fn a_file_that_would_need_far_more_memory_than_its_size_is_refused() {
    let children: String = (0..2_000).map(|at| format!("  c{at}: 1\n")).collect();
    let anchors: String = (0..29).map(|at| format!("&n{at} [")).collect();
    for (text, said) in [
        (format!("? {}\n:\n{children}", "k".repeat(10_000)), "longer than 256 bytes"),
        (format!("a: {anchors}{}{}", "x,".repeat(20_000), "]".repeat(29)), "more than 1 MiB"),
        (format!("a: [{}]", "x,".repeat(600_000)), "larger than 1 MiB"),
        (format!("a: [{}]", "x,".repeat(60_000)), "more than 50000 keys and values"),
    ] {
        let error = yaml::read(&text).map(drop).expect_err(said);
        assert!(error.contains(said), "{error}");
    }
}
