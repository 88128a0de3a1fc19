//! A private virtual network for a lab, in which real network partitions can be created. Every
//! coordinator and every instance is a *machine* with its own network namespace, address and ports,
//! and all machines share one switch.
//!
//! ```text
//!  caller's namespace          namespace <id>-switch                 namespace <id>-pg1
//!  <id> 10.87.N.254  ──veth──  client ─┐                            (agent, fencer, PostgreSQL)
//!                                      ├─ bridge ─ pg1 ──veth── eth0 10.87.N.1
//!                                      │         ─ node-1 ──veth── eth0 10.87.N.101
//!                                      └ nft: packets of cut pairs are dropped
//! ```
//!
//! When a process is killed, its kernel still sends FIN or RST, whereas a host that loses power
//! sends nothing. `Network::create_partitions` imitates the latter by dropping packets on the switch, where
//! neither end's kernel notices. `Network::set_link_quality` adds latency. With several regions,
//! each region has its own bridge, joined to the central one by a delayed link, and the caller is
//! in the first region.
//!
//! No traffic leaves the lab: each namespace has a route only to its own /24, and the switch
//! connects only the machines and the caller. Every namespace and link is named after the lab's id,
//! which is saved first, so `Network::remove` finds all of them and nothing else.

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

/// First two octets of every lab address. The third octet differs per lab.
const NET_PREFIX: [u8; 2] = [10, 87];
/// Last octet of the address that clients on the host use.
const CLIENT_OCTET: u8 = 254;
/// A coordinator's last address octet is this base plus its id. Instances count from 1.
const COORDINATOR_OCTET_BASE: u8 = 100;
/// Name by which a network partition refers to the clients on the host.
pub const CLIENT_NAME: &str = "client";
/// Number of random subnets to try. Few labs run at once, so this is plenty.
const MAX_SUBNET_TRIES: usize = 32;
/// Bit numbers and names of the Linux capabilities needed to create namespaces and links.
const REQUIRED_CAPABILITIES: [(u32, &str); 2] = [(12, "CAP_NET_ADMIN"), (21, "CAP_SYS_ADMIN")];

/// Ports of a machine. They are fixed, because its namespace has no other listeners.
pub mod port {
    /// A coordinator's gRPC port.
    pub const GRPC_PORT: u16 = 7400;
    /// A coordinator's HTTP port.
    pub const HTTP_PORT: u16 = 7401;
    /// PostgreSQL's port.
    pub const POSTGRES_PORT: u16 = 5432;
    /// Port of a driver-managed server, such as Valkey.
    pub const DRIVER_SERVER_PORT: u16 = 6379;
    /// Port on which a coordinator serves the Sentinel protocol.
    pub const SENTINEL_PORT: u16 = 26379;
    /// An agent's HTTP port.
    pub const AGENT_HTTP_PORT: u16 = 8008;
}

/// A lab's virtual network, as stored in the lab's directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// Unique prefix of the names of this network's namespaces and host link.
    pub id: String,
    /// Third octet of the network's addresses.
    pub subnet: u8,
    /// The simulated hosts on the network.
    pub machines: Vec<Machine>,
    /// The network's regions, if there are several.
    #[serde(default)]
    pub regions: Vec<Region>,
}

/// A simulated host with its own network namespace and address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Host name, such as `node-1` or `pg1`.
    pub name: String,
    /// Region that the machine is in.
    #[serde(default)]
    pub region: String,
    /// Zone that the machine is in.
    pub zone: String,
    /// The machine's IP address.
    pub address: Ipv4Addr,
}

/// An error while creating, partitioning or removing the lab's network.
#[derive(Debug, thiserror::Error)]
pub enum NetworkError {
    /// The process lacks a Linux capability, because it is not root or runs in a restricted
    /// container.
    #[error("a lab with its own network needs the capability {missing}")]
    NotAllowed {
        /// Name of the missing capability.
        missing: &'static str,
    },
    /// A program is not installed.
    #[error("{program} is not installed")]
    NoProgram {
        /// Name of the missing program.
        program: &'static str,
        /// Debian package that provides the program.
        package: &'static str,
    },
    /// No free subnet was found.
    #[error("no free network was found in {}.{}.0.0/16", NET_PREFIX[0], NET_PREFIX[1])]
    NoSubnet,
    /// An external program, such as `ip` or `nft`, exited with an error.
    #[error("cannot {what}: {said}")]
    Refused {
        /// The action that failed.
        what: String,
        /// The program's error output.
        said: String,
    },
    /// A system call failed.
    #[error("cannot {what}")]
    System {
        /// The action that failed.
        what: String,
        /// The underlying I/O error.
        #[source]
        source: io::Error,
    },
    /// No machine, zone or region has the given name.
    #[error("{name:?} is not a machine of this lab; choose one of {}", known.join(", "))]
    Unknown {
        /// The name that was given.
        name: String,
        /// The valid names.
        known: Vec<String>,
    },
    /// The lab has no virtual network.
    #[error("this lab was created without --network, so it uses the host's network")]
    None,
}

impl Network {
    /// Chooses an id for a single-region network, without creating anything. The caller must save
    /// the result before calling `Network::create_switch`.
    ///
    /// # Errors
    /// Fails if this host cannot create virtual networks.
    pub fn plan() -> Result<Self, NetworkError> {
        Self::plan_with_regions(Vec::new())
    }

    /// Like `Network::plan`, for a network that spans several regions.
    ///
    /// # Errors
    /// Fails if this host cannot create virtual networks or delay packets.
    pub fn plan_with_regions(regions: Vec<Region>) -> Result<Self, NetworkError> {
        check_prerequisites()?;
        if regions.iter().any(|region| region.to_hub_ms > 0) {
            latency::check_vde_installed()?;
        }
        let mut random = rand::rng();
        let id = format!("rg{:08x}", random.random::<u32>());
        Ok(Self { id, subnet: random.random_range(1..=254), machines: Vec::new(), regions })
    }

    /// Returns the address of the instance with the zero-based index `at`.
    pub const fn address_of_instance(&self, at: u8) -> Ipv4Addr {
        Ipv4Addr::new(NET_PREFIX[0], NET_PREFIX[1], self.subnet, 1 + at)
    }

    /// Returns the address of the coordinator with this id, which counts from 1.
    pub const fn address_of_coordinator(&self, id: u8) -> Ipv4Addr {
        Ipv4Addr::new(NET_PREFIX[0], NET_PREFIX[1], self.subnet, COORDINATOR_OCTET_BASE + id)
    }

    /// Returns the address that clients on the host use.
    pub const fn address_of_client(&self) -> Ipv4Addr {
        Ipv4Addr::new(NET_PREFIX[0], NET_PREFIX[1], self.subnet, CLIENT_OCTET)
    }

    /// Creates the switch and the host's link to it, and reserves a free subnet.
    ///
    /// # Errors
    /// Fails if a step fails. `Network::remove` then cleans up whatever was created.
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
        // Adding the route reserves the subnet, because the kernel refuses a second route to the
        // same addresses.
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

    /// Returns the subnet in CIDR notation.
    pub fn cidr(&self) -> String {
        format!("{}.{}.{}.0/24", NET_PREFIX[0], NET_PREFIX[1], self.subnet)
    }

    /// Creates a machine's namespace and connects it to the switch. The caller must have saved the
    /// network's id, and must add the machine to `machines`.
    ///
    /// # Errors
    /// Fails if a step fails. `Network::remove` then cleans up whatever was created.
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

    /// Removes every namespace and link that has this lab's id. Missing ones are not an error.
    ///
    /// # Errors
    /// Returns the first failure, after trying to remove everything else.
    pub fn remove(&self) -> Result<(), NetworkError> {
        let what = "remove the lab's network";
        let all = netns::list_namespaces().map_err(|source| system_error(what, source))?;
        let own = format!("{}-", self.id);
        let mut first = self.stop_slow_links().map_err(|source| system_error(what, source));
        for space in all.iter().filter(|name| name.starts_with(&own)) {
            first = first.and(netns::ip(what, None, &format!("netns del {space}\n")));
        }
        // Deleting the switch also removes the host's end of the veth pair, but asynchronously, so
        // the link may vanish at any moment.
        if std::path::Path::new("/sys/class/net").join(&self.id).exists() {
            let gone = netns::ip(what, None, &format!("link del {}\n", self.id));
            if std::path::Path::new("/sys/class/net").join(&self.id).exists() {
                first = first.and(gone);
            }
        }
        first
    }

    /// Returns the names and addresses of the machines that `word` refers to: one machine, a zone,
    /// a region, or `client`.
    ///
    /// # Errors
    /// Fails if nothing has this name.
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

/// Checks that the required capabilities and programs are available, before anything is created.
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
