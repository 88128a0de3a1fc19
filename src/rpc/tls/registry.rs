//! Tracks open connections and their peers' certificates, so that a reload can close the
//! connections that would no longer be accepted.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use rustls_pki_types::CertificateDer;

use super::connection::ConnectionKillSwitch;
use super::identity::{CertificateInfo, wall_seconds};
use super::material::TlsMaterial;

#[derive(Debug)]
struct TrackedConnection {
    chain: Vec<CertificateDer<'static>>,
    facts: CertificateInfo,
    kill: Arc<ConnectionKillSwitch>,
}

type ConnectionTable = Mutex<HashMap<u64, Arc<TrackedConnection>>>;

/// All open connections of a process.
#[derive(Debug, Default)]
pub(super) struct TlsConnectionRegistry {
    table: Arc<ConnectionTable>,
    next: AtomicU64,
}

/// A connection's entry in the registry, which is removed on drop.
#[derive(Debug)]
pub(super) struct ConnectionRegistration {
    id: u64,
    kill: Arc<ConnectionKillSwitch>,
    table: Weak<ConnectionTable>,
}

impl ConnectionRegistration {
    pub fn kill_switch(&self) -> Arc<ConnectionKillSwitch> {
        Arc::clone(&self.kill)
    }
}

impl Drop for ConnectionRegistration {
    fn drop(&mut self) {
        if let Some(table) = self.table.upgrade() {
            table.lock().unwrap_or_else(PoisonError::into_inner).remove(&self.id);
        }
    }
}

impl TlsConnectionRegistry {
    pub fn len(&self) -> usize {
        self.table.lock().unwrap_or_else(PoisonError::into_inner).len()
    }

    pub fn add(
        &self,
        chain: Vec<CertificateDer<'static>>,
        facts: CertificateInfo,
    ) -> ConnectionRegistration {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let kill = Arc::new(ConnectionKillSwitch::default());
        let open = Arc::new(TrackedConnection { chain, facts, kill: Arc::clone(&kill) });
        self.table.lock().unwrap_or_else(PoisonError::into_inner).insert(id, open);
        ConnectionRegistration { id, kill, table: Arc::downgrade(&self.table) }
    }

    /// Calls `see` with the certificate of every open connection.
    pub fn for_each_certificate(&self, mut see: impl FnMut(&CertificateInfo)) {
        let table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        table.values().for_each(|open| see(&open.facts));
    }

    /// Closes every connection that `material` would refuse, and returns their number. Signatures
    /// are verified outside the lock, so that new connections can be accepted meanwhile.
    pub fn end_unaccepted(&self, material: &TlsMaterial) -> u64 {
        self.end(|open| material.accepts(&open.chain, &open.facts))
    }

    /// Ends every connection.
    pub fn end_all(&self) {
        let table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
        let all: Vec<_> = table.values().map(|open| Arc::clone(&open.kill)).collect();
        drop(table);
        all.iter().for_each(|kill| kill.kill());
    }

    /// Closes every connection whose peer's certificate has expired, and returns their number.
    pub fn end_expired(&self) -> u64 {
        let now = wall_seconds();
        self.end(|open| match open.facts.not_after < now {
            true => Err("it has expired".to_owned()),
            false => Ok(()),
        })
    }

    fn end(&self, accepts: impl Fn(&TrackedConnection) -> Result<(), String>) -> u64 {
        let all: Vec<Arc<TrackedConnection>> = {
            let table = self.table.lock().unwrap_or_else(PoisonError::into_inner);
            table.values().cloned().collect()
        };
        let mut ended = 0;
        for open in all {
            if let Err(problem) = accepts(&open) {
                let who = open.facts.uris.first().map_or("", String::as_str);
                tracing::warn!(
                    peer = who,
                    serial = %open.facts.serial,
                    problem,
                    "a peer's certificate is no longer accepted; closing its connection"
                );
                open.kill.kill();
                ended += 1;
            }
        }
        ended
    }
}
