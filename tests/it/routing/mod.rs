//! Tests routes and the clients that follow them, using real coordinators, real routers and
//! simulated instances without a database.

mod distance;
mod envoy;
mod flips;
mod grpc;
pub mod hostile;
mod instances;
mod raw;
pub mod stage;
mod weights;
