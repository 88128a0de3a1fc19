//! Client authentication for PostgreSQL: `pg_hba.conf`, the passwords of Regent's roles, and TLS.

pub(super) mod admit;
pub(super) mod adopted_rules;
pub(super) mod borrowed;
pub(super) mod hba_rules;
pub(crate) mod maps;
mod old_roles;
pub(super) mod passfile;
pub(super) mod pg_hba;
pub(super) mod refusals;
pub(crate) mod rule_files;
pub(super) mod scram;
pub(super) mod served_certificate;
pub(super) mod ssl;
pub(super) mod unchecked;
