//! Limits the number of authenticated connections, and reserves slots by role.
//!
//! ```text
//! 0 ............................................................... connections
//! | clients, routers, observers ... | agents ... | operators | coordinators |
//! ```
//!
//! Each role may use its own range and all ranges to its left. A flood of clients therefore cannot
//! lock out an operator, a coordinator, or an agent, whose lease would expire. In the first range,
//! each identity and each address gets at most [`Shares::one_client`] slots.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;
use regent_core::authz::AccessRole;

use super::identity::PeerIdentity;
use crate::connection_limiter::SourceAddress;

/// Number of slots reserved for coordinators, each of which opens three connections to every other
/// one. Operators get the same number. A small port reserves an eighth of its slots instead.
const RESERVED_SLOTS: usize = 32;
/// Number of slots that only agents, operators and coordinators may use. A small port reserves an
/// eighth of its slots instead.
const AGENT_SLOTS: usize = 512;

/// How the connection slots of a port are divided.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    /// Total number of connection slots.
    pub connections: usize,
    /// Maximum number of slots for one identity, and for one address. Coordinators, agents and
    /// operators are exempt.
    pub one_client: usize,
}

impl Shares {
    /// Creates limits under which one client may use half of all `connections`.
    pub fn of(connections: usize) -> Self {
        Self { connections, one_client: connections.div_ceil(2) }
    }

    /// Returns the number of used slots at which `role` is refused.
    fn limit_for(&self, role: Option<AccessRole>) -> usize {
        let reserved = RESERVED_SLOTS.min(self.connections / 8);
        let for_agents = AGENT_SLOTS.min(self.connections / 8);
        let kept = match role {
            Some(AccessRole::Node) => 0,
            Some(AccessRole::Admin | AccessRole::Operator | AccessRole::Approver) => reserved,
            Some(AccessRole::Agent) => 2 * reserved,
            _ => 2 * reserved + for_agents,
        };
        self.connections - kept
    }
}

/// The reason why a connection gets no slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoPlace {
    /// All slots available to the peer's role are in use.
    #[error("all {0} connection slots for its role are in use")]
    Full(usize),
    /// The peer's identity has reached its connection limit.
    #[error("its certificate has reached the limit of {0} connections")]
    Certificate(usize),
    /// The peer's address has reached its connection limit.
    #[error("its address has reached the limit of {0} connections")]
    Address(usize),
}

/// Tracks the connection slots of one port.
#[derive(Debug)]
pub(super) struct PortConnectionSlots {
    shares: Shares,
    taken: Mutex<ConnectionCounts>,
}

#[derive(Debug, Default)]
struct ConnectionCounts {
    count: usize,
    by_certificate: HashMap<Arc<str>, usize>,
    by_address: HashMap<SourceAddress, usize>,
}

/// A connection's slot, which is released on drop.
#[derive(Debug)]
pub(super) struct ConnectionSlotGuard {
    places: Arc<PortConnectionSlots>,
    /// The identity and address whose limits this slot counts toward. `None` for coordinators,
    /// agents and operators.
    counted: Option<(Arc<str>, SourceAddress)>,
}

impl PortConnectionSlots {
    pub fn new(shares: Shares) -> Arc<Self> {
        Arc::new(Self { shares, taken: Mutex::default() })
    }

    /// True if no slot is free, even for a coordinator.
    pub fn are_all_taken(&self) -> bool {
        self.taken.lock().count >= self.shares.connections
    }

    pub fn take(self: &Arc<Self>, peer: &PeerIdentity) -> Result<ConnectionSlotGuard, NoPlace> {
        let role = peer.principal.as_ref().ok().map(|principal| principal.role);
        let mut taken = self.taken.lock();
        let most = self.shares.limit_for(role);
        if taken.count >= most {
            return Err(NoPlace::Full(most));
        }
        let has_share = !matches!(
            role,
            Some(
                AccessRole::Node
                    | AccessRole::Agent
                    | AccessRole::Admin
                    | AccessRole::Operator
                    | AccessRole::Approver
            )
        );
        let counted = has_share.then(|| (peer.spiffe.clone(), SourceAddress::from(peer.addr.ip())));
        if let Some((certificate, address)) = &counted {
            let share = self.shares.one_client;
            if taken.by_certificate.get(certificate).is_some_and(|count| *count >= share) {
                return Err(NoPlace::Certificate(share));
            }
            if taken.by_address.get(address).is_some_and(|count| *count >= share) {
                return Err(NoPlace::Address(share));
            }
            *taken.by_certificate.entry(certificate.clone()).or_default() += 1;
            *taken.by_address.entry(*address).or_default() += 1;
        }
        taken.count += 1;
        Ok(ConnectionSlotGuard { places: self.clone(), counted })
    }
}

impl Drop for ConnectionSlotGuard {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock();
        taken.count -= 1;
        if let Some((certificate, address)) = &self.counted {
            decrement_count(&mut taken.by_certificate, certificate);
            decrement_count(&mut taken.by_address, address);
        }
    }
}

fn decrement_count<K: Hash + Eq>(counts: &mut HashMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use regent_core::authz::Principal;

    fn peer(role: AccessRole, name: &str, last: u8) -> PeerIdentity {
        PeerIdentity {
            principal: Ok(Principal::new(role, name)),
            spiffe: format!("spiffe://here/{role}/{name}").into(),
            serial: "1".into(),
            fingerprint: "1".into(),
            addr: ([10, 0, 0, last], 1000).into(),
        }
    }

    /// Connections of one identity until it gets no more, and why.
    fn fill(
        places: &Arc<PortConnectionSlots>,
        peer: &PeerIdentity,
    ) -> (Vec<ConnectionSlotGuard>, NoPlace) {
        let mut held = Vec::new();
        loop {
            match places.take(peer) {
                Ok(place) => held.push(place),
                Err(why) => return (held, why),
            }
        }
    }

    #[test]
    fn connection_slots_are_reserved_in_turn_for_agents_operators_and_coordinators() {
        let places = PortConnectionSlots::new(Shares::of(4096));
        let mut all = Vec::new();
        for last in 1..=9 {
            all.push(fill(&places, &peer(AccessRole::Client, &format!("app{last}"), last)));
        }
        let counts: Vec<usize> = all.iter().map(|(held, _)| held.len()).collect();
        assert_eq!(counts[..3], [2048, 4096 - 64 - 512 - 2048, 0]);
        assert_eq!(all[0].1, NoPlace::Certificate(2048));
        assert_eq!(all[2].1, NoPlace::Full(3520));
        let agents = fill(&places, &peer(AccessRole::Agent, "orders/pg1", 1)).0;
        let operators = fill(&places, &peer(AccessRole::Admin, "ann", 1)).0;
        let nodes = fill(&places, &peer(AccessRole::Node, "2", 1)).0;
        assert_eq!([agents.len(), operators.len(), nodes.len()], [512, 32, 32]);
        assert!(places.are_all_taken());
        drop((all, agents, operators, nodes));
        assert!(places.taken.lock().by_certificate.is_empty());
        assert_eq!(places.taken.lock().count, 0);
    }

    #[test]
    fn one_address_gets_its_share_whatever_its_certificates() {
        let places = PortConnectionSlots::new(Shares::of(100));
        let first = fill(&places, &peer(AccessRole::Router, "one", 1)).0;
        assert_eq!(first.len(), 50);
        assert_eq!(
            places.take(&peer(AccessRole::Router, "two", 1)).err(),
            Some(NoPlace::Address(50))
        );
        assert!(places.take(&peer(AccessRole::Router, "two", 2)).is_ok());
        assert!(places.take(&peer(AccessRole::Agent, "orders/pg1", 1)).is_ok());
    }
}
