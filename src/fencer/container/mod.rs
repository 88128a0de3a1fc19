//! The fencer as process 1 of a container, without a capability (ADR 0039).
//!
//! ```text
//!  container of PostgreSQL                                   container of the agent
//!    init = process 1 <──────── socket on the volume ──────────── agent
//!     ├─> keeper <───────────── abstract socket (`access`) ─────────┘
//!     │     traces the init, holds its deadline, kills for it, copies the log
//!     └─> exec ──> postgres
//! ```
//!
//! The init is the same loop as on a host. This module has what differs.

pub(crate) mod access;
pub(crate) mod log;
pub(crate) mod predecessor;
pub(crate) mod start;
pub(crate) mod supervisor;
