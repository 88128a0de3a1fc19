//! Helpers shared by the tests of several crates. This crate must not depend on any other Regent
//! crate. Otherwise every test that uses it would wait for that crate to build, and that crate's
//! unit tests would link two copies of it.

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
