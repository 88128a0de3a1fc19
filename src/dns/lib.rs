//! A small authoritative DNS server that publishes the routes (primary and standby addresses) of
//! Regent's services, for clients that have no better way to follow a failover.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! ```text
//! query ─► answer (pure function) ─► response     serve: UDP and TCP listeners, with limits
//!            │        └── records: converts endpoints to DNS records
//!            └── zone: classifies the queried name
//! ```
//!
//! Every response is built from the current data of the [`RouteSource`] and nothing is cached, so
//! only the TTL determines how stale a resolver's answer can be. If a service has no primary, the
//! response has no record, never the previous primary's.
//!
//! The hickory-proto library, maintained by the Hickory DNS project, handles the wire format.
//! Hickory's server is not used, because Regent needs no zone files, catalogs, transfers, updates
//! or DNSSEC. This crate does not depend on the coordinator, the Raft log or the wall clock.

mod answer;
mod records;
mod serve;
#[cfg(test)]
mod tests;
mod zone;

use std::sync::Arc;

use regent_core::id::Locality;
use regent_core::route::table::Routes;

pub use answer::{DnsTransport, MAX_UDP_ANSWER, QueryOutcome, answer_query};
pub use serve::{DnsSockets, TcpLimits, serve};
pub use zone::{InvalidDnsName, Zone, dns_label};

/// Result of looking up a service by its DNS label.
#[derive(Clone, Debug)]
pub enum ServiceLookup {
    /// The service exists and has these routes.
    Routes(Arc<Routes>),
    /// There is no such service.
    Nothing,
    /// This coordinator has no current routing data. The client should query another coordinator.
    NotHere,
}

/// Provides the DNS server with a coordinator's routing data.
pub trait RouteSource: Send + Sync + 'static {
    /// Looks up a service by its DNS label (see [`dns_label`]). This must not block, because any
    /// client can trigger a call with every query.
    fn find(&self, label: &str) -> ServiceLookup;

    /// Returns the zone's SOA serial number, which increases as Raft log entries are applied.
    fn serial(&self) -> u32;

    /// Returns the assumed location of the clients. Standbys near that location are listed first.
    fn client_locality(&self) -> Locality;

    /// Records that a DNS query was answered or dropped.
    fn record_outcome(&self, outcome: QueryOutcome);
}
