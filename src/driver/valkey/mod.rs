//! The driver for Valkey and Redis. docs/valkey.md describes its settings and limits.
//!
//! The driver never starts or signals the server. It keeps nothing in memory that would be needed
//! after a restart of the driver.

mod config_file;
mod discard;
mod error;
mod info;
mod observe;
mod peers;
mod resp;
mod review;
mod roles;
mod serve;
mod server;
mod start;

pub use error::Error;
pub use resp::RespConnection;
pub(crate) use resp::split_address;
pub use serve::serve;
pub use start::find_server_binary;
