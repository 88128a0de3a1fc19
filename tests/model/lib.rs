//! The safety protocol as small models, checked exhaustively before the code exists.
//!
//! protocol.md is the law; here it is small enough for a machine to try every order of every step
//! within stated bounds. What a model shows twice over: that with all rules S1, S2, S5, S6 and S8
//! hold, and that each rule is needed, because without it one of them breaks. A hole found here is
//! closed in protocol.md and here first, then in the code.
//!
//! Two models, each assuming what the other guarantees: [`lease`] is section C, with clocks and no
//! PostgreSQL; [`role_change`] is section D with parts of B and E, with PostgreSQL and no clock, as quorum
//! mode promises. [`certificate`] and [`hold`] are section K, the one place of quorum mode where a clock
//! matters. [`partitions`] is the design of active-active services (docs/adr/0025-partitions.md), and
//! [`cutover`] is section R. [`timelines`] has the forks of PostgreSQL's WAL, D15 to D17 and D20, and
//! [`streams`] the names of its streams, D18. [`rest`] is section Q, [`permits`] section V,
//! [`container`] is F1, F6 and F7 in a pod, and [`last_copy`] is B3b. [`witnesses`] is the hold of lease
//! mode, K7 and K8, and [`rpo`] the hard RPO, H7 and H8. [`outside`] is section O, and [`sessions`] is Q6.
//! [`volatile`] and [`singleton`] are lease mode for engines behind drivers, N1 to N14.
//! [`restore`] is the promotion of a standby after a restore of the coordinators, G1 and G2, and
//! [`later_primary`] is G4. [`maintenance`] has the pause and the grace period of a stopped agent, E5 and E6,
//! and [`restart`] the hold that survives a restart of the agent, K10.
//! [`held_route`] is the write route of a primary that holds, K9.

pub mod certificate;
pub mod container;
pub mod cutover;
pub mod held_route;
pub mod hold;
pub mod last_copy;
pub mod later_primary;
pub mod lease;
pub mod maintenance;
pub mod outside;
pub mod partitions;
pub mod permits;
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
