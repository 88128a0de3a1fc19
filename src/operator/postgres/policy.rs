//! Schema and parser of `spec.policy`, both generated from the table `POLICY_KEYS`. The field omits
//! `read_weights`, and also `follow`, which is derived from `spec.source`.

use regent_core::spec::{
    DeclarationValue, POLICY_KEYS, Policy, PolicyKey, PolicyKeyType, ReplicationMode,
};
use schemars::{Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

/// Returns the JSON schema of a policy key, or `None` if the key is a nested table.
fn schema_of(key: &PolicyKey) -> Option<Value> {
    Some(match key.kind {
        PolicyKeyType::Number(_) => json!({ "type": "integer", "format": "int64", "minimum": 0 }),
        PolicyKeyType::Small(_) => json!({ "type": "integer", "format": "int32", "minimum": 0 }),
        PolicyKeyType::Flag(_) => json!({ "type": "boolean" }),
        PolicyKeyType::Text(_) => json!({ "type": "string" }),
        PolicyKeyType::Word(_) => json!({ "type": "string", "enum": key.allowed_values() }),
        PolicyKeyType::List(..) => json!({ "type": "array", "items": { "type": "string" } }),
        PolicyKeyType::Weights | PolicyKeyType::Table | PolicyKeyType::Optional(..) => return None,
    })
}

fn keys() -> impl Iterator<Item = &'static PolicyKey> {
    POLICY_KEYS.iter().filter(|key| !key.name.starts_with("follow"))
}

pub fn schema(_: &mut SchemaGenerator) -> Schema {
    let mut properties = json!({});
    for key in keys() {
        let Some(schema) = schema_of(key) else { continue };
        match key.path() {
            ("", name) => properties[name] = schema,
            (table, name) => {
                properties[table]["type"] = "object".into();
                properties[table]["properties"][name] = schema;
            }
        }
    }
    properties["mode"]["default"] = ReplicationMode::Quorum.word().into();
    json_schema!({ "type": "object", "properties": properties })
}

fn key_value(value: &Value) -> Option<DeclarationValue> {
    match value {
        Value::Number(number) => number.as_u64().map(DeclarationValue::Number),
        Value::Bool(flag) => Some(DeclarationValue::Flag(*flag)),
        Value::String(text) => Some(DeclarationValue::Text(text.clone())),
        other => serde_json::from_value(other.clone()).ok().map(DeclarationValue::List),
    }
}

pub fn read(given: &Value) -> Result<Policy, String> {
    let mode = if given["mode"] == ReplicationMode::Lease.word() {
        ReplicationMode::Lease
    } else {
        ReplicationMode::Quorum
    };
    let mut policy = Policy::default_for(mode);
    for key in keys() {
        let value = key.name.split('.').fold(given, |table, name| &table[name]);
        if let (PolicyKeyType::Optional(_, add), Value::Object(_)) = (key.kind, value) {
            add(&mut policy);
        }
        let Some(schema) = schema_of(key).filter(|_| !value.is_null()) else { continue };
        key_value(value).and_then(|it| key.set_in_policy(&mut policy, it)).ok_or_else(|| {
            format!("spec.policy.{}: {value} is not valid; the value must match {schema}", key.name)
        })?;
    }
    Ok(policy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_field_gives_each_key_the_value_that_a_declaration_gives_it() {
        let file = include_str!("../../cli/testdata/policy/every-key.toml");
        let given: Value = toml::from_str(file).expect("TOML");
        let policy = read(&given).expect("good");
        assert!(policy.read_weights.0.is_empty(), "the resource has no weights");
        let keys = policy.key_names_and_values();
        let lines = file.lines().filter(|line| !line.starts_with("read_weights"));
        for (key, value) in lines.filter_map(|line| line.split_once(" = ")) {
            let (_, got) = keys.iter().find(|it| it.0 == key).expect(key);
            assert_eq!(got.to_string().replace('\'', ""), value.replace('"', ""), "{key}");
        }
    }

    #[test]
    fn each_number_of_the_table_is_read() {
        for key in POLICY_KEYS {
            let Some(DeclarationValue::Number(usual)) = key.default_value(ReplicationMode::Quorum)
            else {
                continue;
            };
            let given = key.name.rsplit('.').fold(json!(usual + 1), |it, name| json!({ name: it }));
            let keys = read(&given).expect(key.name).key_names_and_values();
            assert!(
                keys.contains(&(key.name, DeclarationValue::Number(usual + 1))),
                "{}",
                key.name
            );
        }
    }

    #[test]
    fn an_empty_table_has_its_defaults_and_a_value_must_fit_its_kind() {
        let policy = read(&json!({ "check": {}, "verify": {} })).expect("good");
        assert_eq!(policy.check.map(|it| it.timeout_ms), Some(5_000));
        assert_eq!(policy.verify.map(|it| it.effort.max_mib_s), Some(50));
        assert_eq!(read(&json!({ "check": 1 })), Ok(Policy::default_for(ReplicationMode::Quorum)));
        for (key, value, schema) in [
            ("tier", json!(1_u64 << 32), r#"{"format":"int32","minimum":0,"type":"integer"}"#),
            ("ttl_ms", json!("3s"), r#"{"format":"int64","minimum":0,"type":"integer"}"#),
            ("mode", json!("async"), r#"{"enum":["lease","quorum"],"type":"string"}"#),
            ("tags", json!([1]), r#"{"items":{"type":"string"},"type":"array"}"#),
        ] {
            let error =
                format!("spec.policy.{key}: {value} is not valid; the value must match {schema}");
            assert_eq!(read(&json!({ key: value })), Err(error));
        }
    }

    #[test]
    fn the_mode_chooses_the_defaults_and_a_wrong_value_is_named() {
        assert_eq!(
            read(&json!({ "mode": "lease" })),
            Ok(Policy::default_for(ReplicationMode::Lease))
        );
        let error = read(&json!({ "loss_bound": { "max_ms": -1 } })).expect_err("negative");
        assert!(error.starts_with("spec.policy.loss_bound.max_ms: -1"), "{error}");
    }
}
