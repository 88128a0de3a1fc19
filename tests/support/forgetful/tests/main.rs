//! Tests the simulated file system through the kernel. Each test has its own mount.

#![allow(clippy::unwrap_used)]

mod faults;
mod files;
mod ground;
mod mounts;
