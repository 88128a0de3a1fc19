//! Which instance could be the next primary, and whether a failover could succeed at all.

use std::cmp::Reverse;

use super::Look;
use super::verdict::is_fresh;
use crate::id::InstanceName;
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::role::{Position, Proof, Receipt, condition};
use crate::spec::{InstanceSpec, Mode, OnViolation, Scope, ServiceSpec, SyncScope};
use crate::state::role::judge::Case;
use crate::state::role::row::{Fence, ServiceRole};
use crate::time::Micros;

/// A primary that is down, or answers no query, while no instance could follow it, is left to itself for this
/// long: a restart in place (E4) is quicker than the way back under a fence.
const HELPS_ITSELF: Micros = Micros::from_ms(10_000);
/// Instances that could prove that nothing is lost are waited for this long before people are asked to
/// go on without them.
const PROOFS_WITHIN: Micros = Micros::from_ms(30_000);

/// What is said of one instance as a candidate.
pub struct Candidate<'a> {
    /// The instance.
    pub spec: &'a InstanceSpec,
    /// How far it holds.
    pub position: Position,
}

impl<'l> Look<'l> {
    /// A fence stops the old primary: it is not opened when no instance could follow it (S13). `waited`: how
    /// long a failover has been called for and could not be begun.
    ///
    /// If no other instance can take over, the old primary itself can, once it has stopped: its own disk
    /// holds everything. If no proof will ever come, people decide. Inside a region they are asked
    /// under the fence, where the figures stand still.
    pub(super) fn could_succeed(&self, waited: Micros) -> Result<(), Reason> {
        if self.could_come_back(waited) {
            return Ok(());
        }
        let holder = self.role.holder.as_ref();
        let electable =
            |one: &&InstanceSpec| Some(&one.name) != holder && self.could_take_over(one);
        let mut electable = self.spec.instances.iter().filter(electable).peekable();
        if electable.peek().is_none() {
            return Err(self.beyond_scope());
        }
        if !electable.any(|one| self.can_write(&one.name)) {
            return Err(reason!(no_writable_disk));
        }
        if self.is_for_people(waited) { Ok(()) } else { self.proofs_in_reach() }
    }

    /// Whether enough instances are heard to prove that nothing is lost, where that can be proved.
    pub(super) fn proofs_in_reach(&self) -> Result<(), Reason> {
        if self.spec.policy.mode == Mode::Lease {
            return self.hold_in_reach();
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
        let Some(case) = Case::of(self.view.state, self.name, None) else { return Ok(()) };
        if case.whole().is_some_and(|whole| reachable.contains(&&whole.instance)) {
            return Ok(());
        }
        for set in case.open_sets() {
            if !set.is_degraded() && !set.is_met_by(reachable.iter().copied()) {
                let need = set.quorum().unwrap_or(usize::MAX);
                let have: Vec<_> = reachable.iter().map(|name| name.as_str()).collect();
                return Err(reason!(set_out_of_reach, need, set, reachable = have));
            }
        }
        Ok(())
    }

    /// Why nothing is done: no instance is there, or only one that people have to choose.
    pub(super) fn beyond_scope(&self) -> Reason {
        let holder = self.role.holder.as_ref();
        let mut far = self.spec.instances.iter().filter(|one| {
            Some(&one.name) != holder && self.spec.may_lead(one) && self.is_reachable(&one.name)
        });
        match far.next() {
            None => reason!(no_candidate_reachable),
            Some(one) => reason!(only_beyond_scope, service = self.name, to = one.name),
        }
    }

    /// Whether the old primary is there, and leads nothing any more without being granted anew: its
    /// lease has lapsed where that is final (E2), or it had the time to help itself.
    pub(super) fn could_come_back(&self, waited: Micros) -> bool {
        let holder = self.role.holder.as_ref();
        let Some(holder) = holder.filter(|it| self.is_reachable(it) && self.can_write(it)) else {
            return false;
        };
        let electable = |one: &InstanceSpec| one.name == *holder && self.spec.may_lead(one);
        self.spec.instances.iter().any(electable) && (self.has_lapsed() || waited >= HELPS_ITSELF)
    }

    /// Whether proofs are not to be waited for any longer: the old primary has lost its disk, or
    /// enough of the instances that could prove something have been away for long.
    fn is_for_people(&self, waited: Micros) -> bool {
        let policy = self.view.state.policy_in_force(self.name);
        let asks = policy.is_some_and(|it| it.loss_bound.on_violation == OnViolation::Ask);
        let row = self.role.holder.as_ref().and_then(|holder| self.role.instances.get(holder));
        let is_lost = row.is_some_and(|row| row.quarantined.is_some());
        asks && (is_lost || waited >= PROOFS_WITHIN)
    }

    /// Whether the holder's lease has lapsed where that proves something: then it is final (E2).
    pub(super) fn has_lapsed(&self) -> bool {
        self.role.lapse_counts(self.spec.policy.mode)
            && self.role.lease.is_none()
            && self.role.lapsed.is_some()
            && !self.may_hold_on()
    }

    /// Whether an instance may be primary and its agent reports.
    pub(super) fn could_take_over(&self, one: &InstanceSpec) -> bool {
        self.spec.may_lead(one) && self.in_scope(one) && self.is_reachable(&one.name)
    }

    pub(super) fn is_reachable(&self, name: &InstanceName) -> bool {
        let row = self.role.instances.get(name);
        let fact = self.view.facts.of(self.name, name);
        row.is_some_and(|row| row.quarantined.is_none())
            && fact.is_some_and(|fact| is_fresh(fact, self.view.now))
    }

    /// Whether clients could not write to it.
    pub(super) fn is_barred(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.of(self.name, name);
        fact.is_some_and(|fact| condition::bars(&fact.observation.conditions))
    }

    /// Whether it hangs, lacks a file, sorts otherwise, or cannot log in to a peer. An operator may choose
    /// it all the same: that is how the hosts of a service get a new operating system.
    pub(super) fn differs(&self, name: &InstanceName) -> bool {
        let fact = self.view.facts.of(self.name, name);
        fact.is_some_and(|it| it.observation.is_unfit())
    }

    /// How far an automatic failover may go from where the holder is.
    pub(super) fn in_scope(&self, candidate: &InstanceSpec) -> bool {
        is_in_scope(self.spec, home(self.spec, self.role), candidate)
    }

    /// For a switchover to a region: another instance there, if the chosen one has gone since.
    pub(super) fn substitute(&self, fence: &Fence) -> Option<&'l InstanceName> {
        let region = self.view.state.annexes().get(self.name)?.region_of(fence.operation)?;
        let is_there = |name: &InstanceName| {
            self.is_reachable(name) || fence.receipts.get(name).and_then(recruited).is_some()
        };
        if !fence.kind.is_planned() || fence.kind.wanted().is_none_or(is_there) {
            return None;
        }
        let other = in_region(self.spec, region, self.role.holder.as_ref(), is_there).ok()?;
        self.spec.instance(&other).map(|one| &one.name)
    }

    /// Recruits of the open fence that may be primary, the best first: one that lets clients in, the one
    /// that people asked for (at whatever distance), one that needs no approval, one that would have
    /// standbys, one whose host fits the data, one outside of an evacuated area, one with the slot for the
    /// other site of a pair, the one that holds most, a program's host that has not failed lately, then by
    /// the holder's zone, by priority and by name.
    pub(super) fn candidates(&self, asked: Option<&InstanceName>) -> Vec<Candidate<'l>> {
        let Some(fence) = &self.role.fence else { return Vec::new() };
        let home = home(self.spec, self.role);
        // N4: a holder that may have lost its data competes as any recruit does.
        let restarted = home.filter(|one| {
            self.engine() == crate::spec::Engine::Driver
                && self.spec.may_lead(one)
                && fence.receipts.get(&one.name).is_some_and(|it| it.proof == Proof::Stopped)
        });
        let mut found: Vec<Candidate<'l>> = may_be_next(self.spec, self.role, asked)
            .chain(restarted)
            .filter(|one| self.can_write(&one.name))
            .filter_map(|one| {
                let position = recruited(fence.receipts.get(&one.name)?)?;
                Some(Candidate { spec: one, position })
            })
            .collect();
        let case = self.case(None);
        // The leader chose that instance before the receipts, and behind a driver it cannot fetch what it
        // lacks.
        let is_provisional = self.engine() == crate::spec::Engine::Driver
            && !fence.kind.is_planned()
            && self.is_automatic(fence);
        found.sort_by_cached_key(|it| {
            let asked_for = asked == Some(&it.spec.name) && !is_provisional;
            let rank = self.data_rank(&it.spec.name, it.position);
            let is_holder = self.role.holder.as_ref() == Some(&it.spec.name);
            // Without a holder there is no `home`, and distances count from the former primary.
            let is_near = |scope| {
                case.as_ref().is_none_or(|case| !case.is_beyond_former(scope, &it.spec.name))
            };
            Reverse((
                !self.is_barred(&it.spec.name),
                asked_for,
                (
                    case.as_ref().is_none_or(|case| !case.lacks_yes(&it.spec.name)),
                    is_near(self.spec.policy.max_failover_scope),
                ),
                !self.memory.outlook.hopeless.contains(&it.spec.name),
                !self.differs(&it.spec.name),
                !self.view.state.is_closed(&it.spec.locality)
                    || leaves_out(Mutant::FailoverAvoidsClosed),
                !self
                    .view
                    .facts
                    .of(self.name, &it.spec.name)
                    .is_some_and(|it| it.observation.lacks_site_slot),
                (rank, it.position.timeline),
                self.engine() != crate::spec::Engine::Exec
                    || self.cooling_down(&it.spec.name).is_none(),
                // Without any evidence, the holder is the last choice that was made by the data.
                is_holder == rank.is_unseen(),
                (is_near(Scope::Region), preference(self.spec, home, it.spec)),
            ))
        });
        found
    }
}

/// The next primary if all hold the same: as `Look::candidates` has it, before any receipt is there.
/// A guess: what is prepared by it is done again where it is wrong, and nothing rests on it.
pub fn expected<'s>(spec: &'s ServiceSpec, role: &ServiceRole) -> Option<&'s InstanceName> {
    let asked = role.fence.as_ref()?.kind.wanted();
    let home = home(spec, role);
    let all = may_be_next(spec, role, asked);
    let best = all.max_by_key(|&one| (asked == Some(&one.name), preference(spec, home, one)));
    best.map(|one| &one.name)
}

/// The standby that a failover would promote, if all hold the same.
pub(in crate::decide) fn heir<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
) -> Option<&'s InstanceSpec> {
    let home = home(spec, role);
    may_be_next(spec, role, None).max_by_key(|&one| preference(spec, home, one))
}

/// The instance for a request that names only a region: one that could be primary, by priority and name.
///
/// # Errors
/// Why there is none.
pub fn in_region(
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
    let free = all.into_iter().filter(|one| spec.may_lead(one) && is_live(&one.name));
    let best = free.max_by_key(|one| (one.priority, Reverse(&one.name)));
    let why = || reason!(region_without_candidate, region);
    best.map(|one| one.name.clone()).ok_or_else(why)
}

/// Whether policy and people allow this instance.
fn may_be_next<'s>(
    spec: &'s ServiceSpec,
    role: &ServiceRole,
    asked: Option<&InstanceName>,
) -> impl Iterator<Item = &'s InstanceSpec> {
    let home = home(spec, role);
    // A failover to another region can go on there without the instance that was named.
    let is_forced = role.fence.as_ref().is_some_and(|fence| !fence.kind.is_planned());
    let abroad =
        asked.filter(|it| is_forced && home.is_some_and(|home| !spec.is_near(&home.name, it)));
    spec.instances
        .iter()
        .filter(|one| spec.may_lead(one) && Some(&one.name) != role.holder.as_ref())
        .filter(move |one| {
            asked == Some(&one.name)
                || is_in_scope(spec, home, one)
                || abroad.is_some_and(|there| spec.is_near(there, &one.name))
        })
}

/// Among equals: the holder's zone, then its region where only that acknowledges, then the order of
/// `primary_regions`, then priority, then the first name.
fn preference<'s>(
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
    let rank = Reverse(placement.rank(region));
    (near, stays, rank, one.priority, Reverse(&one.name))
}

/// The holder as declared: where the primary is, or was.
pub(super) fn home<'s>(spec: &'s ServiceSpec, role: &ServiceRole) -> Option<&'s InstanceSpec> {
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
fn recruited(receipt: &Receipt) -> Option<Position> {
    receipt.position.filter(|_| receipt.proof >= Proof::Recruited)
}
