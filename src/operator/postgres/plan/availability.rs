//! Decides which pods must run, and how many standbys must remain available during evictions.

use regent_core::spec::OnTooFewSyncStandbys;
use regent_rpc::convert::string_enums::InstanceState::Runs;
use regent_rpc::convert::string_enums::ServerRunState;

use crate::postgres::facts::ReportedServiceState;
use crate::postgres::record::{InstanceRecord, RetireReason};

/// True if the member's pod must run. An instance retired by a scale-down runs again if the primary
/// fails while the instance may still be a synchronous standby, because it may have the last
/// commits.
pub fn pod_must_run(member: &InstanceRecord, nodes: &ReportedServiceState) -> bool {
    let role = &nodes.role;
    let has_primary = nodes
        .health
        .instances
        .iter()
        .any(|it| it.name == role.holder && it.state() == Some(Runs(ServerRunState::Primary)));
    let counts = !role.covered || role.set.iter().any(|it| it.members.contains(&member.name));
    let is_needed = role.holder == member.name || !has_primary && counts;
    member.retired.is_none_or(|cause| cause == RetireReason::Surplus && is_needed)
}

/// Returns the number of standbys that evictions must leave running. That is all replicating
/// standbys while the coordinators consider it unsafe to stop one of them.
pub fn min_available_standbys(nodes: &ReportedServiceState) -> usize {
    let standbys = || nodes.health.instances.iter().filter(|it| it.replicates);
    let is_refused = standbys().any(|it| nodes.stop_blocker(&it.name).is_some());
    standbys_required_by_policy(nodes).max(if is_refused { standbys().count() } else { 0 })
}

/// Returns the number of running standbys that the policy requires. The PodDisruptionBudget
/// enforces this minimum even while the operator is down.
pub fn standbys_required_by_policy(nodes: &ReportedServiceState) -> usize {
    let Some(spec) = nodes.spec() else { return 1 };
    let policy = &spec.policy;
    let least = if policy.on_too_few_sync == OnTooFewSyncStandbys::Block {
        policy.min_sync_standbys
    } else {
        0
    };
    let all_but_one = spec.instances.len().saturating_sub(2);
    (policy.sync_standbys.max(1) as usize).min(all_but_one).max(least as usize)
}
