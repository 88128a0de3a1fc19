//! PostgreSQL's options, and the verbs that work on an instance without the agent's loop. Beside this folder,
//! only the start and the configuration name PostgreSQL.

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
