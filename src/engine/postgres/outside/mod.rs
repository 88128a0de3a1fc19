//! A copy of a primary that Regent does not manage (protocol.md O).
//!
//! | file | what it has |
//! |---|---|
//! | `source` | all that Regent asks of the source, over the replication protocol alone |
//! | `roles` | the superuser's login that stands in for Regent's roles, and the takeover that makes them |
//! | `settings` | the source's configuration, without the parts that belong to its hosts |

pub(super) mod roles;
pub(super) mod settings;
pub(super) mod source;
