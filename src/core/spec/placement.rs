//! A service's placement across regions: where its instances and its primary may be, which standbys
//! acknowledge commits, and the RPO.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::validate::ValidationErrors;
use super::{InstanceSpec, Policy, ReplicationMode, ServiceSpec};
use crate::id::InstanceName;
use crate::limits::{MAX_INSTANCES, MAX_NAME_BYTES, MAX_TTL_MS};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::state::version::{DISASTER_RECOVERY_LEVEL, REGIONS_LEVEL};

/// A hard RPO must exceed the lease TTL by this much, because commits succeed only while a whole
/// lease fits within the RPO (recovery point deadline rule, H7).
pub const RPO_BEYOND_TTL_MS: u64 = 2_000;
/// The minimum hard RPO. Writes are blocked about 2 s before the RPO is reached, so a shorter RPO
/// would block on every hiccup.
const MIN_HARD_RPO_MS: u64 = 5_000;

/// The multi-region settings of a service. The defaults treat all regions alike, as releases
/// without these keys did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Placement {
    /// Which standbys may acknowledge commits.
    #[n(0)]
    pub sync_scope: SyncStandbyScope,
    /// How long a primary may continue in failsafe mode after its last lease renewal, in
    /// milliseconds. 0 means no limit.
    #[n(1)]
    pub hold_limit_ms: u64,
    /// How far another region may lag behind the primary, in milliseconds. 0 means no limit.
    #[n(2)]
    pub rpo_ms: u64,
    /// What happens when a region lags by more than `rpo_ms`.
    #[n(3)]
    pub on_rpo: OnRpoExceeded,
    /// The regions where the primary may run, in order of preference. Empty means anywhere.
    #[n(4)]
    pub primary_regions: Vec<String>,
    /// The regions where instances may be. Empty means anywhere.
    #[n(5)]
    pub data_regions: Vec<String>,
    /// How important the service is; 0 is the most important.
    #[n(6)]
    pub tier: u32,
}

/// Which standbys may acknowledge a commit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SyncStandbyScope {
    /// Any standbys, wherever they are.
    #[default]
    #[n(0)]
    Everywhere,
    /// Standbys in the region of the primary.
    #[n(1)]
    Region,
    /// Enough standbys that at least one of them is in another region.
    #[n(2)]
    Regions,
}

/// What happens when another region lags by more than `rpo_ms`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OnRpoExceeded {
    /// The lag is only reported.
    #[default]
    #[n(0)]
    Alarm,
    /// Commits wait, which makes the RPO a hard limit (recovery point deadline rule, H7).
    #[n(1)]
    Block,
}

impl Default for Placement {
    fn default() -> Self {
        Self {
            sync_scope: SyncStandbyScope::Everywhere,
            hold_limit_ms: 0,
            rpo_ms: 0,
            on_rpo: OnRpoExceeded::Alarm,
            primary_regions: Vec::new(),
            data_regions: Vec::new(),
            tier: Self::DEFAULT_TIER,
        }
    }
}

impl Placement {
    pub const DEFAULT_TIER: u32 = 1;

    /// Returns the RPO if the primary enforces it by blocking commits, and `None` otherwise.
    pub fn hard_rpo_ms(&self) -> Option<u64> {
        (self.on_rpo == OnRpoExceeded::Block).then_some(self.rpo_ms)
    }

    /// Returns a region's position in the order of preference for the primary, or `None` if the
    /// primary may not run there.
    pub fn region_rank(&self, region: &str) -> Option<usize> {
        if self.primary_regions.is_empty() {
            return Some(0);
        }
        self.primary_regions.iter().position(|name| name == region)
    }

    /// Returns the name of the first region list that `other` extends, with the added regions.
    pub fn region_list_widened_by<'o>(
        &self,
        other: &'o Self,
    ) -> Option<(&'static str, Vec<&'o str>)> {
        let lists = [
            ("primary_regions", &self.primary_regions, &other.primary_regions),
            ("data_regions", &self.data_regions, &other.data_regions),
        ];
        lists.into_iter().filter(|(_, was, _)| !was.is_empty()).find_map(|(name, was, now)| {
            let more: Vec<&str> =
                now.iter().filter(|it| !was.contains(it)).map(String::as_str).collect();
            (now.is_empty() || !more.is_empty()).then_some((name, more))
        })
    }
}

impl ServiceSpec {
    /// The declaration of an instance.
    pub fn instance(&self, name: &InstanceName) -> Option<&InstanceSpec> {
        self.instances.iter().find(|one| one.name == *name)
    }

    /// True if the instance's priority and region allow it to be primary.
    pub fn can_be_primary(&self, one: &InstanceSpec) -> bool {
        one.is_promotable() && self.policy.placement.region_rank(&one.locality.region).is_some()
    }

    /// Returns the instances other than `holder` that may become primary.
    pub fn promotion_candidates<'s>(
        &'s self,
        holder: &'s InstanceName,
    ) -> impl Iterator<Item = &'s InstanceName> {
        let may_lead = self.instances.iter().filter(|one| self.can_be_primary(one));
        may_lead.map(|one| &one.name).filter(move |name| *name != holder)
    }

    /// Returns the instances in other regions that may become primary. A hard RPO applies to these
    /// instances.
    pub fn remote_promotion_candidates<'s>(
        &'s self,
        holder: &'s InstanceName,
    ) -> impl Iterator<Item = &'s InstanceName> {
        self.promotion_candidates(holder).filter(move |name| !self.is_same_region(holder, name))
    }

    /// Returns the instances that may be synchronous standbys while `holder` is primary.
    pub fn sync_candidates<'s>(
        &'s self,
        holder: &InstanceName,
    ) -> impl Iterator<Item = &'s InstanceSpec> {
        let home = self.instance(holder).map(|one| &one.locality.region);
        let within = self.policy.placement.sync_scope == SyncStandbyScope::Region
            && !is_rule_disabled(Mutant::SetOfRegion);
        let holder = holder.clone();
        self.instances.iter().filter(move |one| {
            one.name != holder && (!within || home.is_none_or(|home| *home == one.locality.region))
        })
    }

    /// True if lease expiry may serve as proof that this primary has stopped. Otherwise only its
    /// standbys can fence it.
    pub fn expiry_may_prove_fencing(&self, holder: &InstanceName) -> bool {
        let policy = &self.policy;
        policy.mode == ReplicationMode::Lease
            || policy.on_too_few_sync == super::OnTooFewSyncStandbys::Degrade
            || self.sync_candidates(holder).next().is_none()
            || policy.placement.hold_limit_ms > 0
            || policy.placement.hard_rpo_ms().is_some()
    }

    /// Returns how many acknowledgements the commits of the primary `holder` wait for when its
    /// synchronous standbys are `members`, and the minimum ever accepted. Both are 0 if only the
    /// primary's region may acknowledge and the primary is alone there.
    ///
    /// `policy` is the policy in effect, which can temporarily be stricter than the declared one.
    pub fn required_acks(
        &self,
        policy: &Policy,
        holder: &InstanceName,
        members: &BTreeSet<InstanceName>,
    ) -> (u32, u32) {
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let least = policy.min_sync_standbys.max(1);
        let least = match self.policy.placement.sync_scope {
            SyncStandbyScope::Region => least.min(count(self.sync_candidates(holder).count())),
            SyncStandbyScope::Everywhere | SyncStandbyScope::Regions => least,
        };
        let usual = match self.policy.placement.sync_scope {
            SyncStandbyScope::Regions if is_rule_disabled(Mutant::RemoteInEachQuorum) => {
                policy.sync_standbys
            }
            SyncStandbyScope::Regions => {
                1 + count(members.iter().filter(|it| self.is_same_region(holder, it)).count())
            }
            SyncStandbyScope::Everywhere | SyncStandbyScope::Region => policy.sync_standbys,
        };
        (usual.min(count(members.len())).max(least), least)
    }

    /// True if the standbys in `members` can provide the acknowledgements that commits of the
    /// primary `holder` require.
    pub fn has_enough_sync_standbys(
        &self,
        policy: &Policy,
        holder: &InstanceName,
        members: &BTreeSet<InstanceName>,
    ) -> bool {
        let (_, least) = self.required_acks(policy, holder, members);
        let reaches = self.policy.placement.sync_scope != SyncStandbyScope::Regions
            || members.iter().any(|name| !self.is_same_region(holder, name))
            || is_rule_disabled(Mutant::LastRemoteStays);
        members.len() >= least as usize && reaches
    }

    pub fn is_same_region(&self, one: &InstanceName, other: &InstanceName) -> bool {
        let region = |name| self.instance(name).map(|it| &it.locality.region);
        region(one) == region(other)
    }
}

/// The least important tier.
pub const LEAST_IMPORTANT_TIER: u32 = 9;

impl ServiceSpec {
    /// Returns the most preferred region for the primary, which is where the survival goal applies.
    pub(super) fn home_region(&self) -> Option<&String> {
        let leads = self.instances.iter().filter(|one| self.can_be_primary(one));
        let rank = |one: &&InstanceSpec| self.policy.placement.region_rank(&one.locality.region);
        leads.min_by_key(rank).map(|one| &one.locality.region)
    }

    /// Returns the largest number of possible synchronous standbys over all possible primaries.
    pub(super) fn max_sync_candidates(&self) -> usize {
        let leads = self.instances.iter().filter(|one| self.can_be_primary(one));
        leads
            .map(|one| self.sync_candidates(&one.name).count())
            .max()
            .unwrap_or_else(|| self.instances.len().saturating_sub(1))
    }

    fn regions(&self) -> BTreeSet<&str> {
        self.instances.iter().map(|one| one.locality.region.as_str()).collect()
    }

    pub(super) fn check_placement(&self, level: u32, problems: &mut ValidationErrors) {
        let Placement { sync_scope, hold_limit_ms, on_rpo, tier, .. } = self.policy.placement;
        if sync_scope != SyncStandbyScope::Everywhere {
            if self.policy.mode == ReplicationMode::Lease {
                problems.add(
                    "policy.sync_scope",
                    reason!(lease_mode_has_no_scope),
                    reason!(fix_omit_or_quorum),
                );
            } else if self.regions().contains("") {
                problems.add(
                    "policy.sync_scope",
                    reason!(region_unnamed),
                    reason!(fix_name_regions),
                );
            } else if sync_scope == SyncStandbyScope::Regions && self.regions().len() < 2 {
                problems.add(
                    "policy.sync_scope",
                    reason!(one_region_only),
                    reason!(fix_second_region),
                );
            }
        }
        let ttl_ms = self.policy.ttl_ms;
        if hold_limit_ms > 0 && level < REGIONS_LEVEL {
            // Coordinators of the previous release refuse this with the same reason. It must match,
            // because replies are part of the replicated state.
            let problem = reason!(hold_limit_unknown);
            problems.add("policy.hold_limit_ms", problem, reason!(fix_omit_or_zero));
        } else if hold_limit_ms > 0 && self.policy.mode == ReplicationMode::Lease {
            let problem = reason!(lease_mode_has_no_hold);
            problems.add("policy.hold_limit_ms", problem, reason!(fix_omit));
        } else if hold_limit_ms > 0 && !(ttl_ms..=MAX_TTL_MS).contains(&hold_limit_ms) {
            let problem = reason!(hold_limit_out_of_range);
            let fix = reason!(fix_hold_range, least = ttl_ms, most = MAX_TTL_MS);
            problems.add("policy.hold_limit_ms", problem, fix);
        }
        if on_rpo == OnRpoExceeded::Block && level < DISASTER_RECOVERY_LEVEL {
            let problem = reason!(rpo_cannot_block);
            problems.add("policy.on_rpo", problem, reason!(fix_alarm));
        } else if on_rpo == OnRpoExceeded::Block {
            self.check_hard_rpo(problems);
        }
        if tier > LEAST_IMPORTANT_TIER {
            let problem = reason!(no_tier, tier);
            problems.add("policy.tier", problem, reason!(fix_tier_range));
        }
        self.check_regions(problems);
    }

    fn check_hard_rpo(&self, problems: &mut ValidationErrors) {
        let (rpo_ms, ttl_ms) = (self.policy.placement.rpo_ms, self.policy.ttl_ms);
        let least = ttl_ms.saturating_add(RPO_BEYOND_TTL_MS).max(MIN_HARD_RPO_MS);
        if rpo_ms < least {
            let problem = reason!(hard_rpo_too_short, rpo_ms, ttl_ms);
            problems.add("policy.rpo_ms", problem, reason!(fix_at_least, least));
        }
        let mut heirs = self.instances.iter().filter(|one| self.can_be_primary(one));
        if heirs.any(|one| self.remote_promotion_candidates(&one.name).next().is_none()) {
            problems.add(
                "policy.on_rpo",
                reason!(hard_rpo_in_one_region),
                reason!(fix_remote_heir),
            );
        }
    }

    fn check_regions(&self, problems: &mut ValidationErrors) {
        let Placement { primary_regions, data_regions, .. } = &self.policy.placement;
        let regions = self.regions();
        for (field, list) in [("primary_regions", primary_regions), ("data_regions", data_regions)]
        {
            let field = format!("policy.{field}");
            if list.len() > MAX_INSTANCES {
                let fix = reason!(fix_name_at_most, most = MAX_INSTANCES);
                problems.add(&field, reason!(too_many_entries), fix);
                return;
            }
            for (at, name) in list.iter().enumerate() {
                problems.check_text(&field, name, MAX_NAME_BYTES);
                if list[..at].contains(name) {
                    problems.add(&field, reason!(named_twice, name), reason!(fix_remove_one));
                }
            }
        }
        let leads = |region: &&String| {
            let there = |one: &InstanceSpec| one.is_promotable() && one.locality.region == **region;
            self.instances.iter().any(there)
        };
        if let Some(region) = primary_regions.iter().find(|region| !leads(region)) {
            let known: Vec<_> = regions.iter().copied().collect();
            problems.add(
                "policy.primary_regions",
                reason!(region_cannot_lead, region),
                reason!(fix_region_with_instance, regions = known),
            );
        }
        for (at, one) in self.instances.iter().enumerate() {
            let region = &one.locality.region;
            let is_allowed = data_regions.is_empty() || data_regions.contains(region);
            if !is_allowed && !is_rule_disabled(Mutant::DataRegions) {
                problems.add(
                    format!("instances[{at}].locality.region"),
                    reason!(outside_data_regions, instance = one.name, region),
                    reason!(fix_data_regions),
                );
            }
        }
    }

    pub(super) fn warn_of_placement(&self, warnings: &mut ValidationErrors) {
        if self.policy.mode != ReplicationMode::Quorum || self.regions().len() < 2 {
            return;
        }
        match self.policy.placement.sync_scope {
            SyncStandbyScope::Everywhere => warnings.add(
                "policy.sync_scope",
                reason!(any_region_acknowledges),
                reason!(fix_sync_scope),
            ),
            SyncStandbyScope::Regions => {}
            SyncStandbyScope::Region => {
                let Placement { hold_limit_ms, on_rpo, .. } = self.policy.placement;
                if hold_limit_ms == 0 && on_rpo == OnRpoExceeded::Alarm {
                    warnings.add(
                        "policy.hold_limit_ms",
                        reason!(loss_without_bound),
                        reason!(fix_usual_hold_limit),
                    );
                }
                for one in self.instances.iter().filter(|one| self.can_be_primary(one)) {
                    if self.sync_candidates(&one.name).next().is_none() {
                        warnings.add(
                            "policy.sync_scope",
                            reason!(
                                alone_in_region,
                                instance = one.name,
                                region = one.locality.region
                            ),
                            reason!(fix_second_instance),
                        );
                    }
                }
            }
        }
    }
}

#[cfg(test)]
#[path = "placement_tests.rs"]
mod tests;
