//! Remembers which coordinators serve the Sentinel protocol, and when each one last answered.
//!
//! The facts come only from the coordinators' own answers to the comparison calls. A port is never
//! guessed from this coordinator's configuration, because an unrelated Sentinel could listen there.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;
use std::time::Duration;

use parking_lot::Mutex;
use regent_core::id::NodeId;
use tokio::time::Instant;

/// A coordinator that has not answered for this long counts as down. It has then missed two
/// comparisons, so one slow answer changes nothing.
const DOWN_AFTER: Duration = Duration::from_secs(3);

struct LastAnswer {
    received_at: Instant,
    /// `None` if the coordinator has no Sentinel port, or is too old to report it.
    listen: Option<SocketAddr>,
}

#[derive(Default)]
pub(crate) struct SentinelPorts {
    own: OnceLock<SocketAddr>,
    others: Mutex<BTreeMap<NodeId, LastAnswer>>,
}

impl SentinelPorts {
    /// Records the address of this coordinator's Sentinel port, once that port is open.
    pub fn set_own_listen(&self, address: SocketAddr) {
        self.own.get_or_init(|| address);
    }

    /// Returns the address of this coordinator's Sentinel port, or an empty string without one.
    pub fn own_listen_text(&self) -> String {
        self.own.get().map(SocketAddr::to_string).unwrap_or_default()
    }

    pub fn record_answer(&self, node: NodeId, listen: &str) {
        let answer = LastAnswer { received_at: Instant::now(), listen: listen.parse().ok() };
        self.others.lock().insert(node, answer);
    }

    /// Forgets the coordinators that are no longer members.
    pub fn retain(&self, is_member: impl Fn(NodeId) -> bool) {
        self.others.lock().retain(|node, _| is_member(*node));
    }

    pub fn is_answering(&self, node: NodeId) -> bool {
        self.others.lock().get(&node).is_some_and(|last| last.received_at.elapsed() < DOWN_AFTER)
    }

    /// Returns the `host:port` at which clients reach the Sentinel port of `node`, whose address in
    /// the cluster membership is `member_address`.
    pub fn client_address(&self, node: NodeId, member_address: &str) -> Option<String> {
        let listen = self.others.lock().get(&node)?.listen?;
        client_address(listen, member_address)
    }
}

/// Returns `None` if a client on another host could not use the port.
fn client_address(listen: SocketAddr, member_address: &str) -> Option<String> {
    let (host, _) = member_address.rsplit_once(':')?;
    let member_ip: Option<IpAddr> = host.trim_matches(['[', ']']).parse().ok();
    if listen.ip().is_unspecified() {
        let is_other_family = listen.is_ipv4() && member_ip.is_some_and(|ip| ip.is_ipv6());
        return (!is_other_family).then(|| format!("{host}:{}", listen.port()));
    }
    let is_on_one_host = host == "localhost" || member_ip.is_some_and(|ip| ip.is_loopback());
    (is_on_one_host || !listen.ip().is_loopback()).then(|| listen.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_an_address_that_other_hosts_can_use_is_listed() {
        for (listen, member, expected) in [
            ("10.1.0.2:26379", "10.0.0.2:7400", Some("10.1.0.2:26379")),
            ("0.0.0.0:26380", "node-2.example:7400", Some("node-2.example:26380")),
            ("[::]:26379", "[fd00::2]:7400", Some("[fd00::2]:26379")),
            ("0.0.0.0:26379", "[fd00::2]:7400", None),
            ("127.0.0.1:26379", "10.0.0.2:7400", None),
            ("127.0.0.1:26379", "127.0.0.1:7400", Some("127.0.0.1:26379")),
        ] {
            assert_eq!(client_address(listen.parse().unwrap(), member).as_deref(), expected);
        }
    }
}
