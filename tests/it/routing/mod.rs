//! Routes and the clients that follow them: real nodes, real routers, and instances without a database.

mod distance;
mod envoy;
mod flips;
mod grpc;
pub mod hostile;
mod instances;
mod raw;
pub mod stage;
mod weights;
