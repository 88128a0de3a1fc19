//! Tests an active-active pair, in which two services (the sites) write to one database, on
//! PostgreSQL 17 or newer. Writers run continuously at both sites and ignore the routes, so they
//! learn a partition's new owner from the old owner's error.
//!
//! - Fixtures: [`pair`] (the test cluster) and [`writers`] (its application).
//! - Tests: [`hand_overs`], [`failovers`] within a site, [`losses`] of a site or of the Raft log,
//!   [`routers`], [`tables`], [`refills`], [`migrations`] and [`definitions`].

mod cost;
mod definitions;
mod failovers;
mod hand_overs;
mod losses;
mod migrations;
pub mod pair;
mod refills;
mod routers;
mod tables;
mod writers;
