//! Code that the tests of several crates share.
//!
//! This crate must not depend on another crate of Regent. The tests that use it would otherwise wait for that
//! crate's build, and that crate's own unit tests would link two copies of it.

mod files;
mod port;
mod postgres;
mod seeds;
#[path = "../../src/lab/databases/segments.rs"]
pub mod segments;
pub mod wait;

pub use files::copy_dir;
pub use port::ReservedPort;
pub use postgres::{Leftovers, Template};
pub use seeds::for_each_seed;
