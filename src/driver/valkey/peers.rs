//! `ping`, over one kept connection for each peer.
//!
//! It never sends a password: an error reply is an answer too.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;

use super::error::{Error, Result};
use super::resp::{RespConnection, split_address, with_cached_connection};
use crate::wire::PingResult;

/// Bounds the connections to addresses that the agent no longer pings.
const MAX_PEERS: usize = 32;

#[derive(Default)]
pub struct Peers(Mutex<BTreeMap<String, RespConnection>>);

impl Peers {
    pub fn ping(&self, address: &str, deadline: Instant) -> Result<PingResult> {
        split_address(address)?;
        let mut kept = self.0.lock().remove(address);
        let connect = || RespConnection::tcp(address, deadline);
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
