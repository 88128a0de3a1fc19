//! Tests that run real processes under a real fencer, each in its own PID namespace when run as
//! root. Without permission to create a namespace, the same tests run with `armed=weak` (the kill
//! is not guaranteed) and report that.

#![allow(clippy::unwrap_used)]

mod attach;
mod container;
mod deadline;
mod frozen;
mod hostile;
mod kernel;
mod mutants;
mod pod;
mod postgres;
mod rig;
mod start;
mod unprivileged;
mod watchdog;
mod weak;
