//! The coordinator's gRPC services and their middleware. A handler authorizes the caller, converts
//! the request, proposes a command or reads the state, and responds. Decisions are left to the
//! state machine.

pub mod access;
pub mod ads;
pub mod agent;
mod answers;
mod arguments;
pub mod audit;
pub mod calls;
pub mod cluster;
pub mod cutovers;
pub mod database_backups;
pub mod details;
pub mod doctor;
pub mod drills;
pub mod election;
mod forecasts;
pub mod forwarded;
pub mod gate;
pub mod guard;
pub mod moves;
pub mod multiplexed;
pub mod mux;
mod next_failover;
pub mod notify;
pub mod operation;
pub mod page;
pub mod pairs;
pub mod peer;
mod peer_exit;
pub mod permissions;
pub mod raft;
mod records;
mod role_change;
pub mod routing;
pub mod topology;
pub mod verify;
pub mod watches;
pub mod windows;
