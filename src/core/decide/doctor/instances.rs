//! Reports instances that could not be checked because their agent or disk measurement is missing,
//! instances that lack the disk space for a new clone, and agents whose lease is outdated.

use super::DoctorFinding;
use super::finding::InstanceFinding;
use crate::agent::clone_space::{CloneDiskUsage, CloneFit, check_clone_fit};
use crate::decide::health::ServiceHealth;
use crate::decide::roles::LeaderView;
use crate::decide::summary::{InstanceState, InstanceSummary, ServiceSummary, free_bytes};
use crate::role::condition::ConditionKind;
use crate::spec::{ReplicationMode, ServiceSpec};

pub(super) fn examine(view: &LeaderView<'_>, summary: &ServiceSummary) -> Vec<DoctorFinding> {
    let unchecked = |one: &InstanceSummary| {
        let fact = view
            .facts
            .latest_report(&summary.service, &one.name)
            .filter(|_| one.state != InstanceState::Silent);
        let finding = match fact.map(|it| &it.observation) {
            None => InstanceFinding::Silent,
            Some(seen)
                if free_bytes(seen).is_some()
                    || seen.condition(ConditionKind::DiskFull).is_some() =>
            {
                return None;
            }
            Some(_) => InstanceFinding::DiskUnchecked,
        };
        Some(DoctorFinding::Instance(one.name.clone(), finding))
    };
    summary
        .instances
        .iter()
        .filter_map(unchecked)
        .chain(examine_clone_space(view, summary))
        .collect()
}

/// Reports each agent whose session is shorter than the policy's lease. An agent reads `ttl_ms` only
/// when it connects, so after a change its primary could still be killed in a pause that the new
/// timeouts are meant to tolerate. In lease mode a longer session is reported too, because a
/// failover has to wait until it has expired, and can lose more than the policy allows.
pub(super) fn examine_leases(view: &LeaderView<'_>, spec: &ServiceSpec) -> Vec<DoctorFinding> {
    let policy_ms = spec.policy.ttl_ms;
    let rows = view.state.roles().get(&spec.name).into_iter().flat_map(|role| &role.instances);
    rows.filter_map(|(name, row)| {
        let session_ms = view.state.sessions().get(&row.session)?.ttl_ms;
        let finding = InstanceFinding::LeaseOutdated { session_ms, policy_ms };
        let is_outdated = match spec.policy.mode {
            ReplicationMode::Quorum => session_ms < policy_ms,
            ReplicationMode::Lease => session_ms != policy_ms,
        };
        is_outdated.then(|| DoctorFinding::Instance(name.clone(), finding))
    })
    .collect()
}

/// Reports each instance that lacks the disk space for a new clone next to its data. The primary is
/// included, because it may need a clone after the next failover.
fn examine_clone_space(view: &LeaderView<'_>, summary: &ServiceSummary) -> Vec<DoctorFinding> {
    let Ok(health) = ServiceHealth::of(view, &summary.service) else { return Vec::new() };
    let one = |it: &InstanceSummary| {
        let seen = health
            .fresh_report(&it.name)
            .filter(|it| it.disk_free_bytes > 0 && summary.instances.len() > 1)?;
        let needed_bytes = health.fresh_report(health.primary)?.gauges.data_bytes?;
        let disk = CloneDiskUsage {
            needed_bytes,
            free_bytes: seen.disk_free_bytes,
            old_copy_bytes: seen.gauges.data_bytes?,
        };
        let space = check_clone_fit(disk, summary.instances.len() - 1, false);
        (space != CloneFit::ForBoth).then(|| {
            DoctorFinding::Instance(it.name.clone(), InstanceFinding::CloneLacksSpace(space))
        })
    };
    summary.instances.iter().filter_map(one).collect()
}
