//! Runs checkpoints before a planned shutdown and on the source server of a rewind.
//!
//! Before PostgreSQL 15 only a superuser may run `CHECKPOINT`, and Regent's roles are not
//! superusers. On those versions, initialization and adoption create a `SECURITY DEFINER` function
//! for it. Clusters set up by an earlier Regent release lack that function, so the checkpoint is
//! skipped and the shutdown itself writes the dirty buffers.

use tokio_postgres::error::SqlState;

use crate::error::SqlError;
use crate::postgres::connection::link::SqlSession;
use crate::postgres::names::{AGENT_ROLE, REWIND_ROLE};

/// The first PostgreSQL version that has the `pg_checkpoint` role.
const FIRST_VERSION_WITH_CHECKPOINT_ROLE: u32 = 15;

/// Returns SQL, one statement per line, that lets Regent's roles run checkpoints on this PostgreSQL
/// version. A superuser must run it after the `regent` schema exists.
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

/// Runs a checkpoint, or logs a warning and skips it if the role lacks the privilege.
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
