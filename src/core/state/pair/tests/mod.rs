//! Tests of pairs from the outside: entries in; rows, orders, proposals and routes out.
#![allow(clippy::unwrap_used)]

mod bench;
mod declare;
mod hand_over;
mod roles;
mod routes;
mod survey;
mod takeover;
