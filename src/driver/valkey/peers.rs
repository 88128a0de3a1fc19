//! Implements the Valkey driver's `ping` call, with one cached connection per peer.
//!
//! No password is sent, because an error reply also proves that the peer is alive.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;

use super::error::{Error, Result};
use super::resp::{RespConnection, split_address, with_cached_connection};
use crate::wire::PingResult;

/// Maximum number of cached connections, so that connections to addresses that are no longer pinged
/// do not accumulate.
const MAX_PEERS: usize = 32;

#[derive(Default)]
pub struct PeerPinger(Mutex<BTreeMap<String, RespConnection>>);

impl PeerPinger {
    pub fn ping(&self, address: &str, deadline: Instant) -> Result<PingResult> {
        split_address(address)?;
        let mut kept = self.0.lock().remove(address);
        let connect = || RespConnection::connect_tcp(address, deadline);
        let reply = with_cached_connection(&mut kept, deadline, connect, |it| it.run(&["PING"]));
        if let Some(connection) = kept {
            let mut all = self.0.lock();
            if all.len() >= MAX_PEERS {
                all.clear();
            }
            all.insert(address.into(), connection);
        }
        Ok(match reply {
            Ok(_) | Err(Error::Reply { .. }) => PingResult::Answers,
            Err(Error::Down) => PingResult::Refused,
            Err(_) => PingResult::Silent,
        })
    }
}
