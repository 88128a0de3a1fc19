//! Cutting links and mending them: a set of ordered pairs of addresses on the switch, whose packets
//! are dropped, those of open connections too.
//!
//! Addresses are still found (ARP passes): what is cut looks like a silent machine behind a router,
//! the worst case. Without that, connections would fail after three seconds by themselves.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;

use serde::Serialize;

use super::{Network, NetworkError, netns};

/// One direction that is cut.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct BlockedPath {
    /// The sender of the packets.
    pub from: Ipv4Addr,
    /// Their receiver.
    pub to: Ipv4Addr,
}

/// What to cut.
#[derive(Clone, Debug, Default)]
pub struct Cut {
    /// The machines to cut off: one machine, a zone, or `client`.
    pub who: String,
    /// The machines that they are cut off from. Empty: all others.
    pub from: Vec<String>,
    /// Only the packets that they send are dropped. They still hear the others.
    pub one_way: bool,
}

/// The rule that drops what is in the set.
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
    /// Cuts, all directions at the same instant; says which.
    ///
    /// # Errors
    /// A name is not known, or the switch refused.
    pub fn cut(&self, cuts: &[Cut]) -> Result<Vec<BlockedPath>, NetworkError> {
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
        // One command is one transaction: no packet sees half of the cut.
        let script = format!("add element bridge regent cut {{ {} }}\n", elements.join(", "));
        netns::nft("create the network partition", &self.namespace_of("switch"), &script)?;
        Ok(pairs)
    }

    /// Mends everything that was cut.
    ///
    /// # Errors
    /// The switch refused.
    pub fn heal(&self) -> Result<(), NetworkError> {
        let script =
            "flush set bridge regent cut\nadd table bridge drops\ndelete table bridge drops\n";
        netns::nft("remove the network partitions", &self.namespace_of("switch"), script)
            .map(|_| ())
    }

    /// Drops `percent` of the packets of these cuts, under a name of its own. Cuts with names can
    /// overlap, and each ends by itself: [`Network::stop_dropping`].
    ///
    /// # Errors
    /// A name is not known, or the switch refused.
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

    /// Ends [`Network::drop_packets`], and returns how many packets it has dropped.
    ///
    /// # Errors
    /// The switch refused.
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
        // Within a zone that is cut as a whole everything goes on.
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
