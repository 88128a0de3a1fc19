//! Relays (protocol.md D20): which standby streams from which other one.
//!
//! The log stores only the relay of each region. Everything else follows from the rows, so no later change of
//! the sync set, the declaration or the role can leave a standby on a relay that it must not use.

use std::collections::{BTreeMap, BTreeSet};

use super::row::ServiceRole;
use super::{load, no_fence, rule};
use crate::id::{Epoch, InstanceName, ServiceName};
use crate::mutant::{Mutant, leaves_out};
use crate::reason;
use crate::reason::Reason;
use crate::reply::{Rejection, Reply, RoleRule};
use crate::spec::{Engine, Mode, ServiceSpec};
use crate::state::annex::{self, Annex};
use crate::state::journal::Draft;
use crate::state::upkeep::Upkeep;
use crate::state::version::RELAYS_LEVEL;

/// The rows of a service whose standbys may use relays now.
#[derive(Clone, Copy)]
pub(crate) struct Chains<'r> {
    spec: &'r ServiceSpec,
    role: &'r ServiceRole,
    annex: &'r Annex,
    upkeep: Option<&'r Upkeep>,
    holder: &'r InstanceName,
}

impl<'r> Chains<'r> {
    /// `None`: each standby streams from the primary. An older agent there would not advance the slots.
    pub fn of(
        spec: &'r ServiceSpec,
        role: &'r ServiceRole,
        annex: Option<&'r Annex>,
        upkeep: Option<&'r Upkeep>,
    ) -> Option<Self> {
        let (annex, holder) = (annex?, role.holder.as_ref()?);
        let is_wanted =
            spec.policy.relays == Some(true) && role.engine(spec, RELAYS_LEVEL) == Engine::Postgres;
        let is_settled = role.fence.is_none() && role.promoted.is_some();
        (is_wanted && is_settled && annex.knows(holder, RELAYS_LEVEL)).then_some(Self {
            spec,
            role,
            annex,
            upkeep,
            holder,
        })
    }

    /// The relays of the present epoch.
    pub fn chosen(self) -> impl Iterator<Item = &'r InstanceName> {
        let present = self.annex.relays.as_ref().filter(|(epoch, _)| *epoch == self.role.epoch);
        present.into_iter().flat_map(|(_, relays)| relays)
    }

    /// PostgreSQL opens the stream of a delayed standby late, so such a standby is at neither end of a chain.
    fn takes_part(self, name: &InstanceName) -> bool {
        !self.spec.is_near(self.holder, name)
            && self.role.instances.get(name).is_some_and(|row| row.quarantined.is_none())
            && self.annex.knows(name, RELAYS_LEVEL)
            && !self.upkeep.is_some_and(|row| row.settings.delays(name))
    }

    /// Whether commits wait for this standby, or would if it streamed from the primary.
    fn acknowledges(self, name: &InstanceName) -> bool {
        let is_barred = self.upkeep.is_some_and(|row| row.settings.never_sync().contains(name));
        let is_peer = self.spec.peers(self.holder).any(|one| one.name == *name);
        self.role.counts(name) || self.spec.policy.mode == Mode::Quorum && is_peer && !is_barred
    }

    /// The standbys that would stream from `relay`. A standby that may be primary needs a relay that may too,
    /// because only a direct stream makes a witness (K7, H7).
    pub fn behind(self, relay: &InstanceName) -> Vec<&'r InstanceName> {
        let Some(own) = self.spec.instance(relay).filter(|_| self.takes_part(relay)) else {
            return Vec::new();
        };
        let near = self.spec.instances.iter().filter(|one| {
            one.name != *relay
                && one.locality.region == own.locality.region
                && (self.spec.may_lead(own) || !self.spec.may_lead(one))
        });
        near.map(|one| &one.name)
            .filter(|it| self.takes_part(it))
            .filter(|it| !self.acknowledges(it) || leaves_out(Mutant::MemberWithoutRelay))
            .collect()
    }

    /// Each standby with a relay, and that relay.
    pub fn streams(self) -> BTreeMap<InstanceName, InstanceName> {
        let pairs = self
            .chosen()
            .flat_map(|relay| self.behind(relay).into_iter().map(move |it| (it, relay)));
        // A declaration can move two relays into one region.
        let ends = pairs.filter(|(standby, _)| self.chosen().all(|relay| relay != *standby));
        ends.map(|(standby, relay)| (standby.clone(), relay.clone())).collect()
    }
}

pub(super) fn choose(
    draft: &mut Draft<'_>,
    name: &ServiceName,
    epoch: Epoch,
    mut relays: BTreeSet<InstanceName>,
    why: &Reason,
) -> Result<Reply, Rejection> {
    let (service, role) = load(draft, name)?;
    no_fence(&role)?;
    if epoch != role.epoch {
        return Err(rule(RoleRule::WrongPhase, reason!(relays_of_another_epoch, epoch)));
    }
    relays.retain(|it| service.spec.instance(it).is_some());
    let outcome = match relays.is_empty() {
        true => reason!(relays_ended),
        false => reason!(relays_chosen, relays = Vec::from_iter(&relays)),
    };
    annex::change(draft, name, |row| row.relays = (!relays.is_empty()).then_some((epoch, relays)));
    draft.note("role.relays", name.as_str(), why, outcome);
    Ok(Reply::Done { revision: draft.revision })
}
