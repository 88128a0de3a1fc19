//! regent-cli-base: what every verb of `regent` is given. It knows no verb.
//!
//! - [`context`]: the global options, and the output.
//! - [`config`], [`connect`]: from flags, environment and `client.toml` to channels.
//! - [`error`]: what failed, why, one hint, and the exit code.
//! - [`render`]: tables and JSON. [`page`]: reports as HTML, Markdown and JSON.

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
