//! Cascading replication: determines which standbys in a remote region stream from a relay (another
//! standby in that region) instead of from the primary.
//!
//! The Raft log stores only the chosen relays. The standbys behind each relay are computed from the
//! current state. No later change of the synchronous standbys, the declaration or the primary can
//! therefore leave a standby on a relay that it must not use. This matters because a cascaded
//! standby acknowledges no commits, under the cascading replication rule (D20).

use std::collections::{BTreeMap, BTreeSet};

use super::row::ServiceRole;
use super::{load_role, require_no_fence, rule_violation};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::mutant::{Mutant, is_rule_disabled};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleChangeRule};
use crate::spec::{EngineKind, ReplicationMode, ServiceSpec};
use crate::state::extras::{self, ServiceExtras};
use crate::state::journal::Transaction;
use crate::state::maintenance::Maintenance;
use crate::state::version::RELAYS_LEVEL;

/// A view of one service's state that computes which standbys stream through which relay.
#[derive(Clone, Copy)]
pub(crate) struct RelayTopology<'r> {
    spec: &'r ServiceSpec,
    role: &'r ServiceRole,
    extras: &'r ServiceExtras,
    maintenance: Option<&'r Maintenance>,
    primary: &'r InstanceName,
}

impl<'r> RelayTopology<'r> {
    /// Returns the relay topology, or `None` if every standby must stream directly from the
    /// primary.
    ///
    /// Relays need a PostgreSQL service whose policy enables them, a verified primary, and no open
    /// fence. The primary's agent must also support relays, because an older agent would not
    /// advance the replication slots of cascaded standbys.
    pub fn of(
        spec: &'r ServiceSpec,
        role: &'r ServiceRole,
        extras: Option<&'r ServiceExtras>,
        maintenance: Option<&'r Maintenance>,
    ) -> Option<Self> {
        let (extras, primary) = (extras?, role.holder.as_ref()?);
        let is_enabled = spec.policy.relays == Some(true)
            && role.engine(spec, RELAYS_LEVEL) == EngineKind::Postgres;
        let is_settled = role.fence.is_none() && role.promoted.is_some();
        (is_enabled && is_settled && extras.agent_supports_level(primary, RELAYS_LEVEL))
            .then_some(Self { spec, role, extras, maintenance, primary })
    }

    /// Returns the standbys that were chosen as relays in the current epoch.
    pub fn chosen_relays(self) -> impl Iterator<Item = &'r InstanceName> {
        let present = self.extras.relays.as_ref().filter(|(epoch, _)| *epoch == self.role.epoch);
        present.into_iter().flat_map(|(_, relays)| relays)
    }

    /// Returns true if the standby may be a relay or stream from one. It must be outside the
    /// primary's region, not be quarantined, and have an agent that supports relays. A delayed
    /// standby is excluded, because PostgreSQL opens its replication stream late.
    fn can_cascade(self, name: &InstanceName) -> bool {
        !self.spec.is_same_region(self.primary, name)
            && self.role.instances.get(name).is_some_and(|row| row.quarantined.is_none())
            && self.extras.agent_supports_level(name, RELAYS_LEVEL)
            && !self.maintenance.is_some_and(|row| row.settings.is_delayed_standby(name))
    }

    /// Returns true if commits wait for this standby, or would wait for it if it streamed directly
    /// from the primary.
    fn may_be_synchronous(self, name: &InstanceName) -> bool {
        let is_barred =
            self.maintenance.is_some_and(|row| row.settings.never_sync_instances().contains(name));
        let is_peer = self.spec.sync_candidates(self.primary).any(|one| one.name == *name);
        self.role.is_sync_member(name)
            || self.spec.policy.mode == ReplicationMode::Quorum && is_peer && !is_barred
    }

    /// Returns the standbys that would stream from `relay` if it were chosen.
    ///
    /// A standby that can be promoted uses only a relay that can be promoted too. Only a standby
    /// that streams directly can be a witness, whose flushes confirm the primary's WAL under the
    /// witness confirmation (K7) and recovery point deadline (H7) rules.
    pub fn downstream_standbys(self, relay: &InstanceName) -> Vec<&'r InstanceName> {
        let Some(own) = self.spec.instance(relay).filter(|_| self.can_cascade(relay)) else {
            return Vec::new();
        };
        let near = self.spec.instances.iter().filter(|one| {
            one.name != *relay
                && one.locality.region == own.locality.region
                && (self.spec.can_be_primary(own) || !self.spec.can_be_primary(one))
        });
        near.map(|one| &one.name)
            .filter(|name| self.can_cascade(name))
            .filter(|name| {
                !self.may_be_synchronous(name) || is_rule_disabled(Mutant::MemberWithoutRelay)
            })
            .collect()
    }

    /// Maps each cascaded standby to the relay that it streams from.
    pub fn relay_by_standby(self) -> BTreeMap<InstanceName, InstanceName> {
        let pairs = self.chosen_relays().flat_map(|relay| {
            self.downstream_standbys(relay).into_iter().map(move |standby| (standby, relay))
        });
        // A changed declaration can put two relays in one region. They must not stream from each
        // other.
        let ends = pairs.filter(|(standby, _)| self.chosen_relays().all(|relay| relay != *standby));
        ends.map(|(standby, relay)| (standby.clone(), relay.clone())).collect()
    }
}

/// Stores the relays for the current epoch. An empty set turns cascading replication off.
pub(super) fn set_relays(
    tx: &mut Transaction<'_>,
    name: &ServiceName,
    epoch: Epoch,
    mut relays: BTreeSet<InstanceName>,
    why: &Reason,
) -> Result<Reply, Rejection> {
    let (service, role) = load_role(tx, name)?;
    require_no_fence(&role)?;
    if epoch != role.epoch {
        return Err(rule_violation(
            RoleChangeRule::WrongPhase,
            reason!(relays_of_another_epoch, epoch),
        ));
    }
    relays.retain(|relay| service.spec.instance(relay).is_some());
    let outcome = match relays.is_empty() {
        true => reason!(relays_ended),
        false => reason!(relays_chosen, relays = Vec::from_iter(&relays)),
    };
    extras::update(tx, name, |row| row.relays = (!relays.is_empty()).then_some((epoch, relays)));
    tx.audit("role.relays", name.as_str(), why, outcome);
    Ok(Reply::Done { revision: tx.revision })
}
