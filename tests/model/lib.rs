//! Small models of the safety protocol (protocol.md), checked exhaustively within stated bounds
//! before the code is written. They show that the single writer (S1), commit durability (S2), lease
//! exclusivity (S5), proven promotion (S6) and route freshness (S8) rules hold, and that omitting
//! any protocol rule breaks one of them. A gap found here is fixed in protocol.md and in the model
//! first, and then in the code.
//!
//! - [`lease`] (section C; clocks but no PostgreSQL) and [`role_change`] (section D with parts of B
//!   and E; PostgreSQL in quorum mode, which needs no clocks) each assume what the other
//!   guarantees.
//! - [`certificate`] and [`hold`]: failsafe mode (section K), the only part of quorum mode that
//!   depends on clocks.
//! - [`witnesses`]: witness confirmation (K7) and witness fencing (K8), which are failsafe mode in
//!   lease mode.
//! - [`held_route`]: the failsafe write route (K9). [`restart`]: failsafe state persistence (K10).
//! - [`partitions`]: active-active services (docs/adr/0025-partitions.md).
//! - [`cutover`]: upgrades that replace a service's data (section R).
//! - [`timelines`]: WAL forks, with complete replay (D15), timeline divergence (D16), interrupted
//!   promotion (D17) and cascading replication (D20).
//! - [`streams`]: replication stream identity (D18).
//! - [`rest`]: idle polling (section Q). [`sessions`]: the standby session keepalive (Q6).
//! - [`permits`]: voluntary disruptions (section V).
//! - [`container`]: the fencer deadline (F1), verified process termination (F6) and the inherited
//!   fencer lock (F7) in a pod.
//! - [`last_copy`]: last copy recovery (B3b).
//! - [`rpo`]: the hard RPO, with the recovery point deadline (H7) and the recovery point bound
//!   (H8).
//! - [`outside`]: takeover from an external primary (section O).
//! - [`volatile`] and [`singleton`]: lease mode for driver-managed engines (rules N1 to N14).
//! - [`restore`]: promotion after a coordinator restore, with the missing former primary (G1) and
//!   post-restore fencing wait (G2) rules. [`later_primary`]: the possible later primary rule (G4).
//! - [`outdated_wait`]: the outdated wait rule (N18).
//! - [`release`]: the last primary release rule (G5).
//! - [`maintenance`]: the maintenance pause (E5) and the shutdown grace period (E6).

pub mod certificate;
pub mod container;
pub mod cutover;
pub mod held_route;
pub mod hold;
pub mod last_copy;
pub mod later_primary;
pub mod lease;
pub mod maintenance;
pub mod outdated_wait;
pub mod outside;
pub mod partitions;
pub mod permits;
pub mod release;
pub mod rest;
pub mod restart;
pub mod restore;
pub mod role_change;
pub mod rpo;
pub mod sessions;
pub mod singleton;
pub mod streams;
#[cfg(test)]
mod tests;
pub mod timelines;
pub mod volatile;
pub mod witnesses;
