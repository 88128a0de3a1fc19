//! Checks that each election in the `election` workload is linearizable, which covers the monotonic
//! epoch (S3), stale command (S4) and linearizable read (S11) rules. `model` defines the allowed
//! behaviour, and `search` finds an order of the operations that satisfies it.

mod model;
mod search;
#[cfg(test)]
mod tests;
mod thin;

pub(crate) use search::{check, plant};
