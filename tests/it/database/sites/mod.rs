//! Two sites that write one database, on PostgreSQL 17 or newer. Writers run in both all the while, and
//! follow no route: they learn of a new owner from the error of the old one.
//!
//! - [`pair`]: the lab. [`writers`]: its application.
//! - [`hand_overs`], [`failovers`] inside a site, [`losses`] of a site or of the log, [`routers`],
//!   [`tables`], [`refills`], [`migrations`], [`definitions`].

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
