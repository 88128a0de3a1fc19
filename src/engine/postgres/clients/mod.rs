//! Everything that concerns application clients: admitting or rejecting their connections,
//! monitoring their `synchronous_commit` setting, and health checks.

pub(super) mod admission;
pub(super) mod backend_memory;
pub(super) mod health;
pub(super) mod synchronous_commit;
