//! Support for drivers: external programs through which Regent manages engines other than
//! PostgreSQL. docs/drivers.md specifies the contract.
//!
//! This crate is internal to Regent, so its API can change in any release.
//!
//! A driver is a child process of the agent, and exchanges the JSON lines defined in [`wire`]. The
//! agent calls it through [`Driver`]. [`valkey`] is the built-in driver, and [`check`] tests any
//! driver against the contract. Fencing does not rely on drivers, so this crate must not depend on
//! leases, coordinators or the fencer.

pub mod check;
mod client;
mod handle;
mod process;
pub mod valkey;
pub mod wire;

pub use client::DriverClient;
pub use handle::{CallError, Driver, TIMEOUT_GRACE};
pub use wire::{
    DriverHelloRequest, DriverHelloResponse, DriverObservation, PROTOCOL_VERSION, PingResult,
    ReplicationPosition, ServerStartCommand, ServerState, StandbyStream, Upstream,
};
