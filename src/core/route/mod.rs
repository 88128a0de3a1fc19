//! Where clients are sent: what routers need, derived from a service and its instances.
//!
//! Nothing here is a proof. A router that errs meets an instance that refuses: what keeps one
//! primary is the role change (`state/role`), never a proxy's configuration.
//!
//! - [`table`]: the one table that all answers to routers are made from.
//! - [`fitness`]: which standbys take reads, with hysteresis, as the leader sees them.
//! - [`near`]: the table as a client in some place sees it.
//! - [`distance`]: how long routers wait for a check, by how far they are from the agents.
//! - [`haproxy`], [`pgbouncer`], [`libpq`]: configurations of HAProxy and PgBouncer, connection strings
//!   of clients.

pub mod distance;
pub mod fitness;
pub mod haproxy;
pub mod libpq;
pub mod near;
pub mod partition;
pub mod pgbouncer;
pub mod table;
