//! Fetches and interprets the response of the `Explain` RPC, which is the Raft leader's detailed
//! view of one service. Several commands use it to check whether the primary accepts writes.

use std::time::Duration;

use regent_rpc::convert::string_enums::WriteAvailability;
use regent_rpc::method;
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use crate::connect::ClusterClient;
use crate::error::CliResult;
use crate::render::{health, json, role};

/// Calls the `Explain` RPC for `service`.
///
/// # Errors
/// Fails if no coordinator responds or the service does not exist.
pub async fn fetch(cluster: &ClusterClient, service: &str) -> CliResult<v1::ExplainResponse> {
    let request = v1::ExplainRequest { service: service.to_owned() };
    let what = format!("explain {service:?}");
    cluster.call(&what, method::EXPLAIN, &request).await
}

/// Returns true if a test commit on the primary succeeded less than `within` ago and the service is
/// not reported as unwritable. Routing clients to the primary is not enough evidence, because
/// commits can still block on a standby or on a hard RPO.
pub(super) fn has_recent_commit(answer: &v1::ExplainResponse, within: Duration) -> bool {
    let Some(role) = answer.role.as_ref().filter(|it| it.holder_live && it.routes_open) else {
        return false;
    };
    let primary = answer.instances.iter().find(|it| it.instance == role.holder);
    let age_ms = primary.and_then(|it| {
        let fact = it.fact.as_ref()?;
        let commit = fact.observation.as_ref()?.canary.filter(|it| it.returned == Some(true))?;
        Some(commit.age_ms.saturating_add(fact.age_ms))
    });
    // The oldest releases send no health summary.
    age_ms.is_some_and(|ms| u128::from(ms) < within.as_millis())
        && answer.health.as_ref().is_none_or(|it| it.writes() == Some(WriteAvailability::Ok))
}

/// Returns a message that explains why `has_recent_commit` is false.
pub(super) fn no_commit_reason(answer: &v1::ExplainResponse) -> String {
    let down = answer.health.as_ref().filter(|it| it.writes() != Some(WriteAvailability::Ok));
    match down.and_then(|it| it.problems.first()) {
        Some(cause) => health::problem_text(cause),
        None => "no test commit has succeeded since this command began".to_owned(),
    }
}

/// Converts the `Explain` response to the JSON output format.
pub fn as_json(answer: &v1::ExplainResponse) -> Value {
    let report = answer
        .report
        .iter()
        .map(|line| json!({ "at_ms": line.at_ms, "acted": line.acted, "text": line.text }));
    json!({
        "stamp": json::response_stamp(&answer.stamp),
        "life": answer.life,
        "health": answer.health.as_ref().map(health::as_json),
        "role": answer.role.as_ref().map(role::role_json),
        "operation": answer.operation.as_ref().map(role::operation_json),
        "said": answer.said.as_ref().map(role::last_lease_renewal_json),
        "instances": answer.instances.iter().map(role::instance_json).collect::<Vec<_>>(),
        "report": report.collect::<Vec<_>>(),
    })
}
