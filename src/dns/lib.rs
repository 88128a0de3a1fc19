//! The routes of Regent's services as DNS: a small authoritative responder, for clients that have
//! no better way to follow a failover.
//!
//! ```text
//! bytes ─► answer (pure: zone + source) ─► bytes        serve: UDP and TCP around it, bounded
//!            │        └── records: what endpoints are in DNS
//!            └── zone: which names there are
//! ```
//!
//! It answers from what the [`Source`] says at that moment and keeps nothing, so no answer is older
//! than its question. Only the TTL limits how long resolvers keep an answer. The routes say which
//! instance takes writes. Where they name none, there is no record, never an old one.
//!
//! The library hickory-proto reads and writes the wire format. The makers of Hickory DNS maintain
//! it. Their server is not used: it brings zone files, catalogs, transfers, updates and DNSSEC, and
//! Regent needs none of them. Without them only two loops remain, and `serve` has these.
//!
//! This crate knows no node, no log and no wall clock.

mod answer;
mod records;
mod serve;
#[cfg(test)]
mod tests;
mod zone;

use std::sync::Arc;

use regent_core::id::Locality;
use regent_core::route::table::Routes;

pub use answer::{DnsTransport, MAX_UDP_ANSWER, QueryOutcome, answer};
pub use serve::{DnsSockets, TcpLimits, serve};
pub use zone::{InvalidDnsName, Zone, dns_label};

/// What is known of a service.
#[derive(Clone, Debug)]
pub enum ServiceLookup {
    /// Its routes.
    Routes(Arc<Routes>),
    /// There is no such service.
    Nothing,
    /// This node knows nothing yet, or nothing any more. The client should ask another node.
    NotHere,
}

/// What the responder needs of a node.
pub trait RouteSource: Send + Sync + 'static {
    /// Finds the service whose label ([`label_of`]) this is. Any client can cause a call with each
    /// message that it sends, so this must not block.
    fn find(&self, label: &str) -> ServiceLookup;

    /// Serial of the zone: it rises with what is applied.
    fn serial(&self) -> u32;

    /// The place where clients are assumed to be. Standbys near to it come first.
    fn client_locality(&self) -> Locality;

    /// A message was answered, or dropped.
    fn record_outcome(&self, outcome: QueryOutcome);
}
