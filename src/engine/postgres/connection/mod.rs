//! Sessions of the agent and of commands, and the facts that they read.

pub mod dsn;
pub(super) mod link;
pub(super) mod login;
pub(super) mod loopback;
pub(super) mod observe;
pub(super) mod persistent;
pub(super) mod ping;
pub mod probe_table;
mod repeated;
