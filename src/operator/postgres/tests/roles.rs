//! Tests which attributes of a role the catalog file lets the agent change.

use super::super::resource::catalog::build_catalog_file;
use super::*;

/// Applies a spec with one entry in `roles`, and returns that entry of the catalog file.
fn apply(record: &mut ServiceRecord, has_source: bool, mut role: Value) -> (String, Value) {
    role["name"] = "app".into();
    let source = has_source.then(|| json!({ "backup": { "of": "old" } }));
    let spec = spec(json!({ "roles": [role], "source": source }));
    record.record_managed_attributes(&spec);
    let file = build_catalog_file(&spec, record.managed_attributes.as_ref(), &[].into(), "");
    let flags: Vec<String> =
        serde_json::from_value(file["roles"][0]["flags"].clone()).expect("a list");
    (flags.join(" "), file["roles"][0]["connection_limit"].clone())
}

#[test]
fn in_a_new_database_an_omitted_attribute_is_reset() {
    let mut record = ServiceRecord::new("db", &spec(json!({})), "regent:1");
    assert_eq!(apply(&mut record, false, json!({})), ("login".to_owned(), json!(-1)));
    record.is_started = true;
    assert_eq!(apply(&mut record, true, json!({})).0, "login", "a late source is ignored");
}

#[test]
fn in_data_from_a_source_only_an_attribute_that_was_listed_is_ever_changed() {
    let mut record = ServiceRecord::new("db", &spec(json!({})), "regent:1");
    let kept = "login keep-login keep-superuser keep-createdb keep-createrole keep-replication";
    let untouched = (format!("{kept} keep-bypassrls"), Value::Null);
    assert_eq!(apply(&mut record, true, json!({})), untouched);
    record.is_started = true;
    assert_eq!(apply(&mut record, false, json!({})), untouched, "source may be removed");
    let listed = json!({ "bypassrls": true, "connectionLimit": 5 });
    assert_eq!(apply(&mut record, false, listed), (format!("{kept} bypassrls"), json!(5)));
    assert_eq!(apply(&mut record, false, json!({})), (kept.to_owned(), json!(-1)));
}

#[test]
fn data_from_a_source_of_an_earlier_release_protects_the_roles_that_are_listed_later() {
    let mut record = ServiceRecord::new("db", &spec(json!({})), "regent:1");
    (record.is_started, record.target.pod.awaits_source) = (true, true);
    let mut unlisted = record.clone();
    assert_eq!(apply(&mut record, true, json!({})), ("login".to_owned(), json!(-1)));
    unlisted.record_managed_attributes(&spec(json!({})));
    assert!(apply(&mut unlisted, true, json!({})).0.contains("keep-bypassrls"));
}
