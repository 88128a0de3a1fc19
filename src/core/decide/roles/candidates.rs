//! Which instance could be the next primary, and whether a failover could succeed at all.

use std::cmp::Reverse;

use super::ReconcilePass;
use super::verdict::is_fresh;
use crate::id::InstanceName;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::{FenceAckKind, Position, Receipt, condition};
use crate::spec::{
    FailoverScope, InstanceSpec, OnViolation, ReplicationMode, ServiceSpec, SyncScope,
};
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::{Fence, ServiceRole};
use crate::time::Micros;

/// A primary that is down, or answers no query, while no instance could follow it, is left to itself for this
/// long: a restart in place (E4) is quicker than the way back under a fence.
const SELF_RECOVERY_WAIT: Micros = Micros::from_ms(10_000);
/// Instances that could prove that nothing is lost are waited for this long before people are asked to
/// go on without them.
const MISSING_STANDBYS_WAIT: Micros = Micros::from_ms(30_000);

/// What is said of one instance as a candidate.
pub struct PromotionCandidate<'a> {
    /// The instance.
    pub spec: &'a InstanceSpec,
    /// How far it holds.
    pub position: Position,
}

impl<'l> ReconcilePass<'l> {
    /// A fence stops the old primary: it is not opened when no instance could follow it (S13). `waited`: how
    /// long a failover has been called for and could not be begun.
    ///
    /// If no other instance can take over, the old primary itself can, once it has stopped: its own disk
    /// holds everything. If no proof will ever come, people decide. Inside a region they are asked
    /// under the fence, where the figures stand still.
    pub(super) fn check_failover_feasible(&self, waited: Micros) -> Result<(), Reason> {
        if self.can_repromote_old_primary(waited) {
            return Ok(());
        }
        let holder = self.role.holder.as_ref();
        let electable =
            |one: &&InstanceSpec| Some(&one.name) != holder && self.could_take_over(one);
        let mut electable = self.spec.instances.iter().filter(electable).peekable();
        if electable.peek().is_none() {
            return Err(self.explain_no_candidate_in_scope());
        }
        if !electable.any(|one| self.has_writable_disk(&one.name)) {
            return Err(reason!(no_writable_disk));
        }
        if self.should_fall_back_to_approval(waited) {
            Ok(())
        } else {
            self.check_proofs_obtainable()
        }
    }

    /// Whether enough instances are heard to prove that nothing is lost, where that can be proved.
    pub(super) fn check_proofs_obtainable(&self) -> Result<(), Reason> {
        if self.spec.policy.mode == ReplicationMode::Lease {
            return self.check_failsafe_end_provable();
        }
        let reachable: Vec<&InstanceName> = self
            .spec
            .instances
            .iter()
            .filter(|one| {
                Some(&one.name) != self.role.holder.as_ref() && self.is_reachable(&one.name)
            })
            .map(|one| &one.name)
            .collect();
        let Some(case) = FailoverEvidence::of(self.view.state, self.name, None) else {
            return Ok(());
        };
        if case.complete_copy().is_some_and(|whole| reachable.contains(&&whole.instance)) {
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

    /// Why nothing is done: no instance is there, or only one that people have to choose.
    pub(super) fn explain_no_candidate_in_scope(&self) -> Reason {
        let holder = self.role.holder.as_ref();
        let mut far = self.spec.instances.iter().filter(|one| {
            Some(&one.name) != holder
                && self.spec.can_be_primary(one)
                && self.is_reachable(&one.name)
        });
        match far.next() {
            None => reason!(no_candidate_reachable),
            Some(one) => reason!(only_beyond_scope, service = self.name, to = one.name),
        }
    }

    /// Whether the old primary is there, and leads nothing any more without being granted anew: its
    /// lease has lapsed where that is final (E2), or it had the time to help itself.
    pub(super) fn can_repromote_old_primary(&self, waited: Micros) -> bool {
        let holder = self.role.holder.as_ref();
        let Some(holder) = holder.filter(|it| self.is_reachable(it) && self.has_writable_disk(it))
        else {
            return false;
        };
        let electable = |one: &InstanceSpec| one.name == *holder && self.spec.can_be_primary(one);
        self.spec.instances.iter().any(electable)
            && (self.is_lease_expiry_final() || waited >= SELF_RECOVERY_WAIT)
    }

    /// Whether proofs are not to be waited for any longer: the old primary has lost its disk, or
    /// enough of the instances that could prove something have been away for long.
    fn should_fall_back_to_approval(&self, waited: Micros) -> bool {
        let policy = self.view.state.policy_in_force(self.name);
        let asks = policy.is_some_and(|it| it.loss_bound.on_violation == OnViolation::Ask);
        let row = self.role.holder.as_ref().and_then(|holder| self.role.instances.get(holder));
        let is_lost = row.is_some_and(|row| row.quarantined.is_some());
        asks && (is_lost || waited >= MISSING_STANDBYS_WAIT)
    }

    /// Whether the holder's lease has lapsed where that proves something: then it is final (E2).
    pub(super) fn is_lease_expiry_final(&self) -> bool {
        self.role.can_expiry_prove_fencing(self.spec.policy.mode)
            && self.role.lease.is_none()
            && self.role.lapsed.is_some()
            && !self.may_resume_after_expiry()
    }

    /// Whether an instance may be primary and its agent reports.
    pub(super) fn could_take_over(&self, one: &InstanceSpec) -> bool {
        self.spec.can_be_primary(one)
            && self.is_in_failover_scope(one)
            && self.is_reachable(&one.name)
    }

    pub(super) fn is_reachable(&self, name: &InstanceName) -> bool {
        let row = self.role.instances.get(name);
        let fact = self.view.facts.latest_report(self.name, name);
        row.is_some_and(|row| row.quarantined.is_none())
            && fact.is_some_and(|fact| is_fresh(fact, self.view.now))
    }

    /// Whether clients could not write to it.
    pub(super) fn would_reject_clients(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.latest_report(self.name, name);
        fact.is_some_and(|fact| condition::is_last_resort_candidate(&fact.observation.conditions))
    }

    /// Whether it hangs, lacks a file, sorts otherwise, or cannot log in to a peer. An operator may choose
    /// it all the same: that is how the hosts of a service get a new operating system.
    pub(super) fn is_unfit_host(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.latest_report(self.name, name);
        fact.is_some_and(|it| it.observation.is_poor_candidate())
    }

    /// How far an automatic failover may go from where the holder is.
    pub(super) fn is_in_failover_scope(&self, candidate: &InstanceSpec) -> bool {
        is_in_scope(self.spec, primary_spec(self.spec, self.role), candidate)
    }

    /// For a switchover to a region: another instance there, if the chosen one has gone since.
    pub(super) fn substitute_target(&self, fence: &Fence) -> Option<&'l InstanceName> {
        let region = self.view.state.extras().get(self.name)?.target_region_of(fence.operation)?;
        let is_there = |name: &InstanceName| {
            self.is_reachable(name) || fence.receipts.get(name).and_then(final_position).is_some()
        };
        if !fence.kind.is_planned() || fence.kind.requested_candidate().is_none_or(is_there) {
            return None;
        }
        let other =
            choose_in_region(self.spec, region, self.role.holder.as_ref(), is_there).ok()?;
        self.spec.instance(&other).map(|one| &one.name)
    }

    /// Recruits of the open fence that may be primary, the best first: one that lets clients in, the one
    /// that people asked for (at whatever distance), one that needs no approval, one that would have
    /// standbys, one whose host fits the data, one outside of an evacuated area, one with the slot for the
    /// other site of a pair, the one that holds most, a program's host that has not failed lately, then by
    /// the holder's zone, by priority and by name.
    pub(super) fn ranked_candidates(
        &self,
        requested: Option<&InstanceName>,
    ) -> Vec<PromotionCandidate<'l>> {
        let Some(fence) = &self.role.fence else { return Vec::new() };
        let home = primary_spec(self.spec, self.role);
        // N4: a holder that may have lost its data competes as any recruit does.
        let restarted = home.filter(|one| {
            self.engine() == crate::spec::EngineKind::Driver
                && self.spec.can_be_primary(one)
                && fence.receipts.get(&one.name).is_some_and(|it| it.proof == FenceAckKind::Stopped)
        });
        let mut found: Vec<PromotionCandidate<'l>> =
            eligible_standbys(self.spec, self.role, requested)
                .chain(restarted)
                .filter(|one| self.has_writable_disk(&one.name))
                .filter_map(|one| {
                    let position = final_position(fence.receipts.get(&one.name)?)?;
                    Some(PromotionCandidate { spec: one, position })
                })
                .collect();
        let case = self.evidence(None);
        // The leader chose that instance before the receipts, and behind a driver it cannot fetch what it
        // lacks.
        let is_provisional = self.engine() == crate::spec::EngineKind::Driver
            && !fence.kind.is_planned()
            && self.is_automatic(fence);
        found.sort_by_cached_key(|it| {
            let asked_for = requested == Some(&it.spec.name) && !is_provisional;
            let rank = self.data_rank(&it.spec.name, it.position);
            let is_holder = self.role.holder.as_ref() == Some(&it.spec.name);
            // Without a holder there is no `home`, and distances count from the former primary.
            let is_near = |scope| {
                case.as_ref().is_none_or(|case| !case.is_outside_former_scope(scope, &it.spec.name))
            };
            Reverse((
                !self.would_reject_clients(&it.spec.name),
                asked_for,
                (
                    case.as_ref().is_none_or(|case| !case.lacks_required_approval(&it.spec.name)),
                    is_near(self.spec.policy.max_failover_scope),
                ),
                !self.memory.failover_outlook.lacking_standbys.contains(&it.spec.name),
                !self.is_unfit_host(&it.spec.name),
                !self.view.state.is_in_evacuated_area(&it.spec.locality)
                    || leaves_out(Mutant::FailoverAvoidsClosed),
                !self
                    .view
                    .facts
                    .latest_report(self.name, &it.spec.name)
                    .is_some_and(|it| it.observation.lacks_site_slot),
                (rank, it.position.timeline),
                self.engine() != crate::spec::EngineKind::Exec
                    || self.cooldown_blocker(&it.spec.name).is_none(),
                // Without any evidence, the holder is the last choice that was made by the data.
                is_holder == rank.is_unseen(),
                (is_near(FailoverScope::Region), tie_break_key(self.spec, home, it.spec)),
            ))
        });
        found
    }
}

/// The next primary if all hold the same: as `Look::candidates` has it, before any receipt is there.
/// A guess: what is prepared by it is done again where it is wrong, and nothing rests on it.
pub fn predicted_primary<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
) -> Option<&'s InstanceName> {
    let requested = role.fence.as_ref()?.kind.requested_candidate();
    let home = primary_spec(spec, role);
    let all = eligible_standbys(spec, role, requested);
    let best =
        all.max_by_key(|&one| (requested == Some(&one.name), tie_break_key(spec, home, one)));
    best.map(|one| &one.name)
}

/// The standby that a failover would promote, if all hold the same.
pub(in crate::decide) fn preferred_successor<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
) -> Option<&'s InstanceSpec> {
    let home = primary_spec(spec, role);
    eligible_standbys(spec, role, None).max_by_key(|&one| tie_break_key(spec, home, one))
}

/// The instance for a request that names only a region: one that could be primary, by priority and name.
///
/// # Errors
/// Why there is none.
pub fn choose_in_region(
    spec: &ServiceSpec,
    region: &str,
    holder: Option<&InstanceName>,
    is_live: impl Fn(&InstanceName) -> bool,
) -> Result<InstanceName, Reason> {
    let there = |one: &&InstanceSpec| one.locality.region == region;
    let all: Vec<_> = spec.instances.iter().filter(there).collect();
    if all.is_empty() {
        return Err(reason!(region_without_instance, service = spec.name, region));
    }
    if let Some(one) = all.iter().find(|one| Some(&one.name) == holder) {
        return Err(reason!(primary_in_region_already, region, primary = one.name));
    }
    let free = all.into_iter().filter(|one| spec.can_be_primary(one) && is_live(&one.name));
    let best = free.max_by_key(|one| (one.priority, Reverse(&one.name)));
    let why = || reason!(region_without_candidate, region);
    best.map(|one| one.name.clone()).ok_or_else(why)
}

/// Whether policy and people allow this instance.
fn eligible_standbys<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
    requested: Option<&InstanceName>,
) -> impl Iterator<Item = &'s InstanceSpec> {
    let home = primary_spec(spec, role);
    // A failover to another region can go on there without the instance that was named.
    let is_forced = role.fence.as_ref().is_some_and(|fence| !fence.kind.is_planned());
    let remote_target = requested
        .filter(|it| is_forced && home.is_some_and(|home| !spec.is_same_region(&home.name, it)));
    spec.instances
        .iter()
        .filter(|one| spec.can_be_primary(one) && Some(&one.name) != role.holder.as_ref())
        .filter(move |one| {
            requested == Some(&one.name)
                || is_in_scope(spec, home, one)
                || remote_target.is_some_and(|there| spec.is_same_region(there, &one.name))
        })
}

/// Among equals: the holder's zone, then its region where only that acknowledges, then the order of
/// `primary_regions`, then priority, then the first name.
fn tie_break_key<'s>(
    spec: &ServiceSpec,
    home: Option<&InstanceSpec>,
    one: &'s InstanceSpec,
) -> (bool, bool, Reverse<Option<usize>>, u32, Reverse<&'s InstanceName>) {
    let region = &one.locality.region;
    let placement = &spec.policy.placement;
    let stays = placement.sync_scope == SyncScope::Everywhere
        || home.is_some_and(|home| home.locality.region == *region);
    let near = home.is_some_and(|home| {
        (&home.locality.region, &home.locality.zone) == (&one.locality.region, &one.locality.zone)
    });
    let rank = Reverse(placement.region_rank(region));
    (near, stays, rank, one.priority, Reverse(&one.name))
}

/// The holder as declared: where the primary is, or was.
pub(super) fn primary_spec<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
) -> Option<&'s InstanceSpec> {
    spec.instances.iter().find(|one| Some(&one.name) == role.holder.as_ref())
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

/// The position that a recruit's receipt names.
fn final_position(receipt: &Receipt) -> Option<Position> {
    receipt.position.filter(|_| receipt.proof >= FenceAckKind::Recruited)
}
