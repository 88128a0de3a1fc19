//! Shows which versions of Regent the coordinators, agents and fencers run.

use std::collections::BTreeMap;

use regent_rpc::pb::v1::service_health::Instance;

use super::gather::ClusterStatus;
use crate::render::table::TextTable;

fn instances(status: &ClusterStatus) -> impl Iterator<Item = (&str, &Instance)> {
    let services = status.health.iter().flatten();
    services.flat_map(|one| one.instances.iter().map(|it| (one.service.as_str(), it)))
}

fn version_label(version: &str) -> &str {
    if version.is_empty() { "before 0.3.0" } else { version }
}

/// Returns a table of the agent and fencer versions of each instance, or an empty string if the
/// Raft leader knows no agent version.
pub fn table(status: &ClusterStatus) -> String {
    if instances(status).all(|(_, it)| it.agent_version.is_none()) {
        return String::new();
    }
    let mut table = TextTable::new(["service", "instance", "agent", "fencer"]).fit_to_screen();
    for (service, it) in instances(status) {
        let [agent, fencer] = [&it.agent_version, &it.fencer_version]
            .map(|it| it.as_deref().map_or("unknown", version_label));
        table.row([service, &it.name, agent, fencer].map(str::to_owned));
    }
    format!("\n{table}")
}

/// Returns a line about an operator's hold on the feature level, or an empty string without one.
pub fn level_hold_line(status: &ClusterStatus) -> String {
    if !status.newest_view.feature_level_held {
        return String::new();
    }
    format!(
        "The feature level is held at {}. To complete the upgrade: regent members feature-level \
         --raise\n",
        status.newest_view.feature_level
    )
}

/// Returns a line that counts the processes of each version, or an empty string if all run the same
/// version.
pub fn mismatch_line(status: &ClusterStatus) -> String {
    let nodes = status.views.iter().filter_map(|it| it.answer.as_ref().ok()?.node.as_ref());
    let of_instances = instances(status)
        .flat_map(|(_, it)| [("agent", &it.agent_version), ("fencer", &it.fencer_version)])
        .filter_map(|(kind, version)| Some((kind, version_label(version.as_deref()?))));
    let mut counts = BTreeMap::<&str, BTreeMap<&str, usize>>::new();
    for (kind, version) in nodes.map(|it| ("coordinator", it.version.as_str())).chain(of_instances)
    {
        *counts.entry(version).or_default().entry(kind).or_default() += 1;
    }
    if counts.len() < 2 {
        return String::new();
    }
    let parts = counts.iter().map(|(version, kinds)| {
        let one = |(kind, count): (_, &usize)| {
            format!("{count} {kind}{}", if *count == 1 { "" } else { "s" })
        };
        format!("{version} ({})", Vec::from_iter(kinds.iter().map(one)).join(", "))
    });
    format!("Versions differ: {}. See --nodes.\n", Vec::from_iter(parts).join(", "))
}
