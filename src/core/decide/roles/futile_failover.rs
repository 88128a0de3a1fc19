//! Prevents a failover that cannot help, because the next primary would lack synchronous standbys
//! just as the current one does.
//!
//! The Raft leader uses two kinds of evidence. The agents' probes show which instances can reach
//! each other. The Raft log shows which instances were chosen as primary since the last successful
//! promotion but never accepted a write. The second kind covers causes that no probe detects, such
//! as a wrong TLS certificate on all hosts.

use std::collections::BTreeSet;

use super::ReconcilePass;
use super::verdict;
use crate::id::InstanceName;
use crate::reason;
use crate::reason::Reason;
use crate::role::RoleChangePhase;
use crate::role::observe::ServerRunState;
use crate::spec::ReplicationMode;

/// Assessment of whether a failover would help a primary that has too few synchronous standbys.
#[derive(Clone, Debug, Default)]
pub(super) struct FailoverOutlook {
    /// The instances that would also have too few standbys as primary. A failover prefers the other
    /// instances.
    pub lacking_standbys: BTreeSet<InstanceName>,
    /// The reason why a failover would not help, or `None` if it might.
    pub futility_reason: Option<Reason>,
}

impl ReconcilePass<'_> {
    /// Returns true if the primary is running with too few synchronous standbys and a failover
    /// would not fix that. Stores the assessment for later steps.
    pub(super) fn is_failover_futile(&mut self) -> bool {
        self.memory.failover_outlook = self.assess_failover().unwrap_or_default();
        self.memory.failover_outlook.futility_reason.is_some()
    }

    /// Assesses whether another primary would have enough synchronous standbys. Returns `None`
    /// unless the primary is running in quorum mode, with too few standbys and without an expired
    /// lease.
    fn assess_failover(&self) -> Option<FailoverOutlook> {
        let (holder, set) = (self.role.holder.as_ref()?, self.role.set.as_ref()?);
        let (facts, now) = (self.view.facts, self.view.now);
        let own = &facts.latest_report(self.name, holder)?.observation;
        let streams = own
            .senders
            .iter()
            .filter(|sender| sender.is_streaming && set.members.contains(&sender.standby));
        let lacks = own.run_state == ServerRunState::Primary && streams.count() < set.k as usize;
        if !lacks
            || self.spec.policy.mode != ReplicationMode::Quorum
            || self.is_lease_expiry_final()
        {
            return None;
        }
        let others = verdict::collect_peer_votes(self.spec, self.name, holder, facts, now);
        let is_cut_off = others.reached_by.is_empty() && !others.missed_by.is_empty();
        let tried: BTreeSet<_> =
            self.unpromoted_grants().filter(|grantee| *grantee != holder).collect();
        let has_returned =
            self.unpromoted_grants().filter(|grantee| *grantee == holder).count() > 1;
        let rivals = self.spec.instances.iter().filter(|one| one.name != *holder);
        let (hopeful, lacking_standbys): (Vec<_>, Vec<_>) = rivals.partition(|one| {
            let name = &one.name;
            self.would_have_standbys(name, is_cut_off) && (is_cut_off || !tried.contains(name))
        });
        let obstacle = match hopeful.iter().any(|one| self.could_take_over(one)) {
            false if tried.is_empty() => Some(reason!(futile_no_standbys)),
            false => Some(reason!(futile_tried, tried = Vec::from_iter(tried))),
            // Another instance looks promising, but the primary role has already come back to this
            // one, or would come back because the proofs for a promotion cannot be obtained.
            true if has_returned => Some(reason!(futile_returned, holder)),
            true => self.check_proofs_obtainable().err(),
        };
        let futility_reason = obstacle.map(|obstacle| match is_cut_off {
            true => reason!(futile_link, holder, standbys = others.missed_by, obstacle),
            false => reason!(futile_streams, holder, obstacle),
        });
        let lacking_standbys = lacking_standbys.into_iter().map(|one| one.name.clone()).collect();
        Some(FailoverOutlook { lacking_standbys, futility_reason })
    }

    /// Returns each instance that was chosen as primary since the last successful promotion, newest
    /// first and once per attempt.
    fn unpromoted_grants(&self) -> impl Iterator<Item = &InstanceName> {
        let rows = self.view.state.role_operations_of(self.name).rev().map(|(_, row)| row);
        rows.filter(|_| self.role.promoted.is_none())
            .take_while(|row| {
                row.history.iter().all(|(phase, ..)| *phase != RoleChangePhase::Repair)
            })
            .filter_map(|row| row.to.as_ref())
    }

    /// Returns true if enough standbys report and can reach `candidate` for it to commit as
    /// primary.
    ///
    /// A link without a probe result is assumed to work. The exception is when no standby can reach
    /// the current primary (`is_cut_off`): that primary is then assumed not to reach them either.
    fn would_have_standbys(&self, candidate: &InstanceName, is_cut_off: bool) -> bool {
        let reaches = |name: &&InstanceName| {
            let fact =
                self.view.facts.latest_report(self.name, name).filter(|_| self.is_reachable(name));
            fact.is_some_and(|fact| {
                match fact.observation.peer_probes.iter().find(|probe| probe.instance == *candidate)
                {
                    // A refused connection shows that the host is reachable.
                    Some(sight) => sight.refused || !sight.has_failed(),
                    None => !is_cut_off || Some(*name) != self.role.holder.as_ref(),
                }
            })
        };
        let policy = &self.spec.policy;
        let standbys = self.spec.sync_candidates(candidate).map(|one| &one.name).filter(reaches);
        self.spec.has_enough_sync_standbys(policy, candidate, &standbys.cloned().collect())
    }
}
