//! A network of the lab's own, so that links can be cut for real: every node and every instance is a
//! *machine* with its own network namespace, address and ports, all on one switch.
//!
//! ```text
//!  caller's namespace          namespace <id>-switch                 namespace <id>-pg1
//!  <id> 10.87.N.254  ──veth──  client ─┐                            (agent, fencer, PostgreSQL)
//!                                      ├─ bridge ─ pg1 ──veth── eth0 10.87.N.1
//!                                      │         ─ node-1 ──veth── eth0 10.87.N.101
//!                                      └ nft: packets of cut pairs are dropped
//! ```
//!
//! A killed process still says goodbye: its kernel sends FIN or RST for it. A machine that lost its
//! power or its cable says nothing. Cuts are drops on the switch, below both ends, so neither kernel
//! knows ([`Network::cut`]). A machine can also be far away ([`Network::lay`]). Of several regions each has a
//! bridge of its own, which a line joins to the one in the middle; the caller is in the first region.
//!
//! Nothing leaves: no namespace has a route but its own /24, and the switch has no port to anywhere
//! but the machines and the caller. Whatever is made has the lab's id in its name, and that id is in
//! the lab's file before anything is made: a later call finds and removes all of it ([`Network::remove`]),
//! and nothing else.

mod cut;
mod latency;
mod netns;

use std::collections::BTreeSet;
use std::io;
use std::net::Ipv4Addr;

use rand::RngExt as _;
use serde::{Deserialize, Serialize};

use crate::regions::Region;
pub use cut::{BlockedPath, Cut};
pub use latency::LinkQuality;
pub use netns::in_namespace;

/// First two bytes of every lab's addresses; the third one is the lab's.
const NET_PREFIX: [u8; 2] = [10, 87];
/// Last byte of the caller's address.
const CLIENT_OCTET: u8 = 254;
/// Last bytes of nodes' addresses come after this one, those of instances after 0.
const COORDINATOR_OCTET_BASE: u8 = 100;
/// Where the caller's side is named in cuts.
pub const CLIENT_NAME: &str = "client";
/// Third bytes that are tried before giving up: labs at the same time are few.
const MAX_SUBNET_TRIES: usize = 32;
/// The capabilities that namespaces and their links need, as bits.
const REQUIRED_CAPABILITIES: [(u32, &str); 2] = [(12, "CAP_NET_ADMIN"), (21, "CAP_SYS_ADMIN")];

/// Ports of a machine. They are fixed, because its namespace has no other listeners.
pub mod port {
    /// A node's gRPC port.
    pub const GRPC: u16 = 7400;
    /// A node's HTTP port.
    pub const HTTP: u16 = 7401;
    /// PostgreSQL's.
    pub const POSTGRES: u16 = 5432;
    /// The port of a server behind a driver.
    pub const DRIVER_SERVER: u16 = 6379;
    /// A node's port for the clients of Sentinel.
    pub const SENTINEL: u16 = 26379;
    /// An agent's HTTP port.
    pub const AGENT: u16 = 8008;
}

/// A lab's network, as kept in its directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Beginning of every name of it; of this lab alone.
    pub id: String,
    /// Third byte of its addresses.
    pub subnet: u8,
    /// Its machines.
    pub machines: Vec<Machine>,
    /// Its regions, if it has several.
    #[serde(default)]
    pub regions: Vec<Region>,
}

/// One end of the network.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// `node-1`, `pg1`, ...
    pub name: String,
    /// Its region.
    #[serde(default)]
    pub region: String,
    /// Its zone.
    pub zone: String,
    /// Its address.
    pub address: Ipv4Addr,
}

/// Why the network cannot be made, cut or removed.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// Not root, or a container without the right.
    #[error("a lab with its own network needs the capability {missing}")]
    NotAllowed {
        /// The capability.
        missing: &'static str,
    },
    /// A program is not installed.
    #[error("{program} is not installed")]
    NoProgram {
        /// Which.
        program: &'static str,
        /// In which Debian package it is.
        package: &'static str,
    },
    /// All addresses are taken.
    #[error("no free network was found in {}.{}.0.0/16", NET_PREFIX[0], NET_PREFIX[1])]
    NoSubnet,
    /// A program said no.
    #[error("cannot {what}: {said}")]
    Refused {
        /// What was being done.
        what: String,
        /// What it said.
        said: String,
    },
    /// The system refused.
    #[error("cannot {what}")]
    System {
        /// What was being done.
        what: String,
        /// Why.
        #[source]
        source: io::Error,
    },
    /// No machine and no zone has this name.
    #[error("{name:?} is not a machine of this lab; choose one of {}", known.join(", "))]
    Unknown {
        /// What was said.
        name: String,
        /// What could have been said.
        known: Vec<String>,
    },
    /// The lab is not of that kind.
    #[error("this lab was created without --network, so it uses the host's network")]
    None,
}

impl Network {
    /// A network that has only a name yet. The caller must save it before [`Network::claim`].
    ///
    /// # Errors
    /// This machine cannot make networks.
    pub fn plan() -> Result<Self, NetworkError> {
        Self::plan_with_regions(Vec::new())
    }

    /// The same over several regions.
    ///
    /// # Errors
    /// This machine cannot make networks, or delay packets.
    pub fn plan_with_regions(regions: Vec<Region>) -> Result<Self, NetworkError> {
        check_prerequisites()?;
        if regions.iter().any(|region| region.to_hub_ms > 0) {
            latency::check_vde_installed()?;
        }
        let mut random = rand::rng();
        let id = format!("rg{:08x}", random.random::<u32>());
        Ok(Self { id, subnet: random.random_range(1..=254), machines: Vec::new(), regions })
    }

    /// The addresses of an instance (`at` from 0) or a node (`id` from 1).
    pub const fn address_of_instance(&self, at: u8) -> Ipv4Addr {
        Ipv4Addr::new(NET_PREFIX[0], NET_PREFIX[1], self.subnet, 1 + at)
    }

    /// See [`Network::address_of_instance`].
    pub const fn address_of_coordinator(&self, id: u8) -> Ipv4Addr {
        Ipv4Addr::new(NET_PREFIX[0], NET_PREFIX[1], self.subnet, COORDINATOR_OCTET_BASE + id)
    }

    /// The caller's own.
    pub const fn address_of_client(&self) -> Ipv4Addr {
        Ipv4Addr::new(NET_PREFIX[0], NET_PREFIX[1], self.subnet, CLIENT_OCTET)
    }

    /// Makes the switch and the caller's own link to it, and finds a free subnet.
    ///
    /// # Errors
    /// After an error, [`Network::remove`] finds what was made by the id.
    pub fn create_switch(&mut self) -> Result<(), NetworkError> {
        let (id, switch) = (self.id.clone(), self.namespace_of("switch"));
        netns::ip(
            "create the lab's virtual switch",
            None,
            &format!(
                "netns add {switch}\n\
                 link add {id} type veth peer name {CLIENT_NAME} netns {switch}\n\
                 link set {id} up\n"
            ),
        )?;
        netns::ip(
            "create the lab's virtual switch",
            Some(&switch),
            &format!(
                "link add bridge type bridge\n\
                 link set {CLIENT_NAME} master bridge\n\
                 link set {CLIENT_NAME} up\n\
                 link set bridge up\n"
            ),
        )?;
        cut::install_drop_rule(&switch)?;
        self.create_region_bridges()?;
        let mut tries = 0;
        // The route is the claim: a second one to the same addresses is refused.
        while let Err(error) = self.reserve_subnet() {
            tries += 1;
            if tries == MAX_SUBNET_TRIES {
                return Err(error);
            }
            self.subnet = rand::rng().random_range(1..=254);
        }
        let own = self.address_of_client();
        netns::ip(
            "assign an IP address in the lab's network",
            None,
            &format!("addr add {own}/32 dev {id}\n"),
        )
    }

    fn reserve_subnet(&self) -> Result<(), NetworkError> {
        let (id, net) = (&self.id, self.cidr());
        // Any address or route within this network means that it is taken.
        let taken =
            netns::ip_output("read the routing table", &["-4", "route", "show", "root", &net])?;
        if !taken.trim().is_empty() {
            return Err(NetworkError::NoSubnet);
        }
        let route = format!("route add {net} dev {id}\n");
        netns::ip("add a route to the lab's network", None, &route)
    }

    /// All of its addresses.
    pub fn cidr(&self) -> String {
        format!("{}.{}.{}.0/24", NET_PREFIX[0], NET_PREFIX[1], self.subnet)
    }

    /// Makes a machine. The caller has saved the network's name before, and adds it to the list.
    ///
    /// # Errors
    /// After an error, [`Network::remove`] finds what was made by the id.
    pub fn create_machine(&self, machine: &Machine) -> Result<(), NetworkError> {
        let what = format!("create the network namespace of {}", machine.name);
        let (space, switch) = (self.namespace_of(&machine.name), self.namespace_of("switch"));
        let (name, address) = (&machine.name, machine.address);
        netns::ip(
            &what,
            None,
            &format!(
                "netns add {space}\n\
                 link add eth0 netns {space} type veth peer name {name} netns {switch}\n"
            ),
        )?;
        let bridge = self.region_bridge(&machine.region);
        let port = format!("link set {name} master {bridge}\nlink set {name} up\n");
        netns::ip(&what, Some(&switch), &port)?;
        let own = format!("link set lo up\naddr add {address}/24 dev eth0\nlink set eth0 up\n");
        netns::ip(&what, Some(&space), &own)
    }

    /// The name of a machine's namespace.
    pub fn namespace_of(&self, machine: &str) -> String {
        format!("{}-{machine}", self.id)
    }

    /// Removes every namespace and link that has this lab's id; what was not made is no error.
    ///
    /// # Errors
    /// The system refused; the rest was tried all the same.
    pub fn remove(&self) -> Result<(), NetworkError> {
        let what = "remove the lab's network";
        let all = netns::list_namespaces().map_err(|source| system_error(what, source))?;
        let own = format!("{}-", self.id);
        let mut first = self.stop_slow_links().map_err(|source| system_error(what, source));
        for space in all.iter().filter(|name| name.starts_with(&own)) {
            first = first.and(netns::ip(what, None, &format!("netns del {space}\n")));
        }
        // The end of the switch also removes its end of the veth pair, and then this end, sooner or
        // later.
        if std::path::Path::new("/sys/class/net").join(&self.id).exists() {
            let gone = netns::ip(what, None, &format!("link del {}\n", self.id));
            if std::path::Path::new("/sys/class/net").join(&self.id).exists() {
                first = first.and(gone);
            }
        }
        first
    }

    /// The machines that a person's word means: one by its name, those of a zone or a region, or the caller.
    ///
    /// # Errors
    /// Nothing has this name.
    pub fn resolve_machines(&self, word: &str) -> Result<Vec<(String, Ipv4Addr)>, NetworkError> {
        if word == CLIENT_NAME {
            return Ok(vec![(CLIENT_NAME.to_owned(), self.address_of_client())]);
        }
        let meant = |machine: &&Machine| {
            [&machine.name, &machine.zone, &machine.region].into_iter().any(|name| name == word)
        };
        let found: Vec<_> = self
            .machines
            .iter()
            .filter(meant)
            .map(|machine| (machine.name.clone(), machine.address))
            .collect();
        if !found.is_empty() {
            return Ok(found);
        }
        let areas = self.machines.iter().flat_map(|one| [&one.zone, &one.region]);
        let areas: BTreeSet<&String> = areas.filter(|name| !name.is_empty()).collect();
        let names = self.machines.iter().map(|one| &one.name).chain(areas).cloned();
        let known = names.chain([CLIENT_NAME.to_owned()]).collect();
        Err(NetworkError::Unknown { name: word.to_owned(), known })
    }
}

fn system_error(what: &str, source: io::Error) -> NetworkError {
    NetworkError::System { what: what.to_owned(), source }
}

/// Whether this machine and its user can do it at all, before anything is made.
fn check_prerequisites() -> Result<(), NetworkError> {
    let status = std::fs::read_to_string("/proc/self/status")
        .map_err(|source| system_error("read /proc/self/status", source))?;
    let effective = status
        .lines()
        .find_map(|line| line.strip_prefix("CapEff:"))
        .and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok())
        .unwrap_or(0);
    if let Some((_, missing)) =
        REQUIRED_CAPABILITIES.iter().find(|(bit, _)| effective >> bit & 1 == 0)
    {
        return Err(NetworkError::NotAllowed { missing });
    }
    for (program, package) in [("ip", "iproute2"), ("nft", "nftables")] {
        if netns::find_program(program).is_none() {
            return Err(NetworkError::NoProgram { program, package });
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    pub(super) fn network() -> Network {
        let mut network =
            Network { id: "rg0".into(), subnet: 7, machines: Vec::new(), regions: Vec::new() };
        for (at, zone) in (0..3).zip(["a", "b", "c"]) {
            let (node, db) =
                (network.address_of_coordinator(at + 1), network.address_of_instance(at));
            for (name, address) in
                [(format!("node-{}", at + 1), node), (format!("pg{}", at + 1), db)]
            {
                let region = "lab".to_owned();
                network.machines.push(Machine { name, region, zone: zone.into(), address });
            }
        }
        network
    }

    #[test]
    fn a_word_means_a_machine_a_zone_or_the_caller_and_an_unknown_one_is_answered_with_all() {
        let network = network();
        let names = |word: &str| -> Vec<String> {
            network.resolve_machines(word).unwrap().into_iter().map(|(name, _)| name).collect()
        };
        assert_eq!(names("pg2"), ["pg2"]);
        assert_eq!(names("b"), ["node-2", "pg2"]);
        assert_eq!(names("client"), ["client"]);
        let error = network.resolve_machines("pg9").unwrap_err().to_string();
        assert!(error.contains("pg3") && error.contains("node-1") && error.contains("client"));
    }

    #[test]
    fn no_address_is_given_twice() {
        let network = network();
        let mut all: Vec<_> = network.machines.iter().map(|one| one.address).collect();
        all.push(network.address_of_client());
        let different: BTreeSet<_> = all.iter().collect();
        assert_eq!(different.len(), all.len());
    }
}
