//! The checker of `election`: each election is linearizable (S3, S4, S11).
//!
//! `model` says what an election may do, and `search` looks for an order of the operations that fits it.

mod model;
mod search;
#[cfg(test)]
mod tests;
mod thin;

pub(crate) use search::{check, plant};
