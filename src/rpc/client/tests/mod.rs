//! Tests the client against fake coordinators, over real TLS and gRPC.

#![allow(clippy::unwrap_used)]

mod calls;
mod fake;
mod leases;
mod watches;
