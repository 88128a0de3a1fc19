//! Derives from a service and its instances where routers should send clients.
//!
//! Safety does not depend on routing. The role change protocol (`state/role`) ensures that there is
//! one primary, so a router with wrong routes only reaches an instance that refuses the client.
//!
//! - [`table`]: the routing table from which all responses to routers are built.
//! - [`fitness`]: which standbys serve reads, as the Raft leader decides with hysteresis.
//! - [`near`]: the routing table for a client in a given locality.
//! - [`distance`]: health check timeouts, based on the round trip from a router to the agents.
//! - [`haproxy`], [`pgbouncer`], [`libpq`]: configurations for HAProxy and PgBouncer, and client
//!   connection strings.

pub mod distance;
pub mod fitness;
pub mod haproxy;
pub mod libpq;
pub mod near;
pub mod partition;
pub mod pgbouncer;
pub mod table;
