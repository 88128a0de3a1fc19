//! The files in which the agent keeps its own state, and the checks that those files belong to this
//! instance and this volume.

pub(crate) mod file;
pub(crate) mod owner;
pub(crate) mod volume;
