//! Checks that the coordinators would keep their majority after one more failure, and that the
//! audit log is not filling their disks. These checks work without a Raft leader.

use super::{ClusterRisk, FailureDomain, FindingSeverity};
use crate::decide::voters::Voter;
use crate::id::NodeId;

/// Size from which an audit log without a retention limit is reported. It is a tenth of a small
/// coordinator's disk.
const LARGE_AUDIT_LOG_BYTES: u64 = 1 << 30;
/// An audit log below this size is not blamed for a lack of disk space.
const SMALL_AUDIT_LOG_BYTES: u64 = 64 << 20;

/// Disk usage of one coordinator's audit log. The audit log grows on all coordinators at once, so
/// their disks fill up together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditLogUsage {
    /// Size of the audit log on disk.
    pub bytes: u64,
    /// Free space on the disk that stores the audit log, if known.
    pub free_bytes: Option<u64>,
    /// The coordinator's `audit.keep_records` setting, or `None` if retention is unlimited.
    pub keep_records: Option<u64>,
}

/// Returns a finding if the audit log is large and has no retention limit, or is larger than the
/// remaining free space.
pub fn examine_audit_log(node: NodeId, size: AuditLogUsage) -> Option<ClusterRisk> {
    let is_unbounded = size.keep_records.is_none() && size.bytes >= LARGE_AUDIT_LOG_BYTES;
    let is_tight = size.bytes >= SMALL_AUDIT_LOG_BYTES
        && size.free_bytes.is_some_and(|free| free < size.bytes);
    (is_unbounded || is_tight).then_some(ClusterRisk::HistoryLarge(node, size))
}

/// Returns the findings about how many voting coordinators are up, and how they are spread over
/// hosts, zones and regions.
pub fn examine_voters(voters: &[Voter]) -> Vec<ClusterRisk> {
    let (up, down): (Vec<_>, Vec<_>) = voters.iter().partition(|it| it.is_current);
    let (up_count, voter_count) = (up.len(), voters.len());
    let is_majority = |count: usize| 2 * count > voter_count;
    let mut found: Vec<_> = down.iter().map(|it| ClusterRisk::NodeDown(it.node)).collect();
    if !voters.iter().any(|it| it.is_leader) || !is_majority(up_count) {
        found.push(ClusterRisk::NoLeader { up_count, voter_count });
    } else if !is_majority(up_count - 1) {
        found.push(ClusterRisk::NoSpareNode { up_count, voter_count });
    } else {
        let domains =
            FailureDomain::from_localities(&Vec::from_iter(voters.iter().map(|it| &it.locality)));
        let left =
            |domain: &FailureDomain| up.iter().filter(|it| !domain.contains(&it.locality)).count();
        if let Some(domain) = domains.into_iter().find(|it| !is_majority(left(it))) {
            // A cluster that is entirely in one zone or region is deliberate. A service that needs
            // more gets its own finding.
            let is_chosen = !matches!(domain, FailureDomain::Host(_))
                && voters.iter().all(|it| domain.contains(&it.locality));
            let severity = if is_chosen { FindingSeverity::Note } else { FindingSeverity::Warning };
            found.push(ClusterRisk::NodesTogether(domain, severity));
        }
    }
    found
}
