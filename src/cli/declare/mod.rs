//! Parses a service declaration in TOML into a validated [`Declaration`], and reports all problems
//! at once.
//!
//! ```toml
//! name = "orders"
//! description = "Orders of the web shop"
//!
//! [policy]
//! mode = "quorum"
//! ttl_ms = 5000
//!
//! [[instances]]
//! name = "pg1"
//! address = "db1.example.org:5432"
//! priority = 100
//! locality = { region = "eu", zone = "a", host = "db1" }
//! ```
//!
//! This module itself checks only for unknown keys and values of the wrong type.
//! `ServiceSpec::validate` checks the meaning, once here before anything is sent, and again when
//! the declaration is applied.

pub mod drill;
pub mod pair;
mod reader;
mod service;
mod settings;
#[cfg(test)]
mod tests;
pub mod writer;

pub use service::{Declaration, TEMPLATE, parse};
