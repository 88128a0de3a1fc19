//! Checkpoints before a planned stop and at the source of a rewind.
//!
//! Below version 15 only a superuser may write a checkpoint, and Regent's roles are no superusers.
//! So init and adoption make a function there that does it with the superuser's rights. A cluster
//! of an earlier release of Regent has no such function. Then the checkpoint is left out, and the
//! stop itself writes what is dirty.

use tokio_postgres::error::SqlState;

use crate::error::SqlError;
use crate::postgres::connection::link::SqlSession;
use crate::postgres::names::{AGENT_ROLE, REWIND_ROLE};

/// The first version with a role for it, `pg_checkpoint`.
const FIRST_VERSION_WITH_CHECKPOINT_ROLE: u32 = 15;

/// SQL that allows Regent's roles to write checkpoints at a server of this version, one statement a
/// line. A superuser runs it once the schema `regent` exists.
pub(crate) fn grant_privilege_sql(version: u32) -> String {
    if version >= FIRST_VERSION_WITH_CHECKPOINT_ROLE {
        return format!("GRANT pg_checkpoint TO {AGENT_ROLE}, {REWIND_ROLE};\n");
    }
    format!(
        "CREATE OR REPLACE FUNCTION regent.checkpoint() RETURNS void LANGUAGE sql \
         SECURITY DEFINER SET search_path = pg_catalog AS 'CHECKPOINT';\n\
         REVOKE ALL ON FUNCTION regent.checkpoint() FROM PUBLIC;\n\
         GRANT USAGE ON SCHEMA regent TO {REWIND_ROLE};\n\
         GRANT EXECUTE ON FUNCTION regent.checkpoint() TO {AGENT_ROLE}, {REWIND_ROLE};\n"
    )
}

/// Writes a checkpoint, if this role may.
pub(crate) async fn write(link: &SqlSession, version: u32) -> Result<(), SqlError> {
    let sql = if version >= FIRST_VERSION_WITH_CHECKPOINT_ROLE {
        "CHECKPOINT"
    } else {
        "SELECT regent.checkpoint()"
    };
    let refused = |code: &SqlState| {
        [
            SqlState::INSUFFICIENT_PRIVILEGE,
            SqlState::UNDEFINED_FUNCTION,
            SqlState::INVALID_SCHEMA_NAME,
        ]
        .contains(code)
    };
    match link.execute("write a checkpoint", sql).await {
        Err(SqlError::Statement { source, .. }) if source.code().is_some_and(refused) => {
            tracing::warn!(
                %source,
                "the database role cannot run CHECKPOINT (missing privilege or function); \
                 skipping the checkpoint"
            );
            Ok(())
        }
        other => other,
    }
}
