//! Compares two service declarations field by field.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

/// Fields that are excluded from the comparison because they are runtime state, not part of the
/// declaration.
const IGNORED_FIELDS: [&str; 6] =
    ["life", "created", "changed", "quarantine", "work", "partitions"];

/// A field that differs between two declarations. An empty value means that the field is absent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldDifference {
    /// The field's path in the declaration file.
    pub field: String,
    /// The value before.
    pub from: String,
    /// The value after.
    pub to: String,
}

impl FieldDifference {
    pub fn to_json(&self) -> Value {
        json!({ "field": self.field, "from": self.from, "to": self.to })
    }

    /// Formats the difference as one line, prefixed with `+` (added), `-` (removed) or `~`
    /// (changed).
    pub fn to_line(&self) -> String {
        let Self { field, from, to } = self;
        match (from.is_empty(), to.is_empty()) {
            (true, _) => format!("+ {field} = {to}"),
            (_, true) => format!("- {field} = {from}"),
            _ => format!("~ {field}: {from} -> {to}"),
        }
    }
}

/// Compares two services in the JSON form produced by `super::json::service`.
pub fn compare_services(from: &Value, to: &Value) -> Vec<FieldDifference> {
    let (from, to) = (declared_fields(from), declared_fields(to));
    let names: BTreeSet<&String> = from.keys().chain(to.keys()).collect();
    let value = |all: &BTreeMap<String, String>, name: &String| all.get(name).cloned();
    let one = |name: &String| FieldDifference {
        field: name.clone(),
        from: value(&from, name).unwrap_or_default(),
        to: value(&to, name).unwrap_or_default(),
    };
    names.into_iter().map(one).filter(|it| it.from != it.to).collect()
}

fn declared_fields(service: &Value) -> BTreeMap<String, String> {
    let mut found = BTreeMap::new();
    for (key, value) in service.as_object().into_iter().flatten() {
        if !IGNORED_FIELDS.contains(&key.as_str()) {
            flatten(key, value, &mut found);
        }
    }
    found
}

fn flatten(path: &str, value: &Value, found: &mut BTreeMap<String, String>) {
    match value {
        Value::Null => {}
        Value::Object(map) => {
            for (key, value) in map {
                flatten(&format!("{path}.{key}"), value, found);
            }
        }
        // An empty access list rejects all clients, while a missing list leaves the rules to each
        // host, so the two must differ.
        Value::Array(items) if items.is_empty() && path == "postgresql.access" => {
            found.insert(path.to_owned(), "[]".to_owned());
        }
        Value::Array(items) => {
            for (at, item) in items.iter().enumerate() {
                // Key instances by name, so that reordering them is not a difference.
                let place = match item["name"].as_str() {
                    Some(name) => format!("{path}.{name}"),
                    None => format!("{path}[{at}]"),
                };
                flatten(&place, item, found);
            }
        }
        Value::String(text) if text.is_empty() => {}
        other => drop(found.insert(path.to_owned(), other.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_shown_by_its_field_and_not_by_its_place() {
        let from = json!({ "name": "s", "changed": 3, "policy": { "ttl_ms": 1 },
            "instances": [{ "name": "a", "priority": 1 }, { "name": "b", "priority": 1 }] });
        let to = json!({ "name": "s", "changed": 9, "policy": { "ttl_ms": 2 },
            "instances": [{ "name": "b", "priority": 1 }],
            "postgresql": { "parameters": { "work_mem": "4MB" } } });
        let lines: Vec<_> =
            compare_services(&from, &to).iter().map(FieldDifference::to_line).collect();
        let expected = [
            "- instances.a.name = \"a\"",
            "- instances.a.priority = 1",
            "~ policy.ttl_ms: 1 -> 2",
            "+ postgresql.parameters.work_mem = \"4MB\"",
        ];
        assert_eq!(lines, expected);
        assert_eq!(compare_services(&to, &to), []);
        let [from, to] =
            [Value::Null, json!([])].map(|it| json!({ "postgresql": { "access": it } }));
        assert_eq!(compare_services(&from, &to)[0].to_line(), "+ postgresql.access = []");
    }
}
