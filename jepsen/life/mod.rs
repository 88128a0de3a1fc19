//! `jepsen/run life`: one service, and operations in any order, through the real commands. `README.md` in
//! this folder has the rules.
//!
//! - `draw`: a life from a seed. `shrink`: a shorter one that still fails. `live`: one run. `rounds`: many.
//! - `birth`, `following`, `steps`, `conditions`, `ending`: what is done. `application`: the clients.
//! - `world`, `command`, `hosts`: what steps work with. `judge`: the checks after each step.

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
