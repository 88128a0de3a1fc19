//! Tests of the file system through the kernel, each on a mount of its own.

#![allow(clippy::unwrap_used)]

mod faults;
mod files;
mod ground;
mod mounts;
