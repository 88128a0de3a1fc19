//! Keeps the write route of a primary that is in failsafe mode, under the failsafe write route rule
//! (K9).
//!
//! In failsafe mode, a primary that cannot reach the coordinators keeps accepting writes while its
//! standbys acknowledge them. Its lease expires, so the bounded staleness rule (C3) alone would
//! remove it from DNS and all other routes. The Raft leader therefore lists such primaries in its
//! replies to read index requests. A coordinator times each confirmation from when it sent the
//! request, so a delay can only shorten the life of the route.

use super::facts::{LeaderObservations, is_report_fresh};
use crate::id::{InstanceName, ServiceName};
use crate::lease::node_clock::FailsafeConfirmation;
use crate::mutant::{Mutant, is_rule_disabled};
use crate::spec::OnCoordinatorLoss;
use crate::state::ReplicatedState;
use crate::state::role::grant_checks::FailoverEvidence;
use crate::state::role::row::ServiceRole;
use crate::time::ClockReading;

/// Returns the primaries in failsafe mode whose write routes the leader can confirm now. `state`
/// must include every entry committed before the request was sent, because the reply also proves
/// that Regent was not fencing those primaries at that time.
pub fn confirmed_failsafe_routes(
    state: &ReplicatedState,
    facts: &LeaderObservations,
    now: ClockReading,
) -> Vec<FailsafeConfirmation> {
    let needs_confirmation = |name: &ServiceName, role: &ServiceRole| {
        let report = role.holder.as_ref().and_then(|primary| facts.latest_report(name, primary));
        role.lease.is_none() || !report.is_some_and(|fact| is_report_fresh(fact, now))
    };
    let roles = state.roles().iter().filter(|(name, role)| needs_confirmation(name, role));
    roles
        .filter_map(|(name, role)| {
            let remaining_ms = route_remaining_ms(state, facts, name, now)?;
            Some(FailsafeConfirmation { service: name.clone(), epoch: role.epoch, remaining_ms })
        })
        .collect()
}

/// True if the primary can keep accepting writes after its lease has expired.
pub(super) fn can_outlive_lease(case: &FailoverEvidence<'_>) -> bool {
    case.promised_failsafe_terms().is_some()
        || case.has_renewed_in_pause()
        || case.policy.on_coordinator_loss == OnCoordinatorLoss::Hold
            && !case.role.can_expiry_prove_fencing(case.policy.mode)
}

/// Returns how much longer the standbys' last confirmation of the primary keeps the write route of
/// `service` valid, or `None` if the leader cannot confirm the route.
pub(super) fn route_remaining_ms(
    state: &ReplicatedState,
    facts: &LeaderObservations,
    service: &ServiceName,
    now: ClockReading,
) -> Option<u64> {
    let case = FailoverEvidence::of(state, service, None)?;
    let (role, primary) = (case.role, case.role.holder.as_ref()?);
    let is_routed = role.fence.is_none() && role.routes_open;
    let own_report =
        facts.latest_report(service, primary).filter(|fact| is_report_fresh(fact, now));
    let is_closed = own_report.is_some_and(|fact| fact.observation.serving_epoch != role.epoch);
    if !(is_routed || is_rule_disabled(Mutant::HeldRouteUnfenced))
        || is_closed
        || !can_outlive_lease(&case)
    {
        return None;
    }
    // The witness fencing rule (K8) waits for the TTL of the last renewal, so ignore a longer TTL
    // that was declared since.
    let renewed_ttl_ms = case.last_renewal().filter(|last| last.epoch == role.epoch)?.ttl_ms;
    let ttl_ms = renewed_ttl_ms.min(case.spec.policy.ttl_ms);
    // During a maintenance pause (E5) the fencer has no deadline, so no timeout can replace this
    // primary. The standbys' agents may be stopped too, so do not require their reports.
    if case.has_renewed_in_pause() {
        return Some(ttl_ms);
    }
    let age_ms = confirmation_age_ms(&case, facts, now).filter(|age_ms| *age_ms < ttl_ms)?;
    Some(if is_rule_disabled(Mutant::HeldRouteAges) { ttl_ms } else { ttl_ms - age_ms })
}

/// Returns how long ago the standbys that failsafe mode depends on last confirmed the primary, or
/// `None` if too few have done so.
fn confirmation_age_ms(
    case: &FailoverEvidence<'_>,
    facts: &LeaderObservations,
    now: ClockReading,
) -> Option<u64> {
    let (service, primary) = (&case.spec.name, case.role.holder.as_ref()?);
    let message_age_ms = |name: &InstanceName| {
        let fact =
            facts.latest_report(service, name).filter(|it| it.observation.is_following(primary))?;
        Some(fact.observation.receiver.as_ref()?.silent_ms.saturating_add(fact.age(now).as_ms()))
    };
    let Some(hold) = case.promised_failsafe_terms() else {
        // The primary may not have received the newest set of synchronous standbys, so earlier sets
        // count too.
        let sets = case.role.ack_sets.iter().filter_map(|set| {
            let mut ages = Vec::from_iter(set.members.iter().filter_map(message_age_ms));
            ages.sort_unstable();
            ages.get((set.k as usize).checked_sub(1)?).copied()
        });
        return sets.min();
    };
    if hold.witnesses.is_empty() {
        // Without witnesses, no timeout lets a failover replace this primary (witness fencing rule,
        // K8), so any standby can confirm it.
        return case.spec.instances.iter().filter_map(|one| message_age_ms(&one.name)).min();
    }
    // The wait of the witness fencing rule (K8) starts when any witness's LSN stops advancing,
    // which can be before fencing starts. If keepalive messages counted here, a coordinator could
    // still route to this primary after a new one is promoted.
    hold.witnesses.iter().try_fold(0, |oldest_ms: u64, witness| {
        let flush_age_ms = match is_rule_disabled(Mutant::HeldRouteByFlush) {
            false => now.since(facts.wal_advanced_at(service, witness)?).as_ms(),
            true => 0,
        };
        Some(oldest_ms.max(flush_age_ms).max(message_age_ms(witness)?))
    })
}
