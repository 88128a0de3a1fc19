//! Black-box tests of active-active pairs. They apply log entries, and check the resulting state,
//! instructions for agents, leader proposals and routes.
#![allow(clippy::unwrap_used)]

mod bench;
mod declare;
mod hand_over;
mod inventory;
mod roles;
mod routes;
mod takeover;
