//! Support for running the fencer as PID 1 of a container, without any Linux capabilities (ADR
//! 0039).
//!
//! ```text
//!  PostgreSQL container                                      agent container
//!    init (PID 1) <──────────── socket on the volume ──────────── agent
//!     ├─> supervisor <───────── abstract socket (`access`) ─────────┘
//!     │     traces init, owns the kernel timer, kills processes, copies the log
//!     └─> exec ──> postgres
//! ```
//!
//! The init process runs the same main loop as on a host. This module contains only the parts that
//! differ.

pub(crate) mod access;
pub(crate) mod log;
pub(crate) mod predecessor;
pub(crate) mod start;
pub(crate) mod supervisor;
