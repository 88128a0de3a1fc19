//! The DNS resolver of the simulated machines. It resolves coordinators as `<machine>.lab.test`,
//! and can be made to fail for a single machine.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use regent_lab::network::Network;
use tokio::net::UdpSocket;

use crate::plan::Answers;

/// The names of the machines end with it.
pub const DOMAIN: &str = "lab.test";
const HEADER: usize = 12;
const SERVER_FAILURE: u8 = 2;
const NO_SUCH_NAME: u8 = 3;
/// The last byte of an address in the lab's network that no machine has.
const UNUSED: u8 = 250;

/// Its faults, by the machine that asks. Clones share them.
#[derive(Clone, Default)]
pub struct Resolver {
    faults: Arc<Mutex<BTreeMap<IpAddr, (Answers, u64)>>>,
}

impl Resolver {
    /// From now on it gives this machine such answers.
    pub fn fail_for(&self, machine: Ipv4Addr, answers: Answers) {
        self.faults.lock().insert(machine.into(), (answers, 0));
    }

    /// It answers this machine well again. Returns how many of its queries the fault has met.
    pub fn mend_for(&self, machine: Ipv4Addr) -> u64 {
        self.faults.lock().remove(&machine.into()).map_or(0, |(_, count)| count)
    }

    /// Answers queries until it is dropped.
    pub async fn serve(self, socket: UdpSocket, network: Network) {
        let mut query = [0; 512];
        loop {
            let Ok((length, from)) = socket.recv_from(&mut query).await else { continue };
            let fault = self.faults.lock().get_mut(&from.ip()).map(|(answers, count)| {
                *count += 1;
                *answers
            });
            if let Some(reply) = reply(&query[..length], &network, fault) {
                // A cut machine gets no answer.
                let _ = socket.send_to(&reply, from).await;
            }
        }
    }
}

fn reply(query: &[u8], network: &Network, fault: Option<Answers>) -> Option<Vec<u8>> {
    let name_length = query.get(HEADER..)?.iter().position(|byte| *byte == 0)?;
    let question = query.get(HEADER..HEADER + name_length + 5)?;
    let first = question.get(1..=usize::from(question[0]))?;
    let known = network.machines.iter().find(|one| one.name.as_bytes() == first);
    let (code, address) = match (fault, known.map(|one| one.address.octets())) {
        (Some(Answers::Nothing), _) => return None,
        (Some(Answers::Failure), _) => (SERVER_FAILURE, None),
        (_, None) => (NO_SUCH_NAME, None),
        (Some(Answers::OldAddress), Some([a, b, c, _])) => (0, Some([a, b, c, UNUSED])),
        (None, address) => (0, address),
    };
    let address = address.filter(|_| question.ends_with(&[0, 1, 0, 1]));
    let mut reply =
        vec![query[0], query[1], 0x85, 0x80 | code, 0, 1, 0, address.is_some().into(), 0, 0, 0, 0];
    reply.extend(question);
    if let Some(address) = address {
        // The name of the question, type A, class IN, no time to live, four bytes.
        reply.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        reply.extend(address);
    }
    Some(reply)
}
