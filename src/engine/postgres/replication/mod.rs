//! Manages PostgreSQL's streaming replication: detaching, repointing and promoting standbys,
//! changing `synchronous_standby_names`, and maintaining replication slots.

pub(super) mod canary;
pub(crate) mod early_logins;
pub(super) mod external_primary;
pub(super) mod identify_system;
pub(super) mod inherited_slots;
pub(super) mod leftover_slots;
pub(super) mod logical_slots;
pub(super) mod protocol;
mod relayed;
pub(super) mod replay;
pub(super) mod restart_lock;
pub(super) mod retention;
mod slot_sample;
pub(super) mod slots;
pub(super) mod standby;
pub(super) mod synchronous_standbys;
pub(super) mod timeline_fork;
pub(super) mod wait_events;
