//! Operations on a stopped server's data directory: creating, adopting, inspecting, rewinding and
//! releasing it, and preparing it for a start.

pub(super) mod adopt;
pub(super) mod durable;
pub(super) mod initdb;
pub(super) mod lock_files;
pub(super) mod marker;
pub(super) mod originals;
pub(super) mod pg_control;
pub(super) mod pg_rewind;
pub(super) mod release;
pub(super) mod setup;
pub(super) mod start;
