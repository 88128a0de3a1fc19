//! Whether the coordinators keep a majority through one more failure. This check needs no leader.

use super::{ClusterRisk, Domain, Severity};
use crate::decide::voters::Voter;

/// The findings about the number and the places of the voters.
pub fn examine_voters(voters: &[Voter]) -> Vec<ClusterRisk> {
    let (up, down): (Vec<_>, Vec<_>) = voters.iter().partition(|it| it.is_current);
    let (up_count, voter_count) = (up.len(), voters.len());
    let is_majority = |count: usize| 2 * count > voter_count;
    let mut found: Vec<_> = down.iter().map(|it| ClusterRisk::NodeDown(it.node)).collect();
    if !voters.iter().any(|it| it.leads) || !is_majority(up_count) {
        found.push(ClusterRisk::NoLeader { up_count, voter_count });
    } else if !is_majority(up_count - 1) {
        found.push(ClusterRisk::NoSpareNode { up_count, voter_count });
    } else {
        let domains = Domain::around(&Vec::from_iter(voters.iter().map(|it| &it.place)));
        let left = |domain: &Domain| up.iter().filter(|it| !domain.holds(&it.place)).count();
        if let Some(domain) = domains.into_iter().find(|it| !is_majority(left(it))) {
            // A cluster in one zone or region is a choice. A service that needs more has its own finding.
            let is_chosen = !matches!(domain, Domain::Host(_))
                && voters.iter().all(|it| domain.holds(&it.place));
            let severity = if is_chosen { Severity::Note } else { Severity::Warning };
            found.push(ClusterRisk::NodesTogether(domain, severity));
        }
    }
    found
}
