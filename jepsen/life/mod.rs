//! Lifecycle tests (`jepsen/run life`) apply operations in any order to one service through the
//! real commands. `README.md` in this folder describes the rules.
//!
//! - `draw` generates a test from a seed, and `shrink` finds a shorter one that still fails.
//! - `live` runs one test, and `rounds` runs many.
//! - `birth`, `following`, `steps`, `conditions` and `ending` perform the actions, and
//!   `application` runs the clients.
//! - `world`, `command` and `hosts` support the steps, and `judge` runs the checks after each step.

mod application;
mod birth;
mod command;
mod conditions;
mod draw;
mod ending;
mod following;
mod forecast;
mod hosts;
mod judge;
mod live;
mod rounds;
mod shrink;
mod steps;
mod valkey;
mod world;

pub use rounds::{Wish, run};
