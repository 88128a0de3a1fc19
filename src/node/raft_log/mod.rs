//! Access to the Raft log from any coordinator: proposing entries, forwarding them to the leader,
//! linearizable reads, and the distribution of applied entries to the rest of the process.

pub mod error_status;
pub mod forward;
pub mod propose;
pub mod reads;
pub mod sink;
