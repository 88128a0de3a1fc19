//! The field `policy`. One table of keys gives both its schema and its reader, by the types of the
//! declaration.

use regent_core::spec::{
    Check, CoordinatorLoss, LoweredSync, Mode, OnRpo, OnViolation, Policy, Scope, Survive,
    SyncScope, TooFewSync, VerifyPolicy,
};
use regent_core::verify::Effort;
use schemars::{Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

trait Field {
    fn schema(&self) -> Value;
    /// `None`: the value does not fit the schema.
    fn set(&mut self, value: &Value) -> Option<()>;
}

macro_rules! plain_fields {
    ($($type:ty => $schema:tt),+ $(,)?) => {$(
        impl Field for $type {
            fn schema(&self) -> Value {
                json!($schema)
            }
            fn set(&mut self, value: &Value) -> Option<()> {
                serde_json::from_value(value.clone()).ok().map(|it| *self = it)
            }
        }
    )+};
}

macro_rules! word_fields {
    ($($type:ty),+) => {$(
        impl Field for $type {
            fn schema(&self) -> Value {
                json!({ "type": "string", "enum": Self::WORDS })
            }
            fn set(&mut self, value: &Value) -> Option<()> {
                value.as_str()?.parse().ok().map(|it| *self = it)
            }
        }
    )+};
}

plain_fields! {
    u64 => { "type": "integer", "format": "int64", "minimum": 0 },
    u32 => { "type": "integer", "format": "int32", "minimum": 0 },
    bool => { "type": "boolean" },
    String => { "type": "string" },
    Vec<String> => { "type": "array", "items": { "type": "string" } },
}
word_fields!(Mode, TooFewSync, LoweredSync, CoordinatorLoss, OnViolation);
word_fields!(Scope, Survive, SyncScope, OnRpo);

fn fields(policy: &mut Policy) -> Vec<(&'static str, &mut dyn Field)> {
    let mut all: Vec<(_, &mut dyn Field)> = vec![
        ("mode", &mut policy.mode),
        ("ttl_ms", &mut policy.ttl_ms),
        ("sync_standbys", &mut policy.sync_standbys),
        ("min_sync_standbys", &mut policy.min_sync_standbys),
        ("on_too_few_sync", &mut policy.on_too_few_sync),
        ("on_lowered_sync", &mut policy.on_lowered_sync),
        ("on_coordinator_loss", &mut policy.on_coordinator_loss),
        ("max_failover_scope", &mut policy.max_failover_scope),
        ("survive", &mut policy.survive),
        ("restart_grace_ms", &mut policy.restart_grace_ms),
        ("failover_cooldown_ms", &mut policy.failover_cooldown_ms),
        ("sync_scope", &mut policy.placement.sync_scope),
        ("primary_regions", &mut policy.placement.primary_regions),
        ("data_regions", &mut policy.placement.data_regions),
        ("rpo_ms", &mut policy.placement.rpo_ms),
        ("on_rpo", &mut policy.placement.on_rpo),
        ("hold_limit_ms", &mut policy.placement.hold_limit_ms),
        ("tier", &mut policy.placement.tier),
        ("tags", &mut policy.tags),
        ("detection.silent_host_ms", &mut policy.detection.silent_host_ms),
        ("detection.stalled_disk_ms", &mut policy.detection.stalled_disk_ms),
        ("detection.no_login_ms", &mut policy.detection.no_login_ms),
        ("loss_bound.max_bytes", &mut policy.loss_bound.max_bytes),
        ("loss_bound.max_ms", &mut policy.loss_bound.max_ms),
        ("loss_bound.on_violation", &mut policy.loss_bound.on_violation),
        ("approvals.needed", &mut policy.approvals.needed),
        ("approvals.approvers", &mut policy.approvals.approvers),
        ("approvals.two_person", &mut policy.approvals.two_person),
        ("approvals.expire_ms", &mut policy.approvals.expire_ms),
        ("await_routers.percent", &mut policy.await_routers.percent),
        ("await_routers.within_ms", &mut policy.await_routers.within_ms),
    ];
    if let Some(check) = policy.check.as_deref_mut() {
        all.push(("check.user", &mut check.user));
        all.push(("check.database", &mut check.database));
        all.push(("check.query", &mut check.query));
        all.push(("check.timeout_ms", &mut check.timeout_ms));
    }
    if let Some(verify) = &mut policy.verify {
        all.push(("verify.every_ms", &mut verify.every_ms));
        all.push(("verify.after_failover", &mut verify.after_failover));
        all.push(("verify.deep", &mut verify.effort.is_deep));
        all.push(("verify.max_mib_s", &mut verify.effort.max_mib_s));
    }
    all
}

/// The defaults of a mode, with the optional tables that `has` names.
fn defaults(mode: Mode, has: impl Fn(&str) -> bool) -> Policy {
    let [user, database, query] = Default::default();
    let check = Check { user, database, query, timeout_ms: Check::USUAL_TIMEOUT_MS };
    let effort = Effort { is_deep: false, max_mib_s: VerifyPolicy::USUAL_MIB_S };
    Policy {
        check: has("check").then(|| Box::new(check)),
        verify: has("verify").then_some(VerifyPolicy {
            every_ms: 0,
            after_failover: false,
            effort,
        }),
        ..Policy::default_for(mode)
    }
}

pub fn schema(_: &mut SchemaGenerator) -> Schema {
    let mut properties = json!({});
    for (key, field) in fields(&mut defaults(Mode::Quorum, |_| true)) {
        if let Some((table, key)) = key.split_once('.') {
            properties[table]["type"] = "object".into();
            properties[table]["properties"][key] = field.schema();
        } else {
            properties[key] = field.schema();
        }
    }
    properties["mode"]["default"] = Mode::Quorum.word().into();
    json_schema!({ "type": "object", "properties": properties })
}

pub fn read(given: &Value) -> Result<Policy, String> {
    let mode = if given["mode"] == Mode::Lease.word() { Mode::Lease } else { Mode::Quorum };
    let mut policy = defaults(mode, |table| given[table].is_object());
    for (key, field) in fields(&mut policy) {
        let value = key.split('.').fold(given, |table, key| &table[key]);
        if !value.is_null() && field.set(value).is_none() {
            return Err(format!("spec.policy.{key}: {value} does not fit; use {}", field.schema()));
        }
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
        let keys = policy.keys();
        let lines = file.lines().filter(|line| !line.starts_with("read_weights"));
        for (key, value) in lines.filter_map(|line| line.split_once(" = ")) {
            let (_, got) = keys.iter().find(|it| it.0 == key).expect(key);
            assert_eq!(got.to_string().replace('\'', ""), value.replace('"', ""), "{key}");
        }
    }

    #[test]
    fn an_empty_table_has_its_defaults_and_a_value_must_fit_its_kind() {
        let policy = read(&json!({ "check": {}, "verify": {} })).expect("good");
        assert_eq!(policy.check.map(|it| it.timeout_ms), Some(5_000));
        assert_eq!(policy.verify.map(|it| it.effort.max_mib_s), Some(50));
        assert_eq!(read(&json!({ "check": 1 })), Ok(Policy::default_for(Mode::Quorum)));
        for (key, value, schema) in [
            ("tier", json!(1_u64 << 32), r#"{"format":"int32","minimum":0,"type":"integer"}"#),
            ("ttl_ms", json!("3s"), r#"{"format":"int64","minimum":0,"type":"integer"}"#),
            ("mode", json!("async"), r#"{"enum":["lease","quorum"],"type":"string"}"#),
            ("tags", json!([1]), r#"{"items":{"type":"string"},"type":"array"}"#),
        ] {
            let error = format!("spec.policy.{key}: {value} does not fit; use {schema}");
            assert_eq!(read(&json!({ key: value })), Err(error));
        }
    }

    #[test]
    fn the_mode_chooses_the_defaults_and_a_wrong_value_is_named() {
        assert_eq!(read(&json!({ "mode": "lease" })), Ok(Policy::default_for(Mode::Lease)));
        let error = read(&json!({ "loss_bound": { "max_ms": -1 } })).expect_err("negative");
        assert!(error.starts_with("spec.policy.loss_bound.max_ms: -1"), "{error}");
    }
}
