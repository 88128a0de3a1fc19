//! Resolves the target roles in a test plan, such as the primary or the Raft leader, to actual
//! machines.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::seq::SliceRandom as _;
use regent_core::id::ElectionName;
use regent_lab::network::CLIENT_NAME;
use regent_lab::{LabCoordinatorConnections, inspect_coordinators};
use regent_rpc::convert::common::Freshness;

use super::up::HOME;
use super::{HOLDERS, LEASE, Stage};
use crate::error::{Doing as _, Result};
use crate::plan::Role;

const PATIENCE: Duration = Duration::from_secs(1);
/// A primary, a leader and a chain of relays appear within this time, which is the limit of a recovery.
const FORMS: Duration = Duration::from_secs(30);

/// The roles at the beginning of a round.
#[derive(Debug)]
pub struct Cast {
    roles: BTreeMap<Role, Vec<String>>,
    /// The service that the round is about.
    service: String,
}

impl Stage {
    /// The primary of a service, if exactly one agent says that it is.
    pub fn primary(&self, service: &str) -> Option<String> {
        let seen = self.runtime.block_on(regent_lab::databases::inspect_databases(&self.lab()))?;
        let own = seen.instances.into_iter().filter(|one| self.service(&one.id) == service);
        let mut primaries = own.filter(|one| one.is_primary()).map(|one| one.id);
        primaries.next().filter(|_| primaries.next().is_none())
    }

    /// The relay of the other region, and the standbys behind it, as PostgreSQL sees them.
    pub fn chain(&self) -> Result<(String, Vec<String>)> {
        let databases = self.databases();
        let far = || databases.instances.iter().enumerate().filter(|(_, one)| one.region != HOME);
        let sends = |at| {
            self.runtime.block_on(databases.direct_access().replication_status(at, PATIENCE)).ok()
        };
        let relay = far().find(|(at, _)| sends(*at).is_some_and(|it| it.0 + 1 == far().count()));
        let relay = relay.doing("find a relay from which its whole region streams")?.1.id.clone();
        let behind = far().map(|(_, one)| one.id.clone()).filter(|it| *it != relay).collect();
        Ok((relay, behind))
    }

    /// The machine of the node that leads.
    pub fn leader(&self) -> Result<String> {
        let lab = self.lab();
        let _runtime = self.runtime.enter();
        let connections = LabCoordinatorConnections::new(&lab, &lab.certificates().admin)?;
        let leader = self.runtime.block_on(inspect_coordinators(&lab, &connections)).leader;
        lab.coordinator(leader)
            .map(regent_lab::LabCoordinator::machine_name)
            .doing("find a leading node")
    }

    /// The machine that holds the lease of the workload `lease`.
    pub fn holder_now(&self) -> Result<String> {
        let (client, name) =
            (self.client(&self.lab().endpoints(), PATIENCE)?, ElectionName::parse(LEASE)?);
        let answer = self.runtime.block_on(client.leader(&name, Freshness::Linearizable))?;
        let holder =
            answer.election.and_then(|it| it.holder).doing("find a holder of the lease")?;
        Ok(String::from_utf8_lossy(&holder.value).into_owned())
    }
}

impl Cast {
    /// The roles as they are now. Of several services, rounds take one after the other.
    pub fn of(stage: &Stage, round: usize) -> Result<Self> {
        let mut services = stage.databases().services();
        let service = services.swap_remove(round % services.len());
        // A fault of the round before can still cause a failover, as when a lease lapses after its end.
        let primary =
            super::retry(FORMS, || stage.primary(&service.service).doing("find the primary"))?;
        let place = service.instance(&primary).doing("find the primary")?;
        let near =
            service.instances.iter().filter(|one| one.id != primary && one.region == place.region);
        let mut standbys: Vec<_> = near.map(|one| one.id.clone()).collect();
        standbys.shuffle(&mut rand::rng());
        let (leader, nodes) = (super::retry(FORMS, || stage.leader())?, stage.lab().nodes);
        let nodes: Vec<_> = nodes.iter().map(regent_lab::LabCoordinator::machine_name).collect();
        let followers: Vec<_> = nodes.iter().filter(|node| **node != leader).cloned().collect();
        let holder = Vec::from_iter(stage.holder_now().ok());
        let candidates =
            HOLDERS.map(str::to_owned).into_iter().filter(|it| !holder.contains(it)).collect();
        let area = |word: &str| -> Result<Vec<String>> {
            let all = stage.network.resolve_machines(word)?.into_iter().map(|(name, _)| name);
            Ok(all.filter(|name| !HOLDERS.contains(&name.as_str())).collect())
        };
        let nth = |all: &[String], at: usize| Vec::from_iter(all.get(at).cloned());
        let chain = stage.plan.relays.then(|| super::retry(FORMS, || stage.chain())).transpose()?;
        let (relay, behind) = chain.unzip();
        let roles = BTreeMap::from([
            (Role::Relay, Vec::from_iter(relay)),
            (Role::BehindRelay, nth(&behind.unwrap_or_default(), 0)),
            (Role::Standby, nth(&standbys, 0)),
            (Role::OtherStandby, nth(&standbys, 1)),
            (Role::Instances, stage.databases().instances.into_iter().map(|one| one.id).collect()),
            (Role::Follower, nth(&followers, 0)),
            (Role::OtherFollower, nth(&followers, 1)),
            (Role::Leader, vec![leader]),
            (Role::Nodes, nodes),
            (Role::Holder, holder),
            (Role::Candidates, candidates),
            (Role::Client, vec![CLIENT_NAME.to_owned()]),
            (Role::PrimaryZone, area(&place.zone)?),
            (Role::PrimaryRegion, area(&place.region)?),
            (Role::Primary, vec![primary]),
        ]);
        Ok(Self { roles, service: service.service })
    }

    /// The machines of these roles.
    pub fn machines(&self, stage: &Stage, roles: &[Role]) -> Result<Vec<String>> {
        let mut all = Vec::new();
        for role in roles {
            let found = match self.roles.get(role) {
                Some(known) => known.clone(),
                None => stage
                    .primary(&self.service)
                    .map_or_else(|| self.roles[&Role::Primary].clone(), |it| vec![it]),
            };
            found.first().doing(format!("find the role {role:?}"))?;
            all.extend(found);
        }
        all.sort();
        all.dedup();
        Ok(all)
    }

    /// The service that the round is about.
    pub fn service(&self) -> &str {
        &self.service
    }
}
