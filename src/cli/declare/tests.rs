//! Compares each representation of a policy with the golden files in `testdata/policy`, and checks
//! the template and the reference that are generated from the table of policy keys. `UPDATE=1`
//! rewrites all these files.

use std::fmt::Write as _;

use regent_core::spec::{
    DeclarationValue, POLICY_KEYS, Policy, PolicyKey, PolicyKeyType, ReplicationMode,
    ServiceDeclaration,
};
use regent_rpc::convert::topology::{policy_from_proto, policy_to_proto};
use regent_rpc::pb::v1;
use serde_json::json;
use toml::de::DeTable;

use super::reader::TomlReader;
use super::{Declaration, TEMPLATE, service, writer};
use crate::render::json;

/// No value is the default of quorum mode, and no two numbers are equal.
const EVERY_KEY: &str = include_str!("../testdata/policy/every-key.toml");
const TABLES: &[&str] =
    &["detection", "check", "verify", "loss_bound", "approvals", "await_routers", "read_weights"];

fn path(file: &str) -> String {
    format!("{}/{file}", env!("CARGO_MANIFEST_DIR"))
}

fn is_current(file: &str, text: &str) {
    if std::env::var_os("UPDATE").is_some() {
        std::fs::write(path(file), text).expect(file);
    }
    assert_eq!(text, std::fs::read_to_string(path(file)).expect(file), "{file}: run `make fix`");
}

/// Reads the lines of `[policy]` without the core's validation, in quorum mode unless they name a mode.
fn read(lines: &str) -> Result<Declaration, Vec<String>> {
    let has_mode = lines.lines().any(|line| line.starts_with("mode ="));
    let mode = if has_mode { "" } else { "mode = 'quorum'" };
    read_file(&format!("name = 'orders'\n[policy]\n{mode}\n{lines}"))
}

fn read_file(text: &str) -> Result<Declaration, Vec<String>> {
    let mut reader = TomlReader::new(text);
    let declared = service::read(&mut reader, DeTable::parse(text).expect(text).get_ref());
    declared.filter(|_| reader.has_no_problems()).ok_or_else(|| reader.format_problems("file"))
}

fn as_json(policy: v1::Policy) -> serde_json::Value {
    let spec = v1::ServiceSpec { policy: Some(policy), ..Default::default() };
    json::service(&v1::Service { spec: Some(spec), ..Default::default() })["policy"].take()
}

#[test]
fn a_policy_keeps_its_toml_its_message_and_its_json() {
    let mut text = String::new();
    for (case, lines) in [
        ("quorum mode", ""),
        ("lease mode", "mode = 'lease'"),
        ("empty tables", "check = {}\nverify = {}\napprovals = {}"),
        ("every key", EVERY_KEY),
    ] {
        let declared = read(lines).expect(case);
        let (policy, file) = (&declared.spec.policy, writer::service(&declared));
        let message = policy_to_proto(policy);
        assert_eq!(&read_file(&file).expect(case).spec.policy, policy);
        assert_eq!(&policy_from_proto(&message).expect(case), policy);
        let json = as_json(message.clone());
        let _ = writeln!(text, "==== {case}\n{policy:?}\n\n{message:?}\n\n{json}\n\n{file}");
    }
    is_current("testdata/policy/forms.txt", &text);
}

#[test]
fn a_changed_key_keeps_its_guard_and_its_feature_level() {
    fn declared(it: &Declaration) -> ServiceDeclaration<'_> {
        ServiceDeclaration { spec: &it.spec, settings: &it.settings }
    }
    let (usual, mut text) = (read("").expect("good"), String::new());
    for lines in EVERY_KEY.lines().chain([EVERY_KEY]) {
        let other = read(lines).expect(lines);
        let case = if lines == EVERY_KEY { "every key" } else { lines };
        let _ = writeln!(text, "==== {case}: level {}", other.spec.policy.required_feature_level());
        for (way, old, new) in [("set", &usual, &other), ("unset", &other, &usual)] {
            let changes = declared(old).changes_to(declared(new));
            let mark = |is_guarded| if is_guarded { " (guarded)" } else { "" };
            let keys: Vec<_> =
                changes.iter().map(|it| it.key.clone() + mark(it.is_guarded)).collect();
            let _ = writeln!(text, "{way}: {}", keys.join(", "));
            let (old, new): (&Policy, &Policy) = (&old.spec.policy, &new.spec.policy);
            for key in old.keys_weakened_by(new) {
                let (from, to) = (old.value_of(key), new.value_of(key));
                let _ = writeln!(text, "  weaker {key}: {from:?} -> {to:?}");
            }
        }
    }
    is_current("testdata/policy/changes.txt", &text);
}

#[test]
fn a_wrong_file_keeps_its_messages() {
    let mut cases = vec!["zzzzzzzzzzzz = 1".to_owned(), "'check.user' = 'app'".to_owned()];
    for (key, _) in EVERY_KEY.lines().filter_map(|line| line.split_once(" = ")) {
        cases.extend(["'zzzzzz'", "5000000000", "[1]"].map(|value| format!("{key} = {value}")));
    }
    for table in TABLES {
        cases.extend([format!("{table} = 1"), format!("{table}.'zzzzzz zzzzz' = 1")]);
    }
    let others =
        ["mode = 'leas'\ntier = -1", "user = 1", "check = { query = 1, usr = 2, user = 3 }"];
    cases.extend(others.map(str::to_owned));
    let files = ["name = 'a'", "name = 'a'\npolicy = 1", "name = 'a'\n[policy]\nttl_ms = ''"];
    let results = cases.iter().map(|it| read(it)).chain(files.map(read_file));
    let problems: Vec<_> = results.filter_map(Result::err).flatten().collect();
    is_current("testdata/policy/problems.txt", &(problems.join("\n") + "\n"));
}

/// Another release leaves fields out, or sends a choice that this one does not have.
#[test]
fn a_sparse_or_wrong_message_keeps_its_defaults_its_refusal_and_its_json() {
    fn placement(it: &mut v1::Policy) -> &mut v1::Placement {
        it.placement.get_or_insert_default()
    }
    type Change = fn(&mut v1::Policy);
    let cases: [(&str, Change); 18] = [
        ("quorum mode", |_| ()),
        ("lease mode", |it| it.mode = v1::policy::Mode::Lease.into()),
        ("empty tables", |it| (it.check, it.verify) = (Some(<_>::default()), Some(<_>::default()))),
        ("no mode", |it| it.mode = 0),
        ("no ttl", |it| it.ttl_ms = None),
        ("mode", |it| it.mode = 3),
        ("on_too_few_sync", |it| it.on_too_few_sync = 3),
        ("on_lowered_sync", |it| it.on_lowered_sync = -1),
        ("on_coordinator_loss", |it| it.on_coordinator_loss = i32::MIN),
        ("max_failover_scope", |it| it.max_failover_scope = 4),
        ("survive", |it| it.survive = 4),
        ("loss_on_violation", |it| it.loss_on_violation = 4),
        ("sync_scope", |it| placement(it).sync_scope = 4),
        ("on_rpo", |it| placement(it).on_rpo = 3),
        ("primary_regions", |it| placement(it).primary_regions = vec![String::new(); 65]),
        ("data_regions", |it| placement(it).data_regions = vec![String::new(); 65]),
        ("many weights", |it| it.read_weights = (0..65).map(|n| (format!("p{n}"), 1)).collect()),
        ("a weight's name", |it| it.read_weights = [("p 1".to_owned(), 1)].into()),
    ];
    let mut text = String::new();
    for (at, (case, change)) in cases.into_iter().enumerate() {
        let mode = v1::policy::Mode::Quorum.into();
        let mut message = v1::Policy { mode, ttl_ms: Some(7_000), ..Default::default() };
        change(&mut message);
        let _ = writeln!(text, "==== {case}\n{:?}", policy_from_proto(&message));
        if at < 6 {
            let _ = writeln!(text, "{}", as_json(message));
        }
    }
    is_current("testdata/policy/messages.txt", &text);
}

#[test]
fn each_key_of_the_table_survives_the_file_and_the_message_and_shows_in_json() {
    for key in POLICY_KEYS {
        let value = match key.default_value(ReplicationMode::Quorum) {
            Some(DeclarationValue::Number(number)) => json!(number + 1),
            Some(DeclarationValue::Flag(flag)) => json!(!flag),
            Some(DeclarationValue::List(_)) => json!(["other"]),
            Some(DeclarationValue::Text(text)) => {
                json!(key.allowed_values().iter().find(|it| **it != text).unwrap_or(&"other"))
            }
            None => continue,
        };
        let declared = read(&format!("{} = {value}", key.name)).expect(key.name);
        let (policy, file) = (&declared.spec.policy, writer::service(&declared));
        assert!(file.contains(&format!("\n{} = {value}\n", key.name)), "{file}");
        assert_eq!(&read_file(&file).expect(key.name).spec.policy, policy);
        assert_eq!(&policy_from_proto(&policy_to_proto(policy)).expect(key.name), policy);
        let pointer = format!("/{}", key.name.replace('.', "/"));
        assert_eq!(as_json(policy_to_proto(policy)).pointer(&pointer), Some(&value));
    }
}

/// The conversion counts the words of a choice from 1. Each enum of the proto must do the same.
#[test]
fn the_proto_numbers_each_choice_in_the_order_of_its_words() {
    let proto =
        std::fs::read_to_string(path("../../proto/regent/v1/topology.proto")).expect("proto");
    for key in POLICY_KEYS.iter().filter(|key| !key.allowed_values().is_empty()) {
        let field = format!("{} = ", key.path().1);
        let is_it = |line: &&str| line.contains(&field) && !line.contains("//");
        let name = proto.lines().find(is_it).and_then(|it| it.split_whitespace().next());
        let values = proto.split(&format!("enum {} {{", name.expect(key.name))).nth(1);
        let values = values.and_then(|it| it.split('}').next()).expect(key.name);
        for (number, word) in (1..).zip(key.allowed_values()) {
            let value = format!("{} = {number};", word.to_uppercase().replace('-', "_"));
            assert!(values.contains(&value), "{}: {value}", key.name);
        }
    }
}

fn is_table(key: &PolicyKey) -> bool {
    matches!(key.kind, PolicyKeyType::Table | PolicyKeyType::Optional(..))
}

fn usual_toml(key: &PolicyKey, mode: ReplicationMode) -> String {
    key.default_value(mode).map_or_else(String::new, |it| it.to_string().replace('\'', "\""))
}

/// Replaces the part of a file from the first `from` up to the next `to`.
fn has_part(file: &str, from: &str, to: &str, part: &str) {
    let text = std::fs::read_to_string(path(file)).expect(file);
    let (before, rest) = text.split_at(text.find(from).expect(from));
    is_current(file, &format!("{before}{part}{}", &rest[rest.find(to).expect(to)..]));
}

#[test]
fn the_template_has_the_keys_of_the_table() {
    let mut tables: Vec<_> = POLICY_KEYS.chunk_by(|_, next| !is_table(next)).collect();
    // The template keeps its own order of tables, and gets a new one at the end.
    let place = |key: &PolicyKey| TEMPLATE.find(&format!("\n[policy.{}]", key.name));
    let hidden = |key: &PolicyKey| TEMPLATE.find(&format!("\n# [policy.{}] ", key.name));
    tables[1..].sort_by_key(|keys| place(&keys[0]).or(hidden(&keys[0])).unwrap_or(usize::MAX));
    let mut text = String::new();
    for keys in tables {
        let mark = if matches!(keys[0].kind, PolicyKeyType::Optional(..)) { "# " } else { "" };
        for key in keys {
            let line = match key.example {
                _ if is_table(key) => format!("{mark}[policy.{}]", key.name),
                "" => {
                    format!("{mark}{} = {}", key.path().1, usual_toml(key, ReplicationMode::Quorum))
                }
                example => format!("{mark}{} = {example}", key.path().1),
            };
            let _ = match key.comment {
                "" => writeln!(text, "{line}"),
                comment => writeln!(text, "{line:31} # {comment}"),
            };
        }
        text.push('\n');
    }
    has_part("declare/template.toml", "\nmode = ", "[postgresql]", &format!("\n{text}"));
}

#[test]
fn the_reference_has_the_keys_of_the_table() {
    let mut text = String::new();
    for key in POLICY_KEYS {
        let PolicyKey { name, meaning, .. } = key;
        if is_table(key) {
            let _ = writeln!(text, "| **`policy.{name}`** | optional | | **{meaning}** |");
            continue;
        }
        let usual = |mode| match key.default_value(mode) {
            Some(DeclarationValue::Number(number)) => number.to_string(),
            _ => format!("`{}`", usual_toml(key, mode)),
        };
        let default =
            match (key.default, usual(ReplicationMode::Quorum), usual(ReplicationMode::Lease)) {
                ("", quorum, lease) if quorum == lease => quorum,
                ("", quorum, lease) => format!("{quorum}; lease mode: {lease}"),
                (text, ..) => text.to_owned(),
            };
        let words: Vec<_> = key.allowed_values().iter().map(|word| format!("`{word:?}`")).collect();
        let allowed = if key.allowed.is_empty() { &words.join(", ") } else { key.allowed };
        let row = format!("| `policy.{name}` | {default} | {allowed} | {meaning} |");
        let _ = writeln!(text, "{}", row.replace("|  |", "| |"));
    }
    has_part("../../docs/config.md", "| `policy.mode` |", "\nIn lease mode:", &text);
}
