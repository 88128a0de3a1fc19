//! The lifecycle of the coordinator process: startup and shutdown, the gRPC listener, readiness, and
//! the supervision of background tasks.

pub mod background_tasks;
pub(crate) mod ready;
pub mod run;
pub mod server;
mod task_list;
