//! The PostgreSQL-specific parts of the agent: the engine's options, some background tasks, and the
//! commands that work on an instance without the agent's main loop.

pub(crate) mod adopt;
pub(crate) mod backup;
pub(crate) mod bootstrap;
pub(crate) mod catalog;
pub(crate) mod check;
pub(crate) mod cutover;
pub(crate) mod declared;
pub(crate) mod init;
pub(crate) mod monitor;
pub(crate) mod old_roles;
pub(crate) mod options;
pub(crate) mod passfile;
mod patroni_member;
pub(crate) mod release;
pub(crate) mod repair;
pub(crate) mod site;
pub(crate) mod steps;
pub(crate) mod tasks;
