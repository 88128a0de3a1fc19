//! SQL sessions that the agent and the CLI commands open with PostgreSQL, and the queries that read
//! the server's state.

pub mod dsn;
pub(super) mod link;
pub(super) mod login;
pub(super) mod loopback;
pub(super) mod observe;
pub(super) mod persistent;
pub(super) mod ping;
pub mod probe_table;
mod repeated;
