//! Renders each coordinator's own status side by side, including a row for each unreachable
//! coordinator.

use regent_rpc::convert::string_enums::NodeRole;
use regent_rpc::convert::warnings::{WarningKind, warnings_from_proto};
use regent_rpc::pb::v1;
use serde_json::{Value, json};

use super::gather::CoordinatorStatusReply;
use crate::duration;
use crate::render::table::TextTable;
use crate::render::{json, text};

/// Remaining certificate validity below which the CLI warns, for coordinators that do not issue
/// this warning themselves.
const CERTIFICATE_WARNING_MS: u64 = 14 * 86_400_000;

pub fn as_json(best: &v1::StatusResponse, views: &[CoordinatorStatusReply]) -> Value {
    let nodes: Vec<Value> = views
        .iter()
        .map(|view| match &view.answer {
            Ok(status) => {
                let mut value = json::coordinator_status(status)["node"].clone();
                value["endpoint"] = json!(view.endpoint);
                value["leader"] = json!(status.leader);
                value["term"] = json!(status.term);
                value["state_hash"] = json!(status.state_hash);
                value
            }
            Err(error) => json!({ "endpoint": view.endpoint, "unreachable": error.causes }),
        })
        .collect();
    let mut whole = json::coordinator_status(best);
    whole["nodes"] = json!(nodes);
    whole["warnings"] = json!(warnings(best, views, true));
    whole
}

pub fn as_text(best: &v1::StatusResponse, views: &[CoordinatorStatusReply]) -> String {
    let stamp = best.stamp.unwrap_or_default();
    let mut head = TextTable::pairs();
    head.pair("cluster", &best.cluster);
    head.pair("incarnation", format!("{}-{:016x}", stamp.incarnation, stamp.incarnation_id));
    head.pair(
        "leader",
        match best.leader {
            0 => "none".to_owned(),
            leader => {
                format!("coordinator {leader} at {} (term {})", best.leader_address, best.term)
            }
        },
    );
    let held = if best.feature_level_held { " (held)" } else { "" };
    head.pair("feature level", format!("{}{held}", best.feature_level));
    head.pair("revision", format!("{} (hash {})", stamp.revision, best.state_hash));
    head.pair(
        "contains",
        format!(
            "{} services, {} sessions, {} elections, {} audit records",
            best.services, best.sessions, best.elections, best.audit_records
        ),
    );
    head.pair("smallest ttl", duration::format_rounded(best.least_ttl_ms));
    let mut table = TextTable::new([
        "id",
        "endpoint",
        "role",
        "zone",
        "applied",
        "log",
        "up",
        "certificate",
        "version",
    ])
    .fit_to_screen();
    for view in views {
        match &view.answer {
            Ok(status) => {
                let node = status.node.clone().unwrap_or_default();
                let member = best.members.iter().find(|member| member.id == node.id);
                table.row([
                    node.id.to_string(),
                    view.endpoint.clone(),
                    node.role,
                    member.map(|member| text::locality(&member.locality)).unwrap_or_default(),
                    node.applied.to_string(),
                    node.last_log.to_string(),
                    duration::format_rounded(node.uptime_ms),
                    duration::format_rounded(node.certificate_expires_in_ms),
                    node.version,
                ]);
            }
            Err(_) => table.row([
                "?".into(),
                view.endpoint.clone(),
                "unreachable".into(),
                String::new(),
                String::new(),
                String::new(),
                String::new(),
                String::new(),
                String::new(),
            ]),
        }
    }
    let warnings = warnings(best, views, true);
    let warned: String = warnings.iter().map(|text| format!("warning: {text}\n")).collect();
    format!("{head}\n{table}{}{warned}", if warnings.is_empty() { "" } else { "\n" })
}

/// Returns the warnings about the coordinators that need an operator's attention.
pub fn warnings(
    best: &v1::StatusResponse,
    views: &[CoordinatorStatusReply],
    with_conditions: bool,
) -> Vec<String> {
    let mut warnings = Vec::new();
    for view in views {
        match &view.answer {
            Ok(status) => {
                let node = status.node.clone().unwrap_or_default();
                let id = node.id;
                if !node.storage_problem.is_empty() {
                    warnings.push(format!("coordinator {id}: storage: {}", node.storage_problem));
                }
                for (kind, warning) in warnings_from_proto(&node) {
                    if with_conditions || kind != WarningKind::Condition {
                        warnings.push(format!("coordinator {id}: {warning}"));
                    }
                }
                if node.role() == NodeRole::Removed {
                    warnings
                        .push(format!("coordinator {id} was removed from the cluster: stop it"));
                }
                if node.role() == NodeRole::Quarantined {
                    warnings.push(format!(
                        "coordinator {id} is quarantined, because its data directory has reverted \
                         to an older state: remove it and add it again under a new id"
                    ));
                }
                for (what, left) in [
                    ("certificate", node.certificate_expires_in_ms),
                    ("certificate authority", node.ca_expires_in_ms),
                ] {
                    if left < CERTIFICATE_WARNING_MS && !node.warns_of_expiry {
                        let left = duration::format_rounded(left);
                        warnings.push(format!("coordinator {id}: its {what} expires in {left}"));
                    }
                }
                if node.clock_skew_ppm > regent_core::limits::CLOCK_DRIFT_ALARM_PPM {
                    warnings.push(format!(
                        "coordinator {id}: its clock drifts by {} ppm relative to another \
                         coordinator's",
                        node.clock_skew_ppm
                    ));
                }
            }
            Err(error) => {
                let why = error.causes.first().cloned().unwrap_or_default();
                warnings.push(format!("no answer from {why}"));
            }
        }
    }
    if best.grants_held_ms > 0 {
        let ttl = duration::format_rounded(best.grants_held_ms);
        warnings.push(format!(
            "the coordinators were restored or recovered, and grant no lease until all earlier \
             leases have expired, which takes up to {ttl}"
        ));
    }
    if best.quarantined > 0 {
        warnings.push(format!(
            "{} services are quarantined: see `regent services list`",
            best.quarantined
        ));
    }
    for member in &best.members {
        if !member.voter {
            let id = member.id;
            warnings.push(format!(
                "coordinator {id} does not vote yet: run `regent members make-voter {id}`"
            ));
        }
    }
    warnings
}
