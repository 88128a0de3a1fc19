//! Whether the coordinators keep a majority through one more failure, and room on their disks. These
//! checks need no leader.

use super::{ClusterRisk, FailureDomain, FindingSeverity};
use crate::decide::voters::Voter;
use crate::id::NodeId;

/// A history without a retention is a finding from this size on: a tenth of a small node's disk.
const LARGE_AUDIT_LOG_BYTES: u64 = 1 << 30;
/// A smaller history is not the reason why a disk is short of space.
const SMALL_AUDIT_LOG_BYTES: u64 = 64 << 20;

/// A node's store of audit records. It grows on all nodes at once, so their disks fill together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuditLogUsage {
    /// Its size on disk.
    pub bytes: u64,
    /// The free space of that disk, if it is known.
    pub free_bytes: Option<u64>,
    /// The node's retention, if it has one.
    pub keep_records: Option<u64>,
}

/// The finding about a history that is large and has no limit, or is larger than the free space.
pub fn examine_audit_log(node: NodeId, size: AuditLogUsage) -> Option<ClusterRisk> {
    let is_unbounded = size.keep_records.is_none() && size.bytes >= LARGE_AUDIT_LOG_BYTES;
    let is_tight = size.bytes >= SMALL_AUDIT_LOG_BYTES
        && size.free_bytes.is_some_and(|free| free < size.bytes);
    (is_unbounded || is_tight).then_some(ClusterRisk::HistoryLarge(node, size))
}

/// The findings about the number and the places of the voters.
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
            // A cluster in one zone or region is a choice. A service that needs more has its own finding.
            let is_chosen = !matches!(domain, FailureDomain::Host(_))
                && voters.iter().all(|it| domain.contains(&it.locality));
            let severity = if is_chosen { FindingSeverity::Note } else { FindingSeverity::Warning };
            found.push(ClusterRisk::NodesTogether(domain, severity));
        }
    }
    found
}
