//! Builds the hint that tells the operator how to proceed after a restore or an upgrade was
//! aborted.

use regent_rpc::convert::string_enums::InstanceState;
use regent_rpc::method;
use regent_rpc::pb::v1::service_health::Instance;
use regent_rpc::pb::v1::{ListHealthRequest, ServiceHealth};

use crate::connect::ClusterClient;

/// Returns the hint for an aborted restore or upgrade. Every instance must take part in one, so the
/// hint explains what to do about agents that are not reporting.
pub(super) async fn hint_after_abort(cluster: &ClusterClient, service: &str) -> String {
    let request = ListHealthRequest { service: service.to_owned(), after: String::new() };
    // The abort is the error to report, so a failed call only makes the hint less specific.
    let answer = cluster.call("list the instances", method::LIST_HEALTH, &request).await;
    let health = answer.into_iter().flat_map(|it| it.services).find(|it| it.service == service);
    hint(&health.unwrap_or_default())
}

fn hint(health: &ServiceHealth) -> String {
    let silent = health.instances.iter().filter(|it| it.state() == Some(InstanceState::Silent));
    let remedies: Vec<_> = silent.map(|it| silent_instance_advice(health, it)).collect();
    if remedies.is_empty() {
        return "fix the cause, and run the command again".to_owned();
    }
    format!(
        "every instance must take part, but an agent is not reporting. {} Then run the command \
        again",
        remedies.join(" ")
    )
}

fn silent_instance_advice(health: &ServiceHealth, silent: &Instance) -> String {
    let (service, name) = (&health.service, &silent.name);
    // Regent refuses to remove a synchronous standby that commits still depend on.
    let has_substitute = health.instances.iter().any(|it| it.sync && it.replicates);
    let if_lost = if *name == health.primary {
        "fail over first, because it is the primary".to_owned()
    } else if silent.sync && !has_substitute {
        format!(
            "run `regent instances replace {service} {name} --reason TEXT --yes`, and start its \
             agent on a new host"
        )
    } else {
        format!("run `regent instances remove {service} {name} --yes`")
    };
    format!("Start the agent of {name}. If its host will not return, {if_lost}.")
}
