//! Creates and heals network partitions in a lab. The switch keeps a set of (source, destination)
//! address pairs and drops their packets, including those of open connections.
//!
//! ARP still passes, so a partitioned machine looks like a silent host behind a router, which is
//! the worst case. Otherwise connections would fail by themselves after three seconds.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::Serialize;

use super::{Network, NetworkError, netns};

/// A source and a destination address between which packets are dropped, in that direction only.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct BlockedPath {
    /// The sender of the packets.
    pub from: Ipv4Addr,
    /// The receiver of the packets.
    pub to: Ipv4Addr,
}

/// Describes a network partition to create.
#[derive(Clone, Debug, Default)]
pub struct Cut {
    /// The machines to cut off: one machine, a zone, or `client`.
    pub who: String,
    /// The machines that they are cut off from. Empty: all others.
    pub from: Vec<String>,
    /// If true, only the packets that the machines in `who` send are dropped, and they still
    /// receive packets.
    pub one_way: bool,
}

/// Installs the nftables rule that drops packets between the address pairs in the set `cut`.
pub(super) fn install_drop_rule(switch: &str) -> Result<(), NetworkError> {
    let script = "table bridge regent {\n\
                  set cut { type ipv4_addr . ipv4_addr; }\n\
                  chain forward {\n\
                  type filter hook forward priority 0; policy accept;\n\
                  ip saddr . ip daddr @cut counter drop\n\
                  }\n}\n";
    netns::nft("set up the packet filter of the lab's network", switch, script).map(|_| ())
}

impl Network {
    /// Creates the network partitions atomically, and returns the blocked directions.
    ///
    /// # Errors
    /// Fails if a name is unknown or `nft` fails.
    pub fn create_partitions(&self, cuts: &[Cut]) -> Result<Vec<BlockedPath>, NetworkError> {
        let mut pairs = BTreeSet::new();
        for cut in cuts {
            pairs.extend(self.blocked_paths(cut)?);
        }
        let pairs: Vec<BlockedPath> = pairs.into_iter().collect();
        if pairs.is_empty() {
            return Ok(pairs);
        }
        let elements: Vec<String> =
            pairs.iter().map(|pair| format!("{} . {}", pair.from, pair.to)).collect();
        // A single `nft` command is atomic, so no packet sees a partly applied partition.
        let script = format!("add element bridge regent cut {{ {} }}\n", elements.join(", "));
        netns::nft("create the network partition", &self.namespace_of("switch"), &script)?;
        Ok(pairs)
    }

    /// Removes all network partitions and packet drop rules.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn heal(&self) -> Result<(), NetworkError> {
        let script =
            "flush set bridge regent cut\nadd table bridge drops\ndelete table bridge drops\n";
        netns::nft("remove the network partitions", &self.namespace_of("switch"), script)
            .map(|_| ())
    }

    /// Drops `percent` of the packets that cross these partitions, using a rule called `name`.
    /// Named rules can overlap, and `Network::stop_dropping` removes each separately.
    ///
    /// # Errors
    /// Fails if a machine name is unknown or `nft` fails.
    pub fn drop_packets(&self, name: &str, cuts: &[Cut], percent: u8) -> Result<(), NetworkError> {
        let mut pairs = BTreeSet::new();
        for cut in cuts {
            pairs.extend(
                self.blocked_paths(cut)?.iter().map(|pair| format!("{} . {}", pair.from, pair.to)),
            );
        }
        let mut script = format!(
            "add table bridge drops\n\
             add chain bridge drops {name} {{ type filter hook forward priority 0; }}\n"
        );
        if !pairs.is_empty() {
            let pairs = Vec::from_iter(pairs).join(", ");
            let some = format!("numgen random mod 100 < {percent}");
            let some = if percent < 100 { &some } else { "" };
            script += &format!(
                "add rule bridge drops {name} ip saddr . ip daddr {{ {pairs} }} {some} counter drop\n"
            );
        }
        netns::nft("drop packets", &self.namespace_of("switch"), &script).map(|_| ())
    }

    /// Removes a rule added by `Network::drop_packets`, and returns how many packets it dropped.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub fn stop_dropping(&self, name: &str) -> Result<u64, NetworkError> {
        let (what, switch) = ("stop dropping packets", self.namespace_of("switch"));
        let listed = netns::nft(what, &switch, &format!("list chain bridge drops {name}\n"))?;
        netns::nft(what, &switch, &format!("delete chain bridge drops {name}\n"))?;
        let mut words = listed.split_whitespace().skip_while(|word| *word != "packets");
        Ok(words.nth(1).and_then(|count| count.parse().ok()).unwrap_or(0))
    }

    fn blocked_paths(&self, cut: &Cut) -> Result<Vec<BlockedPath>, NetworkError> {
        let who = self.resolve_machines(&cut.who)?;
        let mut from = Vec::new();
        for word in &cut.from {
            from.extend(self.resolve_machines(word)?);
        }
        if cut.from.is_empty() {
            from.extend(self.machines.iter().map(|one| (one.name.clone(), one.address)));
            from.extend(self.resolve_machines(super::CLIENT_NAME)?);
        }
        // Machines on the same side of the partition, such as one zone, can still reach each other.
        from.retain(|other| !who.contains(other));
        let one_way = who.iter().flat_map(|(_, one)| from.iter().map(|(_, other)| (*one, *other)));
        let mut pairs: Vec<BlockedPath> =
            one_way.map(|(from, to)| BlockedPath { from, to }).collect();
        if !cut.one_way {
            let back: Vec<_> =
                pairs.iter().map(|pair| BlockedPath { from: pair.to, to: pair.from }).collect();
            pairs.extend(back);
        }
        Ok(pairs)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::tests::network;
    use super::*;

    fn cut(who: &str, from: &[&str], one_way: bool) -> Vec<(u8, u8)> {
        let from = from.iter().map(|&word| word.to_owned()).collect();
        let mut pairs =
            network().blocked_paths(&Cut { who: who.to_owned(), from, one_way }).unwrap();
        pairs.sort();
        pairs.iter().map(|pair| (pair.from.octets()[3], pair.to.octets()[3])).collect()
    }

    #[test]
    fn a_machine_is_cut_from_everybody_or_from_whom_is_named_both_ways_or_one() {
        assert_eq!(cut("pg1", &["pg2"], false), [(1, 2), (2, 1)]);
        assert_eq!(cut("pg1", &["pg2"], true), [(1, 2)]);
        assert_eq!(cut("pg1", &["b", "client"], true), [(1, 2), (1, 102), (1, 254)]);
        assert_eq!(cut("pg1", &[], false).len(), 2 * 6);
    }

    #[test]
    fn inside_a_zone_that_is_cut_as_a_whole_everything_goes_on() {
        let pairs = cut("a", &[], false);
        assert_eq!(pairs.len(), 2 * 2 * 5);
        assert!(!pairs.contains(&(1, 101)) && !pairs.contains(&(101, 1)));
    }
}
