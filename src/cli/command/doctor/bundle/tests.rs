//! Tests the redaction and the size limit of support bundles.

use std::io::Read as _;

use serde_json::json;

use super::archive::Bundle;
use super::host::HostCollection;
use super::item::{BundleItem, ItemFormat, path_component};
use super::known_secrets::{KnownSecrets, SecretFileFormat};
use super::redact::Redactor;
use super::{allow_list, directory_name};

fn redactor(secrets: KnownSecrets) -> Redactor {
    Redactor::new(secrets, &[]).expect("few patterns")
}

fn filter_config(text: &str, secrets: &mut KnownSecrets) -> String {
    let table = text.parse().expect("valid TOML");
    allow_list::host_config(toml::Value::Table(table), secrets).expect("it can be written")
}

#[test]
fn a_configuration_file_shows_only_the_values_on_the_allow_list() {
    let text = r#"
        instance = "pg1"
        unknown_key = 987654321 # SECRET-comment
        tls.key = "-----BEGIN PRIVATE KEY-----\nSECRET-pasted"
        hooks.role = ["/usr/bin/vip", "SECRET-argument"]
        backup.program = ["backup SECRET-joined"]
        notify.receivers = [{ name = "chat", url = "https://h/SECRET-url", secret_file = "SECRET" }]
        driver.settings = { user = "regent", key = "SECRET-driver" }
        [postgres]
        port = 5432
        environment = { port = "SECRET-variable" }
        restore_command = "fetch SECRET-command %f"
        client_hba = ["host all all all ldap ldapurl=ldap://h/SECRET", "local all all peer #SECRET"]
    "#;
    let shown = filter_config(text, &mut KnownSecrets::default());
    assert!(!shown.contains("SECRET") && !shown.contains("987654321"), "{shown}");
    for kept in ["pg1", "/usr/bin/vip", "chat", "5432", "\"host all all all ldap ${hidden}\""] {
        assert!(shown.contains(kept), "{kept} is missing from {shown}");
    }
}

#[test]
fn a_hidden_value_is_removed_from_logs_but_names_and_ordinary_words_stay() {
    let mut secrets = KnownSecrets::default();
    let text = r#"
        service = "billing"
        hooks.role = ["/bin/vip", "--stanza=billing", "primary", "-pswordfish", "s3://k:a/b+cdefg@h"]
    "#;
    let config = BundleItem::new("c", ItemFormat::Toml, Ok(filter_config(text, &mut secrets)));
    let redactor = Redactor::new(secrets, &[config]).expect("few patterns");
    assert_eq!(
        redactor.redact_text("the primary of billing: swordfish, a/b+cdefg."),
        "the primary of billing: ${hidden}, ${hidden}."
    );
}

#[test]
fn the_secrets_of_each_kind_of_file_are_found_with_and_without_escapes() {
    let mut secrets = KnownSecrets::default();
    secrets.add_file("db\\:1:5432:*:regent_monitor:a\\:b\\\\c\n", SecretFileFormat::Passfile);
    secrets.add_file("one \"two\"\n", SecretFileFormat::Lines);
    let valkey = "maxmemory 100mb\nrequirepass \"first\"\nuser regent on >second ~*\n";
    secrets.add_file(valkey, SecretFileFormat::ValkeyConfig);
    let line = r#"regent_monitor a:b\c a\:b\\c one "two" one \"two\" first second 100mb"#;
    let expected = format!("regent_monitor {}100mb", "${hidden} ".repeat(6));
    assert_eq!(redactor(secrets).redact_text(line), expected);
}

#[test]
fn overlapping_secrets_leave_no_part_of_either() {
    let mut secrets = KnownSecrets::default();
    secrets.add_file("äbcdef\ndefghï\npassword\n", SecretFileFormat::Lines);
    let redacted = redactor(secrets).redact_text("<äbcdefghï> password=unknown");
    assert_eq!(redacted, "<${hidden}> ${hidden}=${hidden}");
}

#[test]
fn a_value_that_is_no_longer_configured_is_hidden_by_the_name_of_its_setting() {
    let redactor = redactor(KnownSecrets::default());
    for line in [
        "postgresql.parameters.archive_command from 'push SECRET' to 'true'",
        "instances.pg1.parameters.app.licence removed (it was 'SECRET')",
        "postgresql.access[0] set to 'host all all all ldap ldapurl=SECRET'",
        "policy_key_changes (from: 'SECRET', key: policy.check.query, to: '')",
        "key_removed (from: 'SECRET', key: postgresql.parameters.archive_command)",
        "policy.check.query set to 'SELECT f(SECRET)'",
        r#"LOG:  parameter "archive_command" changed to "push SECRET""#,
        r#"LOG,00000,"parameter ""app.licence"" changed to ""SECRET""""#,
        r#"{"message":"parameter \"app.licence\" changed to \"SECRET\""}"#,
        "DETAIL:  The failed archive command was: push SECRET",
        "STATEMENT:  ALTER ROLE app PASSWORD 'SECRET'",
        "app.licence = 'SECRET' is not in effect",
        "app.licence is SECRET now, and will be empty after a restart",
        ">>> 'requirepass SECRET'",
        "> Authorization: Basic SECRET",
        "cannot connect to postgres://app:SECRET@db1/orders",
    ] {
        assert!(!redactor.redact_text(line).contains("SECRET"), "{line}");
    }
    for line in [
        "postgresql.parameters.work_mem from '4MB' to '8MB'",
        r#"LOG:  parameter "work_mem" changed to "8MB""#,
        "10.0.0.1 is unreachable",
    ] {
        assert_eq!(redactor.redact_text(line), line);
    }
}

#[test]
fn an_old_value_in_an_audit_record_is_removed_from_the_record_and_from_logs() {
    let changes = json!([
        { "key": "postgresql.parameters.archive_command", "from": "'push SECRET-old'", "to": "''" },
        { "key": "postgresql.parameters.work_mem", "from": "'4MB'", "to": "'8MB'" },
    ]);
    let items = [
        BundleItem::new("audit", ItemFormat::JsonLines, Ok(changes.to_string())),
        BundleItem::new("log", ItemFormat::Log, Ok("push: SECRET-old was refused".to_owned())),
    ];
    let redactor = Redactor::new(KnownSecrets::default(), &items).expect("few patterns");
    let [audit, log] = items.map(|item| redactor.redact_item(item).body.expect("collected"));
    assert!(
        !audit.contains("push") && audit.contains("archive_command\"") && audit.contains("8MB")
    );
    assert_eq!(log, "push: ${hidden} was refused\n");
}

#[test]
fn the_secrets_of_the_usual_configuration_files_are_found_even_if_other_files_are_given() {
    let directory = std::env::temp_dir().join(format!("regent-bundle-{}", std::process::id()));
    std::fs::create_dir_all(&directory).expect("a directory");
    for (name, text) in [
        ("agent.toml", "instance = 'a'\nhooks.role = ['/bin/vip', 'SECRET-usual']"),
        ("node.toml", "node_id = 1"),
        ("client.toml", "endpoints = []"),
        ("second.conf", "instance = 'b'\nhooks.role = ['/bin/vip', 'SECRET-given']"),
    ] {
        std::fs::write(directory.join(name), text).expect("written");
    }
    let given = ["second.conf", "./node.toml"].map(|name| directory.join(name));
    let mut host = HostCollection::default();
    host.add_config_files(&[&directory, &directory.join("absent")], &given, false);
    std::fs::remove_dir_all(&directory).expect("removed");

    let paths = Vec::from_iter(host.items.iter().map(|item| &item.path));
    assert_eq!(paths, ["config/second.conf", "config/node.toml", "config/agent.toml"]);
    let redacted = redactor(host.secrets).redact_text("SECRET-usual, SECRET-given");
    assert_eq!(redacted, "${hidden}, ${hidden}");
}

#[test]
fn large_logs_share_the_size_limit_and_keep_their_newest_lines() {
    const LIMIT: usize = 1 << 20;
    let lines = String::from_iter((0..200_000).flat_map(|it| [it.to_string(), "é\n".to_owned()]));
    let item = |path, format, text: &str| BundleItem::new(path, format, Ok(text.to_owned()));
    let items = vec![
        item("a.log", ItemFormat::Log, &lines),
        item("a.log", ItemFormat::Log, &lines),
        item("status.json", ItemFormat::Json, &lines),
        item("status.txt", ItemFormat::Text, "well\n"),
    ];
    let mut compressed = Vec::new();
    Bundle::within_limit(items, Vec::new(), LIMIT).write(&mut compressed, "b").expect("in memory");
    let mut bytes = Vec::new();
    flate2::read::GzDecoder::new(&compressed[..]).read_to_end(&mut bytes).expect("gzip");
    assert!(bytes.len() <= LIMIT, "{}", bytes.len());

    let (mut archive, mut files) = (tar::Archive::new(&bytes[..]), Vec::new());
    for entry in archive.entries().expect("tar") {
        let entry = entry.expect("an entry");
        let path = entry.path().expect("a path").display().to_string();
        files.push((path, std::io::read_to_string(entry).expect("text")));
    }
    let paths = Vec::from_iter(files.iter().map(|(path, _)| path));
    assert_eq!(paths, ["b/contents.txt", "b/a.log", "b/a.log.2", "b/status.txt"]);
    assert!(files[0].1.starts_with("1 collected, 2 truncated, 1 missing."), "{}", files[0].1);
    for (_, log) in &files[1..3] {
        assert!(log.len() > LIMIT / 4 && lines.ends_with(&format!("\n{log}")));
    }
}

#[test]
fn no_name_can_leave_the_directory_of_the_archive() {
    assert_eq!(path_component("a/../../b"), "a%2F..%2F..%2Fb");
    let names = ["/tmp/db1.tar.gz", "db2.tgz", "...tgz", "bundle"];
    let expected = ["db1", "db2", "regent-bundle", "regent-bundle"];
    assert_eq!(names.map(|it| directory_name(it.as_ref())), expected);
}
