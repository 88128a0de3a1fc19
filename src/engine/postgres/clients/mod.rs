//! What the application meets: whether it is let in, its `synchronous_commit`, and its health checks.

pub(super) mod admission;
pub(super) mod backend_memory;
pub(super) mod health;
pub(super) mod synchronous_commit;
