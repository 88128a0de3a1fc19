//! regent-driver: engines outside Regent. docs/drivers.md has the contract.
//!
//! A driver is a child of the agent that speaks the JSON lines of [`wire`]. [`Driver`] is the agent's handle.
//! [`valkey`] is a driver, and [`check`] tests any driver against the contract.
//! A driver is no part of the fence, so this crate must never know of leases, nodes or the fencer.

pub mod check;
mod client;
mod handle;
mod process;
pub mod valkey;
pub mod wire;

pub use client::DriverClient;
pub use handle::{CallError, Driver, TIMEOUT_GRACE};
pub use wire::{
    DriverObservation, Greeting, Hello, PingResult, ReplicationPosition, ServerStartCommand,
    ServerState, StandbyStream, Upstream, VERSION,
};
