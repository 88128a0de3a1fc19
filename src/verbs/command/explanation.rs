//! Asks the leader for its explanation of a service.

use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::connect::Cluster;
use crate::error::Outcome;
use crate::render::{health, json, role};

/// Asks the leader.
///
/// # Errors
/// No node answered, or there is no such service.
pub async fn ask(cluster: &Cluster, service: &str) -> Outcome<v1::ExplainResponse> {
    let request = v1::ExplainRequest { service: service.to_owned() };
    let what = format!("explain {service:?}");
    cluster.call(&what, method::EXPLAIN, &request).await
}

/// The whole answer for programs.
pub fn as_json(answer: &v1::ExplainResponse) -> Value {
    let report = answer
        .report
        .iter()
        .map(|line| json!({ "at_ms": line.at_ms, "acted": line.acted, "text": line.text }));
    json!({
        "stamp": json::stamp(&answer.stamp),
        "life": answer.life,
        "health": answer.health.as_ref().map(health::as_json),
        "role": answer.role.as_ref().map(role::role),
        "operation": answer.operation.as_ref().map(role::operation),
        "said": answer.said.as_ref().map(role::said),
        "instances": answer.instances.iter().map(role::instance).collect::<Vec<_>>(),
        "report": report.collect::<Vec<_>>(),
    })
}
