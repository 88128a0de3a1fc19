//! Renders the cluster status as text, as JSON, and as the single line that `--check` prints.

use std::collections::{BTreeMap, BTreeSet};

use regent_rpc::convert::string_enums::{ProblemSeverity, WriteAvailability};
use regent_rpc::pb::v1;
use serde_json::Value;

use super::gather::ClusterStatus;
use super::{archives, leaderless, nodes};
use crate::command::windows;
use crate::error::CliError;
use crate::render::{health, role};

/// Maximum number of findings in the line that `--check` prints.
const MAX_FINDINGS: usize = 3;

pub fn as_json(status: &ClusterStatus) -> Value {
    let mut whole = nodes::as_json(&status.newest_view, &status.views);
    whole["roles"] = status.roles.iter().map(role::role_json).collect();
    whole["windows"] = windows::as_json(&status.windows);
    whole["restorable"] = archives::as_json(&restorable(status));
    whole["last_known"] = leaderless::as_json(&status.last_known);
    whole["health"] =
        status.health.as_ref().map_or(Value::Null, |all| all.iter().map(health::as_json).collect());
    whole
}

pub fn as_text(status: &ClusterStatus) -> String {
    let services = match status.health.as_deref() {
        Ok([]) => "No database service to show.\n".to_owned(),
        Ok([one]) if status.service.is_some() => health::service(one),
        Ok(all) => health::overview(all),
        Err(_) if status.newest_view.leader == 0 => leaderless::as_text(&status.last_known),
        Err(error) => format!("Writes are UNKNOWN: {}\n", one_line_summary(error)),
    };
    let restorable = restorable(status);
    let warnings: String = warnings(status).iter().map(|it| format!("warning: {it}\n")).collect();
    let parts = [
        Some(services),
        (!status.roles.is_empty()).then(|| role::roles_table(&status.roles).to_string()),
        (!restorable.is_empty())
            .then(|| archives::restorable_ranges_table(&restorable).to_string()),
        (!status.windows.is_empty()).then(|| windows::table(&status.windows).to_string()),
        Some(format!(
            "{}\n{}{}{warnings}",
            coordinators_summary(status),
            super::versions::mismatch_line(status),
            super::versions::level_hold_line(status)
        )),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("\n")
}

/// Returns the worst severity and a summary of its causes. If a service was specified, coordinator
/// problems other than a missing Raft leader are ignored.
pub fn overall_severity(status: &ClusterStatus) -> (&str, String) {
    let all = match &status.health {
        Ok(all) => all,
        Err(error) if status.newest_view.leader == 0 => {
            return ("critical", one_line_summary(error));
        }
        Err(error) => return ("unknown", one_line_summary(error)),
    };
    let mut findings = Vec::new();
    for it in all.iter().filter(|it| it.severity() != Some(ProblemSeverity::Ok)) {
        let worst = it.problems.iter().find(|problem| problem.severity == it.severity);
        let fact = worst.map(health::problem_text).unwrap_or_default();
        findings
            .push((it.severity.as_str(), format!("{} (writes {}): {fact}", it.service, it.writes)));
    }
    if status.service.is_none() {
        findings.extend(
            warnings(status).into_iter().map(|it| ("warning", format!("coordinators: {it}"))),
        );
    }
    findings.sort_by_key(|(severity, _)| health::severity_rank(severity));
    let Some(&(worst, _)) = findings.first() else {
        let following =
            all.iter().filter(|it| it.writes() == Some(WriteAvailability::Follows)).count();
        let writable = format!("{} services take writes", all.len() - following);
        return match (&all[..], following) {
            ([one], _) => ("ok", health::headline(one)),
            (_, 0) => ("ok", format!("{writable}.")),
            _ => ("ok", format!("{writable}, and {following} replicate from an external primary.")),
        };
    };
    let more = findings.len().saturating_sub(MAX_FINDINGS);
    let shown = findings.into_iter().take(MAX_FINDINGS).map(|(_, line)| line);
    (worst, shown.chain((more > 0).then(|| format!("{more} more"))).collect::<Vec<_>>().join("; "))
}

pub fn one_line_summary(error: &CliError) -> String {
    error.causes.first().map_or_else(|| error.what.clone(), |why| format!("{}: {why}", error.what))
}

fn restorable(status: &ClusterStatus) -> BTreeMap<&String, &v1::Restorable> {
    let answers = status.views.iter().filter_map(|view| view.answer.as_ref().ok());
    let all = answers.flat_map(|it| &it.restorable);
    all.filter(|(name, _)| status.service.as_ref().is_none_or(|one| one == *name)).collect()
}

/// Returns the coordinator warnings. Instance conditions are omitted if service health is
/// available, because the health summaries already show them.
pub fn warnings(status: &ClusterStatus) -> Vec<String> {
    nodes::warnings(&status.newest_view, &status.views, status.health.is_err())
}

pub fn coordinators_summary(status: &ClusterStatus) -> String {
    let voters: Vec<_> = status.newest_view.members.iter().filter(|it| it.voter).collect();
    let (up, down): (Vec<&v1::Member>, Vec<_>) =
        voters.iter().partition(|it| status.views.iter().any(|view| view.is_from(it.id)));
    let regions = |of: &[&v1::Member]| -> BTreeSet<String> {
        of.iter().filter_map(|it| Some(it.locality.as_ref()?.region.clone())).collect()
    };
    let unreachable_regions = match Vec::from_iter(&regions(&down) - &regions(&up)).join(" or ") {
        names if names.is_empty() => names,
        names => format!(" (none in {names})"),
    };
    let majority = voters.len() / 2 + 1;
    let outlook = match status.newest_view.leader {
        0 => format!("To elect a leader, {majority} must be able to reach each other."),
        _ if up.len() == majority => "If one more fails, no failover is possible.".to_owned(),
        leader => format!("The leader is coordinator {leader}."),
    };
    format!("Coordinators: {} of {} answer{unreachable_regions}. {outlook}", up.len(), voters.len())
}
