//! Ranks the instances that could become the next primary, and checks whether a failover could
//! succeed at all.
//!
//! Fencing stops the old primary, so the Raft leader runs this check first. Otherwise a mild fault
//! could turn into an outage with no instance to promote.

use std::cmp::Reverse;

use super::ReconcilePass;
use super::verdict::is_report_fresh;
use crate::decide::logical_slots::usable_copy_count;
use crate::id::{Epoch, InstanceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::role::{FenceAckKind, Lsn, Position, Receipt, condition};
use crate::spec::{
    FailoverScope, InstanceSpec, OnLossBoundViolation, ReplicationMode, ServiceSpec,
    SyncStandbyScope,
};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::{Fence, ServiceRole};
use crate::time::Micros;

/// How long to leave a primary that is down or unresponsive to recover by itself when no other
/// instance could replace it. An in-place restart (E4) is faster than fencing the primary and
/// promoting it again.
const SELF_RECOVERY_WAIT: Micros = Micros::from_ms(10_000);
/// How long to wait for the unreachable standbys that could prove a failover lossless, before
/// requesting approval to continue without them.
const MISSING_STANDBYS_WAIT: Micros = Micros::from_ms(30_000);

/// An instance that could be promoted, with the WAL position from its fence acknowledgement.
pub struct PromotionCandidate<'a> {
    /// The instance's declaration.
    pub spec: &'a InstanceSpec,
    /// End of the instance's WAL.
    pub position: Position,
}

/// Estimate of how much data an instance has, ordered from least to most. It is used only to sort
/// candidates: no safety proof or loss bound depends on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DataRank {
    /// The instance has no data.
    Empty,
    /// The instance's replication position is unknown, and this Raft leader has not seen an earlier
    /// one.
    Unseen,
    /// The instance's position is too old to satisfy the loss bound, or is only the last one seen
    /// before it became unknown.
    Reached {
        epoch: Epoch,
        end: Lsn,
        /// True if this is the instance's current position, and false if it is only the last one
        /// seen.
        is_known: bool,
    },
    /// The instance's replication position is unknown, but it was the last instance to accept
    /// writes.
    LastPrimary,
    /// A known, recent position, which ranks above every estimate. All PostgreSQL positions have
    /// this rank.
    Current { epoch: Epoch, end: Lsn },
}

impl DataRank {
    /// Returns true if this Raft leader has never seen a replication position for the instance.
    pub(super) fn is_unseen(self) -> bool {
        self == Self::Unseen
    }

    /// Returns true if there is evidence that this rank represents more data than `other`.
    pub(super) fn exceeds(self, other: Self) -> bool {
        // The previous Raft leader may have chosen `other` because of a position that this leader
        // never saw. A known but old position is therefore no evidence of more data.
        let is_incomparable =
            other.is_unseen() && matches!(self, Self::Reached { is_known: true, .. });
        self > other && !is_incomparable
    }
}

/// The sort key of a candidate, where higher is better. The derived ordering compares the fields
/// from top to bottom, so their order is the order of importance.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CandidateRank {
    accepts_clients: bool,
    is_requested: bool,
    needs_no_approval: bool,
    is_in_former_scope: bool,
    has_standbys: bool,
    has_fit_host: bool,
    is_outside_evacuation: bool,
    has_site_slot: bool,
    data: DataRank,
    timeline: u32,
    has_no_cooldown: bool,
    /// If nothing is known about the data, the old primary is preferred, because it was the last
    /// instance to be chosen for its data. Otherwise a standby is preferred.
    has_preferred_role: bool,
    is_in_former_region: bool,
}

/// The result of `tie_break_key`, which describes the elements.
type TieBreakKey<'s> = (bool, bool, Reverse<Option<usize>>, u32, Reverse<&'s InstanceName>);

impl<'l> ReconcilePass<'l> {
    /// Checks that a failover could end with a working primary, and otherwise returns the obstacle.
    /// `waited` is how long a failover has been needed but blocked.
    ///
    /// Fencing stops the old primary, so under the operation liveness rule (S13) it must not begin
    /// if nothing could be promoted. The old primary itself can be promoted again after it has
    /// stopped, because its own disk has every commit. If the proofs are never going to arrive,
    /// approvers decide. Within a region, their approval is requested after fencing begins, when
    /// the WAL positions no longer change.
    pub(super) fn check_failover_feasible(&self, waited: Micros) -> Result<(), Reason> {
        if self.can_repromote_old_primary(waited) {
            return Ok(());
        }
        let holder = self.role.holder.as_ref();
        let electable = |instance: &&InstanceSpec| {
            Some(&instance.name) != holder && self.could_take_over(instance)
        };
        let mut electable = self.spec.instances.iter().filter(electable).peekable();
        if electable.peek().is_none() {
            return Err(self.explain_no_candidate_in_scope());
        }
        if !electable.any(|instance| self.has_writable_disk(&instance.name)) {
            return Err(reason!(no_writable_disk));
        }
        if self.should_fall_back_to_approval(waited) {
            Ok(())
        } else {
            self.check_proofs_obtainable()
        }
    }

    /// Checks that enough instances are reachable to obtain the proofs for a failover. In quorum
    /// mode, enough synchronous standbys must be reachable to prove that no commit is lost. In
    /// lease mode, it must be possible to end the primary's failsafe mode.
    pub(super) fn check_proofs_obtainable(&self) -> Result<(), Reason> {
        if self.spec.policy.mode == ReplicationMode::Lease {
            return self.check_failsafe_end_provable();
        }
        let is_reachable_standby = |name: &&InstanceName| {
            Some(*name) != self.role.holder.as_ref() && self.is_reachable(name)
        };
        let names = self.spec.instances.iter().map(|instance| &instance.name);
        let reachable: Vec<&InstanceName> = names.filter(is_reachable_standby).collect();
        let Some(case) = FailoverEvidence::of(self.view.state, self.name, None) else {
            return Ok(());
        };
        if case
            .former_primary_with_all_commits()
            .is_some_and(|copy| reachable.contains(&&copy.instance))
        {
            return Ok(());
        }
        for set in case.outstanding_sync_sets() {
            if !set.is_degraded() && !set.has_fencing_quorum(reachable.iter().copied()) {
                let need = set.fencing_quorum().unwrap_or(usize::MAX);
                let have: Vec<_> = reachable.iter().map(|name| name.as_str()).collect();
                return Err(reason!(set_out_of_reach, need, set, reachable = have));
            }
        }
        Ok(())
    }

    /// Explains why there is no candidate for an automatic failover: either none is reachable, or
    /// the reachable ones are outside the failover scope and must be chosen by an operator.
    pub(super) fn explain_no_candidate_in_scope(&self) -> Reason {
        let holder = self.role.holder.as_ref();
        let mut out_of_scope = self.spec.instances.iter().filter(|instance| {
            Some(&instance.name) != holder
                && self.spec.can_be_primary(instance)
                && self.is_reachable(&instance.name)
        });
        match out_of_scope.next() {
            None => reason!(no_candidate_reachable),
            Some(instance) => reason!(only_beyond_scope, service = self.name, to = instance.name),
        }
    }

    /// Returns true if the old primary should be eligible for promotion again. It must be reachable
    /// and able to write. In addition, either its lease has expired for good under the agent
    /// takeover rule (E2), or it has had enough time to recover by itself.
    pub(super) fn can_repromote_old_primary(&self, waited: Micros) -> bool {
        let Some(holder) = &self.role.holder else { return false };
        if !self.is_reachable(holder) || !self.has_writable_disk(holder) {
            return false;
        }
        let electable = |instance: &InstanceSpec| {
            instance.name == *holder && self.spec.can_be_primary(instance)
        };
        self.spec.instances.iter().any(electable)
            && (self.is_lease_expiry_final() || waited >= SELF_RECOVERY_WAIT)
    }

    /// Returns true if the leader should stop waiting for proofs and rely on an approval. The
    /// policy must allow that, and either the old primary is quarantined or the failover has been
    /// blocked for `MISSING_STANDBYS_WAIT`.
    fn should_fall_back_to_approval(&self, waited: Micros) -> bool {
        let policy = self.view.state.policy_in_force(self.name);
        let allows_approval = policy
            .is_some_and(|policy| policy.loss_bound.on_violation == OnLossBoundViolation::Ask);
        let row = self.role.holder.as_ref().and_then(|holder| self.role.instances.get(holder));
        let is_primary_quarantined = row.is_some_and(|row| row.quarantined.is_some());
        allows_approval && (is_primary_quarantined || waited >= MISSING_STANDBYS_WAIT)
    }

    /// Returns true if the primary's lease has expired and cannot be resumed, so that the primary
    /// needs a new grant. See the agent takeover rule (E2).
    pub(super) fn is_lease_expiry_final(&self) -> bool {
        self.role.can_expiry_prove_fencing(self.spec.policy.mode)
            && self.role.lease.is_none()
            && self.role.lapsed.is_some()
            && !self.may_resume_after_expiry()
    }

    /// Returns true if the instance is allowed to be primary, is within the failover scope, and is
    /// reachable.
    pub(super) fn could_take_over(&self, instance: &InstanceSpec) -> bool {
        self.spec.can_be_primary(instance)
            && self.is_in_failover_scope(instance)
            && self.is_reachable(&instance.name)
    }

    pub(super) fn is_reachable(&self, name: &InstanceName) -> bool {
        let row = self.role.instances.get(name);
        let fact = self.view.facts.latest_report(self.name, name);
        row.is_some_and(|row| row.quarantined.is_none())
            && fact.is_some_and(|fact| is_report_fresh(fact, self.view.now))
    }

    /// Returns true if the instance reports a condition that would keep clients from writing to it
    /// as primary.
    pub(super) fn would_reject_clients(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.latest_report(self.name, name);
        fact.is_some_and(|fact| condition::is_last_resort_candidate(&fact.observation.conditions))
    }

    /// Returns true if the instance hangs, lacks a required file, has a different collation order,
    /// or cannot log in to a peer. An operator may still choose such an instance, because that is
    /// how a service's hosts move to a new operating system.
    pub(super) fn is_unfit_host(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.latest_report(self.name, name);
        fact.is_some_and(|fact| fact.observation.is_poor_promotion_candidate())
    }

    /// Returns true if `candidate` is close enough to the primary for an automatic failover,
    /// according to `max_failover_scope`.
    pub(super) fn is_in_failover_scope(&self, candidate: &InstanceSpec) -> bool {
        is_in_scope(self.spec, primary_spec(self.spec, self.role), candidate)
    }

    /// Returns another instance in the target region, if a switchover was requested to a region and
    /// the instance first chosen there has become unreachable.
    pub(super) fn substitute_target(&self, fence: &Fence) -> Option<&'l InstanceName> {
        let region = self.view.state.extras().get(self.name)?.target_region_of(fence.operation)?;
        let is_available = |name: &InstanceName| {
            self.is_reachable(name) || fence.receipts.get(name).and_then(final_position).is_some()
        };
        if !fence.kind.is_switchover() || fence.kind.requested_candidate().is_none_or(is_available)
        {
            return None;
        }
        let other =
            choose_candidate_in_region(self.spec, region, self.role.holder.as_ref(), is_available)
                .ok()?;
        self.spec.instance(&other).map(|instance| &instance.name)
    }

    /// Returns the promotable instances that have reported their final WAL position under the open
    /// fence, best first. In order of importance, the ranking prefers an instance that:
    ///
    /// - would accept clients;
    /// - is the requested target, however far away it is;
    /// - needs no approval;
    /// - is within `max_failover_scope` of the former primary;
    /// - would have standbys of its own;
    /// - has a host that is compatible with the data;
    /// - is outside any evacuated area;
    /// - has the replication slot for the other half of an active-active pair;
    /// - has the most WAL;
    /// - is on the highest timeline;
    /// - has not failed recently, for a program without data;
    /// - is the old primary if nothing is known about its data, and otherwise is a standby;
    /// - is in the former primary's region.
    ///
    /// Ties are broken by closeness to the old primary, then by priority, and then by name. Among
    /// the tied candidates in the winner's region, the one with the most usable copies of logical
    /// slots comes first: a lost slot forces its consumer to start over, while a switchover can
    /// correct the zone or the priority. The slots rank below the amount of WAL, because a fetch of
    /// missing WAL would delay the failover.
    pub(super) fn ranked_candidates(
        &self,
        requested: Option<&InstanceName>,
    ) -> Vec<PromotionCandidate<'l>> {
        let Some(fence) = &self.role.fence else { return Vec::new() };
        let home = primary_spec(self.spec, self.role);
        // A driver-managed primary may lose its data when it restarts, so it competes by position
        // like any standby, under the restarted primary ranking rule (N4).
        let restarted = home.filter(|instance| {
            self.engine() == crate::spec::EngineKind::Driver
                && self.spec.can_be_primary(instance)
                && fence
                    .receipts
                    .get(&instance.name)
                    .is_some_and(|receipt| receipt.proof == FenceAckKind::Stopped)
        });
        let mut found: Vec<PromotionCandidate<'l>> =
            eligible_standbys(self.spec, self.role, requested)
                .chain(restarted)
                .filter(|instance| self.has_writable_disk(&instance.name))
                .filter_map(|instance| {
                    let position = final_position(fence.receipts.get(&instance.name)?)?;
                    Some(PromotionCandidate { spec: instance, position })
                })
                .collect();
        let case = self.evidence(None);
        // In an automatic failover, the leader chose the target before the final positions were
        // known. A driver-managed instance cannot fetch the data that it lacks, so the target gets
        // no preference.
        let is_provisional = self.engine() == crate::spec::EngineKind::Driver
            && !fence.kind.is_switchover()
            && self.is_automatic(fence);
        let favored = if is_provisional { None } else { requested };
        let rank = |it: &PromotionCandidate<'l>| self.rank_candidate(it, favored, case.as_ref());
        found.sort_by_cached_key(|it| Reverse((rank(it), tie_break_key(self.spec, home, it.spec))));
        let tied = found.iter().enumerate().filter(|(_, it)| {
            it.spec.locality.region == found[0].spec.locality.region && rank(it) == rank(&found[0])
        });
        let best = tied
            .min_by_key(|(_, it)| Reverse(usable_copy_count(self.view, self.name, &it.spec.name)));
        if let Some((at, _)) = best {
            found[..=at].rotate_right(1);
        }
        found
    }

    /// Returns the sort key of one candidate, without the tie-breakers.
    fn rank_candidate(
        &self,
        candidate: &PromotionCandidate<'l>,
        requested: Option<&InstanceName>,
        case: Option<&FailoverEvidence<'_>>,
    ) -> CandidateRank {
        let name = &candidate.spec.name;
        let data = self.data_rank(name, candidate.position);
        let is_holder = self.role.holder.as_ref() == Some(name);
        let report = self.view.facts.latest_report(self.name, name);
        // Without a current primary, distance is measured from the former primary.
        let is_near = |scope| case.is_none_or(|case| !case.is_outside_former_scope(scope, name));
        CandidateRank {
            accepts_clients: !self.would_reject_clients(name),
            is_requested: requested == Some(name),
            needs_no_approval: case.is_none_or(|case| !case.lacks_required_approval(name)),
            is_in_former_scope: is_near(self.spec.policy.max_failover_scope),
            has_standbys: !self.memory.failover_outlook.lacking_standbys.contains(name),
            has_fit_host: !self.is_unfit_host(name),
            is_outside_evacuation: !self.view.state.is_in_evacuated_area(&candidate.spec.locality)
                || is_rule_disabled(Mutant::FailoverAvoidsClosed),
            has_site_slot: !report.is_some_and(|report| report.observation.lacks_site_slot),
            data,
            timeline: candidate.position.timeline,
            has_no_cooldown: self.engine() != crate::spec::EngineKind::Exec
                || self.cooldown_blocker(name).is_none(),
            has_preferred_role: is_holder == data.is_unseen(),
            is_in_former_region: is_near(FailoverScope::Region),
        }
    }
}

/// Predicts the new primary of the open fence before any final WAL position is known, assuming that
/// all candidates have the same WAL. Safety does not depend on the prediction, and any preparation
/// based on a wrong one is redone.
pub fn predicted_primary<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
) -> Option<&'s InstanceName> {
    let requested = role.fence.as_ref()?.kind.requested_candidate();
    let home = primary_spec(spec, role);
    let all = eligible_standbys(spec, role, requested);
    let best = all.max_by_key(|&instance| {
        (requested == Some(&instance.name), tie_break_key(spec, home, instance))
    });
    best.map(|instance| &instance.name)
}

/// Returns the standby that a failover would promote if all standbys had the same WAL.
pub(in crate::decide) fn preferred_successor<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
) -> Option<&'s InstanceSpec> {
    let home = primary_spec(spec, role);
    eligible_standbys(spec, role, None).max_by_key(|&instance| tie_break_key(spec, home, instance))
}

/// Chooses the target for a request that specifies only a region: the live, promotable instance
/// there with the highest priority, and then the first name.
///
/// # Errors
/// Fails if the region has no such instance or already contains the primary.
pub fn choose_candidate_in_region(
    spec: &ServiceSpec,
    region: &str,
    holder: Option<&InstanceName>,
    is_live: impl Fn(&InstanceName) -> bool,
) -> Result<InstanceName, Reason> {
    let is_in_region = |instance: &&InstanceSpec| instance.locality.region == region;
    let all: Vec<_> = spec.instances.iter().filter(is_in_region).collect();
    if all.is_empty() {
        return Err(reason!(region_without_instance, service = spec.name, region));
    }
    if let Some(instance) = all.iter().find(|instance| Some(&instance.name) == holder) {
        return Err(reason!(primary_in_region_already, region, primary = instance.name));
    }
    let promotable =
        all.into_iter().filter(|instance| spec.can_be_primary(instance) && is_live(&instance.name));
    let best = promotable.max_by_key(|instance| (instance.priority, Reverse(&instance.name)));
    let why = || reason!(region_without_candidate, region);
    best.map(|instance| instance.name.clone()).ok_or_else(why)
}

/// Returns the standbys that may be promoted: the requested target, and those within the policy's
/// failover scope.
fn eligible_standbys<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
    requested: Option<&InstanceName>,
) -> impl Iterator<Item = &'s InstanceSpec> {
    let home = primary_spec(spec, role);
    // A failover to another region may also use other instances in that region, in case the
    // requested instance is lost.
    let is_failover = role.fence.as_ref().is_some_and(|fence| !fence.kind.is_switchover());
    let is_remote =
        |target: &&InstanceName| home.is_some_and(|home| !spec.is_same_region(&home.name, target));
    let remote_target = if is_failover { requested.filter(is_remote) } else { None };
    spec.instances
        .iter()
        .filter(|instance| {
            spec.can_be_primary(instance) && Some(&instance.name) != role.holder.as_ref()
        })
        .filter(move |instance| {
            requested == Some(&instance.name)
                || is_in_scope(spec, home, instance)
                || remote_target.is_some_and(|target| spec.is_same_region(target, &instance.name))
        })
}

/// Returns the sort key that breaks ties between candidates with equal data, where higher is
/// better. It prefers the primary's zone, then the primary's region if synchronous replication is
/// limited by region, then the order of `primary_regions`, then priority, and then the first name.
fn tie_break_key<'s>(
    spec: &ServiceSpec,
    home: Option<&InstanceSpec>,
    instance: &'s InstanceSpec,
) -> TieBreakKey<'s> {
    let region = &instance.locality.region;
    let placement = &spec.policy.placement;
    let has_preferred_region = placement.sync_scope == SyncStandbyScope::Everywhere
        || home.is_some_and(|home| home.locality.region == *region);
    let is_same_zone = home.is_some_and(|home| {
        home.locality.region == *region && home.locality.zone == instance.locality.zone
    });
    let rank = Reverse(placement.region_rank(region));
    (is_same_zone, has_preferred_region, rank, instance.priority, Reverse(&instance.name))
}

/// Returns the declaration of the current or most recent primary, which gives its zone and region.
pub(super) fn primary_spec<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
) -> Option<&'s InstanceSpec> {
    spec.instances.iter().find(|instance| Some(&instance.name) == role.holder.as_ref())
}

pub(in crate::decide) fn is_in_scope(
    spec: &ServiceSpec,
    home: Option<&InstanceSpec>,
    candidate: &InstanceSpec,
) -> bool {
    home.is_none_or(|home| {
        spec.policy.max_failover_scope.includes(&home.locality, &candidate.locality)
    })
}

/// Returns the final WAL position in a fence acknowledgement, or `None` if it has none or the
/// standby has not finished its replay.
fn final_position(receipt: &Receipt) -> Option<Position> {
    receipt.position.filter(|_| receipt.proof >= FenceAckKind::Recruited)
}
