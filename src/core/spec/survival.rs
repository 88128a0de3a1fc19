//! Checks that a declared service survives the loss of any one instance, zone or region, as its
//! policy requires (survival goal rule, D12).
//!
//! The check uses only the declared localities, not what is currently running, so a service that
//! passes can still be weakened by earlier failures.

use std::collections::BTreeSet;

use super::validate::ValidationErrors;
use super::{
    FailoverScope, OnTooFewSyncStandbys, ReplicationMode, ServiceSpec, SurvivalTarget,
    SyncStandbyScope,
};
use crate::id::InstanceName;
use crate::limits::MAX_INSTANCES;
use crate::reason;

impl ServiceSpec {
    /// Checks the survival goal (D12), and that a promotable instance remains after each loss.
    pub(super) fn check_survival(&self, problems: &mut ValidationErrors) {
        let Some(areas) = self.failure_domains(problems) else { return };
        let scope_reaches = match self.policy.survive {
            SurvivalTarget::Instance => true,
            SurvivalTarget::Zone => self.policy.max_failover_scope != FailoverScope::Zone,
            SurvivalTarget::Region => self.policy.max_failover_scope == FailoverScope::Any,
        };
        if !scope_reaches {
            problems.add(
                "policy.max_failover_scope",
                reason!(
                    scope_too_narrow,
                    scope = self.policy.max_failover_scope,
                    survive = self.policy.survive
                ),
                reason!(fix_widen_scope),
            );
        }
        if self.policy.survive != SurvivalTarget::Instance {
            let outside_of = |lost: &str| {
                self.instances
                    .iter()
                    .zip(&areas)
                    .any(|(instance, area)| self.can_be_primary(instance) && area.as_str() != lost)
            };
            for lost in areas.iter().collect::<BTreeSet<_>>() {
                if !outside_of(lost) {
                    problems.add(
                        "policy.survive",
                        reason!(no_candidate_left, lost),
                        reason!(fix_candidate_elsewhere),
                    );
                }
            }
        }
        if self.policy.mode == ReplicationMode::Quorum {
            self.check_quorum_survival(&areas, problems);
        }
    }

    /// Warns about each zone or region whose loss would leave a primary without enough synchronous
    /// standbys. Commits would block but no write would be lost, so the declaration is accepted.
    pub(super) fn warn_of_survival(&self, warnings: &mut ValidationErrors) {
        let policy = &self.policy;
        let may_block = policy.mode == ReplicationMode::Quorum
            && policy.on_too_few_sync == OnTooFewSyncStandbys::Block;
        // A service with two instances gets a separate warning.
        let is_judged = (3..=MAX_INSTANCES).contains(&self.instances.len());
        if !may_block || !is_judged || policy.survive == SurvivalTarget::Instance {
            return;
        }
        let Some(areas) = self.failure_domains(&mut ValidationErrors::default()) else { return };
        for lost in areas.iter().collect::<BTreeSet<_>>() {
            let placed = self.instances.iter().zip(&areas);
            let left: Vec<_> = placed.filter(|(_, at)| *at != lost).map(|(one, _)| one).collect();
            let blocks = |primary: &InstanceName| {
                let peers = self.sync_candidates(primary).filter(|one| left.contains(one));
                !self.has_enough_sync_standbys(
                    policy,
                    primary,
                    &peers.map(|one| one.name.clone()).collect(),
                )
            };
            let Some(primary) =
                left.iter().find(|one| self.can_be_primary(one) && blocks(&one.name))
            else {
                continue;
            };
            warnings.add(
                "policy.survive",
                reason!(commits_would_block, lost, primary = primary.name),
                reason!(fix_other_area, survive = policy.survive),
            );
        }
    }

    /// Returns each instance's failure domain (instance, zone or region, depending on the survival
    /// goal). Returns `None` if an instance lacks the required locality.
    fn failure_domains(&self, problems: &mut ValidationErrors) -> Option<Vec<String>> {
        let mut complete = true;
        let mut areas = Vec::with_capacity(self.instances.len());
        for (at, instance) in self.instances.iter().enumerate() {
            let locality = &instance.locality;
            let (part, missing, area) = match self.policy.survive {
                SurvivalTarget::Instance => ("", false, format!("instance {}", instance.name)),
                SurvivalTarget::Zone => (
                    "zone",
                    locality.zone.is_empty(),
                    format!("zone {}/{}", locality.region, locality.zone),
                ),
                SurvivalTarget::Region => {
                    ("region", locality.region.is_empty(), format!("region {}", locality.region))
                }
            };
            if missing {
                complete = false;
                problems.add(
                    format!("instances[{at}].locality.{part}"),
                    reason!(locality_needed, survive = self.policy.survive),
                    reason!(fix_name_locality, part),
                );
            }
            areas.push(area);
        }
        complete.then_some(areas)
    }

    /// Checks every combination of primary and lost failure domain. If the primary is lost too,
    /// enough synchronous standbys must remain to fence it and to have every commit. Otherwise
    /// enough must remain to keep acknowledging commits.
    fn check_quorum_survival(&self, areas: &[String], problems: &mut ValidationErrors) {
        let (k, k_min) = (self.policy.sync_standbys, self.policy.min_sync_standbys);
        if k == 0 || k as usize > self.max_sync_candidates() || k_min == 0 || k_min > k {
            return; // Said already, by the field that is wrong.
        }
        // If only the primary's region acknowledges commits, the goal applies only in the primary's
        // preferred region.
        let scope = self.policy.placement.sync_scope;
        let home = self.home_region().filter(|_| scope == SyncStandbyScope::Region);
        let mut said = BTreeSet::new();
        for (primary, area) in self.instances.iter().zip(areas) {
            if !self.can_be_primary(primary)
                || home.is_some_and(|home| *home != primary.locality.region)
            {
                continue;
            }
            let peers: BTreeSet<_> =
                self.sync_candidates(&primary.name).map(|one| one.name.clone()).collect();
            if peers.is_empty() && self.policy.survive == SurvivalTarget::Instance {
                continue; // It is alone in its region, of which people are warned.
            }
            let members = peers.len();
            let (k, k_min) = self.required_acks(&self.policy, &primary.name, &peers);
            let (k, k_min) = (k as usize, k_min as usize);
            for lost in areas {
                let outside = self
                    .instances
                    .iter()
                    .zip(areas)
                    .filter(|(other, at)| peers.contains(&other.name) && *at != lost)
                    .count();
                let with_primary = lost == area;
                let need = if with_primary { members - k + 1 } else { k_min };
                // If no other instance remains, nothing could acknowledge commits. That is only a
                // warning, because a service with two instances is a reasonable choice.
                let alone = !with_primary && outside == 0;
                if outside >= need || alone || !said.insert((lost, need)) {
                    continue;
                }
                let what = if with_primary {
                    reason!(too_few_to_prove, lost, primary = primary.name, have = outside, need)
                } else {
                    reason!(
                        too_few_to_acknowledge,
                        lost,
                        primary = primary.name,
                        have = outside,
                        need
                    )
                };
                problems.add(
                    "policy.survive",
                    what,
                    if with_primary
                        && home.is_some()
                        && self.policy.survive == SurvivalTarget::Region
                    {
                        reason!(fix_any_scope)
                    } else if with_primary {
                        reason!(fix_raise_sync_standbys)
                    } else {
                        reason!(fix_lower_min_sync)
                    },
                );
            }
        }
    }
}
