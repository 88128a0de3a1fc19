//! regent-lab-cli: the verbs that try Regent out: `lab`, `demo`, `bench` and `selftest`.
//!
//! They use a cluster only through its API and its processes. This crate knows neither node nor agent.

pub mod bench;
pub mod demo;
pub mod lab;
pub mod selftest;

use regent_cli_base::{audit, connect, context, duration, error, private_file, render};
