//! Converts the coordinators' responses to the JSON that `-o json` prints. Field names are stable,
//! and include the unit where there is one.

use regent_core::spec::DeclarationValue;
use regent_rpc::convert::topology::policy_display_values;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

pub use super::ids::{epoch_json, locality_json};
use super::text;

/// Returns as JSON the stamp of a response, which identifies the coordinator and the state revision
/// that the response was read from.
pub fn response_stamp(stamp: &Option<v1::Stamp>) -> Value {
    stamp.as_ref().map_or(Value::Null, |stamp| {
        json!({
            "incarnation": stamp.incarnation,
            "incarnation_id": format!("{:016x}", stamp.incarnation_id),
            "revision": stamp.revision,
            "node": stamp.node,
            "age_ms": stamp.age_ms,
        })
    })
}

/// Returns the JSON key and value for the data that an election's leader has published. Data that
/// is not UTF-8 is hex-encoded under a different key, so that scripts cannot mistake it for text.
fn election_value_field(bytes: &[u8]) -> (&'static str, Value) {
    match std::str::from_utf8(bytes) {
        Ok(text) => ("value", Value::from(text)),
        Err(_) => ("value_hex", Value::from(text::hex(bytes))),
    }
}

/// Returns an election, with its lease holder and waiting candidates, as JSON.
pub fn election(election: &v1::Election) -> Value {
    let holder = election.holder.as_ref().map(|holder| {
        let (name, value) = election_value_field(&holder.value);
        json!({
            "session": holder.session,
            "owner": holder.owner,
            "label": holder.label,
            "epoch": epoch_json(&holder.epoch),
            name: value,
            "locality": locality_json(&holder.locality),
            "priority": holder.priority,
            "confirmed": holder.confirmed,
            "ttl_ms": holder.ttl_ms,
        })
    });
    let queue: Vec<Value> = election
        .queue
        .iter()
        .map(|candidate| {
            json!({
                "session": candidate.session,
                "owner": candidate.owner,
                "priority": candidate.priority,
                "locality": locality_json(&candidate.locality),
                "since": candidate.since,
            })
        })
        .collect();
    json!({
        "name": election.name,
        "epoch": epoch_json(&election.epoch),
        "holder": holder,
        "queue": queue,
        "preferred": locality_json(&election.preferred),
        "changed": election.changed,
    })
}

/// Returns a member of the coordinator cluster as JSON.
pub fn member(member: &v1::Member) -> Value {
    json!({
        "id": member.id,
        "address": member.address,
        "http_address": member.http_address,
        "locality": locality_json(&member.locality),
        "voter": member.voter,
        "leader": member.leader,
        "behind": member.behind,
        "label": member.label,
    })
}

/// Returns one coordinator's view of itself and the cluster as JSON.
pub fn coordinator_status(status: &v1::StatusResponse) -> Value {
    let node = status.node.clone().unwrap_or_default();
    let timing = status.timing.unwrap_or_default();
    json!({
        "stamp": response_stamp(&status.stamp),
        "cluster": status.cluster,
        "leader": status.leader,
        "leader_address": status.leader_address,
        "term": status.term,
        "feature_level": status.feature_level,
        "feature_level_held": status.feature_level_held,
        "state_hash": status.state_hash,
        "timing": {
            "heartbeat_ms": timing.heartbeat_ms,
            "election_min_ms": timing.election_min_ms,
            "election_max_ms": timing.election_max_ms,
            "commit_tick_ms": timing.commit_tick_ms,
            "round_ms": timing.round_ms,
            "dial_ms": timing.dial_ms,
        },
        "sessions": status.sessions,
        "elections": status.elections,
        "services": status.services,
        "quarantined": status.quarantined,
        "audit_records": status.audit_records,
        "least_ttl_ms": status.least_ttl_ms,
        "grants_held_ms": status.grants_held_ms,
        "members": status.members.iter().map(member).collect::<Vec<_>>(),
        "node": {
            "id": node.id,
            "version": node.version,
            "role": node.role,
            "last_log": node.last_log,
            "applied": node.applied,
            "snapshot": node.snapshot,
            "boot": node.boot,
            "storage_problem": node.storage_problem,
            "certificate_expires_in_ms": node.certificate_expires_in_ms,
            "ca_expires_in_ms": node.ca_expires_in_ms,
            "uptime_ms": node.uptime_ms,
            "clock_skew_ppm": node.clock_skew_ppm,
        },
    })
}

/// Returns a service's declaration and state as JSON.
pub fn service(service: &v1::Service) -> Value {
    let spec = service.spec.clone().unwrap_or_default();
    let instances: Vec<Value> = spec
        .instances
        .iter()
        .map(|instance| {
            json!({
                "name": instance.name,
                "locality": locality_json(&instance.locality),
                "address": instance.address,
                "priority": instance.priority,
            })
        })
        .collect();
    let partitions: Vec<Value> = service
        .partitions
        .iter()
        .map(|partition| {
            json!({
                "name": partition.name,
                "epoch": epoch_json(&partition.epoch),
                "owner": partition.owner,
                "changed": partition.changed,
            })
        })
        .collect();
    json!({
        "name": spec.name,
        "description": spec.description,
        "engine": text::kebab_case(spec.engine().as_str_name()),
        "topology": text::kebab_case(spec.topology().as_str_name()),
        "instances": instances,
        "partitions": partitions,
        "policy": policy(spec.policy.clone().unwrap_or_default()),
        "postgresql": service.settings.as_ref().map(settings),
        "work": service.work.as_ref().map(maintenance_task),
        "life": service.life,
        "created": service.created,
        "changed": service.changed,
        "quarantine": service.quarantine.as_ref().map(|q| json!({ "since": q.since, "why": q.why })),
    })
}

fn policy(policy: v1::Policy) -> Value {
    let mut all = json!({ "read_weights": policy.read_weights });
    for (key, value) in policy_display_values(policy) {
        *key.name.split('.').fold(&mut all, |table, name| &mut table[name]) = match value {
            Some(DeclarationValue::Number(number)) => number.into(),
            Some(DeclarationValue::Flag(flag)) => flag.into(),
            Some(DeclarationValue::Text(text)) => text.into(),
            Some(DeclarationValue::List(items)) => items.into(),
            None => Value::Null,
        };
    }
    all
}

fn parameters(parameters: &[v1::Parameter]) -> Value {
    parameters.iter().map(|it| (it.name.clone(), Value::from(it.value.clone()))).collect()
}

/// Returns a service's PostgreSQL settings as JSON.
fn settings(settings: &v1::PostgresSettings) -> Value {
    let instances = settings.instances.iter().map(|own| {
        json!({
            "name": own.instance,
            "parameters": parameters(&own.parameters),
            "never_sync": own.never_sync.then_some(true),
            "clone_source": own.clone_source.then_some(true),
        })
    });
    json!({
        "parameters": parameters(&settings.parameters),
        "access": settings.access.as_ref().map(|rules| &rules.lines),
        "ident": Some(&settings.ident).filter(|all| !all.is_empty()),
        "instances": instances.collect::<Vec<_>>(),
    })
}

/// Returns a maintenance task on a service's instances, such as a restart or a reload, as JSON.
pub fn maintenance_task(work: &v1::Work) -> Value {
    json!({
        "id": work.id,
        "kind": text::kebab_case(work.kind().as_str_name()),
        "instances": work.instances,
        "done": work.done,
        "by": work.by,
        "reason": work.reason,
        "at": text::timestamp(work.at_ms),
        "end": work.end,
        "waits_for": work.waits_for,
        "forced": work.forced,
    })
}

/// Returns a reason's code, fields and message as JSON. The code is `null` for free text that
/// Regent did not generate.
pub fn reason(reason: &v1::Reason) -> Value {
    let code = (!reason.code.is_empty()).then_some(&reason.code);
    json!({ "code": code, "fields": reason_fields(reason), "text": reason.text })
}

fn reason_fields(reason: &v1::Reason) -> serde_json::Map<String, Value> {
    reason.fields.iter().map(|field| (field.name.clone(), reason_field(field))).collect()
}

fn reason_field(field: &v1::ReasonField) -> Value {
    use v1::reason_field::Value as Wire;
    match &field.value {
        Some(Wire::Number(number)) => json!(number),
        Some(Wire::Reason(inner)) if inner.code.is_empty() => json!(inner.text),
        Some(Wire::Reason(inner)) => json!({ "code": inner.code, "fields": reason_fields(inner) }),
        Some(Wire::List(list)) => list.items.iter().map(reason_field).collect(),
        None => Value::Null,
    }
}

/// Returns an audit record as JSON.
pub fn audit_record(record: &v1::AuditRecord) -> Value {
    json!({
        "number": record.number,
        "revision": record.revision,
        "incarnation": record.incarnation,
        "at": text::timestamp(record.at_ms),
        "at_ms": record.at_ms,
        "who": record.who,
        "what": record.what,
        "resource": record.resource,
        "why": record.why,
        "outcome": record.outcome,
        "why_reason": record.why_reason.as_ref().map(reason),
        "outcome_reason": record.outcome_reason.as_ref().map(reason),
        "before": text::hex(&record.before),
        "hash": text::hex(&record.hash),
    })
}
