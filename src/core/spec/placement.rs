//! Where the copies of a service may be, and whose acknowledgement a commit waits for.

use std::collections::BTreeSet;

use minicbor::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::validate::ValidationErrors;
use super::{InstanceSpec, Policy, ReplicationMode, ServiceSpec};
use crate::id::InstanceName;
use crate::limits::{MAX_INSTANCES, MAX_NAME_BYTES, MAX_TTL_MS};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::state::version::{DISASTER_RECOVERY_LEVEL, REGIONS_LEVEL};

/// A hard RPO exceeds the ttl by this much: commits return only while a whole lease fits into it (H7).
const RPO_BEYOND_TTL_MS: u64 = 2_000;
/// The block begins about 2 s before the RPO is used up. A shorter RPO would block on each hiccup.
const MIN_HARD_RPO_MS: u64 = 5_000;

/// A service over regions. The default is that of releases without these keys: one region, or no difference
/// between regions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub struct Placement {
    /// Whose acknowledgement counts.
    #[n(0)]
    pub sync_scope: SyncScope,
    /// How long a primary may go on without a renewal, in milliseconds; 0: no limit.
    #[n(1)]
    pub hold_limit_ms: u64,
    /// The oldest state that another region may have, in milliseconds; 0: any.
    #[n(2)]
    pub rpo_ms: u64,
    /// What is done when it is older.
    #[n(3)]
    pub on_rpo: OnRpo,
    /// The primary is in one of these, the first ones rather; empty: anywhere.
    #[n(4)]
    pub primary_regions: Vec<String>,
    /// No copy is anywhere else; empty: anywhere.
    #[n(5)]
    pub data_regions: Vec<String>,
    /// How important the service is; 0 is the most important.
    #[n(6)]
    pub tier: u32,
}

/// Whose acknowledgement a commit waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum SyncScope {
    /// Any standbys, wherever they are.
    #[default]
    #[n(0)]
    Everywhere,
    /// Standbys in the region of the primary.
    #[n(1)]
    Region,
    /// As many as leave one in another region among them.
    #[n(2)]
    Regions,
}

/// What is done when another region is further behind than `rpo_ms`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
pub enum OnRpo {
    /// It is reported.
    #[default]
    #[n(0)]
    Alarm,
    /// Commits wait (protocol.md H7).
    #[n(1)]
    Block,
}

impl Default for Placement {
    fn default() -> Self {
        Self {
            sync_scope: SyncScope::Everywhere,
            hold_limit_ms: 0,
            rpo_ms: 0,
            on_rpo: OnRpo::Alarm,
            primary_regions: Vec::new(),
            data_regions: Vec::new(),
            tier: Self::DEFAULT_TIER,
        }
    }
}

impl Placement {
    /// The tier of a service that names none.
    pub const DEFAULT_TIER: u32 = 1;

    /// The RPO that the primary keeps by a block.
    pub fn hard_rpo_ms(&self) -> Option<u64> {
        (self.on_rpo == OnRpo::Block).then_some(self.rpo_ms)
    }

    /// The place of a region among those that may hold the primary; `None`: it may not.
    pub fn region_rank(&self, region: &str) -> Option<usize> {
        if self.primary_regions.is_empty() {
            return Some(0);
        }
        self.primary_regions.iter().position(|name| name == region)
    }

    /// The regions that `other` allows and this one does not, with the name of the list.
    pub fn widened_by<'o>(&self, other: &'o Self) -> Option<(&'static str, Vec<&'o str>)> {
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

    /// Whether an instance may be primary, by its priority and its region.
    pub fn can_be_primary(&self, one: &InstanceSpec) -> bool {
        one.is_promotable() && self.policy.placement.region_rank(&one.locality.region).is_some()
    }

    /// The other instances that may be primary.
    pub fn successors<'s>(
        &'s self,
        holder: &'s InstanceName,
    ) -> impl Iterator<Item = &'s InstanceName> {
        let may_lead = self.instances.iter().filter(|one| self.can_be_primary(one));
        may_lead.map(|one| &one.name).filter(move |name| *name != holder)
    }

    /// Those of them in other regions. A hard RPO is about these.
    pub fn remote_successors<'s>(
        &'s self,
        holder: &'s InstanceName,
    ) -> impl Iterator<Item = &'s InstanceName> {
        self.successors(holder).filter(move |name| !self.is_same_region(holder, name))
    }

    /// The other instances for which commits of `holder` may wait.
    pub fn sync_candidates<'s>(
        &'s self,
        holder: &InstanceName,
    ) -> impl Iterator<Item = &'s InstanceSpec> {
        let home = self.instance(holder).map(|one| &one.locality.region);
        let within = self.policy.placement.sync_scope == SyncScope::Region
            && !leaves_out(Mutant::SetOfRegion);
        let holder = holder.clone();
        self.instances.iter().filter(move |one| {
            one.name != holder && (!within || home.is_none_or(|home| *home == one.locality.region))
        })
    }

    /// Whether time may come to prove the end of this primary. Otherwise only its standbys fence it.
    pub fn expiry_may_prove_fencing(&self, holder: &InstanceName) -> bool {
        let policy = &self.policy;
        policy.mode == ReplicationMode::Lease
            || policy.on_too_few_sync == super::TooFewSync::Degrade
            || self.sync_candidates(holder).next().is_none()
            || policy.placement.hold_limit_ms > 0
            || policy.placement.hard_rpo_ms().is_some()
    }

    /// How many acknowledgements commits of `holder` wait for, and the fewest ever accepted, if `members`
    /// can give them. Both are 0 for a holder that is alone in its region.
    ///
    /// `policy` is the one that binds, which can be stricter than the declared one for a while.
    pub fn required_acks(
        &self,
        policy: &Policy,
        holder: &InstanceName,
        members: &BTreeSet<InstanceName>,
    ) -> (u32, u32) {
        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        let least = policy.min_sync_standbys.max(1);
        let least = match self.policy.placement.sync_scope {
            SyncScope::Region => least.min(count(self.sync_candidates(holder).count())),
            SyncScope::Everywhere | SyncScope::Regions => least,
        };
        let usual = match self.policy.placement.sync_scope {
            SyncScope::Regions if leaves_out(Mutant::RemoteInEachQuorum) => policy.sync_standbys,
            SyncScope::Regions => {
                1 + count(members.iter().filter(|it| self.is_same_region(holder, it)).count())
            }
            SyncScope::Everywhere | SyncScope::Region => policy.sync_standbys,
        };
        (usual.min(count(members.len())).max(least), least)
    }

    /// Whether `members` can give what commits of `holder` wait for.
    pub fn has_enough_sync_standbys(
        &self,
        policy: &Policy,
        holder: &InstanceName,
        members: &BTreeSet<InstanceName>,
    ) -> bool {
        let (_, least) = self.required_acks(policy, holder, members);
        let reaches = self.policy.placement.sync_scope != SyncScope::Regions
            || members.iter().any(|name| !self.is_same_region(holder, name))
            || leaves_out(Mutant::LastRemoteStays);
        members.len() >= least as usize && reaches
    }

    /// Whether two instances are in the same region.
    pub fn is_same_region(&self, one: &InstanceName, other: &InstanceName) -> bool {
        let region = |name| self.instance(name).map(|it| &it.locality.region);
        region(one) == region(other)
    }
}

/// The least important tier.
pub const LAST_TIER: u32 = 9;

impl ServiceSpec {
    /// The region where a survival goal binds: the first that may hold the primary.
    pub(super) fn home_region(&self) -> Option<&String> {
        let leads = self.instances.iter().filter(|one| self.can_be_primary(one));
        let rank = |one: &&InstanceSpec| self.policy.placement.region_rank(&one.locality.region);
        leads.min_by_key(rank).map(|one| &one.locality.region)
    }

    /// The most standbys that commits of any primary can wait for.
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
        if sync_scope != SyncScope::Everywhere {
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
            } else if sync_scope == SyncScope::Regions && self.regions().len() < 2 {
                problems.add(
                    "policy.sync_scope",
                    reason!(one_region_only),
                    reason!(fix_second_region),
                );
            }
        }
        let ttl_ms = self.policy.ttl_ms;
        if hold_limit_ms > 0 && level < REGIONS_LEVEL {
            // Members of the release before refuse it in these words, and replies are part of the state.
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
        if on_rpo == OnRpo::Block && level < DISASTER_RECOVERY_LEVEL {
            let problem = reason!(rpo_cannot_block);
            problems.add("policy.on_rpo", problem, reason!(fix_alarm));
        } else if on_rpo == OnRpo::Block {
            self.check_hard_rpo(problems);
        }
        if tier > LAST_TIER {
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
        if heirs.any(|one| self.remote_successors(&one.name).next().is_none()) {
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
            if !is_allowed && !leaves_out(Mutant::DataRegions) {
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
            SyncScope::Everywhere => warnings.add(
                "policy.sync_scope",
                reason!(any_region_acknowledges),
                reason!(fix_sync_scope),
            ),
            SyncScope::Regions => {}
            SyncScope::Region => {
                let Placement { hold_limit_ms, on_rpo, .. } = self.policy.placement;
                if hold_limit_ms == 0 && on_rpo == OnRpo::Alarm {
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
