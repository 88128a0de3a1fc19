//! Records which passwords Regent's roles have in the data that a restore or upgrade retains.
//!
//! A rollback returns to that data unchanged. If a password has been changed meanwhile, the agents
//! and the standbys could no longer log in, so the rollback must be refused before it stops the
//! service.

use regent_core::id::Revision;
use sha2::{Digest, Sha256};

use crate::error::DiskError;
use crate::postgres::auth::passfile;
use crate::postgres::names::{AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE};
use crate::postgres::options::PostgresOptions;
use crate::postgres::pgdata::durable::{self, FileOwner};

/// The file has the ID of the newest cutover in its first line, and then one line for each role.
const RECORD_FILE: &str = "retained-passwords";
const ROLES: [&str; 3] = [AGENT_ROLE, REPLICATION_ROLE, REWIND_ROLE];

/// Returns the role's name and a digest of its current password.
fn role_line(options: &PostgresOptions, role: &str) -> Result<String, DiskError> {
    let digest = Sha256::digest(passfile::password(&options.passfile, role)?.0);
    let hex: String = digest.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(format!("{role} {hex}"))
}

/// Records the current passwords as those of the data that cutover `id` retains.
pub(super) fn record(
    options: &PostgresOptions,
    id: Revision,
    owner: FileOwner,
) -> Result<(), DiskError> {
    let mut text = format!("{id}\n");
    for role in ROLES {
        text += &role_line(options, role)?;
        text.push('\n');
    }
    durable::write(&options.state_dir.join(RECORD_FILE), &text, owner)
}

/// Returns the roles whose passwords have changed since cutover `id`. Returns `None` if that is
/// unknown, as it is after a cutover by release 0.3.0.
pub(super) fn changed_roles(
    options: &PostgresOptions,
    id: Revision,
) -> Result<Option<Vec<&'static str>>, DiskError> {
    let text = durable::read(&options.state_dir.join(RECORD_FILE))?.unwrap_or_default();
    if text.lines().next() != Some(&id.to_string()) {
        return Ok(None);
    }
    let mut changed = Vec::new();
    for role in ROLES {
        let current = role_line(options, role)?;
        if !text.lines().any(|line| line == current) {
            changed.push(role);
        }
    }
    Ok(Some(changed))
}
