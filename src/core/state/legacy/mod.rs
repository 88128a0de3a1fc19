//! The positional formats in which released versions keep the state. This module is frozen.
//!
//! postcard stores values without names or numbers, so no field could ever be added. Each feature put its
//! fields where an older release would not read them. These detours are here, and nowhere else.

pub(in crate::state) mod approval;
pub mod command;
pub(crate) mod policy;
pub(crate) mod report;
pub(in crate::state) mod snapshot;
