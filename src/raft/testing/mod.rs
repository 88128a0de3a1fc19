//! Tests that run complete Raft members in one process, with virtual time, simulated disks and a
//! network that can be partitioned.

mod cluster;
mod disk;
mod membership;
mod mesh;
mod offline;
mod reversion;
mod suite;
