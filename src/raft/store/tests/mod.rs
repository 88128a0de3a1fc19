//! Tests of the Raft log store, which must fail if the store loses or invents any data.
//! `crash_states` verifies that they do by breaking the store on purpose.
#![allow(clippy::unwrap_used)]

mod crash_states;
mod damage;
mod disk_faults;
mod driver;
mod files;
mod workload;
