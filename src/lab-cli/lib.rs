//! Implements the commands for trying out Regent: `lab`, `demo`, `bench` and `selftest`.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! They interact with a cluster only through its API and its processes. This crate does not depend
//! on the coordinator's or the agent's code.

pub mod bench;
pub mod demo;
pub mod lab;
pub mod selftest;

use regent_cli_base::{audit, connect, context, duration, error, private_file, render};
