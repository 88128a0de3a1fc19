//! The PostgreSQL-specific parts of the agent: the engine's options, some background tasks, and the
//! commands that work on an instance without the agent's main loop.

pub(crate) mod adopt;
pub(crate) mod backup;
pub(crate) mod bootstrap;
pub(crate) mod catalog;
pub(crate) mod check;
pub(crate) mod init;
pub(crate) mod old_roles;
pub(crate) mod options;
pub(crate) mod passfile;
pub(crate) mod release;
