//! Infrastructure shared by all `regent` commands. This crate contains no command itself.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! - `context`: the global options and the output.
//! - `config`, `connect`: connect to the coordinators using flags, environment variables and
//!   `client.toml`.
//! - `error`: error messages with causes, a hint and an exit code.
//! - `render`: tables and JSON.
//! - `page`: reports as HTML, Markdown and JSON.

pub mod audit;
pub mod config;
pub mod connect;
pub mod context;
pub mod driver;
pub mod duration;
pub mod error;
pub mod page;
pub mod private_file;
pub mod render;
