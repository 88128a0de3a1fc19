//! Relays (protocol.md D20): which standby streams from which other one.
//!
//! The log stores only the relay of each region. Everything else follows from the rows, so no later change of
//! the sync set, the declaration or the role can leave a standby on a relay that it must not use.

use std::collections::{BTreeMap, BTreeSet};

use super::row::ServiceRole;
use super::{load_role, require_no_fence, rule_violation};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::spec::{EngineKind, ReplicationMode, ServiceSpec};
use crate::state::extras::{self, ServiceExtras};
use crate::state::journal::Transaction;
use crate::state::maintenance::Maintenance;
use crate::state::version::RELAYS_LEVEL;

/// The rows of a service whose standbys may use relays now.
#[derive(Clone, Copy)]
pub(crate) struct RelayTopology<'r> {
    spec: &'r ServiceSpec,
    role: &'r ServiceRole,
    extras: &'r ServiceExtras,
    maintenance: Option<&'r Maintenance>,
    primary: &'r InstanceName,
}

impl<'r> RelayTopology<'r> {
    /// `None`: each standby streams from the primary. An older agent there would not advance the slots.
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

    /// The relays of the present epoch.
    pub fn chosen_relays(self) -> impl Iterator<Item = &'r InstanceName> {
        let present = self.extras.relays.as_ref().filter(|(epoch, _)| *epoch == self.role.epoch);
        present.into_iter().flat_map(|(_, relays)| relays)
    }

    /// PostgreSQL opens the stream of a delayed standby late, so such a standby is at neither end of a chain.
    fn can_cascade(self, name: &InstanceName) -> bool {
        !self.spec.is_same_region(self.primary, name)
            && self.role.instances.get(name).is_some_and(|row| row.quarantined.is_none())
            && self.extras.agent_supports_level(name, RELAYS_LEVEL)
            && !self.maintenance.is_some_and(|row| row.settings.is_delayed_standby(name))
    }

    /// Whether commits wait for this standby, or would if it streamed from the primary.
    fn may_be_synchronous(self, name: &InstanceName) -> bool {
        let is_barred =
            self.maintenance.is_some_and(|row| row.settings.never_sync().contains(name));
        let is_peer = self.spec.sync_candidates(self.primary).any(|one| one.name == *name);
        self.role.is_sync_member(name)
            || self.spec.policy.mode == ReplicationMode::Quorum && is_peer && !is_barred
    }

    /// The standbys that would stream from `relay`. A standby that may be primary needs a relay that may too,
    /// because only a direct stream makes a witness (K7, H7).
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
            .filter(|it| self.can_cascade(it))
            .filter(|it| !self.may_be_synchronous(it) || leaves_out(Mutant::MemberWithoutRelay))
            .collect()
    }

    /// Each standby with a relay, and that relay.
    pub fn relay_by_standby(self) -> BTreeMap<InstanceName, InstanceName> {
        let pairs = self.chosen_relays().flat_map(|relay| {
            self.downstream_standbys(relay).into_iter().map(move |it| (it, relay))
        });
        // A declaration can move two relays into one region.
        let ends = pairs.filter(|(standby, _)| self.chosen_relays().all(|relay| relay != *standby));
        ends.map(|(standby, relay)| (standby.clone(), relay.clone())).collect()
    }
}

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
        return Err(rule_violation(RoleRule::WrongPhase, reason!(relays_of_another_epoch, epoch)));
    }
    relays.retain(|it| service.spec.instance(it).is_some());
    let outcome = match relays.is_empty() {
        true => reason!(relays_ended),
        false => reason!(relays_chosen, relays = Vec::from_iter(&relays)),
    };
    extras::update(tx, name, |row| row.relays = (!relays.is_empty()).then_some((epoch, relays)));
    tx.audit("role.relays", name.as_str(), why, outcome);
    Ok(Reply::Done { revision: tx.revision })
}
