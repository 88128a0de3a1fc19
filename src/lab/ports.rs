//! Finds free loopback ports for a lab. They lie outside the kernel's ephemeral port range, so that
//! a dead coordinator's port is still free when it restarts.

use std::collections::{BTreeSet, VecDeque};
use std::net::{Ipv4Addr, TcpListener};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use parking_lot::Mutex;
use rand::RngExt as _;

/// Ports to choose from: below Linux's default ephemeral range (32768-60999), and above the ports
/// of common servers.
const PORT_RANGE: std::ops::Range<u16> = 20_000..32_000;

/// Number of random ports to try. This is ample even if half the range is in use.
const TRIES: usize = 1_000;

/// Maximum number of port claims that a process keeps, because each uses a file descriptor. The
/// oldest is released first. A lab needs at most 50.
const MAX_CLAIMS: usize = 128;

static CLAIMS: Mutex<VecDeque<UnixDatagram>> = Mutex::new(VecDeque::new());

/// Claims a port against other labs on this machine, for as long as this process runs.
///
/// A port has no listener before its server starts, or while a test keeps that server down, so another lab
/// would find it free. The claim is a name in the abstract socket namespace, which leaves no file behind.
fn claim(port: u16) -> bool {
    let name = SocketAddr::from_abstract_name(format!("regent-lab-port-{port}"));
    let Ok(socket) = name.and_then(|name| UnixDatagram::bind_addr(&name)) else { return false };
    let mut claims = CLAIMS.lock();
    if claims.len() == MAX_CLAIMS {
        claims.pop_front();
    }
    claims.push_back(socket);
    true
}

/// Finds `count` ports that have no listener and that no other lab has claimed, or returns `None`.
/// Another program may still take one first, so the caller should retry if its server fails to
/// start.
pub fn find_free(count: usize) -> Option<Vec<u16>> {
    let mut random = rand::rng();
    let mut found = BTreeSet::new();
    for _ in 0..TRIES {
        if found.len() == count {
            break;
        }
        let port = random.random_range(PORT_RANGE);
        if claim(port) && TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            found.insert(port);
        }
    }
    (found.len() == count).then(|| found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_without_a_listener_cannot_be_claimed_again() {
        let port = find_free(1).expect("a machine with free ports")[0];
        assert!(!claim(port));
    }

    #[test]
    fn ports_are_different_from_each_other_and_can_be_listened_on() {
        let ports = find_free(10).expect("a machine with free ports");
        // A child that another test has just forked holds the probe's socket until its exec.
        let listen = |port: &u16| {
            let began = std::time::Instant::now();
            loop {
                match TcpListener::bind((Ipv4Addr::LOCALHOST, *port)) {
                    Ok(listener) => return listener,
                    Err(error) => assert!(began.elapsed().as_secs() < 5, "{port}: {error}"),
                }
                std::thread::yield_now();
            }
        };
        let listeners: Vec<_> = ports.iter().map(listen).collect();
        assert_eq!(listeners.len(), 10);
    }
}
