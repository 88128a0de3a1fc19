//! regent-core: all of Regent's decisions, as pure functions of their inputs.
//!
//! Most of this crate is internal. `docs/rust.md` lists the few items that other programs can rely
//! on, such as [`lease::EpochGuard`]. Everything else can change in any release.
//!
//! This crate must not use tokio, tonic, clocks, randomness, the environment or files. Two replicas
//! that apply the same entries must end with identical bytes, and a test must be able to replay any
//! history. The I/O layers gather facts, call this crate, carry out its decisions and report the
//! results.
//!
//! # Map
//!
//! - [`id`], [`time`], [`limits`]: identifiers, units of time and size limits.
//! - [`command`], [`reply`], [`effect`]: the messages between this crate and the I/O layers.
//! - [`mod@reason`]: refusals, verdicts and outcomes as codes with fields, and their sentences.
//! - [`spec`]: service declarations and their validation.
//! - [`timing`]: the shortest lease TTL that a cluster can sustain (lease timing budget, C6).
//! - [`authz`]: the permissions of each role; everything else is denied.
//! - [`state`]: `State::apply(entry) -> Applied`, the replicated state machine.
//! - [`lease`]: lease clocks of holders and coordinators, stale renewals, and clock skew.
//! - [`role`]: the types of a role change: WAL positions, synchronous standbys, desired roles,
//!   fence acknowledgements, observations.
//! - [`decide`]: what the Raft leader proposes automatically: lease expiries and role changes.
//! - [`agent`]: the next step of an instance's agent, as a function of what the agent knows.
//! - [`site`]: the messages between the coordinators and the two halves of an active-active pair.
//! - [`route`]: where clients are sent, and configurations for routers.
//!
//! # Invariants (numbered as in protocol.md)
//!
//! - Monotonic epoch (S3): the epochs of each key strictly increase.
//! - Lease exclusivity (S5): the lease intervals of two holders never overlap.
//! - Deterministic state machine (S9): replicas that applied the same index have identical state.
//! - Ordered watch delivery (S12): a watcher sees every change once, in order.
//! - Audit completeness (S14): the audit chain records every change and every refused attempt.
//! - Access control (S15): an identity can do only what its role and its binding allow.

#[macro_use]
mod string_enum;

pub mod agent;
pub mod alert;
pub mod authz;
pub mod backup;
pub mod calendar;
pub mod command;
pub mod cutover;
pub mod decide;
pub mod drill;
pub mod effect;
pub mod id;
pub mod lease;
pub mod limits;
pub mod mutant;
mod postcard_error;
pub mod reason;
pub mod reply;
pub mod role;
pub mod route;
pub mod site;
pub mod spec;
pub mod state;
pub mod time;
pub mod timing;
pub mod verify;

pub use postcard_error::PostcardError;
