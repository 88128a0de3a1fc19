//! Membership of the Raft cluster: the identity of this coordinator, how it joins and is admitted as
//! a voter, and how it connects to the other coordinators and compares itself with them.

pub mod admission;
pub mod announced;
pub mod compare;
pub mod disks;
pub mod identity;
pub mod join;
pub mod leadership;
pub mod members;
pub mod peers;
pub(crate) mod sentinel_ports;
pub mod start;
pub mod timing;
pub mod transport;
pub(crate) mod volume;
